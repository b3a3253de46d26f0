/** The errors that a handler can throw, and how its result or error becomes the outcome that is reported to the server. */

import { inspect } from "node:util";
import { encode } from "../codec.js";
import { shareErrors } from "../copies.js";
import { type Codec, sealBytes } from "../envelopes.js";
import { CodecError } from "../errors.js";
import { BACKOFF_S_MAX, BLOB_BYTES_MAX, ERROR_BYTES_MAX, PAYLOAD_BYTES_DEFAULT } from "../generated/limits.js";
import type { BatchCompletion } from "../generated/models.js";
import { stringify } from "../json.js";
import { checkRange } from "../transport.js";

const MESSAGE_LENGTH_MAX = 500;
const INNER_ERRORS_MAX = 5;
// In a stack that is too long, each message keeps at least this much.
const STACK_MESSAGE_LENGTH_MIN = 200;
const FRAMES = /((?:\n {4}at .*)+)/;

/** Throw this in a handler to make the job DEAD without further attempts. */
export class FatalError extends Error {
  override readonly name: string = "FatalError";
}

/** Throw this in a handler to fail the attempt and choose when to retry. The job becomes DEAD if it has no attempts left. */
export class RetryError extends Error {
  override readonly name: string = "RetryError";
  readonly afterS: number;

  constructor(message: string, options: ErrorOptions & { afterS: number }) {
    super(message, options);
    this.afterS = checkRange("afterS", options?.afterS, 0, BACKOFF_S_MAX);
  }
}

/** Throw this in a handler to run the job again in `afterS` seconds. That uses up an attempt, unless `count` is false. */
export class Snooze extends Error {
  override readonly name: string = "Snooze";
  readonly afterS: number;
  readonly count: boolean;

  constructor(afterS: number, options: { count?: boolean } = {}) {
    super(`snoozed for ${afterS} s`);
    this.afterS = checkRange("afterS", afterS, 0, BACKOFF_S_MAX);
    this.count = options.count ?? true;
  }
}

export type StopReason = "cancelled" | "timeout" | "shutdown" | "lease-lost" | "waiting";

const STOP_MESSAGES: Record<StopReason, string> = {
  cancelled: "the job was cancelled",
  timeout: "the attempt exceeded the job's timeout",
  shutdown: "the worker is shutting down",
  "lease-lost": "the lease was lost, and another worker may have the job",
  waiting: "the job has to wait, and its handler will run again; rethrow this error",
};

/** The `reason` of a handler's aborted signal. */
export class StoppedError extends Error {
  override readonly name = "AbortError";

  constructor(readonly reason: StopReason) {
    super(STOP_MESSAGES[reason]);
  }
}

shareErrors({ FatalError, RetryError, Snooze, StoppedError });

/** How an attempt ended. `json` is the item for a batch of completions, encoded at once so that later changes cannot affect it. */
export interface Outcome {
  readonly token: string;
  readonly kind: BatchCompletion["outcome"];
  readonly json: string;
  /** The JSON of a large result. It is sent in a request of its own, after the log in `json`. */
  readonly largeResult?: string;
  /** Why the job will have no result although it succeeded. */
  readonly resultRefused?: string;
  /** If this has a log, the same outcome without it. */
  readonly withoutLog?: Outcome;
}

function outcome(completion: BatchCompletion): Outcome {
  return { token: completion.token, kind: completion.outcome, json: encode(completion) };
}

export function succeeded(token: string, result: unknown, codec?: Codec): Outcome {
  let text: string;
  try {
    text = result == null ? "" : sealBytes(codec, stringify(result));
  } catch (error) {
    if (error instanceof CodecError) return withoutResult(token, error.message);
    return withoutResult(token, `the handler's result is not JSON: ${describe(error).message}`);
  }
  const size = Buffer.byteLength(text);
  if (size > BLOB_BYTES_MAX) return withoutResult(token, `the result has ${size} bytes and the limit is ${BLOB_BYTES_MAX}`);
  if (size > PAYLOAD_BYTES_DEFAULT) return { token, kind: "succeeded", json: JSON.stringify({ token }), largeResult: text };
  return { token, kind: "succeeded", json: `{"token":${JSON.stringify(token)},"outcome":"succeeded"${text && `,"result":${text}`}}` };
}

/** Returns a success whose result cannot be stored. A failure would invite a redrive, which would repeat the finished work. */
function withoutResult(token: string, reason: string): Outcome {
  const error = { type: "ResultRefused", message: clean(reason, MESSAGE_LENGTH_MAX) };
  return { ...outcome({ token, outcome: "succeeded", error }), resultRefused: reason };
}

/** Returns the outcome of a handler that threw `error`, possibly after it was asked to stop. */
export function failed(token: string, error: unknown, stopReason: StopReason | undefined): Outcome {
  if (stopReason === "cancelled") return outcome({ token, outcome: "cancelled" });
  if (error instanceof FatalError) return outcome({ token, outcome: "fatal_failure", error: describe(error) });
  const retry = { token, outcome: "retryable_failure" } as const;
  if (error instanceof Snooze) return outcome({ ...retry, error: { type: "Snooze" }, retryAfterS: error.afterS });
  if (error instanceof RetryError) return outcome({ ...retry, error: describe(error), retryAfterS: error.afterS });
  return outcome({
    ...retry,
    error: stopReason === "timeout" ? { type: "TimedOut", code: "timed_out", message: STOP_MESSAGES.timeout } : describe(error),
  });
}

