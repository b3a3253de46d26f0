/**
 * Delivers the outcomes of attempts, with the next claim or in batches, and repeats each until the server has decided about it.
 *
 * An outcome is still sent after its lease has run out here. A node that was down renews the leases of running attempts, and if another
 * worker has the job by then, the outcome is rejected and changes nothing.
 */

import { setMaxListeners } from "node:events";
import { backoffMs } from "../backoff.js";
import { WheelschedError } from "../error.js";
import type { CompletionResult, CompletionResults } from "../generated/models.js";
import { clearTimeout, performance, setImmediate, setTimeout } from "../real-time.js";
import { bodyOf, segment, type Transport, UPLOADS_MAX } from "../transport.js";
import { type Outcome, reduced } from "./outcomes.js";
import { isTemporary } from "./retries.js";

const BATCH_ITEMS_MAX = 100;
// The outcomes in a claim count towards the 1 MiB limit of an ordinary request, and a character takes up to three bytes.
const BATCH_LENGTH_MAX = 300_000;
// How long an outcome waits for a claim to carry it, or for others to share its request.
const LINGER_MS = 5;
const BACKOFF = { initialS: 0.05, capS: 2 };
// Undelivered outcomes hold up claims, so they are not repeated for ever. A large result is, for as long as its lease holds.
const GIVE_UP_MS = 300_000;

export interface Report {
  outcome: Outcome;
  readonly submittedAtMs: number;
  tries: number;
  isReduced: boolean;
  onDone(outcome: Outcome, result: CompletionResult | WheelschedError): void;
}

export class Reporter {
  readonly #transport: Transport;
  readonly #closing = new AbortController();
  readonly #fresh: Report[] = [];
  // Retries never go with a claim: those for a group without a leader are slow, and would delay the jobs of all other groups.
  readonly #retries: Report[] = [];
  readonly #unfinished = new Set<Report>();
  /** The lease tokens of the unfinished reports that have a large result and still hold their lease. */
  readonly #uploads = new Set<string>();
  #timer: NodeJS.Timeout | undefined;

