/** What a handler receives, and `byName`, which routes the jobs of one queue to several handlers. */

import { PROGRESS_BYTES_MAX } from "../generated/limits.js";
import type { ClaimedJobInfo } from "../generated/models.js";
import { NAME_LABEL } from "../job-names.js";
import type { AnyPayloads, Job } from "../job-types.js";
import type { JobFilter } from "../jobs.js";
import { stringify } from "../json.js";
import { checkOptionNames } from "../known-options.js";
import { Checkpoints } from "./checkpoints.js";
import { checkLevel, type LogLevel } from "./job-log.js";
import { StoppedError } from "./outcomes.js";
import { Refusals } from "./refusals.js";
import { withHarmlessStop } from "./rejections.js";
import type { StepBlobs } from "./step-results.js";

/** One attempt of a job. */
export interface ActiveJob<Payload = unknown>
  extends Readonly<Omit<ClaimedJobInfo, "payload" | "leaseToken" | "leaseExpiresAt" | "defaulted">> {
  /** The job's input. A blob is downloaded before the handler starts; if it is not JSON, reading this throws. */
  readonly payload: Payload;
  /** The bytes of the payload, if it is a blob. */
  readonly blob?: Buffer;
  /** The name that the job was created with, which is its `task` label. */
  readonly name: string | undefined;
  /** Shows any JSON value of up to 4 KiB on the job while it runs. It is sent with the next heartbeat, within about half a second. */
  updateProgress(progress: unknown): void;
  /** Adds a line to the job's log. If it is longer than 8 KiB, its middle is cut out. The default level is `info`. */
  log(message: string, level?: LogLevel): void;
  /**
   * Keeps the job from running again if this attempt is cut short. Await it before work that must not be repeated.
   *
   * Afterwards a crash, a timeout or a shutdown makes the job DEAD with the error type `worker_lost`. An error is still retried.
   */
  acknowledge(): Promise<void>;
  /**
   * Durably stores any JSON value up to the payload limit, as the `checkpoint` of this and later attempts. Saved steps are kept in
   * its `steps`, so while there are any, `state` must be an object. To clear them, save `steps: {}`.
   *
   * Once the grace period is over, this aborts the handler's signal after the save. If the handler then throws, another worker continues.
   */
  saveCheckpoint(state: unknown): Promise<void>;
  /**
   * Calls `run` and saves its result in the checkpoint, unless an earlier attempt has done so. An attempt may use each `name` once.
   *
   * The result always makes the trip through JSON, so that every attempt sees the same. A part that JSON cannot keep, such as a `Set`,
   * throws when it is used. A step runs again if the worker dies before it is saved. If the result is too large even for a blob, this throws,
   * and a failure of the attempt then makes the job DEAD, because a retry would call `run` again.
   *
   * No step starts once the grace period is over or the handler's signal is aborted. This then throws `StoppedError`, and the attempt
   * cannot succeed, even if the handler returns.
   */
  step<Result>(name: string, run: () => Result): Promise<Awaited<Result>>;
  /** Pauses the job without using a slot or an attempt. It works like `waitFor`, so a signal ends it early. */
  sleep(name: string, durationS: number): Promise<void>;
  /**
   * Waits for `jobs.signal` without using a slot or an attempt. Returns the signal's value, or `undefined` after the timeout, which
   * counts from when the job first gets here. An attempt may use each `name` once.
   *
   * If the job has to wait, this throws `StoppedError`, and the handler later runs again from the top. So put all work before it in steps.
   * A wait inside a step, or beside a step or another wait, makes the job DEAD.
   */
  waitFor<Value = unknown>(name: string, options: { timeoutS: number }): Promise<Value | undefined>;
  /** In a flow, returns the result of another task, or `undefined` unless that task has succeeded. */
  upstream<Result = unknown>(task: string): Promise<Result | undefined>;
  /** For a parent, iterates over its children in order of creation, with their results. */
  iterateChildren<Result = unknown>(filter?: Pick<JobFilter, "status" | "queue">): AsyncIterable<Job<unknown, Result>>;
}

/**
 * Runs a job. What it returns becomes the job's result, and what it throws fails the attempt.
 *
 * `signal` is aborted if the job is cancelled, times out or loses its lease, or if the worker's grace period ends.
 */
export type Handler<Payload = unknown> = (job: ActiveJob<Payload>, signal: AbortSignal) => unknown;

/** The handler of each queue that a worker claims from. */
export type Handlers<Payloads = AnyPayloads> = { [Queue in keyof Payloads]?: Handler<Payloads[Queue]> };

/** What a job needs from its worker. */
export interface JobServices {
  reportProgress(token: string, json: string): void;
  log(token: string, level: LogLevel, message: string): void;
  /** Stores a checkpoint, given as JSON, or acknowledges the attempt if there is none. */
  store(token: string, checkpoint?: string, hasNewStep?: boolean): Promise<void>;
  waitFor(token: string, name: string, timeoutS: number): Promise<unknown>;
  /** Gives the attempt its checkpoints, because a failed save affects its outcome. Returns them. */
  keep(token: string, checkpoints: Checkpoints): Checkpoints;
  stepBlobs(token: string): StepBlobs;
  runStep(token: string, run: () => unknown, save: (returned: unknown) => Promise<unknown>): Promise<unknown>;
  runSave(token: string, checkpoints: Checkpoints, state: unknown): Promise<void>;
  warn(token: string, problem: string): void;
  /** Returns whether the handler has ended or been asked to stop. */
  isOver(token: string): boolean;
  taskResult(token: string, flowRun: string, task: string): Promise<unknown>;
  iterate(token: string, filter: JobFilter): AsyncIterable<Job>;
}