/** Returns the outcome of an acknowledged attempt that `error` has cut short. A retry would repeat its work. */
export function workerLost(token: string, error: unknown): Outcome {
  const message = `${describe(error).message}. The attempt was acknowledged, so the job runs again only if it is redriven`;
  const code = error instanceof StoppedError && error.reason === "timeout" ? { code: "timed_out" } : {};
  return outcome({ token, outcome: "fatal_failure", error: { type: "worker_lost", ...code, message } });
}

/** Returns the outcome of an attempt that has failed with `error` after it could not save `what`. A retry would repeat its work. */
export function notSaved(token: string, error: unknown, what: string): Outcome {
  const message = `${describe(error).message}. The work is done but ${what} could not be saved, so the job runs again only if it is redriven`;
  return outcome({ token, outcome: "fatal_failure", error: { type: "CheckpointNotSaved", message: clean(message, ERROR_BYTES_MAX) } });
}

/** Returns an outcome that also carries the lines in `logJson`. */
export function withLog(plain: Outcome, logJson: string): Outcome {
  return { ...plain, json: `${plain.json.slice(0, -1)},"log":${logJson}}`, withoutLog: plain };
}

/** Returns whether the handler chose how the attempt ends. Any other error after an abort is taken for a consequence of the abort. */
export function isDeliberate(error: unknown): boolean {
  return error instanceof FatalError || error instanceof RetryError || error instanceof Snooze;
}

/** Returns the same outcome without the result or error that the server rejected. */
export function reduced({ token, kind }: Outcome, rejection: string): Outcome {
  const message = `the server rejected the outcome: ${rejection}`;
  if (kind === "succeeded") return withoutResult(token, message);
  return outcome({ token, outcome: kind, error: { type: "ErrorRefused", message: clean(message, MESSAGE_LENGTH_MAX) } });
}

/** Describes anything that was thrown, in the fields that Python workers use and within the size that the server keeps. */
function describe(error: unknown): { type: string; message: string; traceback: string } {
  const described = { type: "Error", message: "", traceback: "" };
  let stack = "";
  try {
    if (isError(error)) {
      described.type = typeOf(error);
      described.message = clean(messageOf(error), MESSAGE_LENGTH_MAX);
      stack = stackOf(error);
    } else {
      described.message = clean(typeof error === "string" ? error : inspect(error), MESSAGE_LENGTH_MAX);
    }
  } catch {
    described.message ||= "the error could not be read";
  }
  // A control character takes six bytes in JSON.
  while (Buffer.byteLength(JSON.stringify(described.message)) > ERROR_BYTES_MAX / 2) {
    described.message = clean(described.message, Math.floor(described.message.length * 0.8));
  }
  const isTooLong = () => Buffer.byteLength(JSON.stringify(described)) > ERROR_BYTES_MAX;
  // A stack has a message before each run of frames, and the messages give way first.
  const parts = stack.split(FRAMES);
  for (let length = ERROR_BYTES_MAX; length >= STACK_MESSAGE_LENGTH_MIN; length = Math.floor(length * 0.8)) {
    described.traceback = parts.map((part, index) => clean(part, index % 2 ? ERROR_BYTES_MAX : length)).join("");
    if (!isTooLong()) return described;
  }
  while (described.traceback.length > 2 && isTooLong()) {
    described.traceback = clean(described.traceback, Math.floor(described.traceback.length * 0.8));
  }
  return described;
}

export function typeOf(error: Error): string {
  // A subclass that does not set its name inherits "Error".
  return clean(error.name === "Error" ? error.constructor.name : error.name, 100);
}

/** Also recognises the errors of Node's own modules under Jest, where they do not extend the global `Error`. */
export function isError(value: unknown): value is Error {
  return value instanceof Error || Error.isError(value);
}

/** Returns an error's message. Node.js leaves that empty for a failed connection to a host with several addresses. */
function messageOf(error: Error): string {
  const inner = innerErrors(error).map((each) => (isError(each) ? each.message : each));
  return error.message || [codeOf(error), inner.join("; ")].filter(Boolean).join(": ");
}

function codeOf(error: Error): string {
  return "code" in error && typeof error.code === "string" ? error.code : "";
}

function innerErrors(error: Error): Array<Error | string> {
  const all = error instanceof AggregateError && Array.isArray(error.errors) ? error.errors : [];
  return all.filter((each) => isError(each) || typeof each === "string").slice(0, INNER_ERRORS_MAX);
}

/**
 * Returns the stack and code of an error, of the errors inside it and of its causes. Other properties are left out, because HTTP
 * libraries keep credentials in them.
 */
export function stackOf(error: unknown, depth = 3): string {
  if (!isError(error)) return typeof error === "string" ? error : inspect(error);
  const lines = [`${error.stack ?? error}`];
  if (codeOf(error)) lines.push(`Code: ${codeOf(error)}`);
  if (depth > 0) {
    for (const inner of innerErrors(error)) lines.push(`Contains: ${stackOf(inner, depth - 1)}`);
    if (isError(error.cause)) lines.push(`Caused by: ${stackOf(error.cause, depth - 1)}`);
  }
  return lines.join("\n");
}

/** Shortens text, marks the cut, and replaces lone surrogates, which are not valid UTF-8. */
function clean(text: string, lengthMax: number): string {
  const whole = String(text);
  return (whole.length > lengthMax ? `${whole.slice(0, lengthMax - 1)}…` : whole).toWellFormed();
}
