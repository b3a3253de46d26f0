/** Downloads the results that are too large to be part of a job. */

import { unsealResponse } from "./envelopes.js";
import type { Job } from "./job-types.js";
import { parse } from "./json.js";
import { withoutResultBlob } from "./lost-results.js";
import { type CallOptions, segment, type Transport } from "./transport.js";

/** Returns whether a job's result is a blob that has not been downloaded. */
export function lacksResultBlob(job: Job): boolean {
  return withoutResultBlob.has(job);
}

/** Returns `job` with its result downloaded, if that is a blob. */
export async function withResult<J extends Job>(transport: Transport, job: J, options: CallOptions = {}): Promise<J> {
  if (!lacksResultBlob(job)) return job;
  const { body } = await transport.call("GET", `/v1/jobs/${segment(job.jobId)}/result`, { ...options, timeoutS: transport.longTimeoutS });
  const downloaded = unsealResponse(transport.codec, { result: parse(body.toString()) });
  withoutResultBlob.delete(job);
  return Object.defineProperties(job, Object.getOwnPropertyDescriptors(downloaded));
}
