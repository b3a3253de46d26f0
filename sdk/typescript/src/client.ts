import { Blobs } from "./blobs.js";
import { encode } from "./codec.js";
import { sharedValue } from "./copies.js";
import { VERSION } from "./generated/version.js";
import type { AnyPayloads } from "./job-types.js";
import { Jobs } from "./jobs.js";
import { checkOptionNames } from "./known-options.js";
import { Queues } from "./queues.js";
import { Schedules } from "./schedules.js";
import { Tasks } from "./tasks.js";
import { bodyOf, type CallOptions, type ClientOptions, Transport } from "./transport.js";
import { notAwaitable } from "./worker/handler-calls.js";

export interface RequestOptions extends Pick<CallOptions, "query" | "timeoutS" | "signal"> {
  /** The JSON body, with fields in camel case. */
  body?: object | undefined;
  /** Makes a POST safe to retry. Without it, a POST is retried only if the server accepted nothing. */
  idempotencyKey?: string | undefined;
}

const OPTIONS = {
  urls: true,
  dataDir: true,
  token: true,
  tokenFile: true,
  tenant: true,
  caFile: true,
  certFile: true,
  timeoutS: true,
  enqueueTimeoutS: true,
  retries: true,
  backoff: true,
  codec: true,
} as const;

const transports = sharedValue("transports", () => new WeakMap<object, Transport>());

/**
 * A client for a wheelsched node or cluster. Create one and share it. Idle connections do not keep the process alive.
 *
 * `Payloads` maps each queue's name to the type of its payloads, which the compiler then checks in creates and handlers.
 */
export class Client<Payloads = AnyPayloads> {
  readonly jobs: Jobs<Payloads>;
  readonly schedules: Schedules;
  readonly queues: Queues;
  readonly tasks: Tasks;
  readonly blobs: Blobs;
  readonly #creating = new Set<Promise<unknown>>();

  constructor(options: ClientOptions = {}) {
    checkOptionNames("Client", options, OPTIONS);
    if (options.backoff) checkOptionNames("the backoff of Client", options.backoff, { initialS: true, capS: true });
    const transport = new Transport(options);
    transports.set(this, transport);
    this.jobs = new Jobs(transport, this.#creating);
    this.schedules = new Schedules(transport);
    this.queues = new Queues(transport);
    this.tasks = new Tasks(transport);
    this.blobs = new Blobs(transport);
  }

  /** Sends any API request, for endpoints that have no method. The `api` namespace has the types of all bodies. */
  async request<Response = unknown>(method: string, path: string, options: RequestOptions = {}): Promise<Response> {
    if (!path.startsWith("/")) throw new TypeError(`path must start with a slash, as in /v1/overview, but is ${JSON.stringify(path)}`);
    const { body, idempotencyKey, ...others } = options;
    const transport = transportOf(this);
    const response = await transport.call(method.toUpperCase(), path, {
      ...others,
      body: body && encode(body),
      headers: idempotencyKey === undefined ? undefined : transport.onceHeaders(idempotencyKey),
      repeat: method.toUpperCase() === "POST" && idempotencyKey === undefined ? "if-rejected" : "always",
    });
    return response.body.length > 0 ? bodyOf<Response>(response) : (undefined as Response);
  }

  /**
   * Closes the workers that use this client, waits for them and for the creates that are under way, and closes the connections.
   *
   * The client cannot be used afterwards. In a handler, write `void client.close()`, because awaiting it throws.
   */
  close(): Promise<void> {
    const isInHandler = [...transportOf(this).workers].some((worker) => worker.isCaller());
    const closing = this.#closeAfterWorkers();
    return isInHandler ? notAwaitable(closing, "client.close()") : closing;
  }

  async #closeAfterWorkers(): Promise<void> {
    const transport = transportOf(this);
    while (transport.workers.size > 0) await Promise.all([...transport.workers].map((worker) => worker.close()));
    await Promise.allSettled(this.#creating);
    transport.close();
  }
}

/** Returns a client's transport, which the worker shares. It is not part of the public API. */
export function transportOf(client: object): Transport {
  const transport = transports.get(client);
  if (!transport) throw new TypeError(`expected a wheelsched Client from the same version of the package, which is ${VERSION}`);
  return transport;
}
