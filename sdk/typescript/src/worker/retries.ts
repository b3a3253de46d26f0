/** The rule for temporary errors, which covers every request that belongs to an attempt. */

import { pause } from "../backoff.js";
import { WheelschedError } from "../error.js";
import { performance } from "../real-time.js";

export const RETRY_INTERVAL_MS = 250;
// The lease has ended, or the request itself is at fault. A proxy's own 400, 404 or 409 has none of these codes.
const FINAL_CODES: ReadonlySet<string> = new Set([
  "stale-lease",
  "not-found",
  "invalid-request",
  "payload-too-large",
  "credential-in-payload",
  "method-not-allowed",
  "codec-error",
  "result-unavailable",
]);

/** Returns whether a request has failed, but may succeed if it is sent again unchanged. */
export function isTemporary(error: unknown): error is WheelschedError {
  return error instanceof WheelschedError && !FINAL_CODES.has(error.code);
}

/** Returns whether a read may succeed later. A 403 is final, because a token that may claim a job need not read every other. */
export function isTemporaryForRead(error: unknown): error is WheelschedError {
  return isTemporary(error) && error.status !== 403;
}

/**
 * Sends a request until it has a final response, `signal` is aborted, or `leaseS` has passed.
 *
 * An outage of that length would have ended the lease, so a failure that lasts longer concerns this request alone.
 */
export async function sendPatiently<T>(
  request: () => Promise<T>,
  { leaseS, signal, isRead }: { leaseS: number; signal?: AbortSignal | undefined; isRead?: boolean },
): Promise<T> {
  const untilMs = performance.now() + leaseS * 1000;
  for (;;) {
    try {
      return await request();
    } catch (error) {
      if (!isTemporary(error) || (isRead && !isTemporaryForRead(error)) || performance.now() >= untilMs) throw error;
      await pause(Math.min((error.retryAfterS ?? 0) * 1000 || RETRY_INTERVAL_MS, (leaseS * 1000) / 3), signal);
    }
  }
}
