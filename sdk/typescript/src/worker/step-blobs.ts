/**
 * Moves a step's result between a worker and a blob, so that the checkpoint stays small, as in the Python SDK.
 *
 * The checkpoint then has `{"blob": NUMBER}` as the result, and `BLOB_LOSS` as its loss. The blob has the real `result` and `loss`.
 */

import { sealBytes, unseal } from "../envelopes.js";
import { WheelschedError } from "../error.js";
import { PayloadTooLargeError, StaleLeaseError } from "../generated/errors.js";
import { BLOB_BYTES_MAX } from "../generated/limits.js";
import { parse } from "../json.js";
import { performance, sleep } from "../real-time.js";
import { segment, type Transport } from "../transport.js";
import type { Attempt } from "./attempt.js";
import { StoppedError } from "./outcomes.js";
import { isTemporary, RETRY_INTERVAL_MS } from "./retries.js";
import type { Loss, StepBlobs } from "./step-results.js";

export function stepBlobsOf(transport: Transport, attempt: Attempt, leaseS: number): StepBlobs {
  const path = `/v1/attempts/${segment(attempt.token)}/steps`;
  const timeoutS = transport.longTimeoutS;
  return {
    async upload(blob, json, isOptional) {
      const body = Buffer.from(sealBytes(transport.codec, json));
      if (body.length > BLOB_BYTES_MAX) {
        throw new PayloadTooLargeError(
          `the step's result has ${body.length} bytes and the limit is ${BLOB_BYTES_MAX}; return a URL instead`,
        );
      }
      return sendWhileLeased(attempt, leaseS, async () => {
        try {
          await transport.uploads.run(() => transport.call("POST", path, { query: { blob }, body, timeoutS }));
          return true;
        } catch (error) {
          if (!(error instanceof WheelschedError) || error instanceof StaleLeaseError) throw error;
          if (isOptional || error.requiredFormat !== undefined || ["not-found", "method-not-allowed"].includes(error.code)) return false;
          throw error;
        }
      });
    },
    async download(blob) {
      const { body } = await sendWhileLeased(attempt, leaseS, () => transport.call("GET", path, { query: { blob }, timeoutS }));
      return unseal(transport.codec, parse(body.toString())) as { result: unknown; loss: Loss | null };
    },
  };
}

/** Repeats a request after temporary errors, which the handler would take for the step's own failure. */
async function sendWhileLeased<T>(attempt: Attempt, leaseS: number, request: () => Promise<T>): Promise<T> {
  const beganMs = performance.now();
  while (attempt.stopReason !== "lease-lost" && attempt.phase !== "ended") {
    try {
      return await request();
    } catch (error) {
      if (error instanceof StaleLeaseError) {
        attempt.stop("lease-lost");
        break;
      }
      const isLate = performance.now() - beganMs >= leaseS * 1000 || attempt.stopReason === "timeout";
      if (!isTemporary(error) || (error.status < 500 && isLate)) throw error;
      await sleep(Math.min((error.retryAfterS ?? 0) * 1000 || RETRY_INTERVAL_MS, (leaseS * 1000) / 3));
    }
  }
  throw new StoppedError("lease-lost");
}
