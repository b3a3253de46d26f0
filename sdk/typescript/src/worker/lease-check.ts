/** An extra heartbeat for jobs that have waited in the worker, which tells whether they should still start. */

import { WheelschedError } from "../error.js";
import type { HeartbeatResults } from "../generated/models.js";
import { bodyOf, type Transport } from "../transport.js";
import type { Attempt } from "./attempt.js";

// How long the jobs wait for the response. Their leases still hold, so they then start without it.
const CHECK_S_MAX = 1;

/** Stops those of up to 1,000 attempts whose job was cancelled or whose lease is lost. Returns whether a queue is full. */
export async function checkLeases(transport: Transport, attempts: readonly Attempt[]): Promise<boolean> {
  const body = JSON.stringify({ heartbeats: attempts.map(({ token }) => ({ token })) });
  let results: Array<HeartbeatResults["results"][number] | WheelschedError>;
  try {
    const response = await transport.call("POST", "/v1/attempts:heartbeat", { body, retries: 0, timeoutS: CHECK_S_MAX });
    results = transport.itemsOf(response.url, bodyOf<HeartbeatResults>(response).results, attempts.length);
  } catch {
    return false; // The regular heartbeats report an outage.
  }
  for (const [index, result] of results.entries()) {
    if (!(result instanceof WheelschedError)) {
      if (result.cancelRequested) attempts[index]?.stop("cancelled");
    } else if (result.status === 404 || result.status === 409) {
      attempts[index]?.stop("lease-lost");
    }
  }
  return results.some((result) => !(result instanceof WheelschedError) && result.queueFull);
}
