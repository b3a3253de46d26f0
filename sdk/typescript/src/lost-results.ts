/** Keeps a result that was not stored, or is a blob that was not downloaded, from passing for the job's real one. */

import { WheelschedError } from "./error.js";
import type { Job } from "./job-types.js";

/** The jobs whose result is a blob that has not been downloaded. */
export const withoutResultBlob = new WeakSet<object>();

/** Makes `result` throw when it is read, in a response that is such a job or lists such jobs. */
export function guardResults(response: object): void {
  const { jobId, status, lastError, resultSize, jobs } = response as Job & { jobs?: unknown };
  if (Array.isArray(jobs)) for (const job of jobs) guardResults(job);
  const error = lastError as { type?: unknown; message?: unknown } | undefined;
  if (status !== "SUCCEEDED" || error?.type !== "ResultRefused") return;
  if (resultSize) {
    withoutResultBlob.add(response);
    delete (response as Job).lastError; // It is meant only for readers that do not know `resultSize`.
  }
  const message = resultSize
    ? `the result of ${jobId} is a blob of ${resultSize} bytes; download it with client.jobs.get`
    : `${jobId} succeeded, but its result was not stored: ${error.message}`;
  const get = () => {
    throw new WheelschedError(message, { code: "result-unavailable", status: 410 });
  };
  // It is not enumerable, so that a program which only copies or logs the job is not affected.
  Object.defineProperty(response, "result", { get, enumerable: false, configurable: true });
}
