/** `client.queues`: the settings, statistics and pauses of queues. */

import { encode } from "./codec.js";
import { NotFoundError } from "./generated/errors.js";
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

  /**
   * Changes some settings of a queue. Settings that are omitted or undefined are kept, and null restores a default.
   *
   * This reads the settings and writes them all back, so two concurrent calls can overwrite each other.
   */
  async set(queue: string, changes: { [Name in keyof api.QueuePut]?: api.QueuePut[Name] | null }): Promise<api.Queue> {
    const current = await this.get(queue).catch((error) => {
      if (!(error instanceof NotFoundError)) throw error;
    });
    const given = Object.entries(changes).filter(([, value]) => value !== undefined);
    const settings = { ...current?.settings, ...Object.fromEntries(given) };
    // An omitted setting has its default.
    return this.put(queue, Object.fromEntries(Object.entries(settings).filter(([, value]) => value !== null)));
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
