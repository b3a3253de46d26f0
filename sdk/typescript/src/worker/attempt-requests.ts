/** Sends an attempt's own requests: its acknowledgement, its checkpoints, its waits, its log and its release. */

import { encode } from "../codec.js";
import { sealBytes } from "../envelopes.js";
import { WheelschedError } from "../error.js";
import { InvalidRequestError, StaleLeaseError } from "../generated/errors.js";
import type { AttemptInfo, HeartbeatResults, ReleaseRequest, WaitInfo, WaitRequest } from "../generated/models.js";
import { performance, sleep } from "../real-time.js";
import { bodyOf, type CallOptions, segment, type Transport } from "../transport.js";
import type { Attempt } from "./attempt.js";
import { StoppedError } from "./outcomes.js";
import { isTemporary, RETRY_INTERVAL_MS } from "./retries.js";

export type LogOwner = Pick<Attempt, "token" | "log">;
export type Release = { delayS?: number | undefined; reason?: ReleaseRequest["reason"]; suspect?: boolean };

// Full logs of this many attempts fit into the 1 MiB that proxies commonly allow.
const LOGS_PER_REQUEST = 10;
const LOG_TIMEOUT_S = 2;

// The node ignores a checkpoint that arrives after one with a higher number. All attempts share the counter, which only has to grow.
let checkpointCount = 0;

/** Stores a checkpoint, given as JSON, or acknowledges the attempt if there is none. Throws `StoppedError` if the handler must stop. */
export async function store(
  transport: Transport,
  attempt: Attempt,
  leaseS: number,
  checkpoint?: string,
  hasNewStep = false,
): Promise<void> {
  const body = checkpoint === undefined ? undefined : `{"state":${sealBytes(transport.codec, checkpoint)}}`;
  const newStep = hasNewStep ? { "Wheelsched-New-Step": "1" } : {};
  const headers = checkpoint === undefined ? undefined : { "Wheelsched-Checkpoint-Number": String(++checkpointCount), ...newStep };
  // The job has to run again, which an acknowledgement would prevent.
  if (checkpoint === undefined && attempt.hasSkippedStep) throw new StoppedError(attempt.stopReason ?? "shutdown");
  const verb = checkpoint === undefined ? "acknowledge" : "checkpoint";
  const { cancelRequested } = await sendWhileLeased<AttemptInfo>(transport, attempt, leaseS, verb, { body, headers });
  attempt.isAcknowledged ||= checkpoint === undefined;
  if (cancelRequested) attempt.stop("cancelled");
  if (cancelRequested && checkpoint === undefined) throw new StoppedError("cancelled");
}

/** Starts a wait, and returns the job's waits that have ended. */
export function beginWait(transport: Transport, attempt: Attempt, leaseS: number, request: WaitRequest): Promise<WaitInfo> {
  return sendWhileLeased(transport, attempt, leaseS, "wait", { body: encode(request) });
}

/** Repeats a request after temporary errors. Throws `StoppedError` once the lease is lost. */
async function sendWhileLeased<T>(transport: Transport, attempt: Attempt, leaseS: number, verb: string, options: CallOptions): Promise<T> {
  const beganMs = performance.now();
  while (attempt.stopReason !== "lease-lost" && attempt.phase !== "ended") {
    try {
      return bodyOf<T>(await transport.call("POST", `/v1/attempts/${segment(attempt.token)}:${verb}`, options));
    } catch (error) {
      if (error instanceof StaleLeaseError) {
        attempt.stop("lease-lost");
        break;
      }
      const waitedMs = performance.now() - beganMs;
      if (!isTemporary(error) || error.requiredFormat !== undefined) throw error;
      // A rejection that outlasts the lease concerns this request alone, so another attempt would repeat the work in vain.
      if (error.status < 500 && (waitedMs >= leaseS * 1000 || attempt.stopReason === "timeout")) throw error;
      await sleep(RETRY_INTERVAL_MS);
    }
  }
  throw new StoppedError("lease-lost");
}

/** Returns a job to its queue without using up an attempt. */
export async function release(
  transport: Transport,
  token: string,
  { delayS, reason, suspect }: Release,
  signal: AbortSignal,
): Promise<void> {
  const body = suspect ? encode({ suspect }) : delayS ? encode({ delayS, reason }) : undefined;
  try {
    await transport.call("POST", `/v1/attempts/${segment(token)}:release`, { body, signal });
  } catch (error) {
    if (!(suspect || reason === "unknown-task") || !(error instanceof InvalidRequestError)) throw error;
    // A node before 0.11.0 rejects that field and that reason. Its claims make every job that was released a suspect.
    await release(transport, token, suspect ? {} : { delayS }, signal);
  }
}

/**
 * Sends the new lines of these attempts' logs. Lines that do not arrive are kept for the next time.
 *
 * They travel in heartbeats of their own, so that a large log cannot delay those that keep the leases.
 */
export async function sendLogs(transport: Transport, attempts: readonly LogOwner[]): Promise<void> {
  for (let first = 0; first < attempts.length; first += LOGS_PER_REQUEST) {
    const logs = attempts.slice(first, first + LOGS_PER_REQUEST).flatMap(({ token, log }) => {
      const unsent = log?.unsent();
      return unsent ? [{ token, ...unsent }] : [];
    });
    if (logs.length === 0) continue;
    const body = `{"heartbeats":[${logs.map(({ token, json }) => `{"token":${JSON.stringify(token)},"log":${json}}`)}]}`;
    try {
      const response = await transport.call("POST", "/v1/attempts:heartbeat", { body, retries: 1, timeoutS: LOG_TIMEOUT_S });
      const { results } = bodyOf<HeartbeatResults>(response);
      for (const [index, log] of logs.entries()) if (results[index]?.status === 200) log.markSent();
    } catch (error) {
      if (!(error instanceof WheelschedError)) throw error;
    }
  }
}
