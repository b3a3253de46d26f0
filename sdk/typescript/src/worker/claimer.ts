/**
 * Keeps a worker's slots filled.
 *
 * An idle worker has one long poll open. A busy one sends several claims at once, which carry the outcomes of finished jobs and do not wait.
 */

import { randomUUID } from "node:crypto";
import { backoffMs } from "../backoff.js";
import { WheelschedError } from "../error.js";
import { CLAIM_JOBS_MAX } from "../generated/limits.js";
import type { Claimed, ClaimedJobInfo } from "../generated/models.js";
import { clearTimeout, setImmediate, setTimeout } from "../real-time.js";
import { bodyOf, type Transport } from "../transport.js";
import { nowMs } from "./heartbeats.js";
import type { LongPollSender } from "./long-polls.js";
import { completionsJson, type Report, type Reporter } from "./reporter.js";

const CLAIMS_IN_FLIGHT_MAX = 4;
// The cap is low because a node that comes back has jobs waiting.
const BACKOFF = { initialS: 0.2, capS: 1 };
// An empty response that comes sooner than this was not a long poll: the node may be draining. Polling again at once would spin.
const EMPTY_POLL_MS_MIN = 100;
// A poll for lent slots must not outlast the loan by much.
const LOAN_POLL_S = 0.5;
// How long a stopping worker waits for the response to a claim that the server should answer at once.
const RESPONSE_WAIT_MS = 1_000;
// How long a stopping worker tries to abandon a claim. If that fails, its jobs return when their leases expire.
const ABANDON_MS_MAX = 2_000;
// For how many seconds claims may be rejected with each status before the worker gives up. A new token may take a while to reach its file,
// and a proxy may misroute requests during a deploy. Any other error is retried for ever.
const REJECTED_S_MAX: Record<number, number> = { 400: 60, 401: 120, 403: 10, 404: 60, 405: 60, 415: 60 };

export interface ClaimSettings {
  queues: readonly string[];
  name: string;
  leaseS: number;
  waitS: number;
  concurrency: number;
}

export interface ClaimOwner {
  /** Returns how many more jobs the worker can take, not counting claims in flight. */
  freeSlots(): number;
  /** Returns the only queues to claim from, if the free slots are lent ones. */
  borrowers(): string[] | undefined;
  /** Returns the thread that sends long polls, if there is one. */
  longPolls(): LongPollSender | undefined;
  onClaimed(jobs: ClaimedJobInfo[], askedAtMs: number): void;
  /** `isHopeless` means that claiming again cannot help. */
  onClaimFailed(error: Error, isHopeless: boolean): void;
}

interface Claim {
  slots: number;
  isLongPoll: boolean;
  abort: AbortController;
}

export class Claimer {
  readonly #transport: Transport;
  readonly #reporter: Reporter;
  readonly #settings: ClaimSettings;
  readonly #owner: ClaimOwner;
  /** The queues in order of preference. One that has just been served moves to the back. */
  readonly #queues: Set<string>;
  readonly #claims = new Map<Claim, Promise<void>>();
  #hasBacklog = false;
  #isWakeScheduled = false;
  #isStopped = false;
  #failures = 0;
  #pauseTimer: NodeJS.Timeout | undefined;
  #pausedUntilMs = 0;
  #rejectedSinceMs: number | undefined;

  constructor(transport: Transport, reporter: Reporter, settings: ClaimSettings, owner: ClaimOwner) {
    this.#transport = transport;
    this.#reporter = reporter;
    this.#settings = settings;
    this.#owner = owner;
    this.#queues = new Set(settings.queues);
  }

