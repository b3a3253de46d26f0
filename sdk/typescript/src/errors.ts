/** The errors that the SDK raises itself, and the conversion of error responses. The server's errors are in `generated/errors.ts`. */

import { withSdkNames } from "./codec.js";
import { shareErrors } from "./copies.js";
import { WheelschedError } from "./error.js";
import { ERROR_BY_CODE, UnavailableError } from "./generated/errors.js";
import type { Job, Problem } from "./generated/models.js";
import { stringify } from "./json.js";

const ERROR_SHOWN_MAX = 500;

/** The client could not connect to a node, so nothing was accepted. */
export class UnreachableError extends UnavailableError {}

/** A job that was waited for finished without succeeding: it is DEAD, CANCELLED or SKIPPED. */
export class JobFailedError extends WheelschedError {
  override readonly name = "JobFailedError";

  constructor(readonly job: Job) {
    const reason = job.lastError == null ? "" : `: ${errorLine(job.lastError).slice(0, ERROR_SHOWN_MAX)}`;
    super(`${job.jobId} is ${job.status}${reason}`, { code: "job-failed", status: 409 });
  }
}

/** Returns the first line of a job's error, as `type: message` if it has those fields. */
function errorLine(error: unknown): string {
  const { type, message } = error as { type?: unknown; message?: unknown };
  const text = typeof error === "string" ? error : [type, message].filter((part) => part && typeof part === "string").join(": ");
  return (text || stringify(error)).trimStart().split(/[\r\n]/, 1)[0] ?? "";
}

/** A job that was waited for is still unfinished. It has not been cancelled. If no node responded, `job` may have only its id. */
export class WaitTimeoutError extends WheelschedError {
  override readonly name = "WaitTimeoutError";

  constructor(
    readonly job: Job,
    timeoutS: number,
  ) {
    super(`${job.jobId} is still ${job.status ?? "unknown"} after ${timeoutS} s`, { code: "wait-timeout", status: 408 });
  }
}

/** Some jobs in a batch were not created. The others were. */
export class BatchFailedError extends WheelschedError {
  override readonly name = "BatchFailedError";

  /** @param results The created job or the error for each item, in the order given. */
  constructor(readonly results: ReadonlyArray<Job | WheelschedError>) {
    const failures = results.filter((result) => result instanceof WheelschedError);
    const index = results.findIndex((result) => result instanceof WheelschedError);
    super(
      `${failures.length} of ${results.length} jobs were not created; the first failure is at index ${index}: ${failures[0]?.message}`,
      {
        code: "batch-failed",
        status: 400,
      },
    );
  }
}

/** A codec has thrown, or a value is encoded and the client has no codec that decodes it. */
export class CodecError extends WheelschedError {
  override readonly name = "CodecError";

  constructor(message: string, cause?: unknown) {
    super(message, { code: "codec-error", status: 400, cause });
  }
}

shareErrors({ WheelschedError, UnreachableError, JobFailedError, WaitTimeoutError, BatchFailedError, CodecError });
shareErrors(Object.fromEntries(ERROR_BY_CODE));

/** The fields of a problem document, any of which a proxy's response may lack. */
export type PartialProblem = Partial<Omit<Problem, "code">> & { code?: string | undefined };

/** Returns the error for a response or a batch item with this status and problem document. */
export function errorOf(status: number, problem: PartialProblem = {}, retryAfterS?: number): WheelschedError {
  const kind = ERROR_BY_CODE.get(problem.code ?? "") ?? WheelschedError;
  const message = problem.detail || problem.title || `the server returned ${status} without a reason`;
  // Only the advice on a misspelt field is rewritten, because programs match other messages as they are.
  return new kind(status === 400 ? String(message).replace(/\bunknown field .*/, withSdkNames) : message, {
    ...problem,
    status,
    retryAfterS,
  });
}
