import type { FaultInfo, Problem } from "./generated/models.js";

/** The error codes that this release of the server can send. */
export type ErrorCode = Problem["code"];

export interface ErrorDetails {
  errors?: readonly FaultInfo[] | undefined;
  retryAfterS?: number | undefined;
  quota?: string | undefined;
  requestId?: string | undefined;
  requiredFormat?: number | undefined;
  requiresTls?: boolean | undefined;
  jobId?: string | undefined;
  sameQueue?: boolean | undefined;
  sameTask?: boolean | undefined;
  expired?: boolean | undefined;
  status?: number | undefined;
  code?: string | undefined;
  cause?: unknown;
}

/** The base class of all API errors. An error with a code that this SDK does not know has this class itself. */
export class WheelschedError extends Error {
  override readonly name: string = "WheelschedError";
  /** The stable error code, such as `not-found`. */
  readonly code: ErrorCode | (string & {});
  /** The HTTP status. */
  readonly status: number;
  /** The invalid fields, as JSON pointers into the request. */
  readonly errors: readonly FaultInfo[];
  /** How long to wait before retrying, if the server said. */
  readonly retryAfterS: number | undefined;
  /** The limit that was reached, for the code `quota-exceeded`. */
  readonly quota: string | undefined;
  /** Identifies the request in the node's log. */
  readonly requestId: string | undefined;
  /** The data format that the request needs, if the server said that the cluster's is too old. */
  readonly requiredFormat?: number | undefined;
  /** True if the request reached a TLS port as plain HTTP. */
  readonly requiresTls?: boolean | undefined;
  /** The job that the key has created, for the code `idempotency-key-reused`. */
  readonly jobId?: string | undefined;
  /** Whether that job is in the request's queue. */
  readonly sameQueue?: boolean | undefined;
  /** Whether that job has the request's name. */
  readonly sameTask?: boolean | undefined;
  /** True if a create repeats an earlier one whose job's own retention has ended, for the code `job-finished`. */
  readonly expired?: boolean | undefined;

  constructor(message: string, details: ErrorDetails = {}) {
    super(message, details.cause === undefined ? {} : { cause: details.cause });
    this.code = details.code ?? "internal";
    this.status = details.status ?? 500;
    this.errors = details.errors ?? [];
    this.retryAfterS = details.retryAfterS;
    this.quota = details.quota;
    this.requestId = details.requestId;
    this.requiredFormat = details.requiredFormat;
    this.requiresTls = details.requiresTls;
    this.jobId = details.jobId;
    this.sameQueue = details.sameQueue;
    this.sameTask = details.sameTask;
    this.expired = details.expired;
  }
}
