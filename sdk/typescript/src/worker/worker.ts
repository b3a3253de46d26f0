import { EventEmitter } from "node:events";
import { hostname } from "node:os";
import { type Client, transportOf } from "../client.js";
import { encode } from "../codec.js";
import { WheelschedError } from "../error.js";
import { StaleLeaseError } from "../generated/errors.js";
import { CLAIM_QUEUES_MAX, LEASE_S_MAX, LEASE_S_MIN, WAIT_S_MAX } from "../generated/limits.js";
import type { ClaimedJobInfo } from "../generated/models.js";
import type { AnyPayloads } from "../jobs.js";
import { checkRange, segment, type Transport } from "../transport.js";
import { type ActiveJob, activeJobOf, type Handler, type Handlers, type JobServices } from "./active-job.js";
import { Attempt, type Ending } from "./attempt.js";
import { Claimer, type ClaimSettings } from "./claimer.js";
import { type HeartbeatSender, startHeartbeats } from "./heartbeat-thread.js";
import { type HeartbeatNews, nowMs } from "./heartbeats.js";
import { failed, isDeliberate, type Outcome, Snooze, StoppedError, stackOf, succeeded } from "./outcomes.js";
import { Reporter } from "./reporter.js";

const CONCURRENCY_MAX = 100_000;
const GRACE_S_MAX = 86_400;
// Claims pause while this many outcomes, or twice the concurrency if that is more, are undelivered: the server is behind.
const REPORTS_PENDING_MAX = 100;
const SIGNALS = ["SIGTERM", "SIGINT"] as const;
// A signal to a process group arrives twice if a launcher such as `npm run` also forwards it. A repeat this soon is the same request.
const SAME_SIGNAL_MS = 500;

export interface WorkerOptions {
  /** How many jobs to run at once. The default is 10. */
  concurrency?: number | undefined;
  /** The worker's name in job histories. The default is the host name and the process id. */
  name?: string | undefined;
  /** How long the jobs of a worker that has died stay leased. Heartbeats extend the lease while a job runs. The default is 45. */
  leaseS?: number | undefined;
  /** The length of a long poll. The default is 20. */
  waitS?: number | undefined;
  /** How long running handlers may take to finish once the worker is closing. The default is 30. */
  graceS?: number | undefined;
  /** Whether SIGTERM and SIGINT close the worker. The default is true. Turn it off if the program handles these signals itself. */
  handleSignals?: boolean | undefined;
}

export interface WorkerEvents {
  /** The server has recorded that a job succeeded. */
  completed: [job: ActiveJob, result: unknown];
  /** A handler has thrown an error or exceeded its timeout. Without a listener, this is written to standard error. */
  failed: [job: ActiveJob, error: unknown];
  /** Something went wrong that the worker recovers from, such as a failed request. Without a listener, it is written to standard error. */
  error: [error: Error];
}

/** Claims jobs from the queues that it has handlers for, and runs them. Call `run` to start it. */
export class Worker<Payloads = AnyPayloads> extends EventEmitter<WorkerEvents> {
  readonly #client: Client<Payloads>;
  readonly #transport: Transport;
  readonly #handlers: ReadonlyMap<string, Handler>;
  readonly #settings: ClaimSettings & { graceS: number; handleSignals: boolean };
  readonly #reporter: Reporter;
  readonly #claimer: Claimer;
  readonly #services: JobServices;
  /** The attempts whose handlers are running, by lease token. */
  readonly #running = new Map<string, Attempt>();
  #releasing = 0;
  #endedLeases: string[] = [];
  #heartbeats: HeartbeatSender | undefined;
  #finished: Promise<void> | undefined;
  #isClosing = false;
  #fatalError: Error | undefined;
  /** Set while `run` waits for a condition, to have it checked again. */
  #onChange: (() => void) | undefined;

