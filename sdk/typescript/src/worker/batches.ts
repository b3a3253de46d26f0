/**
 * Gathers the attempts of a worker's batch handlers, and gives each the outcome of the call that it has shared.
 *
 * To the rest of the worker, each is an ordinary attempt with a slow handler. A job is blamed only for what happens while it runs alone:
 *
 * - If a shared call throws or times out, each of its jobs is run again alone, one after the other.
 * - A job that has too little time left for that is released, which uses no attempt.
 * - A job that was handed out before always runs alone, because it may be the one that made a call hang or its worker crash.
 *
 * A job that has waited gets a heartbeat just before the handler does, so that it does not run if it was cancelled meanwhile.
 */

import { setMaxListeners } from "node:events";
import { clearTimeout, performance, setTimeout } from "../real-time.js";
import { AbortWatch } from "./abort-watch.js";
import type { Attempt } from "./attempt.js";
import { type BatchDefinition, type BatchJob, callAlone, outcomesOf } from "./batch.js";
import { Snooze, StoppedError, type StopReason } from "./outcomes.js";

// The shares of its remaining time that a job may spend waiting for its batch to fill, and waiting for its turn to run alone.
const GATHER_SHARE = 0.25;
const TURN_SHARE = 0.5;
// A job that has waited for less needs no heartbeat. That spares the batches of a backlog, which fill at once.
const FRESH_MS = 50;

export interface BatchOwner {
  /** Returns how many jobs the worker can hold at once. A batch that has this many does not wait for more. */
  room(): number;
  /** Calls `action` as the worker calls a handler. */
  call<Result>(action: () => Promise<Result>): Promise<Result>;
  /** Asks a node about the attempts' leases, and stops those that must not run. It never rejects. */
  checkLeases(attempts: readonly Attempt[]): Promise<void>;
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

  end(outcome: PromiseSettledResult<unknown>): void {
    this.isPending = false;
    if (outcome.status === "fulfilled") this.#ended.resolve(outcome.value);
    else this.#ended.reject(outcome.reason);
  }

  /** Ends the attempt without running it. It uses no attempt, even if its time has run out. */
  dismiss(): void {
    const { stopReason } = this.attempt;
    const isStopped = stopReason !== undefined && stopReason !== "timeout";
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
}

export class Batches {
  readonly #owner: BatchOwner;
  readonly #gatherings = new Set<Gathering>();

  constructor(owner: BatchOwner) {
    this.#owner = owner;
  }

  join(attempt: Attempt, definition: BatchDefinition, job: BatchJob): Promise<unknown> {
    const member = new Member(attempt, job);
    const gathering = this.#gatheringFor(definition, attempt.job.queue, attempt.job.redelivered === true);
    const count = gathering.members.push(member);
    if (count >= definition.maxSize) this.#handOver(gathering);
    else if (gathering.runsAlone || count >= this.#owner.room()) this.#handOverBy(gathering, 0);
    else this.#handOverBy(gathering, Math.min(member.sinceMs + definition.maxWaitS * 1000, member.afterShareMs(GATHER_SHARE)));
    return member.outcome;
  }

  /** Hands over the batches that can no longer grow. */
  onRoomChanged(): void {
    for (const gathering of this.#gatherings) if (gathering.members.length >= this.#owner.room()) this.#handOverBy(gathering, 0);
  }

  #gatheringFor(definition: BatchDefinition, queue: string, runsAlone: boolean): Gathering {
    for (const open of this.#gatherings) {
      if (open.definition === definition && open.queue === queue && open.runsAlone === runsAlone) return open;
    }
    const gathering = { definition, queue, runsAlone, members: [], dueMs: Infinity };
    this.#gatherings.add(gathering);
    return gathering;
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
    this.#gatherings.delete(gathering);
    void this.#run(gathering);
  }

  async #run({ definition, runsAlone, members: gathered }: Gathering): Promise<void> {
    const members = await this.#stillWanted(gathered);
    if (members.length > 1 && !runsAlone) {
      if (await this.#callTogether(definition, members)) return;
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

  /** Calls the handler with all the jobs, and ends their attempts. If the call fails, ends none and returns false. */
  async #callTogether({ handler }: BatchDefinition, members: readonly Member[]): Promise<boolean> {
    const call = new SharedCall(members);
    const jobs = members.map((member) => member.job);
    const payloads = members.map((member) => member.attempt.savePayload());
    const passed = [...jobs];
    try {
      const outcomes = await this.#owner.call(async () => outcomesOf(await handler(passed, call.signal), jobs.length));
      if (call.isCutShort) throw new StoppedError("timeout");
      const ordered = inOrderOf(passed, members);
      for (const [index, outcome] of outcomes.entries()) ordered[index]?.end(outcome);
      return true;
    } catch (error) {
      if (call.stopReason === undefined || call.stopReason === "timeout") this.#owner.onBatchFailed(jobs, error);
      for (const restore of payloads) restore(); // The handler may have changed them.
      for (const member of members) {
        member.onStopInCall = undefined;
        member.mayStart();
      }
      return false;
    }
  }

  async #callAlone(definition: BatchDefinition, member: Member): Promise<void> {
    member.onStopInCall = () => {}; // The handler has the attempt's own signal.
    const [outcome] = await Promise.allSettled([this.#owner.call(() => callAlone(definition, member.job))]);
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

/** The signal of a call with several jobs. A cancellation or a lost lease aborts it only if no other job is left. */
class SharedCall {
  stopReason: StopReason | undefined;
  readonly #abort = new AbortController();
  readonly #members: readonly Member[];
  readonly #stopped = new Set<Member>();
  #watch: AbortWatch | undefined;

  constructor(members: readonly Member[]) {
    this.#members = members;
    setMaxListeners(0, this.#abort.signal); // The handler may pass it to a request for each job.
    for (const member of members) member.onStopInCall = (reason) => this.#onStop(member, reason);
  }

  get signal(): AbortSignal {
    return this.#abort.signal;
  }

  /** Whether a handler that has returned may have left work undone, because it has seen a timeout. */
  get isCutShort(): boolean {
    if (this.stopReason !== "timeout" && this.stopReason !== "shutdown") return false;
    return this.#watch?.isSeen === true || this.#members.some(({ attempt }) => attempt.mayHaveSeenAbort);
  }

  #onStop(member: Member, reason: StopReason): void {
    this.#stopped.add(member);
    if ((reason === "cancelled" || reason === "lease-lost") && this.#stopped.size < this.#members.length) {
      // A cancelled job keeps its lease while the handler has it, whereas a lost one has nothing left to wait for.
      if (reason === "lease-lost") member.dismiss();
    } else if (this.stopReason === undefined) {
      this.stopReason = reason;
      this.#watch = new AbortWatch(this.#abort);
      this.#watch.abort(new StoppedError(reason));
    }
  }
}