export function activeJobOf(claimed: ClaimedJobInfo, services: JobServices): ActiveJob {
  // The lease token stays out of the job, because handlers log their jobs and the token lets anybody end the attempt.
  const { leaseToken, leaseExpiresAt: _, defaulted: _defaulted, payload, ...fields } = claimed;
  let checkpoints: Checkpoints | undefined;
  /** Runs `action`, and then shows the checkpoint that it has saved. */
  async function withCheckpoints<Result>(action: (own: Checkpoints) => Promise<Result>): Promise<Result> {
    checkpoints ??= services.keep(
      leaseToken,
      new Checkpoints(
        claimed.checkpoint,
        (json, hasNewStep) => services.store(leaseToken, json, hasNewStep),
        () => services.stepBlobs(leaseToken),
      ),
    );
    try {
      const result = await action(checkpoints);
      fields.checkpoint = checkpoints.value;
      return result;
    } catch (error) {
      if (error instanceof StoppedError) fields.checkpoint = checkpoints.value; // An earlier checkpoint may have been restored.
      throw error;
    }
  }
  const harmless = <Result>(work: Promise<Result>) => withHarmlessStop(work, () => services.isOver(leaseToken));
  return Object.assign(fields, {
    payload,
    name: claimed.labels[NAME_LABEL],
    updateProgress(progress: unknown) {
      const json = stringify(progress);
      const size = Buffer.byteLength(json);
      if (size > PROGRESS_BYTES_MAX) throw new RangeError(`the progress has ${size} bytes, but the limit is ${PROGRESS_BYTES_MAX}`);
      services.reportProgress(leaseToken, json);
    },
    log(message: string, level: LogLevel = "info") {
      checkLevel(level);
      services.log(leaseToken, level, String(message));
    },
    acknowledge: () => harmless(services.store(leaseToken)),
    saveCheckpoint: (state: unknown) => harmless(withCheckpoints((own) => services.runSave(leaseToken, own, state))),
    step<Result>(name: string, run: () => Result) {
      if (checkpoints?.unsavedSteps.has(name))
        services.warn(leaseToken, `repeats step ${JSON.stringify(name.slice(0, 100))}, although only its save has failed`);
      const stepping = withCheckpoints((own) => own.step(name, (save) => services.runStep(leaseToken, run, save)));
      return harmless(stepping) as Promise<Awaited<Result>>;
    },
    sleep: (name: string, durationS: number) => harmless(services.waitFor(leaseToken, name, durationS).then(() => {})),
    waitFor<Value>(name: string, options: { timeoutS: number }) {
      if (typeof options !== "object" || options === null)
        throw new TypeError('a wait needs a timeout, as in job.waitFor("paid", { timeoutS: 60 })');
      checkOptionNames("waitFor", options, { timeoutS: true });
      return harmless(services.waitFor(leaseToken, name, options.timeoutS)) as Promise<Value | undefined>;
    },
    async upstream<Result>(task: string) {
      if (claimed.flowRun === undefined) throw new TypeError(`${claimed.jobId} is not part of a flow, so it has no upstream tasks`);
      return (await services.taskResult(leaseToken, claimed.flowRun, task)) as Result | undefined;
    },
    iterateChildren<Result>(filter: JobFilter = {}) {
      if (claimed.children === undefined) throw new TypeError(`${claimed.jobId} is not a parent, so it has no children`);
      return services.iterate(leaseToken, { ...filter, parent: claimed.jobId }) as AsyncIterable<Job<unknown, Result>>;
    },
  });
}

/**
 * Returns a handler that chooses among `handlers` by the job's name. A job without a name goes to `unnamed`.
 *
 * A job that matches no handler is handed back for five minutes without using an attempt, because another version of the program may
 * have one. After that it fails, and is retried.
 */
export function byName<Payload = AnyPayloads[string]>(
  handlers: Record<string, { handle(job: ActiveJob<NoInfer<Payload>>, signal: AbortSignal): unknown }["handle"]>,
  unnamed?: Handler<NoInfer<Payload>>,
): Handler<Payload> {
  // The type above is a method's, so that each handler may narrow the queue's payload type to that of its own jobs.
  const named = new Map(Object.entries(handlers));
  const isDeliberatelyEmpty = unnamed !== undefined && (handlers.constructor?.name ?? "Object") === "Object";
  if (!isDeliberatelyEmpty && ![...named.values()].some((handler) => typeof handler === "function")) {
    throw new TypeError(
      "byName was given no handlers; it does not see the methods of a class, so write { send: (job) => mailer.send(job) }",
    );
  }
  const refusals = new Refusals();
  return (job, signal) => {
    const handler = job.name === undefined ? unnamed : named.get(job.name);
    if (handler) return handler(job, signal);
    const wanted = job.name === undefined ? "for a job without a name" : `named ${JSON.stringify(job.name)}`;
    const message = `queue ${job.queue} has no handler ${wanted}; it has ${[...named.keys()].sort().join(", ")}`;
    throw refusals.refusal(job, message);
  };
}
