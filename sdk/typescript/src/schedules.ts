/** `client.schedules`: jobs that run on a cron expression, at an interval or on demand. */

import { encodeWithBlobs } from "./blobs.js";
import { decode, encode } from "./codec.js";
import { createOnce, sealNewPayload, sealSchedule } from "./envelope-repeats.js";
import { sealWork } from "./envelopes.js";
import { OutcomeUnknownError, VersionMismatchError } from "./generated/errors.js";
import type * as api from "./generated/models.js";
import { withNameLabels } from "./job-names.js";
import type { Job, JobTemplate } from "./job-types.js";
import type { PageOptions } from "./jobs.js";
import { checkOptionNames } from "./known-options.js";
import { mergeTemplate, withoutUndefined } from "./schedule-changes.js";
import { atVersion, segment, type Transport } from "./transport.js";

const MERGE_TRIES_MAX = 5;

export interface ScheduleDefinition extends api.SchedulePut {
  jobTemplate: JobTemplate;
}

export interface ScheduleChanges extends Omit<api.SchedulePatch, "jobTemplate"> {
  jobTemplate?: { [Field in keyof JobTemplate]?: JobTemplate[Field] | null } | undefined;
}

export class Schedules {
  readonly #transport: Transport;

  constructor(transport: Transport) {
    this.#transport = transport;
  }

  /** Creates or replaces a schedule. An unchanged definition has no effect, so this is safe to call at every start. */
  async put(name: string, definition: ScheduleDefinition, options: { ifVersion?: number } = {}): Promise<api.Schedule> {
    checkOptionNames("schedules.put", options, { ifVersion: true });
    const body = await encodeWithBlobs(this.#transport, await sealSchedule(this.#transport, pathOf(name), withRunName(definition)));
    return this.#transport.json("PUT", pathOf(name), { body, ...atVersion(options.ifVersion) });
  }

  /** Changes the given fields. Omitted ones are kept, also within `jobTemplate`, its `retry` and `missedRuns`. `null` restores a default. */
  async update(name: string, changes: ScheduleChanges, options: { ifVersion?: number } = {}): Promise<api.Schedule> {
    checkOptionNames("schedules.update", options, { ifVersion: true });
    if (!changes.jobTemplate && !changes.missedRuns) return this.#patch(name, changes, options.ifVersion);
    for (let tries = 1; ; tries++) {
      // The payloads that are kept must be sent back as they are stored, so the codec does not decode this response.
      const current = decode<api.Schedule>((await this.#transport.call("GET", pathOf(name))).body.toString());
      const merged: Record<string, unknown> = { ...changes };
      if (changes.missedRuns) merged.missedRuns = { ...current.missedRuns, ...withoutUndefined(changes.missedRuns) };
      if (changes.jobTemplate) {
        const { name: runName, ...template } = changes.jobTemplate;
        merged.jobTemplate = mergeTemplate(current.jobTemplate, withNameLabels(template as JobTemplate), runName ?? undefined);
      }
      try {
        return await this.#patch(name, merged, options.ifVersion ?? current.version);
      } catch (error) {
        // Somebody else has changed the schedule meanwhile, or this very request did.
        const isConflict = error instanceof VersionMismatchError || error instanceof OutcomeUnknownError;
        if (!isConflict || options.ifVersion !== undefined || tries === MERGE_TRIES_MAX) throw error;
      }
    }
  }

  async #patch(name: string, changes: object, ifVersion: number | undefined): Promise<api.Schedule> {
    const body = await encodeWithBlobs(this.#transport, sealWork(this.#transport.codec, changes));
    return this.#transport.json("PATCH", pathOf(name), { body, ...atVersion(ifVersion) });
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
  async preview(definition: api.SchedulePreview & Partial<Pick<ScheduleDefinition, "jobTemplate">>): Promise<api.PreviewInfo> {
    return this.#transport.json("POST", "/v1/schedules:preview", { body: encode(withRunName(definition)) });
  }

  /** Starts a manual run. */
  async run(name: string, { idempotencyKey, ...run }: api.RunCreate & { idempotencyKey?: string } = {}): Promise<Job> {
    const headers = this.#transport.onceHeaders(idempotencyKey);
    const send = async (body: object) =>
      this.#transport.json<Job>("POST", `${pathOf(name)}/runs`, { body: await encodeWithBlobs(this.#transport, body), headers });
    return createOnce(this.#transport, await sealNewPayload(this.#transport, pathOf(name), run), send);
  }

  /** Returns one page of a schedule's runs, newest first. */
  async runs(name: string, query: PageOptions = {}): Promise<api.RunPage> {
    return this.#transport.json("GET", `${pathOf(name)}/runs`, { query });
  }

  /** Creates a run for each occurrence in a time range that has never had one. `again` also repeats deleted runs. */
  async backfill(name: string, range: api.BackfillRequest): Promise<api.BackfillInfo> {
    const timeoutS = this.#transport.longTimeoutS;
    return this.#transport.json("POST", `${pathOf(name)}:backfill`, { body: encode(range), repeat: "if-rejected", timeoutS });
  }
}

function withRunName(schedule: { jobTemplate?: JobTemplate | undefined }): object {
  return schedule?.jobTemplate ? { ...schedule, jobTemplate: withNameLabels(schedule.jobTemplate) } : schedule;
}

function pathOf(name: string): string {
  return `/v1/schedules/${segment(name)}`;
}
