/** Sends the creates that a program makes at the same time as one request. Each still succeeds or fails by itself. */

import { AsyncResource } from "node:async_hooks";
import { backoffMs, pause } from "./backoff.js";
import type { EnqueueDeadline } from "./enqueue-deadline.js";
import { WheelschedError } from "./error.js";
import { BATCH_BYTES_MAX, BATCH_ITEMS_MAX } from "./generated/limits.js";
import type { Job, JobResults } from "./generated/models.js";
import type { KeyPlace } from "./key-order.js";
import { clearTimeout, nextTurn, performance, setImmediate, setTimeout } from "./real-time.js";
import { Semaphore } from "./semaphore.js";
import { activeSpan, NO_CALLER } from "./tracing.js";
import { afterUnknown, bodyOf, isRetryable, type Transport } from "./transport.js";

// With this many requests in flight, further creates wait to form a larger batch, but only for LINGER_MS.
const BUSY_REQUESTS = 2;
const LINGER_MS = 10;
// Requests beyond these numbers wait, so that a long list of jobs or flows does not open thousands of connections.
const FULL_BATCHES_MAX = 4;
const ALONE_MAX = 32;
// An item cannot have a Retry-After. A tenant's rate limit allows a second's worth of jobs at a time.
const OVER_LIMIT_WAIT_S = 1;
// Room for an item's idempotency key, even if every character needs escaping.
const KEY_BYTES_MAX = 600;
// A larger batch is an upload: on a slow link, sending it may take longer than an enqueue's deadline.
const UPLOAD_LENGTH_MIN = 1024 * 1024;

interface Create {
  /** The job as a JSON object, without its idempotency key. */
  json: string;
  key: string | undefined;
  /** The caller's asynchronous context, from which a tracer takes the `traceparent` of a request. */
  context: AsyncResource;
  span: object | undefined;
  /** The same for creates that are known to have one caller. */
  caller: object | undefined;
  /** Set for a job of a list that has a job key. */
  place: KeyPlace | undefined;
  lastError?: WheelschedError;
  /** Whether its next try counts towards the client's `retries`. */
  isRetryCounted?: boolean;
  resolve(job: Job): void;
  reject(error: unknown): void;
}

export class CreateBatcher {
  readonly #transport: Transport;
  readonly #headers: Record<string, string>;
  readonly #fullBatches = new Semaphore(FULL_BATCHES_MAX);
  readonly #alone = new Semaphore(ALONE_MAX);
  readonly #sending = new Set<Promise<void>>();
  #waiting: Create[] = [];
  #lingerTimer: NodeJS.Timeout | undefined;

  /** @param admit Whether the tenant's limits apply to `each` job, as suits independent callers, or to a batch as a `whole`. */
  constructor(transport: Transport, admit: "each" | "whole") {
    this.#transport = transport;
    this.#headers = admit === "each" ? { "wheelsched-admit": "each" } : {};
  }

