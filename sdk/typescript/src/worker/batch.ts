/** `batch`, which makes a handler out of a function that takes many jobs, and the rules for what that function returns. */

import { sharedValue } from "../copies.js";
import { HANDLER_BATCH_JOBS_MAX, HANDLER_BATCH_WAIT_S_MAX } from "../generated/limits.js";
import type { AnyPayloads } from "../job-types.js";
import { checkOptionNames } from "../known-options.js";
import { checkRange } from "../transport.js";
import type { ActiveJob, Handler } from "./active-job.js";
import { FatalError, isError, StoppedError } from "./outcomes.js";

/** A job in a batch. Its handler may be called twice with it, so it can neither save steps nor acknowledge. */
export interface BatchJob<Payload = unknown>
  extends Omit<ActiveJob<Payload>, "step" | "saveCheckpoint" | "acknowledge" | "sleep" | "waitFor"> {
  /** Aborted if this job is cancelled, times out or loses its lease, or if the worker's grace period ends. */
  readonly signal: AbortSignal;
}

/**
 * Runs a batch. If it returns an array, that has a result, an `Error` or a promise for each job, or is what `Promise.allSettled` gives.
 * Each job ends as its own promise settles. If it returns nothing or an empty array, every job succeeds.
 *
 * `signal` is aborted if a job times out, if the worker's grace period ends, or once every job is cancelled or has lost its lease.
 */
export type BatchHandler<Payload = unknown> = (jobs: BatchJob<Payload>[], signal: AbortSignal) => unknown;

export interface BatchOptions {
  /** The most jobs in one call, up to 1,000. Each job takes a slot, so the worker's `concurrency` also limits it. */
  maxSize: number;
  /** How long a job may wait for others, up to 60 seconds. The default is 0.1. */
  maxWaitS?: number | undefined;
}

export interface BatchDefinition {
  readonly handler: BatchHandler;
  readonly maxSize: number;
  readonly maxWaitS: number;
}

/** Adds an attempt's job to a batch of its worker, and settles with that job's outcome. */
export type Join = (definition: BatchDefinition, job: BatchJob) => Promise<unknown>;

/**
 * How a batch handler finds its worker, even behind `byName` or another wrapper. Workers fill `joins`, by each attempt's signal, only in a
 * program that has called `batch`.
 */
export const batching = sharedValue("batching", () => ({
  isUsed: false,
  joins: new WeakMap<AbortSignal, Join>(),
}));

const REMEDY = "return nothing, or an array with a result, an Error or a promise for each job";

/**
 * Returns a handler that gathers jobs, and passes them to `handler` together. Each job keeps its own lease, attempts and outcome.
 *
 * If `handler` throws, it is called again with each job alone, so it must either write in one transaction or be idempotent.
 */
export function batch<Payload = AnyPayloads[string]>(handler: BatchHandler<Payload>, options: BatchOptions): Handler<Payload> {
  if (typeof handler !== "function") throw new TypeError(`batch needs a function that takes the jobs, not ${typeof handler}`);
  checkOptionNames("batch", options ?? {}, { maxSize: true, maxWaitS: true });
  const maxSize = checkRange("maxSize", options?.maxSize, 1, HANDLER_BATCH_JOBS_MAX);
  if (!Number.isInteger(maxSize)) throw new RangeError(`maxSize must be an integer, not ${maxSize}`);
  const maxWaitS = checkRange("maxWaitS", options.maxWaitS ?? 0.1, 0, HANDLER_BATCH_WAIT_S_MAX);
  const definition = { handler: handler as BatchHandler, maxSize, maxWaitS };
  batching.isUsed = true;
  return (active, signal) => {
    const job = Object.assign(active, {
      signal,
      step: unavailable,
      saveCheckpoint: unavailable,
      acknowledge: unavailable,
      sleep: unavailable,
      waitFor: unavailable,
    });
    const join = batching.joins.get(signal);
    return join ? join(definition, job) : callAlone(definition, job); // A test may call the handler without a worker.
  };
}

