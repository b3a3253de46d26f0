/** Keeps a value that is still encoded from passing for the job's real one. */

import { isEnvelope, unseal } from "./envelopes.js";
import type { Job } from "./job-types.js";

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
