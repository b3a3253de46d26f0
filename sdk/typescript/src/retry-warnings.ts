/** Warns of retry policies that the server accepts, but that do not wait as long as they say. */

import { MAX_BACKOFF_S_DEFAULT } from "./generated/limits.js";
import type { Retry } from "./generated/models.js";
import { warnOnce } from "./warnings.js";

interface Work {
  retry?: Retry | null | undefined;
  jobTemplate?: Work | undefined;
  tasks?: Record<string, Work> | undefined;
}

/** Checks a new job, a schedule or a queue. A policy replaces the queue's as a whole, so an omitted cap is always the default one. */
export function warnOfCappedBackoff(work: Work | undefined): void {
  if (!work) return;
  const { initialBackoffS = 0, maxBackoffS = MAX_BACKOFF_S_DEFAULT } = work.retry ?? {};
  if (initialBackoffS > maxBackoffS) {
    warnOnce(
      `retry.initialBackoffS is above retry.maxBackoffS, which limits every delay and is ${MAX_BACKOFF_S_DEFAULT} by default; raise that too`,
    );
  }
  warnOfCappedBackoff(work.jobTemplate);
  if (work.tasks) for (const task of Object.values(work.tasks)) warnOfCappedBackoff(task);
}
