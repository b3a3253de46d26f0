/**
 * Sends a request to the cluster, with retries and failover. This module alone decides what is safe to send twice.
 *
 * A client with several addresses starts at a random one, and moves to the next when a node is unreachable, is silent, or returns 503 or 504.
 * It also moves on when a request is aborted, because the caller's deadline may be shorter than any of the client's.
 */

import { randomUUID } from "node:crypto";
import { Access, type AccessOptions, type Address, checkHeaderValue } from "./access.js";
import { type Backoff, backoffMs, pause, RETRY_AFTER_S_MAX } from "./backoff.js";
import { checkFields, decode, snakeCase, timeOf } from "./codec.js";
import { Connections, type HttpRequest, type HttpResponse, withoutSearchText } from "./connections.js";
import { ENQUEUE_TIMEOUT_S_DEFAULT, ENQUEUE_TIMEOUT_S_MAX, EnqueueDeadline, OutageState } from "./enqueue-deadline.js";
import { type Codec, checkCodec, unsealResponse } from "./envelopes.js";
import { WheelschedError } from "./error.js";
import { errorOf, type PartialProblem, UnreachableError } from "./errors.js";
import { ERROR_BY_CODE, OutcomeUnknownError, QuotaExceededError, UnauthenticatedError, UnavailableError } from "./generated/errors.js";
import { IDEMPOTENCY_KEY_LENGTH_MAX, RETRY_KEY_PREFIX } from "./generated/limits.js";
import type { Problem } from "./generated/models.js";
import { performance } from "./real-time.js";
import { Semaphore } from "./semaphore.js";

// A batch or a blob may take this many times the timeout of a single request.
const LONG_TIMEOUT_FACTOR = 4;
const TIMEOUT_S_MAX = 86_400;
// A try that begins just before its call's deadline still gets this long.
const TRY_MS_MIN = 50;
// A token can be rotated several times during one call, such as a long poll.
const TOKEN_RENEWALS_MAX = 10;
// A node accepts 8 blob uploads at once, from all of its clients together.
export const UPLOADS_MAX = 4;
const CONFLICT_STATUSES = [404, 409, 412];
const PLACE = /^[0-9a-f]{16}$/;
// A place is used for this long. The tenant may get `max_due_per_minute` meanwhile, and its jobs must then spread over all groups.
const PLACE_KEPT_MS = 60_000;
// What a status means if it comes from a proxy, without a problem document. Its 503 may come after it has forwarded the request.
const CODE_BY_STATUS: Record<number, Problem["code"]> = {
  401: "unauthenticated",
  403: "forbidden",
  413: "payload-too-large",
  429: "quota-exceeded",
  502: "timeout",
  503: "timeout",
  504: "timeout",
};

// The requests that enqueue, each with a field that a node's successful response always has.
const FIELD_BY_ENQUEUE = new Map([
  ["/v1/jobs", '"job_id"'],
  ["/v1/jobs:batch", '"results"'],
  ["/v1/blobs", '"payload_ref"'],
]);

export interface ClientOptions extends AccessOptions {
  /** The timeout of each try. The waiting time of a long poll is added to it. The default is 30. */
  timeoutS?: number | undefined;
  /** How long enqueueing a job may take in all, up to 600. Until then it waits for a node, as during a restart. The default is 30. */
  enqueueTimeoutS?: number | undefined;
  /** How many times to retry after a transient failure. The default is 4, except that enqueueing is retried until its timeout. */
  retries?: number | undefined;
  /** The delay between tries, 0.1 s doubling to 5 s by default. A `Retry-After` of up to 30 s is added. */
  backoff?: Backoff | undefined;
  /** Encodes the payloads, results and checkpoints that the client and its workers send, and decodes those that they receive. */
  codec?: Codec | undefined;
}

/** When a request may be sent again: `always` if repeating it is harmless, or else only `if-rejected`, when nothing was accepted. */
export type Repeat = "always" | "if-rejected";