  create(json: string, key: string | undefined, caller?: object, place?: KeyPlace): Promise<Job> {
    place?.pass();
    const [context, span] = [new AsyncResource("wheelsched"), activeSpan()];
    return new Promise((resolve, reject) => {
      if (this.#waiting.push({ json, key, context, span, caller: span ?? caller, place, resolve, reject }) > 1) return;
      setImmediate(() => {
        if (this.#sending.size < BUSY_REQUESTS) this.#flush();
        else this.#lingerTimer ??= setTimeout(() => this.#flush(), LINGER_MS);
      });
    });
  }

  /** Creates a job with a request of its own. */
  async createAlone(json: string, key: string | undefined, place?: KeyPlace): Promise<Job> {
    const calledAtMs = performance.now();
    if (place) {
      await nextTurn(); // The jobs that follow it in the list may still join the waiting batch.
      this.#flush();
      await place.line.sending;
      if (place.heldBackBy) throw place.heldBackBy;
    }
    return this.#alone.run(() => this.#sendAlone(json, calledAtMs, key));
  }

  async #sendAlone(json: string, calledAtMs: number, key = this.#transport.newKey()): Promise<Job> {
    const deadline = this.#transport.newDeadline(calledAtMs);
    const response = await this.#transport.call("POST", "/v1/jobs", { body: json, headers: { "idempotency-key": key }, deadline });
    deadline.onStored();
    this.#transport.notePlace(response);
    return bodyOf<Job>(response);
  }

  #flush(): void {
    clearTimeout(this.#lingerTimer);
    this.#lingerTimer = undefined;
    // A request has one trace, so creates share it only if they have the same span or none.
    const bySpan = new Map<object | undefined, Create[]>();
    for (const create of this.#waiting) {
      if (!bySpan.get(create.span)?.push(create)) bySpan.set(create.span, [create]);
    }
    this.#waiting = [];
    for (const creates of bySpan.values()) this.#sendAll(splitByOrder(creates));
  }

  #sendAll(batches: Create[][]): void {
    const calledAtMs = performance.now();
    for (const batch of batches) {
      const { context, span, caller } = batch[0] as Create;
      const hasOneCaller = caller !== undefined && batch.every((create) => create.caller === caller);
      const send = () => (hasOneCaller ? context : NO_CALLER).runInAsyncScope(() => this.#send(batch, calledAtMs));
      const isFull = batches.length > 1 || batch.length === BATCH_ITEMS_MAX;
      const start = () => (isFull ? this.#fullBatches.run(send) : span ? this.#alone.run(send) : send());
      const lines = new Set(batch.filter(hasPlace).map(({ place }) => place.line));
      const earlier = [...lines].flatMap((line) => line.sending ?? []);
      const sending = (earlier.length > 0 ? Promise.all(earlier).then(start) : start()).then(() => {
        this.#sending.delete(sending);
        if (this.#lingerTimer) this.#flush();
      });
      this.#sending.add(sending);
      for (const line of lines) line.sending = sending;
    }
  }

  /** Settles every create in the batch, retrying those that were rejected for the moment. */
  async #send(creates: Create[], calledAtMs: number): Promise<void> {
    const batch = creates.filter((create) => !rejectIfHeldBack(create));
    // A key is made once, before the first try, so that no retry can create a second job.
    for (const create of batch) create.key ??= this.#transport.newKey();
    if (batch.length <= 1) return this.#sendEach(batch, calledAtMs);
    const deadline = this.#transport.newDeadline(calledAtMs);
    let unsettled = batch;
    let countedTries = 0;
    try {
      for (let tries = 1; ; tries++) {
        unsettled = await this.#try(unsettled, deadline, countedTries < this.#transport.retries);
        if (unsettled.length === 0) return deadline.onStored();
        const errors = unsettled.map((create) => create.lastError as WheelschedError);
        if (unsettled.some((create) => create.isRetryCounted)) countedTries++;
        const waitMs = backoffMs(this.#transport.backoff, tries, errors.some(({ status }) => status === 429) ? OVER_LIMIT_WAIT_S : 0);
        const pauseMs = deadline.takePause(errors[0] as WheelschedError, waitMs);
        if (pauseMs === undefined) {
          for (const create of unsettled) fail(create, create.lastError);
          return;
        }
        await pause(pauseMs);
      }
    } catch (error) {
      const isApiError = error instanceof WheelschedError;
      // One job can make the whole request unacceptable, for example by nesting too deeply. It must not fail the others.
      if (isApiError && (error.status === 400 || error.status === 413)) return this.#sendEach(unsettled, calledAtMs);
      for (const create of unsettled) fail(create, isApiError ? afterUnknown(create.lastError, error) : error);
    }
  }

  async #sendEach(creates: Create[], calledAtMs: number): Promise<void> {
    for (const create of creates) {
      if (rejectIfHeldBack(create)) continue;
      const { json, key, context, resolve } = create;
      await context.runInAsyncScope(() => this.#sendAlone(json, calledAtMs, key)).then(resolve, (error) => fail(create, error));
    }
  }

  /** Sends one request, and returns the creates to try again. */
  async #try(creates: Create[], deadline: EnqueueDeadline, hasRetries: boolean): Promise<Create[]> {
    const transport = this.#transport;
    const items = creates.map(({ json, key }) => `${json.slice(0, -1)},"idempotency_key":${JSON.stringify(key)}}`);
    const body = `{"jobs":[${items}]}`;
    const response = await transport.call("POST", "/v1/jobs:batch", {
      body,
      headers: this.#headers,
      timeoutS: transport.longTimeoutS,
      deadline,
      isUpload: body.length > UPLOAD_LENGTH_MIN,
    });
    transport.notePlace(response);
    const again: Create[] = [];
    for (const [index, result] of transport.itemsOf(response.url, bodyOf<JobResults>(response).results, creates.length).entries()) {
      const create = creates[index] as Create;
      if (result instanceof WheelschedError) {
        create.lastError = afterUnknown(response.earlierUnknown ?? create.lastError, result);
        create.isRetryCounted = !deadline.outlasts(result);
        // A job must not be retried without an earlier one of its key that has run out of retries.
        const mayRetry = (hasRetries || !create.isRetryCounted) && !create.place?.heldBackBy;
        if (mayRetry && isRetryable(result, "always")) again.push(create);
        else fail(create, create.lastError);
      } else {
        create.resolve(result.job as Job);
      }
    }
    return again;
  }
}

function hasPlace(create: Create): create is Create & { place: KeyPlace } {
  return create.place !== undefined;
}

function fail(create: Create, error: unknown): void {
  create.place?.fail(error);
  create.reject(error);
}

/** Rejects a create that would pass a failed job of its key, and returns whether it did. */
function rejectIfHeldBack(create: Create): boolean {
  const error = create.place?.heldBackBy;
  if (error) create.reject(afterUnknown(create.lastError, error));
  return error !== undefined;
}

/** Splits creates as `split` does. If some may have to wait for an earlier request, the jobs without a key get batches of their own. */
function splitByOrder(creates: Create[]): Create[][] {
  const [batches, keyed] = [split(creates), creates.filter(hasPlace)];
  const mayWait = keyed.some(({ place }) => batches.length > 1 || place.line.sending);
  return mayWait ? [...split(keyed), ...split(creates.filter((create) => !create.place))] : batches;
}

/** Splits creates into batches that are within the server's limits. */
function split(creates: Create[]): Create[][] {
  const batches: Create[][] = [];
  let bytes = 0;
  for (const create of creates) {
    const size = Buffer.byteLength(create.json) + KEY_BYTES_MAX;
    const last = batches.at(-1);
    if (last && last.length < BATCH_ITEMS_MAX && bytes + size <= BATCH_BYTES_MAX) {
      last.push(create);
      bytes += size;
    } else {
      batches.push([create]);
      bytes = size;
    }
  }
  return batches;
}