function unavailable(): never {
  throw new TypeError("waits, steps, checkpoints and acknowledge are not available in a batch; use a handler that takes one job");
}

export type Settled = PromiseSettledResult<unknown>;

/** Runs a batch of one, and settles with its job's outcome. `hasSeenStop` is as for `outcomesOf`. */
export async function callAlone({ handler }: BatchDefinition, job: BatchJob, hasSeenStop = () => false): Promise<unknown> {
  const outcome = await (await outcomesOf(await handler([job], job.signal), 1, hasSeenStop))[0];
  if (outcome?.status === "rejected") throw outcome.reason;
  return outcome?.value;
}

/**
 * Returns the outcome that a handler's return value gives each job, or a promise of it, which never rejects.
 *
 * If `hasSeenStop`, the handler has learnt of a timeout or a shutdown. It has then not finished, unless it lists every job's outcome.
 * An empty place in that list may be one that it has not reached.
 */
export async function outcomesOf(returned: unknown, count: number, hasSeenStop: () => boolean): Promise<(Settled | Promise<Settled>)[]> {
  const stopped = (): Settled => ({ status: "rejected", reason: new StoppedError("timeout") });
  if (Array.isArray(returned) && returned.length === count) {
    const isStopped = hasSeenStop();
    return Array.from(returned, (item) => (isStopped && item == null ? stopped() : outcomeOf(item)));
  }
  if (Array.isArray(returned)) await Promise.allSettled(returned);
  if (hasSeenStop()) return Array(count).fill(stopped());
  if (Array.isArray(returned) && returned.length > 0) return Array(count).fill(refused(`${returned.length} outcomes for ${count} jobs`));
  if (!mayHideFailure(returned)) return Array(count).fill({ status: "fulfilled", value: undefined });
  const type = Object.prototype.toString.call(returned).slice(8, -1);
  return Array(count).fill(refused(isErrorClass(returned) ? "the class of an error" : `a value of type ${type}`));
}

function outcomeOf(item: unknown): Settled | Promise<Settled> {
  if (isThenable(item)) return Promise.resolve(item).then(outcomeOf, (reason) => ({ status: "rejected", reason }));
  const own: Settled = isSettled(item) ? item : { status: "fulfilled", value: item };
  if (own.status === "rejected") return own;
  if (isErrorClass(own.value)) return refused("the class of an error instead of an instance");
  return isError(own.value) ? { status: "rejected", reason: own.value } : own;
}

function isThenable(value: unknown): value is PromiseLike<unknown> {
  return typeof (value as PromiseLike<unknown> | undefined)?.then === "function";
}

function isErrorClass(value: unknown): boolean {
  return typeof value === "function" && (value === Error || value.prototype instanceof Error);
}

/** Returns whether a value is or holds an error, or stands for work that may not have been done. */
function mayHideFailure(returned: unknown): boolean {
  if (typeof returned !== "object" || returned === null) return isErrorClass(returned);
  if (isError(returned) || Symbol.asyncIterator in returned) return true;
  if (!(Symbol.iterator in returned)) return Object.values(returned).some(isError);
  if (ArrayBuffer.isView(returned)) return false;
  if ("next" in returned || "get" in returned) return true; // a lazy iterator or a map
  return [...(returned as Iterable<unknown>)].some((item) => isError(item) || isThenable(item) || isErrorClass(item));
}

function isSettled(value: unknown): value is PromiseSettledResult<unknown> {
  if (typeof value !== "object" || value === null || !("status" in value) || Object.keys(value).length !== 2) return false;
  return value.status === "fulfilled" ? "value" in value : value.status === "rejected" && "reason" in value;
}

/** Fails a job for good. A success could hide a failure, and a retry would repeat the work and end in the same way. */
function refused(what: string): Settled {
  const reason = Object.assign(new FatalError(`the batch handler returned ${what}; ${REMEDY}`), { name: "ResultRefused" });
  return { status: "rejected", reason };
}