export interface CallOptions {
  /** Names are in camel case. An array repeats the parameter, and `undefined` omits it. */
  query?: object | undefined;
  body?: string | Uint8Array | undefined;
  headers?: Record<string, string> | undefined;
  repeat?: Repeat | undefined;
  retries?: number | undefined;
  timeoutS?: number | undefined;
  /** A deadline on the clock of `performance.now` that covers all tries and the pauses between them. */
  untilMs?: number | undefined;
  /** Replaces `untilMs` for a request that enqueues, and may allow more retries. */
  deadline?: EnqueueDeadline | undefined;
  /** Lets a try that begins before the `deadline` take its whole timeout. */
  isUpload?: boolean | undefined;
  signal?: AbortSignal | undefined;
  /** The code with which the server rejects a request that it has already carried out. After a lost response, that counts as success. */
  alreadyDone?: Problem["code"] | undefined;
  /** The request's own effect may make the server reject a duplicate. After a lost response, a 404, 409 or 412 is an unknown outcome. */
  mayConflict?: boolean | undefined;
}

export interface CallResponse extends HttpResponse {
  /** The error of an earlier try that may also have taken effect. */
  earlierUnknown?: OutcomeUnknownError | undefined;
}

/** One result in the response to a batch. */
export interface ItemResult {
  status: number;
  problem?: Problem;
}

/** A running worker, which needs its client until it has reported its outcomes. */
export interface RunningWorker {
  close(): Promise<void>;
  /** Returns whether one of its handlers is the caller. */
  isCaller(): boolean;
}

export class Transport {
  readonly timeoutS: number;
  readonly longTimeoutS: number;
  readonly retries: number;
  readonly backoff: Backoff;
  readonly uploads = new Semaphore(UPLOADS_MAX);
  readonly workers = new Set<RunningWorker>();
  readonly #codec: Codec | undefined;
  readonly #outage: OutageState;
  readonly #access: Access;
  readonly #connections: Connections;
  readonly #places = new Map<string, { place: string; expiresAtMs: number }>();
  #index: number;
  #isClosed = false;

  constructor(readonly options: ClientOptions) {
    this.timeoutS = checkRange("timeoutS", options.timeoutS ?? 30, 0.001, TIMEOUT_S_MAX);
    this.longTimeoutS = this.timeoutS * LONG_TIMEOUT_FACTOR;
    this.retries = checkRange("retries", options.retries ?? 4, 0, Number.POSITIVE_INFINITY);
    const enqueueS = checkRange("enqueueTimeoutS", options.enqueueTimeoutS ?? ENQUEUE_TIMEOUT_S_DEFAULT, 0.001, ENQUEUE_TIMEOUT_S_MAX);
    this.#outage = new OutageState(1000 * enqueueS, options.retries === undefined);
    this.backoff = options.backoff ?? { initialS: 0.1, capS: 5 };
    this.#codec = checkCodec(options.codec);
    if (this.#codec) this.options = { ...options, codec: undefined }; // A worker copies them to a thread, which takes no functions.
    this.#access = new Access(options);
    const dataDir = this.#access.addresses[0]?.dataDir;
    if (dataDir) this.options = { ...this.options, dataDir }; // The process may change its working directory.
    this.#outage.isOwnNode = dataDir !== undefined;
    this.#connections = new Connections(this.#access);
    this.#index = Math.floor(Math.random() * this.#access.addresses.length);
    // The options may hold a token, which must not show when a client is logged.
    Object.defineProperty(this, "options", { enumerable: false });
  }

  get #address(): Address {
    return this.#access.addresses[this.#index] as Address;
  }

  get codec(): Codec | undefined {
    return this.#codec;
  }

  get isClosed(): boolean {
    return this.#isClosed;
  }

  close(): void {
    this.#isClosed = true;
    this.#connections.close();
  }

  /** The URL of the node that gets the next request. */
  get url(): string {
    return this.#address.url;
  }

  get usesTls(): boolean {
    return this.#access.addresses.some((address) => address.isTls);
  }

