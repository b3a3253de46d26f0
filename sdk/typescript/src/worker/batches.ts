/**
 * Gathers the attempts of a worker's batch handlers, and gives each the outcome of the call that it has shared.
 *
 * To the rest of the worker, each is an ordinary attempt with a slow handler. A job is blamed only for what happens while it runs alone:
 *
 * - An outcome that the handler has given counts, whatever happens to the other jobs.
 * - If a shared call throws, each of its jobs is run again alone, one after the other.
 * - A job is released, which uses no attempt, if it has too little time left for that, or if its call is stopped before its outcome is known.
 * - A *suspect* is a job that may have made a call hang or its worker crash. Its claim says so, and it runs alone.
 *
 * A job that has waited gets a heartbeat just before the handler does, so that it does not run if it was cancelled meanwhile.
 */

import { setMaxListeners } from "node:events";
import { clearTimeout, performance, setTimeout } from "../real-time.js";
import { AbortWatch } from "./abort-watch.js";
import type { Attempt } from "./attempt.js";
import { type BatchDefinition, type BatchJob, callAlone, outcomesOf, type Settled } from "./batch.js";
import { isDeliberate, Snooze, StoppedError, type StopReason } from "./outcomes.js";

// The shares of its remaining time that a job may spend waiting for its batch to fill, and waiting for its turn to run alone.
const GATHER_SHARE = 0.25;
const TURN_SHARE = 0.5;
// A job that has waited for less needs no heartbeat. That spares the batches of a backlog, which fill at once.
const FRESH_MS = 50;
// A batch that has waited this long asks whether its queue's limits hold further jobs back. The interval then doubles, up to the maximum.
const ASK_MS = 100;
const ASK_MS_MAX = 1_000;

export interface BatchOwner {
  /** Returns how many jobs the worker can hold at once. Once this many are gathering, no batch can grow. */
  room(): number;
  /** Calls `action` as the worker calls a handler. */
  call<Result>(action: () => Promise<Result>): Promise<Result>;
  /** Asks a node about the attempts' leases, and stops those that must not run. Resolves to whether their queue is full. */
  checkLeases(attempts: readonly Attempt[]): Promise<boolean>;
  onBatchFailed(jobs: readonly BatchJob[], error: unknown): void;
}

/** One attempt. */
class Member {
  readonly sinceMs = performance.now();
  readonly #ended = Promise.withResolvers<unknown>();
  readonly outcome = this.#ended.promise;
  isPending = true;
  /** Set while a handler has the job. */
  onStopInCall: ((reason: StopReason) => void) | undefined;
  readonly #leftMs: number;

  constructor(
    readonly attempt: Attempt,
    readonly job: BatchJob,
  ) {
    this.#leftMs = attempt.leftMs;
    attempt.onStop = (reason) => (this.onStopInCall ? this.onStopInCall(reason) : this.dismiss());
  }

  /** Returns when the job will have used this share of the time that it had left on arrival. */
  afterShareMs(share: number): number {
    return this.sinceMs + this.#leftMs * share;
  }

  end(outcome: Settled): void {
    this.isPending = false;
    if (outcome.status === "fulfilled") this.#ended.resolve(outcome.value);
    else this.#ended.reject(outcome.reason);
  }

  /** Ends the attempt without running it. It uses no attempt, even if its time has run out. */
  dismiss(): void {
    const { stopReason } = this.attempt;
    const isStopped = stopReason !== undefined && stopReason !== "timeout";
    this.attempt.isSuspect = !isStopped;
    this.end({ status: "rejected", reason: isStopped ? new StoppedError(stopReason) : new Snooze(0, { count: false }) });
  }

  /** Returns whether the attempt still wants to run. If it has been told to stop, ends it. */
  mayStart(): boolean {
    if (this.isPending && this.attempt.stopReason) this.dismiss();
    return this.isPending;
  }
}

/** The jobs that wait for one handler. The timer hands them over at `dueMs`. */
interface Gathering {
  readonly definition: BatchDefinition;
  readonly queue: string;
  readonly runsAlone: boolean;
  readonly members: Member[];
  dueMs: number;
  timer?: NodeJS.Timeout;
  askTimer?: NodeJS.Timeout;
}

export class Batches {
  readonly #owner: BatchOwner;
  readonly #gatherings = new Set<Gathering>();
  #gatheredCount = 0;
  #checkTimer: NodeJS.Timeout | undefined;

  constructor(owner: BatchOwner) {
    this.#owner = owner;
  }

