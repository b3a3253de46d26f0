/// <reference types="node" preserve="true" />

/** The client and worker for wheelsched. Start reading at `client.ts` and `worker/worker.ts`. */

export type { Backoff } from "./backoff.js";
export type { Blobs } from "./blobs.js";
export type { BulkFilter, BulkOptions, BulkTotals, BulkVerb } from "./bulk.js";
export { Client, type RequestOptions } from "./client.js";
export type { Codec } from "./envelopes.js";
export { type ErrorCode, WheelschedError } from "./error.js";
export { BatchFailedError, CodecError, JobFailedError, UnreachableError, WaitTimeoutError } from "./errors.js";
export type { FanOut } from "./fan-out.js";
export * from "./generated/errors.js";
export type * as api from "./generated/models.js";
export type { AnyPayloads, FlowTask, Job, JobOptions, JobStatus, JobTemplate, NewJob } from "./job-types.js";
export type { FanOutOptions, JobFilter, JobRef, Jobs, LeaseOptions, PageOptions, WaitOptions } from "./jobs.js";
export type { Queues } from "./queues.js";
export type { ScheduleChanges, ScheduleDefinition, Schedules } from "./schedules.js";
export type { Tasks } from "./tasks.js";
export type { ClientOptions } from "./transport.js";
export { type Callback, InvalidSignatureError, type RequestHeaders, signCallback, type VerifyOptions, verifyCallback } from "./webhooks.js";
export { type ActiveJob, byName, type Handler, type Handlers } from "./worker/active-job.js";
export { type BatchHandler, type BatchJob, type BatchOptions, batch } from "./worker/batch.js";
export type { LogLevel } from "./worker/job-log.js";
export { FatalError, RetryError, Snooze, StoppedError, type StopReason } from "./worker/outcomes.js";
export { Worker, type WorkerEvents, type WorkerOptions } from "./worker/worker.js";
