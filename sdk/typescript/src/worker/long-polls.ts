/**
 * Sends an idle worker's long poll from the heartbeat thread. Its jobs may arrive while a handler blocks the main event loop, and their
 * leases must be extended all the same.
 */

import { decode } from "../codec.js";
import { WheelschedError } from "../error.js";
import { errorOf } from "../errors.js";
import type { Claimed } from "../generated/models.js";
import { bodyOf, Transport } from "../transport.js";
import { type HeartbeatSettings, type Heartbeats, nowMs } from "./heartbeats.js";

export type PollCommand = { type: "poll"; body: string; headers: Record<string, string>; timeoutS: number } | { type: "end-poll" };

/**
 * An error loses its class between threads, so `failure` has only its fields. A response is passed as text, because under Jest the objects
 * in a message would not be instances of the application's `Array` and `Object`.
 */
export type PollNews =
  | { type: "polled"; json: string }
  | { type: "poll-failed"; failure: { status: number; code: string; detail: string; retryAfterS: number | undefined } };

/** The thread's side. It runs one poll at a time, and answers each with exactly one message. */
export class LongPolls {
  readonly #transport: Transport;
  readonly #leaseMs: number;
  readonly #heartbeats: Heartbeats;
  readonly #tell: (news: PollNews) => void;
  #abort: AbortController | undefined;

  constructor(settings: HeartbeatSettings, heartbeats: Heartbeats, tell: (news: PollNews) => void) {
    this.#transport = new Transport(settings.client);
    this.#leaseMs = settings.leaseMs;
    this.#heartbeats = heartbeats;
    this.#tell = tell;
  }

  handle(command: PollCommand): void {
    if (command.type === "poll") void this.#poll(command.body, command.headers, command.timeoutS);
    else this.#abort?.abort();
  }

  async #poll(body: string, headers: Record<string, string>, timeoutS: number): Promise<void> {
    this.#abort = new AbortController();
    try {
      const options = { body, headers, retries: 0, timeoutS, signal: this.#abort.signal };
      const response = await this.#transport.call("POST", "/v1/claims", options);
      const tokens = bodyOf<Claimed>(response).jobs.map((job) => job.leaseToken);
      if (tokens.length > 0) this.#heartbeats.handle({ type: "add", tokens, expiresAtMs: nowMs() + this.#leaseMs, isUrgent: false });
      this.#tell({ type: "polled", json: response.body.toString() });
    } catch (cause) {
      const error = cause instanceof WheelschedError ? cause : new WheelschedError(String(cause));
      this.#tell({
        type: "poll-failed",
        failure: { status: error.status, code: error.code, detail: error.message, retryAfterS: error.retryAfterS },
      });
    }
  }
}

/** The main thread's side. */
export class LongPollSender {
  readonly #post: (command: PollCommand) => void;
  #pending: PromiseWithResolvers<PollNews> | undefined;
  #crash: Error | undefined;

  constructor(post: (command: PollCommand) => void) {
    this.#post = post;
  }

  /** Returns the response to a claim. It may have jobs even after an abort, if the thread had already read them. */
  async poll(body: string, headers: Record<string, string>, timeoutS: number, signal: AbortSignal): Promise<Claimed> {
    if (this.#crash) throw this.#crash;
    signal.addEventListener("abort", () => this.#post({ type: "end-poll" }));
    this.#pending = Promise.withResolvers();
    this.#post({ type: "poll", body, headers, timeoutS });
    const news = await this.#pending.promise;
    if (news.type === "polled") return decode<Claimed>(news.json);
    const { status, code, detail, retryAfterS } = news.failure;
    throw errorOf(status, { code, detail }, retryAfterS);
  }

  onNews(news: PollNews): void {
    this.#pending?.resolve(news);
  }

  onCrash(error: Error): void {
    this.#crash = error;
    this.#pending?.reject(error);
  }
}
