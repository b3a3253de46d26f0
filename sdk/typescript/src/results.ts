/** Keeps a result that was not stored, or is still encoded, from passing for the job's real one. */

import { isEnvelope, unseal } from "./envelopes.js";
import { WheelschedError } from "./error.js";
import type { Job } from "./job-types.js";

/** Returns a job's result. Throws if the job has succeeded with one that could not be stored. */
export function storedResult<Result>(job: Job<unknown, Result>): Result | undefined {
  if (!hasLostResult(job)) return job.result;
  const { message } = job.lastError as { message?: unknown };
  throw new WheelschedError(`${job.jobId} succeeded, but its result was not stored: ${message}`, {
    code: "result-unavailable",
    status: 410,
  });
}

/** Makes a job's values throw when a handler reads them, if its worker has no codec for them. */
export function guardValues(job: Job): Job {
  // These are not enumerable, so that a handler which only copies or logs the job is not affected.
  const guard = (name: string, get: () => unknown) => Object.defineProperty(job, name, { get, enumerable: false, configurable: true });
  for (const name of ["payload", "result", "checkpoint"]) {
    const value = Object.getOwnPropertyDescriptor(job, name)?.value;
    if (isEnvelope(value)) guard(name, () => unseal(undefined, value));
  }
  return job;
}

function hasLostResult({ status, lastError }: Job): boolean {
  return status === "SUCCEEDED" && (lastError as { type?: unknown } | undefined)?.type === "ResultRefused";
}
