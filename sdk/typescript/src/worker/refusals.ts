/** Hands back the jobs that no handler matches, for a worker that has another version of the program. */

import { warnOnce } from "../warnings.js";
import { Snooze } from "./outcomes.js";

// Longer than a rolling deployment usually takes.
const HAND_BACK_S = 300;
// Handing a job back is normal during a deployment. If no other worker has taken it after this long, something may be wrong.
const WARN_AFTER_S = 120;
const REFUSALS_MAX = 100_000;

/** The snooze of a job that has no handler here. The node is told that reason. */
export class HandBack extends Snooze {}

/** Remembers when each job was first refused. The due time would not do, because a job can be late or redriven. */
export class Refusals {
  readonly #firstAtS = new Map<string, number>();

  /** Returns what to throw: a snooze that uses no attempt, or the failure once the job has waited for long enough. */
  refusal(job: { jobId: string; attemptBase?: number | undefined }, message: string): Error {
    const [key, nowS, times] = [`${job.jobId} ${job.attemptBase ?? 0}`, performance.now() / 1000, this.#firstAtS];
    if (!times.has(key)) {
      // Forgetting a recent job would keep every job of a larger backlog waiting for ever.
      const [oldest] = times;
      if (oldest && times.size >= REFUSALS_MAX && nowS - oldest[1] > 2 * HAND_BACK_S) times.delete(oldest[0]);
      if (times.size < REFUSALS_MAX) times.set(key, nowS);
    }
    const waitedS = nowS - (times.get(key) ?? nowS);
    if (waitedS >= HAND_BACK_S) return Object.assign(new Error(message), { name: "UnknownTask" });
    if (waitedS >= WARN_AFTER_S)
      warnOnce(`${message}. No other worker has taken such a job for ${WARN_AFTER_S} s; it fails after ${HAND_BACK_S} s`);
    return new HandBack(Math.max(1, waitedS / 10), { count: false });
  }
}
