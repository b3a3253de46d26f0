/** `client.schedules`: jobs that run on a cron expression, at an interval or on demand. */

import { encodeWithBlobs, warnIfUntyped } from "./blobs.js";
import { encode } from "./codec.js";
import { createOnce, sealNewPayload, sealSchedule } from "./envelope-repeats.js";
import { sealWork } from "./envelopes.js";
import type * as api from "./generated/models.js";
import { withNameLabels } from "./job-names.js";
import type { Job, JobTemplate } from "./job-types.js";
import type { PageOptions } from "./jobs.js";
import { showWarnings } from "./schedule-warnings.js";
import { atVersion, segment, type Transport } from "./transport.js";

export interface ScheduleDefinition extends api.SchedulePut {
  jobTemplate: JobTemplate;
}

export interface ScheduleChanges extends api.SchedulePatch {
  jobTemplate?: JobTemplate | undefined;
}

export class Schedules {
  readonly #transport: Transport;

  constructor(transport: Transport) {
    this.#transport = transport;
  }

  /** Creates or replaces a schedule. An unchanged definition has no effect, so this is safe to call at every start. */
  async put(name: string, definition: ScheduleDefinition, options: { ifVersion?: number } = {}): Promise<api.Schedule> {
    const body = await encodeWithBlobs(this.#transport, await sealSchedule(this.#transport, pathOf(name), withRunName(definition)));
    return showWarnings(await this.#transport.json("PUT", pathOf(name), { body, ...atVersion(options.ifVersion) }));
  }

  /** Replaces only the given fields. `null` resets a field to its default. */
  async update(name: string, changes: ScheduleChanges, options: { ifVersion?: number } = {}): Promise<api.Schedule> {
    const body = await encodeWithBlobs(this.#transport, sealWork(this.#transport.codec, withRunName(changes)));
    return showWarnings(await this.#transport.json("PATCH", pathOf(name), { body, ...atVersion(options.ifVersion) }));
  }

  async get(name: string): Promise<api.Schedule> {
    return this.#transport.json("GET", pathOf(name));
  }

  /** Returns one page of schedules, filtered by the queue of their runs or by the start of their names. */
  async list(query: { queue?: string; prefix?: string } & PageOptions = {}): Promise<api.SchedulePage> {
    return this.#transport.json("GET", "/v1/schedules", { query });
  }

  async delete(name: string): Promise<void> {
    await this.#transport.call("DELETE", pathOf(name), { alreadyDone: "not-found" });
  }

  async pause(name: string, options: api.PauseRequest = {}): Promise<api.Schedule> {
    return this.#transport.json("POST", `${pathOf(name)}:pause`, { body: encode(options) });
  }

  /** Resumes a schedule. The occurrences that fell within the pause do not run. */
  async resume(name: string): Promise<api.Schedule> {
    return this.#transport.json("POST", `${pathOf(name)}:resume`);
  }

  /** Returns the next runs of a definition without storing it. */
  async preview(definition: api.SchedulePreview & Pick<ScheduleChanges, "jobTemplate">): Promise<api.PreviewInfo> {
    return this.#transport.json("POST", "/v1/schedules:preview", { body: encode(withRunName(definition)) });
  }

  /** Starts a manual run. */
  async run(name: string, { idempotencyKey, ...run }: api.RunCreate & { idempotencyKey?: string } = {}): Promise<Job> {
    const headers = this.#transport.onceHeaders(idempotencyKey);
    const send = async (body: object) =>
      this.#transport.json<Job>("POST", `${pathOf(name)}/runs`, { body: await encodeWithBlobs(this.#transport, body), headers });
    const job = await createOnce(this.#transport, await sealNewPayload(this.#transport, pathOf(name), run), send);
    warnIfUntyped(job, run.payload);
    return job;
  }

  /** Returns one page of a schedule's runs, newest first. */
  async runs(name: string, query: PageOptions = {}): Promise<api.RunPage> {
    return this.#transport.json("GET", `${pathOf(name)}/runs`, { query });
  }

  /** Creates a run for each occurrence in a time range that has none. */
  async backfill(name: string, range: api.BackfillRequest): Promise<api.BackfillInfo> {
    const timeoutS = this.#transport.longTimeoutS;
    return this.#transport.json("POST", `${pathOf(name)}:backfill`, { body: encode(range), repeat: "if-rejected", timeoutS });
  }
}

function withRunName(schedule: ScheduleChanges): ScheduleChanges {
  return schedule?.jobTemplate ? { ...schedule, jobTemplate: withNameLabels(schedule.jobTemplate) } : schedule;
}

function pathOf(name: string): string {
  return `/v1/schedules/${segment(name)}`;
}
