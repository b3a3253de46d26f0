/** What an error says about its cause. Only this module may look at a message, as a fallback for a node that sent no field. */

import type { WheelschedError } from "./error.js";

export function needsNewerFormat(error: WheelschedError): boolean {
  return error.requiredFormat !== undefined || error.message.includes("needs data format");
}

export function requiresTls(error: WheelschedError): boolean {
  return error.requiresTls ?? error.message.includes("requires TLS");
}

/** Returns the id of the job that a reused idempotency key has created, if it has created one. */
export function existingJobId(error: WheelschedError): string | undefined {
  return /^job_[0-9a-f]{32}/.exec(error.jobId ?? error.message)?.[0];
}
