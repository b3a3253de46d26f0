/** Runs a handler for one claimed job, and stops it on request. */

import type { Blobs } from "../blobs.js";
import type { ClaimedJobInfo } from "../generated/models.js";
import { parse } from "../json.js";
import type { ActiveJob, Handler } from "./active-job.js";
import type { Checkpoints } from "./checkpoints.js";
import type { JobLog } from "./job-log.js";
import { StoppedError, type StopReason } from "./outcomes.js";

// How long a handler may run on after it was stopped, before the worker stops waiting for it. After a cancellation there is no such
// limit, because the attempt still belongs to this worker and a success would count.
const ABANDON_MS: Partial<Record<StopReason, number>> = { timeout: 10_000, "lease-lost": 10_000, shutdown: 5_000 };

export type Ending = { type: "returned"; result: unknown } | { type: "threw"; error: unknown } | { type: "abandoned" };

export class Attempt {
  readonly token: string;
  readonly job: ActiveJob;
  /** Why the handler was asked to stop, if it was. A lost lease overrides any earlier reason. */
  stopReason: StopReason | undefined;
  isAcknowledged = false;
  /** Present once the handler has logged something. */
  log: JobLog | undefined;
  /** Present once the handler has used a step or saved a checkpoint. */
  checkpoints: Checkpoints | undefined;
  readonly #abort = new AbortController();
  readonly #timers: NodeJS.Timeout[] = [];
  #resume: (() => void) | undefined;
  #onEnded: ((ending: Ending) => void) | undefined;

  constructor(claimed: ClaimedJobInfo, job: ActiveJob, onEnded: (ending: Ending) => void) {
    this.token = claimed.leaseToken;
    this.job = job;
    this.#onEnded = onEnded;
  }

  /**
   * Calls the handler, and then `onEnded`. Downloading a blob is part of the attempt, so it can fail or be stopped like the handler.
   *
   * @param needsConfirmation Whether the lease may be over already. The handler then starts only after `confirm`.
   */
  async run(handler: Handler, blobs: Blobs, needsConfirmation: boolean): Promise<void> {
    const { job } = this;
    const { signal } = this.#abort;
    this.#timers.push(setTimeout(() => this.stop("timeout"), job.timeoutS * 1000));
    let ending: Ending;
    try {
      if (needsConfirmation) {
        await new Promise<void>((resolve) => {
          this.#resume = resolve;
        });
        signal.throwIfAborted();
      }
      if (job.payloadRef !== undefined) attachBlob(job, await blobs.get(job.payloadRef, { signal }));
      ending = { type: "returned", result: await handler(job, signal) };
    } catch (error) {
      ending = { type: "threw", error };
    }
    this.#end(ending);
  }

  get hasEnded(): boolean {
    return !this.#onEnded;
  }

  confirm(): void {
    this.#resume?.();
  }

  stop(reason: StopReason): void {
    if (!this.#onEnded) return;
    if (this.stopReason === undefined || reason === "lease-lost") this.stopReason = reason;
    const abandonMs = ABANDON_MS[reason];
    if (abandonMs !== undefined) this.#timers.push(setTimeout(() => this.#end({ type: "abandoned" }), abandonMs));
    if (!this.#abort.signal.aborted) this.#abort.abort(new StoppedError(reason));
    this.#resume?.();
  }

  #end(ending: Ending): void {
    const onEnded = this.#onEnded;
    this.#onEnded = undefined;
    for (const timer of this.#timers) clearTimeout(timer);
    onEnded?.(ending);
  }
}

/** Makes a blob the job's payload. It is parsed on first use, because a blob may have any format. */
function attachBlob(job: ActiveJob, blob: Buffer): void {
  let parsed: { value: unknown } | undefined;
  const get = () => {
    try {
      parsed ??= { value: parse(blob.toString()) };
    } catch {
      throw new SyntaxError(`the payload of ${job.jobId} is a blob that is not JSON; read its bytes from job.blob`);
    }
    return parsed.value;
  };
  Object.defineProperties(job, { blob: { value: blob }, payload: { get } });
}
