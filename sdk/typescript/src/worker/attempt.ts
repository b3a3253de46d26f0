/** Runs a handler for one claimed job, and stops it on request. */

import { AsyncLocalStorage } from "node:async_hooks";
import { OVERTIME_S_MIN } from "../generated/limits.js";
import type { ClaimedJobInfo, ReleaseRequest } from "../generated/models.js";
import { parse, stringify } from "../json.js";
import { sleep, TIMER_MS_MAX } from "../real-time.js";
import { AbortWatch } from "./abort-watch.js";
import type { ActiveJob, Handler } from "./active-job.js";
import type { Checkpoints } from "./checkpoints.js";
import type { HandlerCalls } from "./handler-calls.js";
import type { JobLog } from "./job-log.js";
import { FatalError, Snooze, StoppedError, type StopReason } from "./outcomes.js";
import type { Waits } from "./waits.js";

// How long a handler may run on after it was stopped, before its slot is given to another job. After a cancellation there is no such
// limit, because the attempt still belongs to this worker and a success would count.
const ABANDON_MS: Partial<Record<StopReason, number>> = { timeout: 10_000, "lease-lost": 10_000, shutdown: 5_000 };

// How long to wait for the steps of a handler that has ended. They also get only half the time that is left until the timeout.
const PATIENCE_MS_MAX = 30_000;
// After the grace period, a handler that saves its progress gets this long to reach its next step or checkpoint. Work that ends later
// may be repeated, so this is as long as a handler without saved progress gets before it is abandoned.
const ABORT_DELAY_MS = 5_000;
const LOOK_AGAIN_MS = 20;
// Work that obeys the signal ends within about this long.
const REACTION_MS = 150;
const OVERLAP = "a wait cannot run inside a step, or beside a step or another wait, because it suspends the whole job; wait in turn";

export type Ending = { type: "returned"; result: unknown } | { type: "threw"; error: unknown } | { type: "abandoned" };

/** A step, from just before its function is called until its result is saved or it has failed. */
interface RunningStep {
  readonly outer: RunningStep | undefined;
  /** Whether it, or a call within it, only waits to be stopped. */
  isWaiting?: boolean;
  hasSkippedStep: boolean;
  isSaving: boolean;
}

const currentStep = new AsyncLocalStorage<RunningStep>();

export class Attempt {
  readonly token: string;
  readonly job: ActiveJob;
  /** Why the handler was asked to stop, if it was. A lost lease overrides any earlier reason. */
  stopReason: StopReason | undefined;
  /** An attempt is winding up when its handler has ended, but not all of its steps. */
  phase: "running" | "winding-up" | "ended" = "running";
  isWorkerClosing = false;
  isAcknowledged = false;
  /** Why the worker itself has snoozed the job. */
  snoozeReason: ReleaseRequest["reason"];
  /** Whether the job is released because it may have held up a batch, so that it runs alone the next time. */
  isSuspect = false;
  /** Whether the worker has refused or interrupted a step. */
  hasSkippedStep = false;
  /** Whether the handler may have seen the abort of a timeout or a shutdown before it returned. It has then not finished. */
  knowsOfStop = false;
  /** Whether the attempt has lost its slot after a timeout. It keeps its lease, so that no retry runs beside it. */
  isAbandoned = false;
  /** Present once the handler has logged something. */
  log: JobLog | undefined;
  /** Present once the handler has used a step or saved a checkpoint. */
  checkpoints: Checkpoints | undefined;
  /** Present once the handler has slept or waited. */
  waits: Waits | undefined;
  isAskingForWait = false;
  /** The error with which the attempt ends, whatever the handler makes of the `StoppedError` that unwinds it. */
  #verdict: Error | undefined;
  /** Present while the job is in a batch. A listener on the signal would count as the handler's seeing the abort. */
  onStop: ((reason: StopReason) => void) | undefined;
  #deadlineMs = 0;
  readonly #abort = new AbortController();
  readonly #timers: NodeJS.Timeout[] = [];
  #resume: (() => void) | undefined;
  readonly #onEnded: (ending: Ending) => void;
  readonly #onAbandoned: () => void;
  #ending: Ending | undefined;
  #abortedAtMs: number | undefined;
  /** Present once the handler is being stopped. */
  #watch: AbortWatch | undefined;
  /** The one checkpoint that was saved after the handler had seen a timeout or a shutdown, and how to restore the one before it. */
  #lateSave: { json: string; undo: () => Promise<void>; undoing?: Promise<void> } | undefined;
  #steps: Set<RunningStep> | undefined;
  #onStepEnded: (() => void) | undefined;

