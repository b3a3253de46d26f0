/** How long an enqueue is retried. A restart outlasts any sensible number of retries, so an outage is waited for by time instead. */

import type { WheelschedError } from "./error.js";
import { OutcomeUnknownError, UnavailableError } from "./generated/errors.js";
import { performance } from "./real-time.js";

export const ENQUEUE_TIMEOUT_S_DEFAULT = 30;
/** A retry is safe only while the node knows the automatic idempotency key, which is for 14 minutes. */
export const ENQUEUE_TIMEOUT_S_MAX = 600;
// The last try begins this long before the deadline. A shorter one might time out, and so leave the outcome unknown.
const LAST_TRY_MS = 1_000;
// One failed try is routine, for example when a node has closed an idle connection.
const FAILURES_BEFORE_WARNING = 2;
const UNTRUSTED_CERTIFICATE = /CERT|UNABLE_TO_VERIFY/;

/** What all the enqueues of one client share. Times are on the clock of `performance.now`. */
export class OutageState {
  failedAtMs = Number.NEGATIVE_INFINITY;
  storedAtMs = Number.NEGATIVE_INFINITY;
  warnedAtMs = Number.NEGATIVE_INFINITY;
  /** A worker's own node is routinely missing while that worker starts, so a wait for it is reported only after half of the deadline. */
  isOwnNode = false;

  /** @param waits Whether an outage is retried until the deadline, however many tries that takes. */
  constructor(
    readonly timeoutMs: number,
    readonly waits: boolean,
  ) {}
}

/** Limits the tries of one request that enqueues, and the pauses between them. */
export class EnqueueDeadline {
  readonly untilMs: number;
  readonly #state: OutageState;
  #failureCount = 0;

  /** @param calledAtMs When the request began to wait for its turn. That counts only as far as the requests ahead of it were failing. */
  constructor(state: OutageState, calledAtMs: number) {
    this.#state = state;
    this.untilMs = (state.failedAtMs > state.storedAtMs ? Math.max(calledAtMs, state.storedAtMs) : performance.now()) + state.timeoutMs;
  }

  onStored(): void {
    this.#state.storedAtMs = performance.now();
  }

  /** Returns whether a retry after `error` does not count towards the client's `retries`. */
  outlasts(error: WheelschedError): boolean {
    return this.#state.waits && isOutage(error);
  }

  /** Returns how much of `waitMs` to pause after `error`, or undefined if there is no time for another try. */
  takePause(error: WheelschedError, waitMs: number): number | undefined {
    const [nowMs, state] = [performance.now(), this.#state];
    if (isOutage(error)) {
      state.failedAtMs = nowMs;
      this.#failureCount++;
    }
    const spareMs = this.untilMs - nowMs - Math.min(LAST_TRY_MS, state.timeoutMs / 4);
    if (spareMs < 1) return undefined;
    const isRoutine = this.#failureCount < FAILURES_BEFORE_WARNING || (state.isOwnNode && this.untilMs - nowMs > state.timeoutMs / 2);
    if (state.waits && !isRoutine && nowMs >= state.warnedAtMs + state.timeoutMs) {
      state.warnedAtMs = nowMs;
      process.emitWarning(`enqueueing waits up to ${state.timeoutMs / 1000} s for a node: ${error.message}`, "WheelschedWarning");
    }
    return Math.min(waitMs, spareMs);
  }
}

/** Returns whether a node's restart can cause `error`. An old format or an untrusted certificate is not such an error. */
function isOutage(error: WheelschedError): boolean {
  const code = String((error.cause as { code?: unknown } | undefined)?.code);
  const isTemporary = error instanceof UnavailableError || error instanceof OutcomeUnknownError;
  return isTemporary && error.requiredFormat === undefined && !UNTRUSTED_CERTIFICATE.test(code);
}
