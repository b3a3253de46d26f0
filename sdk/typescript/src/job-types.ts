/** The types of a stored job and of a new one, which `jobs.ts` shares with the modules that it uses. */

import type * as api from "./generated/models.js";

export type JobStatus = api.Job["status"];

/** The payload type of each queue, for a client that accepts any queue and any payload. */
// biome-ignore lint/suspicious/noExplicitAny: without declared types, a payload is as untyped as the result of JSON.parse.
export type AnyPayloads = Record<string, any>;

/** A job as the server stores it. Times are RFC 3339 strings. */
export interface Job<Payload = unknown, Result = unknown> extends api.Job {
  payload?: Payload;
  result?: Result;
}

export interface FlowTask extends api.FlowTask {
  /** Selects one of several handlers on the queue. It is stored as the label `task`. */
  name?: string | undefined;
}

/** What each run of a schedule is created from. */
export interface JobTemplate extends api.JobTemplate {
  /** Selects one of several handlers on the queue. It is stored as the label `task`. */
  name?: string | undefined;
  /** Makes each run a flow of these tasks. */
  tasks?: Record<string, FlowTask> | undefined;
}

export interface JobOptions extends Omit<api.JobCreate, "queue" | "payload"> {
  /** Makes the job a flow of these tasks. It cannot be combined with `target`, `retry`, `timeoutS` or `startDeadlineS`. */
  tasks?: Record<string, FlowTask> | undefined;
  /** Selects one of several handlers on the queue. It is stored as the label `task`. */
  name?: string | undefined;
  /** Makes the job unique: a repeated create with this key returns the first job. */
  idempotencyKey?: string | undefined;
}

/** One job for `createMany`: its queue, its payload and its options. */
export type NewJob<Payloads = AnyPayloads> = {
  [Queue in keyof Payloads & string]: JobOptions & { queue: Queue; payload: Payloads[Queue] };
}[keyof Payloads & string];