  /** Moves on from the node at `url`. Many requests fail together when a node goes down, and only the first of them has an effect. */
  leave(url: string): void {
    if (this.#address.url === url) this.#index = (this.#index + 1) % this.#access.addresses.length;
  }

  /**
   * Returns a random, short-lived idempotency key that makes the retries of one create safe.
   *
   * If the node has named a place in its `Wheelsched-Place` header, the key includes it. Jobs with the same place share log entries.
   */
  newKey(): string {
    const named = this.#places.get(this.#address.url);
    const place = named && performance.now() < named.expiresAtMs ? named.place : "";
    return `${RETRY_KEY_PREFIX}${place ? `${place} ` : ""}${randomUUID()}`;
  }

  /** Returns the deadline of a request that enqueues, which has waited for its turn since `calledAtMs`. */
  newDeadline(calledAtMs = performance.now()): EnqueueDeadline {
    return new EnqueueDeadline(this.#outage, calledAtMs);
  }

  /** Returns the headers of a request that must take effect once, however often it is sent. */
  onceHeaders(key?: string): Record<string, string> {
    return { "idempotency-key": key === undefined ? RETRY_KEY_PREFIX + randomUUID() : checkKey(key) };
  }

  /** Returns the options for a change of a job. The job remembers the key of its latest change, so that a retry changes nothing. */
  jobChange(ifVersion?: number): CallOptions {
    return { headers: { ...this.onceHeaders(), ...atVersion(ifVersion).headers }, mayConflict: true };
  }

  /** Remembers the place in the response to a create. A response without one withdraws it. */
  notePlace(response: HttpResponse): void {
    const place = String(response.headers["wheelsched-place"]);
    this.#places.set(response.url, { place: PLACE.test(place) ? place : "", expiresAtMs: performance.now() + PLACE_KEPT_MS });
  }

  /** Sends a request and returns its decoded JSON response. */
  async json<T>(method: string, path: string, options?: CallOptions): Promise<T> {
    return unsealResponse(this.#codec, bodyOf<T>(await this.call(method, path, options)));
  }

  /** Returns the result or the error of each item of a batch, and moves on if this node could not reach a leader for one of them. */
  itemsOf<T extends ItemResult>(url: string, results: readonly T[] | undefined, count: number): Array<T | WheelschedError> {
    if (results?.length !== count) throw new WheelschedError(`the server returned ${results?.length ?? 0} results for ${count} items`);
    if (results.some(({ status }) => status === 503 || status === 504)) this.leave(url);
    return results.map((result) => (result.status < 300 ? result : errorOf(result.status, result.problem)));
  }

  /** Returns the 2xx response to a request, or throws the error of its last try. `UnavailableError` means that no try was accepted. */
  async call(method: string, path: string, options: CallOptions = {}): Promise<CallResponse> {
    const { body, signal, repeat = "always", retries = this.retries, deadline } = options;
    const untilMs = (deadline && !options.isUpload ? deadline.untilMs : options.untilMs) ?? Number.POSITIVE_INFINITY;
    const target = path + queryString(options.query);
    const leftMs = () => Math.ceil(untilMs - performance.now());
    const nodeCount = this.#access.addresses.length;
    let unknown: OutcomeUnknownError | undefined;
    let renewals = 0;
    let countedTries = 0;
    for (let tries = 1; ; tries++) {
      if (this.#isClosed) throw new Error("the client is closed");
      const address = this.#address;
      const { token } = this.#access;
      const headers = this.#access.headers(address);
      if (body !== undefined) headers["content-type"] = "application/json";
      const timeoutMs = Math.min((options.timeoutS ?? this.timeoutS) * 1000, Math.max(leftMs(), TRY_MS_MIN));
      try {
        const request = { method, target, headers: Object.assign(headers, options.headers), body, timeoutMs, signal };
        return Object.assign(await this.#try(address, request), { earlierUnknown: unknown });
      } catch (error) {
        if (signal?.aborted || !(error instanceof WheelschedError)) throw error;
        if (error instanceof UnauthenticatedError && renewals < TOKEN_RENEWALS_MAX && this.#access.renew(token)) {
          renewals++;
          continue;
        }
        if (unknown && error.code === options.alreadyDone) return { status: 204, headers: {}, body: Buffer.alloc(0), url: address.url };
        if (unknown && options.mayConflict && CONFLICT_STATUSES.includes(error.status)) {
          throw new OutcomeUnknownError(`${unknown.message}; then: ${error.message}`, { cause: error });
        }
        if (error instanceof OutcomeUnknownError) unknown = error;
        if (!deadline?.outlasts(error)) countedTries++;
        // One node's trouble says nothing about the next, which is therefore tried at once.
        const hasUntriedNode =
          tries < nodeCount && (error instanceof UnreachableError || (error instanceof UnavailableError && tries === 1));
        const waitMs = hasUntriedNode ? 0 : backoffMs(this.backoff, tries, error.retryAfterS);
        let pauseMs: number | undefined;
        if (countedTries <= retries && isRetryable(error, repeat)) {
          if (deadline) pauseMs = deadline.takePause(error, waitMs);
          else if (leftMs() > 0) pauseMs = Math.min(waitMs, leftMs());
        }
        if (pauseMs === undefined) throw method === "GET" ? error : afterUnknown(unknown, error);
        if (!hasUntriedNode) await pause(pauseMs, signal);
      }
    }
  }

  async #try(address: Address, request: HttpRequest): Promise<HttpResponse> {
    try {
      const response = await this.#connections.exchange(address, request);
      if (response.status < 200 || response.status >= 300) throw errorOfResponse(request, response);
      checkReadable(request, response);
      return response;
    } catch (error) {
      if (request.signal?.aborted || error instanceof UnavailableError || error instanceof OutcomeUnknownError) this.leave(address.url);
      throw error;
    }
  }
}

/** Returns whether sending the request again may cure `error` without doing harm. */
export function isRetryable(error: WheelschedError, repeat: Repeat): boolean {
  if ((error.retryAfterS ?? 0) > RETRY_AFTER_S_MAX) return false;
  if (error instanceof QuotaExceededError) return error.quota !== "max_due_per_minute"; // That minute stays full.
  return error instanceof UnavailableError || (error instanceof OutcomeUnknownError && repeat === "always");
}

/** Returns the error to report for a write. It must not say that nothing was accepted if the outcome of an earlier try is unknown. */
export function afterUnknown(earlier: WheelschedError | undefined, error: WheelschedError): WheelschedError {
  const isRejection = error instanceof UnavailableError || error instanceof QuotaExceededError;
  if (!(earlier instanceof OutcomeUnknownError && isRejection)) return error;
  return new OutcomeUnknownError(`${earlier.message}; then: ${error.message}`, { retryAfterS: error.retryAfterS, cause: error });
}

export function bodyOf<T>(response: HttpResponse): T {
  try {
    return decode<T>(response.body.toString());
  } catch (cause) {
    throw new WheelschedError(`the response from ${response.url} is not JSON; check that this is the URL of a wheelsched node`, { cause });
  }
}

/** Escapes an id or a name for use in a path. */
export function segment(name: string): string {
  if (typeof name !== "string" || /^\.{0,2}$/.test(name)) throw new TypeError(`${JSON.stringify(name)} is not a valid id or name`);
  return encodeURIComponent(name);
}

/** Returns the options of a change that applies to one version only. It is not repeated, because that version cannot match twice. */
export function atVersion(version: number | undefined): CallOptions {
  return version === undefined ? {} : { headers: { "if-match": `"v${version}"` }, repeat: "if-rejected" };
}

export function checkKey(key: string): string {
  checkHeaderValue("idempotencyKey", key);
  checkRange("the length of idempotencyKey", key.length, 1, IDEMPOTENCY_KEY_LENGTH_MAX);
  return key;
}

export function checkRange(name: string, value: number, min: number, max: number): number {
  if (typeof value !== "number" || !(value >= min && value <= max)) {
    throw new RangeError(`${name} must be a number from ${min} to ${max}, not ${String(value)}`);
  }
  return value;
}

function queryString(query?: object): string {
  if (query === undefined) return "";
  // `jobs.cancel(id, true)` would otherwise lose its condition.
  if (typeof query !== "object") throw new TypeError(`the options must be an object, not a ${typeof query}`);
  checkFields(query, "");
  const pairs = Object.entries(query).flatMap(([name, values]) =>
    [values ?? []].flat().map((value) => `${snakeCase(name)}=${encodeURIComponent(timeOf(value) ?? value)}`),
  );
  return pairs.length > 0 ? `?${pairs.join("&")}` : "";
}

/** Returns a field of the response to a request, if that enqueues. Closing a parent makes it due, and so counts. */
function fieldOfEnqueue({ method, target }: HttpRequest): string | undefined {
  if (method !== "POST") return undefined;
  const path = target.split("?", 1)[0] as string;
  return FIELD_BY_ENQUEUE.get(path.endsWith(":close") ? "/v1/jobs" : path);
}

/** Throws if the success of an enqueue is a proxy's page or is cut off. Only a body without a length can be cut off unnoticed. */
function checkReadable(request: HttpRequest, { status, headers, body }: HttpResponse): void {
  const field = fieldOfEnqueue(request);
  if (field === undefined || (body.includes(field) && (headers["content-length"] !== undefined || isJson(body)))) return;
  // The body is not quoted, because a part of a node's response may hold the payload.
  const what = `${body.length} bytes of ${headers["content-type"] ?? "an unknown type"}`;
  throw new OutcomeUnknownError(`POST ${request.target} returned ${status} with ${what}, which is not a node's whole response`);
}

function isJson(body: Buffer): boolean {
  try {
    JSON.parse(body.toString());
    return true;
  } catch {
    return false;
  }
}

/** Returns the problem document in an error's body, or nothing if that is some other page. */
function problemIn(body: Buffer): PartialProblem {
  try {
    const problem = { ...decode<PartialProblem>(body.toString()) };
    const texts = [problem.type, problem.code, problem.title, problem.detail];
    return texts.every((text) => typeof (text ?? "") === "string") && Array.isArray(problem.errors ?? []) ? problem : {};
  } catch {
    return {};
  }
}

function errorOfResponse(request: HttpRequest, { status, headers, body }: HttpResponse): WheelschedError {
  const problem = problemIn(body);
  // A redirect to a login page may have a token in its credentials, query or fragment.
  const location = status < 400 && headers.location?.replaceAll(/(?<=\/\/)[^/]*@|[?#].*/g, "").slice(0, 200);
  const shown = location
    ? `a redirect to ${location}; give the client the node's final URL`
    : JSON.stringify(body.subarray(0, 200).toString());
  problem.detail ||= problem.title || `${request.method} ${withoutSearchText(request.target)} returned ${status}: ${shown}`;
  if (!ERROR_BY_CODE.has(problem.code ?? "")) {
    const isFromNode = problem.type?.startsWith("urn:wheelsched:problem:") || problem.code === "internal";
    problem.code = status === 503 && request.method === "GET" ? "unavailable" : (CODE_BY_STATUS[status] ?? problem.code);
    if (!isFromNode && fieldOfEnqueue(request)) {
      // Some proxies respond with 404 while they have no node to forward a request to.
      if (status === 404) return new UnavailableError(`${problem.detail}; no node wrote this 404, so check the URL and any proxy`);
      if (status >= 500) problem.code = "timeout";
    }
  }
  return errorOf(status, problem, parseRetryAfter(headers["retry-after"]));
}

/** Returns the seconds in a `Retry-After` header, which holds a number or a date. */
function parseRetryAfter(text: string | undefined): number | undefined {
  if (!text) return undefined;
  const seconds = Number.isNaN(Number(text)) ? (Date.parse(text) - Date.now()) / 1000 : Number(text);
  return Number.isFinite(seconds) ? Math.max(0, seconds) : undefined;
}