  join(attempt: Attempt, definition: BatchDefinition, job: BatchJob): Promise<unknown> {
    const member = new Member(attempt, job);
    const runsAlone = attempt.job.redelivered === true && attempt.job.suspect !== false; // Before format 9, a node cannot tell.
    const gathering = this.#gatheringFor(definition, attempt.job.queue, runsAlone);
    this.#gatheredCount++;
    if (gathering.members.push(member) >= definition.maxSize) this.#handOver(gathering);
    else if (runsAlone) this.#handOverBy(gathering, 0);
    else this.#handOverBy(gathering, Math.min(member.sinceMs + definition.maxWaitS * 1000, member.afterShareMs(GATHER_SHARE)));
    this.checkSlots();
    return member.outcome;
  }

  /** Hands over the batches that can no longer grow, once the other jobs of the same claim have joined. */
  checkSlots(): void {
    if (this.#checkTimer || this.#gatheredCount === 0 || this.#gatheredCount < this.#owner.room()) return;
    this.#checkTimer = setTimeout(() => {
      this.#checkTimer = undefined;
      // The largest goes first, because the others can grow into its slots afterwards.
      for (const gathering of [...this.#gatherings].sort((one, other) => other.members.length - one.members.length)) {
        if (this.#gatheredCount >= this.#owner.room()) this.#handOver(gathering);
      }
    }, 0);
  }

  #gatheringFor(definition: BatchDefinition, queue: string, runsAlone: boolean): Gathering {
    for (const open of this.#gatherings) {
      if (open.definition === definition && open.queue === queue && open.runsAlone === runsAlone) return open;
    }
    const gathering = { definition, queue, runsAlone, members: [], dueMs: Infinity };
    this.#gatherings.add(gathering);
    if (definition.maxWaitS * 1000 > ASK_MS) this.#handOverIfFull(gathering, ASK_MS);
    return gathering;
  }

  #handOverIfFull(gathering: Gathering, pauseMs: number): void {
    gathering.askTimer = setTimeout(async () => {
      const member = gathering.members.findLast(({ isPending }) => isPending);
      const isFull = member !== undefined && (await this.#owner.checkLeases([member.attempt]));
      if (!this.#gatherings.has(gathering)) return;
      if (isFull) this.#handOver(gathering);
      else this.#handOverIfFull(gathering, Math.min(2 * pauseMs, ASK_MS_MAX));
    }, pauseMs);
  }

  /** Brings the handover forward. Even if it is due now, the other jobs of the same claim still join. */
  #handOverBy(gathering: Gathering, dueMs: number): void {
    if (dueMs >= gathering.dueMs) return;
    clearTimeout(gathering.timer);
    gathering.dueMs = dueMs;
    gathering.timer = setTimeout(() => this.#handOver(gathering), Math.max(0, dueMs - performance.now()));
  }

  #handOver(gathering: Gathering): void {
    clearTimeout(gathering.timer);
    clearTimeout(gathering.askTimer);
    this.#gatherings.delete(gathering);
    this.#gatheredCount -= gathering.members.length;
    void this.#run(gathering);
  }

  async #run({ definition, runsAlone, members: gathered }: Gathering): Promise<void> {
    let members = await this.#stillWanted(gathered);
    if (members.length > 1 && !runsAlone) {
      members = await this.#callTogether(definition, members);
    } else {
      const first = members.shift(); // It always runs, so that no job is released for ever.
      if (first) await this.#callAlone(definition, first);
    }
    for (const member of members) {
      if (performance.now() > member.afterShareMs(TURN_SHARE)) member.dismiss();
      else if ((await this.#stillWanted([member])).length > 0) await this.#callAlone(definition, member);
    }
  }

  /** Returns the attempts that may start, and ends the others. */
  async #stillWanted(members: readonly Member[]): Promise<Member[]> {
    const freshFromMs = performance.now() - FRESH_MS;
    const stale = members.filter((member) => member.isPending && member.sinceMs <= freshFromMs);
    if (stale.length > 0) await this.#owner.checkLeases(stale.map((member) => member.attempt));
    return members.filter((member) => member.mayStart());
  }