  constructor(client: Client<Payloads>, handlers: NoInfer<Handlers<Payloads>>, options: WorkerOptions = {}) {
    super();
    this.#client = client;
    this.#transport = transportOf(client);
    this.#handlers = new Map(Object.entries(handlers as Record<string, Handler>));
    for (const [queue, handler] of this.#handlers) {
      if (typeof handler !== "function") throw new TypeError(`the handler of queue ${queue} must be a function, not ${typeof handler}`);
    }
    checkRange("the number of queues with a handler", this.#handlers.size, 1, CLAIM_QUEUES_MAX);
    this.#settings = {
      queues: [...this.#handlers.keys()],
      name: options.name ?? `${hostname().replace(/[^\w.-]|^[_.-]/g, "x") || "node"}-${process.pid}`.slice(0, 128),
      concurrency: Math.floor(checkRange("concurrency", options.concurrency ?? 10, 1, CONCURRENCY_MAX)),
      leaseS: checkRange("leaseS", options.leaseS ?? 45, LEASE_S_MIN, LEASE_S_MAX),
      waitS: checkRange("waitS", options.waitS ?? 20, 0, WAIT_S_MAX),
      graceS: checkRange("graceS", options.graceS ?? 30, 0, GRACE_S_MAX),
      handleSignals: options.handleSignals ?? true,
    };
    this.#reporter = new Reporter(this.#transport);
    this.#claimer = new Claimer(this.#transport, this.#reporter, this.#settings, {
      freeSlots: () => this.#freeSlots(),
      longPolls: () => this.#heartbeats?.longPolls,
      onClaimed: (jobs, askedAtMs) => this.#onClaimed(jobs, askedAtMs),
      onClaimFailed: (error, isHopeless) => (isHopeless ? this.#beginClose(error) : this.#warn("a claim failed", error)),
    });
    this.#services = {
      reportProgress: (token, json) => this.#heartbeats?.handle({ type: "progress", token, json }),
      taskResult: (flowRun, task) => client.jobs.taskResult(flowRun, task),
      iterate: (filter) => client.jobs.iterate(filter),
    };
  }

  /** Works until the worker is closed. Rejects if the server keeps rejecting its claims, for example because the token is invalid. */
  run(): Promise<void> {
    this.#finished ??= this.#run();
    return this.#finished;
  }

  /**
   * Stops claiming, and resolves once the worker has finished.
   *
   * Handlers that are still running after `graceS` are aborted, and their jobs return to the queue without using up an attempt.
   */
  async close(): Promise<void> {
    this.#beginClose();
    await this.#finished?.catch(() => {}); // The promise from `run` reports the error.
  }

  #beginClose(error?: Error): void {
    this.#isClosing = true;
    this.#fatalError ??= error;
    this.#onChange?.();
  }

  async #run(): Promise<void> {
    const { leaseS, graceS, handleSignals } = this.#settings;
    let received: NodeJS.Signals | undefined;
    const onSignal = (name: NodeJS.Signals) => {
      received ??= name;
      this.#beginClose();
    };
    if (handleSignals) for (const name of SIGNALS) process.on(name, onSignal);
    try {
      this.#heartbeats = await startHeartbeats(
        { client: this.#transport.options, leaseMs: leaseS * 1000 },
        (news) => this.#onHeartbeatNews(news),
        (error) => this.#beginClose(error),
      );
      this.#claimer.wake();
      await this.#waitUntil(() => this.#isClosing);
    } finally {
      // With the listeners gone, a second signal ends the process at once.
      for (const name of SIGNALS) {
        if (name === received) setTimeout(() => process.off(name, onSignal), SAME_SIGNAL_MS).unref();
        else process.off(name, onSignal);
      }
    }
    const isIdle = () => this.#running.size === 0;
    const [, hasDrained] = await Promise.all([this.#claimer.stop(), this.#waitUntil(isIdle, graceS)]);
    if (!hasDrained) for (const attempt of this.#running.values()) attempt.stop("shutdown");
    await this.#waitUntil(isIdle);
    await this.#waitUntil(() => this.#reporter.pending + this.#releasing === 0, Math.max(leaseS, 5));
    this.#reporter.close();
    this.#heartbeats.close();
    if (this.#fatalError) throw this.#fatalError;
  }

  /** Resolves to true once `holds` does, or to false after `timeoutS`. */
  #waitUntil(holds: () => boolean, timeoutS?: number): Promise<boolean> {
    return new Promise((resolve) => {
      const finish = (hasHeld: boolean) => {
        clearTimeout(timer);
        this.#onChange = undefined;
        resolve(hasHeld);
      };
      const timer = timeoutS === undefined ? undefined : setTimeout(finish, timeoutS * 1000, false);
      this.#onChange = () => holds() && finish(true);
      this.#onChange();
    });
  }

  #freeSlots(): number {
    const { concurrency } = this.#settings;
    const isServerBehind = this.#reporter.pending + this.#releasing >= Math.max(REPORTS_PENDING_MAX, 2 * concurrency);
    return this.#isClosing || isServerBehind ? 0 : concurrency - this.#running.size;
  }

  #onClaimed(jobs: ClaimedJobInfo[], askedAtMs: number): void {
    const { leaseS, waitS } = this.#settings;
    const receivedAtMs = nowMs();
    const needsConfirmation = receivedAtMs - askedAtMs > (2 * leaseS * 1000) / 3;
    // The lease began at some time between the request and the response. If that took long, a heartbeat must confirm it at once.
    this.#heartbeats?.handle({
      type: "add",
      tokens: jobs.map((job) => job.leaseToken),
      expiresAtMs: Math.min(receivedAtMs, askedAtMs + waitS * 1000) + leaseS * 1000,
      isUrgent: receivedAtMs - askedAtMs > (leaseS * 1000) / 3,
      needsConfirmation,
    });
    for (const claimed of jobs) {
      const handler = this.#handlers.get(claimed.queue);
      if (this.#isClosing || !handler) {
        void this.#release(claimed.leaseToken);
        continue;
      }
      const attempt: Attempt = new Attempt(claimed, activeJobOf(claimed, this.#services), (ending) => this.#onEnded(attempt, ending));
      this.#running.set(attempt.token, attempt);
      void attempt.run(handler, this.#client.blobs, needsConfirmation);
    }
  }

  #onHeartbeatNews(news: HeartbeatNews): void {
    if (news.type === "error") this.#warn("a heartbeat failed", new WheelschedError(news.message));
    else if (news.type === "confirmed") this.#running.get(news.token)?.confirm();
    else this.#running.get(news.token)?.stop(news.type);
  }

  #onEnded(attempt: Attempt, ending: Ending): void {
    const { token, job, stopReason } = attempt;
    this.#running.delete(token);
    if (ending.type === "abandoned") {
      // The job is not released while its code still runs. Its lease expires instead.
      this.#warn(`${titleOf(job)} was abandoned, because its handler ignores the signal`, new StoppedError(stopReason ?? "timeout"));
      this.#forget(token);
    } else if (stopReason === "lease-lost") {
      this.#warn(`${titleOf(job)} was stopped`, new StoppedError(stopReason));
      this.#forget(token);
    } else if (ending.type === "returned") {
      // A result counts even if the handler was asked to stop, because the work is done.
      this.#report(job, succeeded(token, ending.result), ending.result);
    } else {
      this.#onThrown(attempt, ending.error);
    }
    this.#claimer.wake();
    this.#onChange?.();
  }

  #onThrown({ token, job, stopReason }: Attempt, error: unknown): void {
    if (stopReason === "shutdown" && !isDeliberate(error)) {
      void this.#release(token);
    } else if (error instanceof Snooze && !error.count && stopReason !== "cancelled") {
      void this.#release(token, error.afterS, () => this.#report(job, failed(token, error, stopReason)));
    } else {
      this.#report(job, failed(token, error, stopReason));
      if (stopReason === "cancelled" || error instanceof Snooze) return;
      if (!this.#emit("failed", job, error)) log(`${titleOf(job)} failed: ${stackOf(error)}`);
    }
  }

  #report(job: ActiveJob, outcome: Outcome, result?: unknown): void {
    this.#reporter.submit(outcome, (sent, response) => {
      this.#forget(sent.token);
      if (!(response instanceof WheelschedError)) {
        if (sent.resultRefused) this.#warn(`${titleOf(job)} succeeded without a result`, new Error(sent.resultRefused));
        if (sent.kind === "succeeded") this.#emit("completed", job, result);
      } else if (sent.kind === "succeeded" || !(response instanceof StaleLeaseError)) {
        this.#warn(`the outcome of ${titleOf(job)} was not recorded`, response);
      }
    });
  }

  /** Returns a job to its queue without using up an attempt. `fallback` ends the attempt in another way if that fails. */
  async #release(token: string, delayS?: number, fallback = () => this.#forget(token)): Promise<void> {
    this.#releasing++;
    try {
      const body = delayS ? encode({ delayS }) : undefined;
      await this.#transport.call("POST", `/v1/attempts/${segment(token)}:release`, { body });
      this.#forget(token);
    } catch (error) {
      if (error instanceof StaleLeaseError) return this.#forget(token);
      this.#warn("a job could not be released", error as Error);
      fallback();
    } finally {
      this.#releasing--;
      this.#onChange?.();
    }
  }

  /** Stops extending a lease. The leases that end together reach the heartbeat thread in one message. */
  #forget(token: string): void {
    if (this.#endedLeases.push(token) > 1) return;
    queueMicrotask(() => {
      this.#heartbeats?.handle({ type: "remove", tokens: this.#endedLeases });
      this.#endedLeases = [];
      this.#claimer.wake();
      this.#onChange?.();
    });
  }

  #warn(what: string, cause: Error): void {
    const message = `${what}: ${cause.message}`;
    if (!this.#emit("error", new Error(message, { cause }))) log(message);
  }

  /** Calls an event's listeners, and returns whether it has any. One that throws must not break the worker's bookkeeping. */
  #emit<Event extends keyof WorkerEvents>(event: Event, ...values: WorkerEvents[Event]): boolean {
    if (this.listenerCount(event) === 0) return false;
    try {
      (this as EventEmitter).emit(event, ...values);
    } catch (error) {
      log(`a listener for "${event}" threw: ${stackOf(error)}`);
    }
    return true;
  }
}

function titleOf(job: ActiveJob): string {
  return `attempt ${job.attempt} of ${job.jobId} in queue ${job.queue}`;
}

/** Writes to standard error. Control characters are escaped and further lines indented, so that a job's data cannot forge a log entry. */
function log(text: string): void {
  const escaped = text.replace(/[\p{Cc}\p{Bidi_Control}]/gu, (character) =>
    character === "\n" ? "\n  " : `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`,
  );
  console.error("wheelsched: %s", escaped);
}