  /** Claims more jobs if there is room. It waits for the end of this turn of the event loop, so that jobs ending together share a claim. */
  wake(): void {
    if (this.#isWakeScheduled) return;
    this.#isWakeScheduled = true;
    setImmediate(() => {
      this.#isWakeScheduled = false;
      while (this.#startClaim());
    });
  }

  /** Ends the long poll, whose jobs the server takes back, and waits briefly for the other claims. */
  async stop(): Promise<void> {
    this.#isStopped = true;
    clearTimeout(this.#pauseTimer);
    const claims = [...this.#claims.keys()];
    this.endLongPoll();
    const timer = setTimeout(() => {
      for (const claim of claims) claim.abort.abort();
    }, RESPONSE_WAIT_MS);
    await Promise.all(this.#claims.values());
    clearTimeout(timer);
  }

  /** Ends the long poll, which may have asked for more jobs than there is now room for. The server takes its jobs back. */
  endLongPoll(): void {
    for (const claim of this.#claims.keys()) if (claim.isLongPoll) claim.abort.abort();
  }

  #startClaim(): boolean {
    if (this.#isStopped || this.#pauseTimer || this.#claims.size >= (this.#failures > 0 ? 1 : CLAIMS_IN_FLIGHT_MAX)) return false;
    let free = this.#owner.freeSlots();
    let isPolling = false;
    for (const claim of this.#claims.keys()) {
      free -= claim.slots;
      isPolling ||= claim.isLongPoll;
    }
    if (free <= 0 || (isPolling && !this.#hasBacklog)) return false;
    const reports = this.#reporter.takeBatch();
    // A claim that carries outcomes must not wait for jobs, because the results of those outcomes would wait as long.
    const isLongPoll = reports.length === 0 && !isPolling;
    const claim = { slots: Math.min(free, CLAIM_JOBS_MAX), isLongPoll, abort: new AbortController() };
    const sending = this.#send(claim, reports).finally(() => {
      this.#claims.delete(claim);
      this.wake();
    });
    this.#claims.set(claim, sending);
    return true;
  }

  async #send(claim: Claim, reports: Report[]): Promise<void> {
    const transport = this.#transport;
    const { name, leaseS } = this.#settings;
    const borrowers = this.#owner.borrowers();
    const waitS = !claim.isLongPoll ? 0 : borrowers ? LOAN_POLL_S : this.#settings.waitS;
    const queues = [...this.#queues].filter((queue) => borrowers?.includes(queue) ?? true);
    const fields = JSON.stringify({ queues, max: claim.slots, lease_s: leaseS, wait_s: waitS, worker: name });
    const body = reports.length > 0 ? `${fields.slice(0, -1)},"completions":${completionsJson(reports)}}` : fields;
    const askedAtMs = nowMs();
    const claimId = randomUUID();
    let jobs: ClaimedJobInfo[];
    try {
      const headers = {
        "wheelsched-worker-slots": String(this.#settings.concurrency),
        "wheelsched-claim-id": claimId,
        "wheelsched-enforces-timeouts": "true",
      };
      const options = { body, headers, retries: 0, timeoutS: waitS + transport.timeoutS, signal: claim.abort.signal };
      const thread = claim.isLongPoll && !transport.isClosed ? this.#owner.longPolls() : undefined;
      if (thread) {
        jobs = [...(await thread.poll(body, headers, options.timeoutS, options.signal)).jobs];
      } else {
        const response = await transport.call("POST", "/v1/claims", options);
        const claimed = bodyOf<Claimed>(response);
        jobs = [...claimed.jobs];
        if (reports.length > 0) this.#reporter.onResults(reports, transport.itemsOf(response.url, claimed.results, reports.length));
      }
    } catch (error) {
      this.#reporter.onRequestFailed(reports);
      if (claim.abort.signal.aborted) return this.#abandon(claimId);
      this.#pause(error instanceof WheelschedError ? error.retryAfterS : undefined);
      // The rejection of a claim that carries outcomes may be due to one of those.
      this.#owner.onClaimFailed(error as Error, reports.length === 0 && this.#isHopeless(error));
      return;
    }
    this.#rejectedSinceMs = undefined;
    this.#hasBacklog = jobs.length === claim.slots;
    if (jobs.length === 0 && claim.isLongPoll && nowMs() - askedAtMs < EMPTY_POLL_MS_MIN) this.#pause();
    else this.#failures = 0;
    for (const { queue } of jobs) if (this.#queues.delete(queue)) this.#queues.add(queue);
    if (jobs.length > 0) this.#owner.onClaimed(jobs, askedAtMs);
  }

  /** Tells the cluster that a claim's response will not be used, so that its jobs use no attempt. */
  #abandon(claimId: string): Promise<void> {
    return this.#tell("/v1/claims:abandon", { claim_id: claimId }, 1);
  }

  /** Tells the cluster that this worker has stopped. If that fails, lists of workers only show it later. */
  reportStop(): Promise<void> {
    return this.#tell("/v1/workers:stopped", { worker: this.#settings.name }, 0);
  }

  /** Sends a request that is not worth a long wait, and ignores its failure. */
  async #tell(path: string, fields: object, retries: number): Promise<void> {
    const limit = new AbortController();
    const timer = setTimeout(() => limit.abort(), ABANDON_MS_MAX);
    const options = { body: JSON.stringify(fields), retries, signal: limit.signal };
    await this.#transport.call("POST", path, options).catch(() => {});
    clearTimeout(timer);
  }

  #pause(retryAfterS?: number): void {
    if (this.#isStopped) return;
    this.#pausedUntilMs = Math.max(this.#pausedUntilMs, nowMs() + backoffMs(BACKOFF, ++this.#failures, retryAfterS));
    clearTimeout(this.#pauseTimer);
    this.#pauseTimer = setTimeout(() => {
      this.#pauseTimer = undefined;
      this.wake();
    }, this.#pausedUntilMs - nowMs());
  }

  #isHopeless(error: unknown): boolean {
    if (!(error instanceof WheelschedError)) return true; // The client is closed.
    // A proxy may return a 400 of its own, or forward HTTPS as plain HTTP. Only the worker's own mistake is final.
    const hasLostTls = this.#transport.url.startsWith("https:") && error.requiresTls;
    if (error.code === "invalid-request" && !hasLostTls) return true;
    const limitS = REJECTED_S_MAX[error.status];
    if (limitS === undefined) {
      this.#rejectedSinceMs = undefined;
      return false;
    }
    this.#rejectedSinceMs ??= nowMs();
    return nowMs() - this.#rejectedSinceMs >= limitS * 1000;
  }
}