  constructor(transport: Transport) {
    this.#transport = transport;
    setMaxListeners(0, this.#closing.signal);
  }

  /** The number of outcomes that the server has not decided about yet. */
  get pending(): number {
    return this.#unfinished.size;
  }

  /** Whether a large result waits for its turn to upload. It takes memory, and the time that its attempt has left. */
  get hasWaitingUpload(): boolean {
    return this.#uploads.size > UPLOADS_MAX;
  }

  onLeaseLost(token: string): void {
    this.#uploads.delete(token);
  }

  submit(outcome: Outcome, onDone: Report["onDone"]): void {
    const report = { outcome, submittedAtMs: performance.now(), tries: 0, isReduced: false, onDone };
    this.#unfinished.add(report);
    if (outcome.largeResult !== undefined) this.#uploads.add(outcome.token);
    this.#enqueue(this.#fresh, report);
  }

  /** Takes the outcomes for a claim to carry. The caller must pass them to `onResults` or `onRequestFailed`. */
  takeBatch(): Report[] {
    return takeBatch(this.#fresh);
  }

  onResults(reports: readonly Report[], results: ReadonlyArray<CompletionResult | WheelschedError>): void {
    for (const [index, report] of reports.entries()) this.#onResult(report, results[index] as CompletionResult | WheelschedError);
  }

  /** Sends outcomes again after the claim that carried them has failed. */
  onRequestFailed(reports: readonly Report[]): void {
    for (const report of reports) this.#enqueue(this.#retries, report);
  }

  /** Gives up on the outcomes that have not been delivered. */
  close(): void {
    this.#closing.abort();
    clearTimeout(this.#timer);
    for (const report of this.#unfinished) this.#finish(report, new WheelschedError("the worker stopped before the server responded"));
  }

  #enqueue(queue: Report[], report: Report): void {
    if (this.#closing.signal.aborted) return;
    const { largeResult } = report.outcome;
    if (largeResult !== undefined) return void this.#upload(report, largeResult);
    queue.push(report);
    // On a busy event loop the timer can fire before a claim that is already scheduled. `setImmediate` lets that claim go first.
    this.#timer ??= setTimeout(() => setImmediate(() => this.#flush()), LINGER_MS);
  }

  #flush(): void {
    this.#timer = undefined;
    for (const queue of [this.#fresh, this.#retries]) while (queue.length > 0) void this.#send(takeBatch(queue));
  }

  async #send(reports: Report[]): Promise<void> {
    const transport = this.#transport;
    let results: Array<CompletionResult | WheelschedError>;
    try {
      const body = `{"completions":${completionsJson(reports)}}`;
      const response = await transport.call("POST", "/v1/attempts:complete", { body, retries: 0, signal: this.#closing.signal });
      results = transport.itemsOf(response.url, bodyOf<CompletionResults>(response).results, reports.length);
    } catch (cause) {
      const error = asError(cause);
      if (isUnacceptable(error) && reports.length > 1) {
        // One of them spoils the whole request. Sent alone, each shows whether it is the one.
        for (const report of reports) await this.#send([report]);
        return;
      }
      results = reports.map(() => error);
    }
    this.onResults(reports, results);
  }

  /** Reports a success with a large result. That is the request's whole body, so the log goes first, in a heartbeat. */
  async #upload(report: Report, body: string): Promise<void> {
    const transport = this.#transport;
    const { token, json, withoutLog } = report.outcome;
    const options = { retries: 0, signal: this.#closing.signal };
    let result: CompletionResult | WheelschedError = { status: 200 };
    try {
      if (withoutLog) await transport.call("POST", "/v1/attempts:heartbeat", { ...options, body: `{"heartbeats":[${json}]}` });
      const path = `/v1/attempts/${segment(token)}:succeed`;
      await transport.uploads.run(() => transport.call("POST", path, { ...options, body, timeoutS: transport.longTimeoutS }));
    } catch (cause) {
      result = asError(cause);
    }
    this.#onResult(report, result);
  }

  #onResult(report: Report, result: CompletionResult | WheelschedError): void {
    if (!(result instanceof WheelschedError) || result.code === "stale-lease" || result.code === "not-found") {
      this.#finish(report, result);
    } else if (isUnacceptable(result) && report.outcome.withoutLog) {
      // A proxy may allow only smaller requests.
      report.outcome = report.outcome.withoutLog;
      this.#enqueue(this.#retries, report);
    } else if (isUnacceptable(result) && !report.isReduced) {
      report.outcome = reduced(report.outcome, result.message);
      report.isReduced = true;
      this.#enqueue(this.#retries, report);
    } else if (
      !isTemporary(result) ||
      (performance.now() - report.submittedAtMs > GIVE_UP_MS && !this.#uploads.has(report.outcome.token))
    ) {
      this.#finish(report, result);
    } else {
      setTimeout(() => this.#enqueue(this.#retries, report), backoffMs(BACKOFF, ++report.tries, result.retryAfterS)).unref();
    }
  }

  #finish(report: Report, result: CompletionResult | WheelschedError): void {
    this.#uploads.delete(report.outcome.token);
    if (this.#unfinished.delete(report)) report.onDone(report.outcome, result);
  }
}

export function completionsJson(reports: readonly Report[]): string {
  return `[${reports.map((report) => report.outcome.json)}]`;
}

function takeBatch(queue: Report[]): Report[] {
  let count = 0;
  let length = 0;
  for (const report of queue) {
    length += report.outcome.json.length;
    if (count === BATCH_ITEMS_MAX || (count > 0 && length > BATCH_LENGTH_MAX)) break;
    count++;
  }
  return queue.splice(0, count);
}

function asError(cause: unknown): WheelschedError {
  return cause instanceof WheelschedError ? cause : new WheelschedError(String(cause), { cause });
}

function isUnacceptable(error: WheelschedError): boolean {
  return error.status === 400 || error.status === 413;
}