  /** Calls the handler with all the jobs, and ends their attempts. Returns those that must run again alone instead. */
  async #callTogether({ handler }: BatchDefinition, members: readonly Member[]): Promise<Member[]> {
    const call = new SharedCall(members);
    const payloads = members.map((member) => member.attempt.savePayload());
    const passed = members.map((member) => member.job);
    try {
      await this.#owner.call(async () => {
        const outcomes = await outcomesOf(await handler(passed, call.signal), members.length, () => call.hasSeenStop);
        const settling: Promise<void>[] = [];
        for (const [index, member] of inOrderOf(passed, members).entries()) {
          const outcome = outcomes[index];
          if (outcome instanceof Promise) settling.push(outcome.then((settled) => call.onSettled(member, settled)));
          else if (outcome) call.onSettled(member, outcome);
        }
        await Promise.all(settling);
      });
    } catch (error) {
      call.error = error;
    }
    const unknown = members.filter((member) => member.isPending || member.attempt.isSuspect);
    if (unknown.length > 0 && (call.stopReason === undefined || call.stopReason === "timeout")) {
      const jobs = unknown.map((member) => member.job);
      this.#owner.onBatchFailed(jobs, call.error);
    }
    for (const [index, member] of members.entries()) {
      if (!member.isPending) continue;
      payloads[index]?.(); // The handler may have changed it.
      member.onStopInCall = undefined;
      if (call.stopReason) member.dismiss();
    }
    return unknown.filter((member) => member.mayStart());
  }

  async #callAlone(definition: BatchDefinition, member: Member): Promise<void> {
    member.onStopInCall = () => {}; // The handler has the attempt's own signal.
    const [outcome] = await Promise.allSettled([
      this.#owner.call(() => callAlone(definition, member.job, () => member.attempt.mayHaveSeenStop)),
    ]);
    member.end(outcome);
  }
}

/** Returns the members in the order of the handler's outcomes, which is another if it has sorted its array in place. */
function inOrderOf(passed: readonly BatchJob[], members: readonly Member[]): readonly Member[] {
  if (members.every((member, index) => member.job === passed[index])) return members;
  const byJob = new Map(members.map((member) => [member.job, member]));
  const sorted = [...new Set(passed)].flatMap((job) => byJob.get(job) ?? []);
  return sorted.length === members.length ? sorted : members;
}

/** A call with several jobs. A cancellation or a lost lease aborts its signal only if no other job is left. */
class SharedCall {
  stopReason: StopReason | undefined;
  /** Why some outcomes are unknown. */
  error: unknown;
  readonly #abort = new AbortController();
  readonly #members: readonly Member[];
  #lastReason: StopReason | undefined;
  #watch: AbortWatch | undefined;

  constructor(members: readonly Member[]) {
    this.#members = members;
    setMaxListeners(0, this.#abort.signal); // The handler may pass it to a request for each job.
    for (const member of members) member.onStopInCall = (reason) => this.#onStop(member, reason);
  }

  get signal(): AbortSignal {
    return this.#abort.signal;
  }

  /** Whether the handler may have learnt of a timeout or a shutdown, through any of its signals. */
  get hasSeenStop(): boolean {
    if (!this.#lastReason) return false;
    const isForAll = this.stopReason === "timeout" || this.stopReason === "shutdown";
    return (isForAll && this.#watch?.isSeen === true) || this.#members.some(({ attempt }) => attempt.mayHaveSeenStop);
  }

  /** Ends a job with its outcome, unless that may be just the effect of a stop. */
  onSettled(member: Member, outcome: Settled): void {
    if (outcome.status === "rejected" && (outcome.reason instanceof StoppedError || (!isDeliberate(outcome.reason) && this.hasSeenStop))) {
      this.error ??= outcome.reason;
      if (this.stopReason) member.dismiss();
      return;
    }
    member.end(outcome);
    if (this.#lastReason && !this.stopReason) this.#abortIfUnwanted(this.#lastReason);
  }

  #onStop(member: Member, reason: StopReason): void {
    if (!member.isPending) return;
    this.#lastReason = reason;
    if (reason === "timeout" || reason === "shutdown") this.#abortOnce(reason);
    else this.#abortIfUnwanted(reason);
    // A cancelled job keeps its lease while the handler has it, whereas a lost one has nothing left to wait for.
    if (reason === "lease-lost" && !this.stopReason) member.dismiss();
  }

  #abortIfUnwanted(reason: StopReason): void {
    const pending = this.#members.filter((member) => member.isPending);
    if (pending.length > 0 && pending.every(({ attempt }) => attempt.stopReason)) this.#abortOnce(reason);
  }

  #abortOnce(reason: StopReason): void {
    if (this.stopReason) return;
    this.stopReason = reason;
    this.#watch = new AbortWatch(this.#abort);
    this.#watch.abort(new StoppedError(reason));
  }
}