  constructor(claimed: ClaimedJobInfo, job: ActiveJob, onEnded: (ending: Ending) => void, onAbandoned: () => void) {
    this.token = claimed.leaseToken;
    this.job = job;
    this.#onEnded = onEnded;
    this.#onAbandoned = onAbandoned;
  }

  /**
   * Calls the handler, waits for its steps, and then calls `onEnded`. Downloading a blob can fail or be stopped like the handler.
   *
   * @param needsConfirmation Whether the lease may be over already. The handler then starts only after `confirm`.
   */
  async run(
    calls: HandlerCalls,
    handler: Handler,
    download: (payloadRef: string, attempt: Attempt) => Promise<Buffer>,
    needsConfirmation: boolean,
  ): Promise<void> {
    const { job } = this;
    const { signal } = this.#abort;
    this.#after(job.timeoutS * 1000, () => this.stop("timeout"));
    this.#deadlineMs = performance.now() + job.timeoutS * 1000;
    let ending: Ending;
    try {
      if (needsConfirmation) {
        await new Promise<void>((resolve) => {
          this.#resume = resolve;
        });
        signal.throwIfAborted();
      }
      if (job.payloadRef !== undefined) attachBlob(job, await download(job.payloadRef, this));
      ending = { type: "returned", result: await calls.call(handler, job, signal) };
      this.knowsOfStop = !this.onStop && this.mayHaveSeenStop; // A batch's job gets a result only if it is finished.
      if (this.#lateSave) await this.#undoLateSave();
    } catch (error) {
      ending = { type: "threw", error };
    }
    if (this.#verdict) ending = { type: "threw", error: this.#verdict };
    if (this.phase === "running" && this.#steps?.size) {
      this.phase = "winding-up";
      const steps = this.#steps;
      let isOverdue = false;
      this.#onStepEnded = () => {
        if (isOverdue ? ![...steps].some((step) => step.isSaving) : steps.size === 0) this.#end(ending);
      };
      const giveUp = () => {
        isOverdue = true;
        this.#onStepEnded?.();
      };
      this.#ending = ending;
      this.#timers.push(setTimeout(giveUp, Math.max(0, Math.min(PATIENCE_MS_MAX, this.leftMs / 2))));
    } else {
      this.#end(ending);
    }
  }

  /** Runs a step and saves its result, unless the step must not start. */
  async runStep(run: () => unknown, save: (returned: unknown) => Promise<unknown>): Promise<unknown> {
    this.#steps ??= new Set();
    const enclosing = currentStep.getStore();
    const step = { outer: enclosing && this.#steps.has(enclosing) ? enclosing : undefined, hasSkippedStep: false, isSaving: false };
    this.#steps.add(step);
    try {
      if (this.isAskingForWait) this.#verdict = new FatalError(OVERLAP);
      if (this.#verdict && !step.outer) throw this.suspend(this.#verdict, step);
      if (this.stopReason && !this.#isAborted) await this.#abortAfterOtherSteps(step);
      if (this.stopReason) throw new StoppedError(this.stopReason);
      if (!step.outer && this.phase !== "running") throw new StoppedError("lease-lost");
      const returned = await currentStep.run(step, run);
      if (step.hasSkippedStep || this.#mayHaveCaughtAbort())
        throw new StoppedError(this.stopReason ?? (this.#verdict ? "waiting" : "shutdown"));
      step.isSaving = true;
      return await save(returned);
    } catch (error) {
      if (this.stopReason) {
        this.hasSkippedStep ||= this.phase === "running"; // A handler that has ended did not need the step.
        if (step.outer) step.outer.hasSkippedStep = true;
      }
      throw error instanceof Snooze ? this.suspend(error, step) : error; // The handler must not take it for the step's failure.
    } finally {
      this.#steps.delete(step);
      this.#onStepEnded?.();
    }
  }

  /** Throws unless the handler may start a wait, or go on after one. */
  admitWait(): void {
    if (this.isAskingForWait || this.#steps?.size) this.#verdict = new FatalError(OVERLAP);
    if (this.#verdict) throw this.suspend(this.#verdict);
  }

  /**
   * Decides how the attempt ends, unless that is already decided, and returns the error that unwinds the handler.
   *
   * Handlers use the signal to tell a stop from a failure, so this aborts it, unless that would cut another step in half.
   */
  suspend(verdict: Error, own = currentStep.getStore()): StoppedError {
    this.#verdict ??= verdict;
    for (let step = own; step; step = step.outer) step.hasSkippedStep = true;
    if ([...(this.#steps ?? [])].every((step) => step.hasSkippedStep)) this.#abortOnce("waiting");
    return new StoppedError("waiting");
  }

  /** Whether a step that returns now may have caught the abort. One that has outlasted the abort and its handler has not. */
  #mayHaveCaughtAbort(): boolean {
    if (this.#abortedAtMs === undefined || !this.mayHaveSeenStop) return false;
    return this.phase === "running" || performance.now() - this.#abortedAtMs < REACTION_MS;
  }

  get signal(): AbortSignal {
    return this.#abort.signal;
  }

  /** Whether the signal is aborted. Reading the signal itself would count as the handler's seeing that. */
  get #isAborted(): boolean {
    return this.#abortedAtMs !== undefined;
  }

  /** Whether the handler may know of the abort, from its signal or from a refused step. */
  get mayHaveSeenAbort(): boolean {
    return this.#isAborted && (this.hasSkippedStep || this.#watch?.isSeen === true);
  }

  /** Whether the handler may know of a timeout or a shutdown, after which its job can run again. */
  get mayHaveSeenStop(): boolean {
    return (this.stopReason === "timeout" || this.stopReason === "shutdown") && !this.isAcknowledged && this.mayHaveSeenAbort;
  }

  /** The time until the attempt's timeout. */
  get leftMs(): number {
    return this.#deadlineMs - performance.now();
  }

  /** Returns a function that gives the job a new copy of the payload as it is now. */
  savePayload(): () => void {
    const { job } = this;
    const { blob } = job;
    if (blob) return () => attachBlob(job, blob);
    const json = stringify(job.payload ?? null);
    return () => Object.assign(job, { payload: parse(json) });
  }

  confirm(): void {
    this.#resume?.();
  }

  /** Ends the grace period. An abort would cut a step in half, and a loop that catches each item's errors would skip all the rest. */
  shutDown(): void {
    const canResume = !this.isAcknowledged && (this.checkpoints !== undefined || this.job.checkpoint != null);
    if (canResume && this.stopReason === undefined) {
      this.stopReason = "shutdown";
      this.#watch = new AbortWatch(this.#abort);
      this.#timers.push(setTimeout(() => this.stop("shutdown"), ABORT_DELAY_MS));
    } else {
      this.stop("shutdown");
    }
  }

  /**
   * Saves a checkpoint. After the grace period, this then aborts the signal, unless that would cut an enclosing step in half.
   *
   * It must not throw after a save, because the checkpoint may already count the work that follows it.
   */
  async runSave(checkpoints: Checkpoints, state: unknown): Promise<void> {
    if (this.mayHaveSeenStop) {
      const [json, before] = [stringify(state ?? null), checkpoints.value];
      this.#lateSave ??= { json, undo: () => checkpoints.restore(before) };
      // This may be the handler's clean-up, which must be able to go on.
      if (this.#lateSave.json === json && !this.#lateSave.undoing) return checkpoints.save(state);
      await this.#undoLateSave();
      throw new StoppedError(this.stopReason ?? "shutdown");
    }
    await checkpoints.save(state);
    // If the handler's use of its signal is unclear, its work after an abort would have to be repeated. So it gets the whole delay.
    if (!this.#isLeaving || this.#watch?.isUnclear) return;
    const enclosing = currentStep.getStore();
    if (!(enclosing && this.#steps?.has(enclosing))) await this.#abortAfterOtherSteps(undefined);
  }

  /** Brings a delayed abort forward. It must precede any `StoppedError`, because handlers use the signal to tell a stop from a failure. */
  async #abortAfterOtherSteps(own: RunningStep | undefined): Promise<void> {
    for (let step = own; step; step = step.outer) step.isWaiting = true;
    while (!this.#isAborted && [...(this.#steps ?? [])].some((step) => !step.isWaiting)) await sleep(LOOK_AGAIN_MS);
    if (!this.#isAborted) this.stop("shutdown");
  }

  /** Restores the earlier checkpoint of a handler that has carried on after the abort. It may have counted an aborted item as done. */
  async #undoLateSave(): Promise<void> {
    if (!this.#lateSave || !this.mayHaveSeenStop) return;
    this.hasSkippedStep = true;
    this.#lateSave.undoing ??= this.#lateSave.undo();
    await this.#lateSave.undoing;
  }

  /** Whether the grace period is over, and another worker may continue the job. */
  get #isLeaving(): boolean {
    return this.stopReason === "shutdown" && !this.isAcknowledged;
  }

  stop(reason: StopReason): void {
    if (this.phase === "ended") return;
    if (this.stopReason === undefined || reason === "lease-lost") this.stopReason = reason;
    const abandonMs = ABANDON_MS[reason];
    if (abandonMs !== undefined) this.#timers.push(setTimeout(() => this.#onStuck(reason), abandonMs));
    this.#abortOnce(reason);
    this.onStop?.(reason);
    this.#resume?.();
  }

  #abortOnce(reason: StopReason): void {
    if (this.#isAborted) return;
    this.#abortedAtMs = performance.now();
    this.#watch ??= new AbortWatch(this.#abort);
    this.#watch.abort(new StoppedError(reason));
  }

  /** Sets a timer that ends with the attempt, and may be longer than Node's own. */
  #after(delayMs: number, action: () => void): void {
    const next = delayMs > TIMER_MS_MAX ? () => this.#after(delayMs - TIMER_MS_MAX, action) : action;
    this.#timers.push(setTimeout(next, Math.min(delayMs, TIMER_MS_MAX)));
  }

  /** Stops waiting, except after a timeout. A handler's success or fatal error stands, because its job will not run again. */
  #onStuck(reason: StopReason): void {
    const ending = this.#ending;
    const isFinal = ending?.type === "threw" ? ending.error instanceof FatalError : !this.hasSkippedStep && !this.knowsOfStop;
    if (ending && isFinal) {
      this.#end(ending);
    } else if (reason === "timeout" && this.stopReason !== "lease-lost") {
      const leftMs = Math.max(this.job.timeoutS, OVERTIME_S_MIN) * 1000 - (ABANDON_MS.timeout ?? 0);
      this.#after(leftMs, () => this.#onStuck("lease-lost"));
      this.isAbandoned = true;
      this.#onAbandoned();
    } else {
      this.#end({ type: "abandoned" });
    }
  }

  #end(ending: Ending): void {
    if (this.phase === "ended") return;
    this.phase = "ended";
    for (const timer of this.#timers) clearTimeout(timer);
    this.#onEnded(ending);
    if (this.stopReason) this.#abortOnce(this.stopReason); // The handler may have left work running.
  }
}

/** Makes a blob the job's payload. It is parsed on first use, because a blob may have any format. */
function attachBlob(job: ActiveJob, blob: Buffer): void {
  let parsed: { value: unknown } | undefined;
  const get = () => {
    try {
      parsed ??= { value: parse(blob.toString()) };
    } catch {
      throw new SyntaxError(`the payload of ${job.jobId} is a blob that is not JSON; read its bytes from job.blob`);
    }
    return parsed.value;
  };
  Object.defineProperties(job, { blob: { value: blob }, payload: { get, configurable: true } });
}
