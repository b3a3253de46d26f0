/** `client.queues`: the settings, statistics and pauses of queues. */

import { encode } from "./codec.js";
import type * as api from "./generated/models.js";
import type { PageOptions } from "./jobs.js";
import { segment, type Transport } from "./transport.js";

export class Queues {
  readonly #transport: Transport;

  constructor(transport: Transport) {
    this.#transport = transport;
  }

  /** Returns a queue's job counts, lateness and settings. */
  async get(queue: string): Promise<api.Queue> {
    return this.#transport.json("GET", pathOf(queue));
  }

  async list(query: { prefix?: string } & PageOptions = {}): Promise<api.QueuePage> {
    return this.#transport.json("GET", "/v1/queues", { query });
  }

  /** Replaces all settings of a queue. Omitted settings return to their defaults, so use `set` to change only some. */
  async put(queue: string, settings: api.QueuePut): Promise<api.Queue> {
    return this.#transport.json("PUT", pathOf(queue), { body: encode(settings) });
  }

  /** Changes some settings of a queue. Those that you omit are kept, also within `retry` and `weights`, and null restores a default. */
  async set(queue: string, changes: { [Name in keyof api.QueuePatch]?: api.QueuePatch[Name] | null }): Promise<api.Queue> {
    return this.#transport.json("PATCH", pathOf(queue), { body: encode(changes) });
  }

  /** Stops all workers from claiming the queue's jobs, until it is resumed or `forS` seconds have passed. */
  async pause(queue: string, options: api.QueuePauseRequest = {}): Promise<api.Queue> {
    return this.#transport.json("POST", `${pathOf(queue)}:pause`, { body: encode(options) });
  }

  async resume(queue: string): Promise<api.Queue> {
    return this.#transport.json("POST", `${pathOf(queue)}:resume`);
  }
}

function pathOf(queue: string): string {
  return `/v1/queues/${segment(queue)}`;
}
