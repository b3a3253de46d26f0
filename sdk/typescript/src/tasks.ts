/** `client.tasks`: statistics for each task, which is the value of a job's `task` label. */

import type * as api from "./generated/models.js";
import type { PageOptions } from "./jobs.js";
import type { Transport } from "./transport.js";

export class Tasks {
  readonly #transport: Transport;

  constructor(transport: Transport) {
    this.#transport = transport;
  }

  /** Returns the successes, failures and durations of the tasks that are running or ran in the last hour, ordered by queue and name. */
  async list(query: { queue?: string } & PageOptions = {}): Promise<api.TaskPage> {
    return this.#transport.json("GET", "/v1/tasks", { query });
  }
}
