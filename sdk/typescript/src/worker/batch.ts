/** `batch`, which makes a handler out of a function that takes many jobs, and the rules for what that function returns. */

import { sharedValue } from "../copies.js";
import { HANDLER_BATCH_JOBS_MAX, HANDLER_BATCH_WAIT_S_MAX } from "../generated/limits.js";
import type { AnyPayloads } from "../job-types.js";
import { checkOptionNames } from "../known-options.js";
import { checkRange } from "../transport.js";
import { type ActiveJob, batchSizes, type Handler } from "./active-job.js";
import { FatalError, isError } from "./outcomes.js";

/** A job in a batch. Its handler may be called twice with it, so it can neither save steps nor acknowledge. */
export interface BatchJob<Payload = unknown> extends Omit<ActiveJob<Payload>, "step" | "saveCheckpoint" | "acknowledge"> {
  /** Aborted if this job is cancelled, times out or loses its lease, or if the worker's grace period ends. */
  readonly signal: AbortSignal;
}

/**
 * Runs a batch. If it returns an array, that has a result or an `Error` for each job, or is what `Promise.allSettled` gives.
 * Otherwise every job succeeds.
 *
 * `signal` is aborted if a job times out, if the worker's grace period ends, or once every job is cancelled or has lost its lease.
 */
export type BatchHandler<Payload = unknown> = (jobs: BatchJob<Payload>[], signal: AbortSignal) => unknown;

export interface BatchOptions {
  /** The most jobs in one call, up to 1,000. Each job takes a slot, so the worker's `concurrency` must be at least this. */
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

const REMEDY = "return nothing, or an array with a result or an Error for each job";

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
  const joining: Handler<Payload> = (active, signal) => {
    const job = Object.assign(active, { signal, step: unavailable, saveCheckpoint: unavailable, acknowledge: unavailable });
    const join = batching.joins.get(signal);
    return join ? join(definition, job) : callAlone(definition, job); // A test may call the handler without a worker.
  };
  batching.isUsed = true;
  batchSizes.set(joining, maxSize);
  return joining;
}

function unavailable(): never {
  throw new TypeError("steps, checkpoints and acknowledge are not available in a batch; use a handler that takes one job");
}

/** Runs a batch of one, and settles with its job's outcome. */
export async function callAlone({ handler }: BatchDefinition, job: BatchJob): Promise<unknown> {
  const [outcome] = await outcomesOf(await handler([job], job.signal), 1);
  if (outcome?.status === "rejected") throw outcome.reason;
  return outcome?.value;
}

/** Returns the outcomes that a handler's return value stands for. */
export async function outcomesOf(returned: unknown, count: number): Promise<PromiseSettledResult<unknown>[]> {
  if ([returned].flat().some(isErrorClass)) return refused("the class of an error instead of an instance", count);
  if (!Array.isArray(returned)) {
    if (mayHoldOutcomes(returned)) return refused(`a value of type ${Object.prototype.toString.call(returned).slice(8, -1)}`, count);
    return Array(count).fill({ status: "fulfilled", value: undefined });
  }
  // `jobs.map(async ...)` returns promises.
  const settled = await Promise.allSettled(returned);
  if (settled.length !== count) return refused(`${settled.length} outcomes for ${count} jobs`, count);
  return settled.map((outcome) => {
    const own = outcome.status === "fulfilled" && isSettled(outcome.value) ? outcome.value : outcome;
    return own.status === "fulfilled" && isError(own.value) ? { status: "rejected", reason: own.value } : own;
  });
}

function isErrorClass(value: unknown): boolean {
  return typeof value === "function" && (value === Error || value.prototype instanceof Error);
}

function mayHoldOutcomes(returned: unknown): boolean {
  if (typeof returned !== "object" || returned === null) return false;
  return isError(returned) || Symbol.iterator in returned || Symbol.asyncIterator in returned || Object.values(returned).some(isError);
}

function isSettled(value: unknown): value is PromiseSettledResult<unknown> {
  if (typeof value !== "object" || value === null || !("status" in value) || Object.keys(value).length !== 2) return false;
  return value.status === "fulfilled" ? "value" in value : value.status === "rejected" && "reason" in value;
}

/** Fails every job for good. A success could hide a failure, and a retry would repeat the work and end in the same way. */
function refused(what: string, count: number): PromiseSettledResult<unknown>[] {
  const reason = Object.assign(new FatalError(`the batch handler returned ${what}; ${REMEDY}`), { name: "ResultRefused" });
  return Array(count).fill({ status: "rejected", reason });
}
