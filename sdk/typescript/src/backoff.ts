import { sleep } from "./real-time.js";

/** The longest `Retry-After` that the SDK waits for. A longer one is left to the caller, in the error's `retryAfterS`. */
export const RETRY_AFTER_S_MAX = 30;

/** The delay before a retry is random, up to a limit that starts at `initialS` and doubles with each try until it reaches `capS`. */
export interface Backoff {
  initialS: number;
  capS: number;
}

/** Returns the milliseconds to wait after `tries` failures, including what the server asked for. */
export function backoffMs(backoff: Backoff, tries: number, retryAfterS = 0): number {
  return 1000 * (Math.min(retryAfterS, RETRY_AFTER_S_MAX) + Math.random() * Math.min(backoff.capS, backoff.initialS * 2 ** (tries - 1)));
}

/** Waits for `ms`, or rejects with the signal's reason. */
export async function pause(ms: number, signal?: AbortSignal): Promise<void> {
  await sleep(ms, undefined, { signal }).catch(() => signal?.throwIfAborted());
}
