/** `client.jobs`: create, inspect and change jobs. */

import { pause } from "./backoff.js";
import { encodeWithBlobs } from "./blobs.js";
import { type BulkFilter, type BulkOptions, type BulkTotals, type BulkVerb, changeMany } from "./bulk.js";
import { checkPlain, encode } from "./codec.js";
import { CreateBatcher } from "./create-batcher.js";
import { createOnce, sealNewPayload } from "./envelope-repeats.js";
import { failOnRead, sealBytes, sealWork, unsealBytes, unsealResponse } from "./envelopes.js";
import { WheelschedError } from "./error.js";
import { BatchFailedError, CodecError, JobFailedError, WaitTimeoutError } from "./errors.js";
import { addAllChildren, createWhenRoom, type FanOut, isOverQuota, slotLenderFinders } from "./fan-out.js";
import { InvalidRequestError, OutcomeUnknownError, UnavailableError } from "./generated/errors.js";
import type * as api from "./generated/models.js";
import { withNameLabels } from "./job-names.js";
import type { AnyPayloads, Job, JobOptions, JobStatus, NewJob } from "./job-types.js";
import { parse, stringify } from "./json.js";
import { KeyOrder, type KeyPlace } from "./key-order.js";
import { checkOptionNames } from "./known-options.js";
import { lacksResultBlob, withResult } from "./large-results.js";
import { performance } from "./real-time.js";
import { SiblingReads } from "./sibling-reads.js";
import { type CallOptions, checkKey, checkRange, segment, type Transport } from "./transport.js";

const FINAL_STATUSES: ReadonlySet<JobStatus> = new Set(["SUCCEEDED", "DEAD", "CANCELLED", "SKIPPED"]);
// One long poll for a result. It is shorter than the idle timeout of most proxies.
const WAIT_STEP_S = 20;
const WAIT_FAILURES_BEFORE_WARNING = 5;
const WAIT_GRACE_MS = 2_000;
const CLOSE_WITHIN_S_DEFAULT = 3_600;

export interface FanOutOptions extends JobOptions {
  /** Ends the wait for room under a quota. In a handler, pass the handler's signal, which also frees its slot during that wait. */
  signal?: AbortSignal | undefined;
}

export interface JobFilter extends Omit<api.BulkFilter, "status"> {
  status?: JobStatus | readonly JobStatus[] | undefined;
  /** `asc`, the default, lists the earliest `fireAt` first. */
  order?: "asc" | "desc" | undefined;
  /** `basic` omits the payload, result, progress and error. */
  view?: "full" | "basic" | undefined;
}

export interface PageOptions {
  limit?: number | undefined;
  /** The `nextCursor` of the previous page. */
  cursor?: string | null | undefined;
}

export interface WaitOptions {
  /** How long to wait. The default is no limit. */
  timeoutS?: number | undefined;
  signal?: AbortSignal | undefined;
}

export interface LeaseOptions {
  /** A running attempt's token. With it, the scope `work` can read that job, its children and its flow. */
  leaseToken?: string | undefined;
}

/** A job, or its id. */
export type JobRef = string | { readonly jobId: string };

export class Jobs<Payloads = AnyPayloads> {
  readonly #transport: Transport;
  readonly #singles: CreateBatcher;
  readonly #lists: CreateBatcher;
  readonly #siblings: SiblingReads;
  readonly #creating: Set<Promise<unknown>>;

  /** @param creating Where to keep the unfinished creates, which the client waits for before it closes. */
  constructor(transport: Transport, creating: Set<Promise<unknown>>) {
    this.#transport = transport;
    this.#singles = new CreateBatcher(transport, "each");
    this.#lists = new CreateBatcher(transport, "whole");
    this.#siblings = new SiblingReads(transport);
    this.#creating = creating;
  }

  /**
   * Enqueues a job. When the promise resolves, the job is on disk on a majority of its replicas.
   *
   * While no node is available, this waits for up to the client's `enqueueTimeoutS`, and its retries never create a duplicate. It then
   * throws `UnavailableError`, or `OutcomeUnknownError` if the job may exist.
   * Concurrent calls share requests. A payload above 64 KiB is uploaded as a blob.
   */
  create<Queue extends keyof Payloads & string>(
    queue: Queue,
    payload: Payloads[Queue],
    options: JobOptions = {},
  ): Promise<Job<Payloads[Queue]>> {
    return this.#track(this.#create(this.#singles, queue, payload, options)) as Promise<Job<Payloads[Queue]>>;
  }

  async #track(creating: Promise<Job>): Promise<Job> {
    this.#creating.add(creating);
    try {
      return await creating;
    } finally {
      this.#creating.delete(creating);
    }
  }

  async #create(
    batcher: CreateBatcher,
    queue: string,
    payload: unknown,
    { name, idempotencyKey, ...options }: JobOptions,
    caller?: object,
    place?: KeyPlace,
  ): Promise<Job> {
    if (typeof queue !== "string") throw new TypeError(`queue must be a string, not ${typeof queue}`);
    if (idempotencyKey !== undefined) checkKey(idempotencyKey);
    const fields = withNameLabels(name === undefined ? options : { ...options, name });
    const { codec } = this.#transport;
    // The response to a batch omits the tasks of a flow, and quotes around a key count in a batch but not in a header.
    const isAlone = fields.tasks !== undefined || idempotencyKey?.startsWith('"');
    const send = async (body: object) => {
      const json = await encodeWithBlobs(this.#transport, body);
      const turn = place?.waitForTurn();
      if (turn) await turn;
      return unsealResponse(
        codec,
        await (isAlone ? batcher.createAlone(json, idempotencyKey, place) : batcher.create(json, idempotencyKey, caller, place)),
      );
    };
    const body = { ...fields, queue, payload };
    const job = await (codec ? createOnce(this.#transport, sealWork(codec, body), send, this.#siblings) : send(body));
    if (job.payloadRef !== undefined && payload !== undefined && !job.conflict) job.payload = payload;
    return job;
  }

  /**
   * Enqueues any number of jobs and returns them in order. Throws `BatchFailedError`, which has every result, if any was not created.
   *
   * Jobs with the same queue and `jobKey` are created in the order given. If a transient failure of one outlasts the retries, the later
   * ones fail too.
   */
  async createMany(jobs: Iterable<NewJob<Payloads>>): Promise<Job[]> {
    const caller = {};
    const order = new KeyOrder();
    const createInOrder = (queue: string, payload: unknown, options: JobOptions, jobKey: string) =>
      order.run(queue, jobKey, (place) => this.#create(this.#lists, queue, payload, options, caller, place));
    const results = await Promise.all(
      Array.from(jobs, ({ queue, payload, ...options }) =>
        this.#track(
          options.jobKey
            ? createInOrder(queue, payload, options, options.jobKey)
            : this.#create(this.#lists, queue, payload, options, caller),
        ).catch((cause) => (cause instanceof WheelschedError ? cause : new InvalidRequestError(String(cause), { cause }))),
      ),
    );
    if (results.some((result) => result instanceof WheelschedError)) throw new BatchFailedError(results);
    return results as Job[];
  }

  /**
   * Creates a parent, calls `addChildren`, and closes the parent, which then runs once all its children have finished. Returns the parent.
   *
   * If `addChildren` throws or a child is not created, the error is thrown. A parent with an `idempotencyKey` then stays open, so that
   * calling this again continues it. A parent without one is cancelled with its children, unless the error comes from a quota.
   */
  async fanOut<Queue extends keyof Payloads & string>(
    queue: Queue,
    payload: Payloads[Queue],
    addChildren: (parent: FanOut<Payloads>) => unknown,
    { signal, ...options }: FanOutOptions = {},
  ): Promise<Job> {
    if (typeof addChildren !== "function") throw new TypeError(`addChildren must be a function, not ${typeof addChildren}`);
    if (options.onConflict === "keep") {
      throw new TypeError("fanOut cannot be used with onConflict keep, because it might close or cancel another producer's parent");
    }
    const withinMs = 1000 * (options.closeWithinS ?? CLOSE_WITHIN_S_DEFAULT);
    const lendSlot = Array.from(slotLenderFinders, (find) => find(signal)).find(Boolean);
    // In a handler the parent waits too, or the job would use up its attempts while other fan-outs fill the quota.
    const limit = { untilMs: lendSlot ? performance.now() + withinMs : 0, signal, lendSlot };
    const { jobId } = await createWhenRoom(limit, { ...options, queue }, () =>
      this.create(queue, payload, { ...options, waitForChildren: true }),
    );
    limit.untilMs = performance.now() + withinMs;
    try {
      await addAllChildren(this, jobId, addChildren, limit);
    } catch (error) {
      // A parent that stays open never runs, and becomes DEAD at its close deadline.
      if (options.idempotencyKey === undefined && !isOverQuota(error)) await this.cancel(jobId).catch(() => {});
      throw error;
    }
    return this.close(jobId);
  }

  /** Says that a parent has all its children, so that it is due once they have finished. It is safe to repeat. */
  async close(parent: JobRef): Promise<Job> {
    return this.#transport.json("POST", `${pathOf(parent)}:close`, { deadline: this.#transport.newDeadline() });
  }

  /** Returns a job's current state. A payload or result that is a JSON blob is downloaded too, unless `fetchBlob` is false. */
  async get<Payload = unknown, Result = unknown>(
    job: JobRef,
    options: { fetchBlob?: boolean } & LeaseOptions = {},
  ): Promise<Job<Payload, Result>> {
    const found = await this.#transport.json<Job<Payload, Result>>("GET", pathOf(job), { headers: leaseHeaders(options.leaseToken) });
    if (found.payloadRef !== undefined && options.fetchBlob !== false) {
      const bytes = await this.#storedPayload(job);
      try {
        const { codec } = this.#transport;
        found.payload = parse((codec ? unsealBytes(codec, bytes) : bytes).toString()) as Payload;
      } catch (error) {
        if (error instanceof CodecError) failOnRead(found, "payload", error);
        // A blob can have any format. The job then has only its `payloadRef`.
      }
    }
    return options.fetchBlob === false ? found : withResult(this.#transport, found, { headers: leaseHeaders(options.leaseToken) });
  }

  /** Returns a job's payload as the bytes that were sent. */
  async payloadBytes(job: JobRef): Promise<Buffer> {
    return unsealBytes(this.#transport.codec, await this.#storedPayload(job));
  }

  async #storedPayload(job: JobRef): Promise<Buffer> {
    return (await this.#transport.call("GET", `${pathOf(job)}/payload`, { timeoutS: this.#transport.longTimeoutS })).body;
  }

  /**
   * Waits until a job has succeeded and returns it, with its `result`. The wait outlasts restarts and failovers.
   *
   * Throws `JobFailedError` if the job finishes in another way, and `WaitTimeoutError` after `timeoutS`, or at most 2 seconds later
   * if no node responds.
   */
  async wait<Result = unknown>(job: JobRef, options: WaitOptions = {}): Promise<Job<unknown, Result>> {
    const { signal, timeoutS = Number.POSITIVE_INFINITY } = options;
    const untilMs = performance.now() + 1000 * checkRange("timeoutS", timeoutS, 0, Number.POSITIVE_INFINITY);
    const transport = this.#transport;
    const path = pathOf(job);
    // A response that the server sends at the deadline needs a moment to arrive.
    const get = (more?: CallOptions) =>
      transport.json<Job<unknown, Result>>("GET", path, { signal, untilMs: untilMs + WAIT_GRACE_MS, ...more });
    // The first request does not wait, so that a wrong address fails at once instead of passing for a restart.
    let current = await get().catch((error) => {
      if (!(error instanceof OutcomeUnknownError && performance.now() >= untilMs)) throw error;
      throw new WaitTimeoutError((typeof job === "string" ? { jobId: job } : job) as Job, timeoutS);
    });
    let failures = 0;
    while (!FINAL_STATUSES.has(current.status) || lacksResultBlob(current)) {
      const isFinal = FINAL_STATUSES.has(current.status);
      const waitS = Math.min(Math.ceil(untilMs - performance.now()) / 1000, WAIT_STEP_S);
      if (waitS <= 0 && (!isFinal || failures > 0)) throw new WaitTimeoutError(current, timeoutS);
      try {
        current = await (isFinal
          ? withResult(transport, current, { signal })
          : get({ query: { waitS }, timeoutS: waitS + transport.timeoutS }));
        failures = 0;
      } catch (error) {
        if (!(error instanceof UnavailableError || error instanceof OutcomeUnknownError)) throw error;
        if (++failures === WAIT_FAILURES_BEFORE_WARNING)
          process.emitWarning(`still waiting for ${current.jobId}: ${error}`, "WheelschedWarning");
        await pause(Math.max(0, Math.min(untilMs - performance.now(), 1000)), signal);
      }
    }
    if (current.status !== "SUCCEEDED") throw new JobFailedError(current);
    return current;
  }

  /**
   * Changes a job, whether it is due or not. Throws `JobNotScheduledError` if it has started or finished.
   *
   * With `ifVersion`, throws `VersionMismatchError` unless the job still has that version.
   */
  async update(job: JobRef, changes: api.JobPatch, options: { ifVersion?: number } = {}): Promise<Job> {
    checkOptionNames("jobs.update", options, { ifVersion: true });
    const body = await encodeWithBlobs(this.#transport, await sealNewPayload(this.#transport, pathOf(job), changes));
    return this.#transport.json<Job>("PATCH", pathOf(job), { body, ...this.#transport.jobChange(options.ifVersion) });
  }

  /**
   * Cancels a job. It becomes CANCELLED, or CANCEL_REQUESTED if it is running.
   *
   * With `ifNotStarted`, throws `JobStartedError` and changes nothing if the job has ever started. If the call succeeds, the job never runs.
   */
  async cancel(job: JobRef, options: { ifNotStarted?: boolean | undefined } = {}): Promise<Job> {
    // The node rejects an unknown option, so a misspelt one cancels nothing.
    return this.#transport.json("DELETE", pathOf(job), { query: options, mayConflict: !options?.ifNotStarted });
  }

  /** Cancels the unfinished jobs that have a key, and returns how many there were. */
  async cancelByKey(queue: keyof Payloads & string, jobKey: string): Promise<number> {
    checkJobKey(jobKey);
    return (await this.changeMany("cancel", { queue, jobKey })).changed;
  }

  /**
   * Cancels, runs, redrives or discards the jobs that a filter or a list of ids selects, and returns the totals.
   *
   * A job is changed only if it matched when the action began, and still does at that moment. The upcoming runs of schedules are left
   * alone, unless the filter has `schedule` or `upcomingRuns`.
   */
  async changeMany(verb: BulkVerb, selection: BulkFilter | readonly string[], options: BulkOptions = {}): Promise<BulkTotals> {
    return changeMany(this.#transport, verb, selection, options);
  }

  /** Returns the unfinished jobs that have a key. */
  async findByKey<Queue extends keyof Payloads & string>(queue: Queue, jobKey: string): Promise<Array<Job<Payloads[Queue]>>> {
    checkJobKey(jobKey);
    const found: Array<Job<Payloads[Queue]>> = [];
    for await (const job of this.iterate({ queue, jobKey })) found.push(job as Job<Payloads[Queue]>);
    return found;
  }

  /** Makes a SCHEDULED or RETRYING job due now, or ends the snooze or backoff that follows a running attempt. It never ends a wait. */
  async run(job: JobRef): Promise<Job> {
    return this.#transport.json("POST", `${pathOf(job)}:run`, this.#transport.jobChange());
  }

  /**
   * Ends the job's wait `name` with `value`, even before it begins. Returns false if an earlier signal has another value, which stays.
   *
   * Throws `WaitEndedError` or `JobFinishedError` if the job will never see a signal with this name.
   */
  async signal(job: JobRef, name: string, value: unknown = true): Promise<boolean> {
    const body = `{"name":${stringify(name ?? null)},"value":${sealBytes(this.#transport.codec, stringify(value))}}`;
    const options = { body, deadline: this.#transport.newDeadline() };
    return (await this.#transport.json<api.SignalInfo>("POST", `${pathOf(job)}:signal`, options)).isFirst;
  }

  /** Runs a DEAD job again. A parent takes the dead children along that it needs, or with `when: "ended"` runs without them. */
  async redrive(job: JobRef, options: api.JobRedrive = {}): Promise<Job> {
    return this.#transport.json("POST", `${pathOf(job)}:redrive`, { body: encode({ when: options.when }), ...this.#transport.jobChange() });
  }

  /** Reruns tasks of a flow. The default is every task that did not succeed. */
  async clear(flow: JobRef, options: api.FlowClear = {}): Promise<Job> {
    return this.#transport.json("POST", `${pathOf(flow)}:clear`, { body: encode(options), ...this.#transport.jobChange() });
  }

  /** Permanently deletes a DEAD job, or with `finished` any job that has finished. */
  async discard(job: JobRef, options: api.DiscardRequest = {}): Promise<void> {
    const body = options.finished ? encode(options) : undefined;
    await this.#transport.call("POST", `${pathOf(job)}:discard`, { body, alreadyDone: "not-found" });
  }

  /** Returns the result of a flow's task, or `undefined` unless that task has succeeded. Throws if the result was not stored. */
  async taskResult<Result = unknown>(flow: JobRef, task: string, options: LeaseOptions = {}): Promise<Result | undefined> {
    const { jobId, tasks = {} } = await this.get(flow, { ...options, fetchBlob: false });
    const found = Object.hasOwn(tasks, task) ? tasks[task] : undefined;
    if (!found) throw new RangeError(`${jobId} has no task ${JSON.stringify(task)}; it has [${Object.keys(tasks).join(", ")}]`);
    if (found.jobId === null || found.status !== "SUCCEEDED") return undefined;
    const job = await this.get<unknown, Result>(found.jobId, { ...options, fetchBlob: false });
    return (await withResult(this.#transport, job, { headers: leaseHeaders(options.leaseToken) })).result;
  }

  /** Returns a job's attempts, oldest first. */
  async attempts(job: JobRef): Promise<api.Attempt[]> {
    return (await this.#transport.json<api.Attempts>("GET", `${pathOf(job)}/attempts`)).attempts;
  }

  /** Returns the logs of a job's newest 10 attempts that have one, oldest first. */
  async logs(job: JobRef): Promise<api.AttemptLog[]> {
    return (await this.#transport.json<api.JobLogs>("GET", `${pathOf(job)}/logs`)).attempts;
  }

  /** Explains why a job is not running. */
  async waiting(job: JobRef): Promise<api.Waiting> {
    return this.#transport.json("GET", `${pathOf(job)}/waiting`);
  }

  /** Returns one page of jobs, ordered by `fireAt`. With `payload` or `error`, its `search` says how far the node has looked. */
  async list({ labels = {}, leaseToken, ...query }: JobFilter & PageOptions & LeaseOptions = {}): Promise<api.JobPage> {
    const label = Object.entries(checkPlain(labels, "labels")).map(([key, value]) => `${key}:${value}`);
    return this.#transport.json("GET", "/v1/jobs", { query: { ...query, label }, headers: leaseHeaders(leaseToken) });
  }

  /** Iterates over all matching jobs, ordered by `fireAt`. */
  async *iterate(filter: JobFilter & LeaseOptions = {}): AsyncGenerator<Job, void> {
    let cursor: string | null = null;
    do {
      const page: api.JobPage = await this.list({ ...filter, limit: 1000, cursor });
      yield* page.jobs;
      cursor = page.nextCursor;
    } while (cursor !== null);
  }
}

export function leaseHeaders(leaseToken: string | undefined): Record<string, string> | undefined {
  return leaseToken === undefined ? undefined : { "Wheelsched-Lease": leaseToken };
}

function pathOf(job: JobRef): string {
  return `/v1/jobs/${segment(typeof job === "string" ? job : job?.jobId)}`;
}

/** Throws unless a key was given. A filter without one would select every job in the queue. */
function checkJobKey(jobKey: string): void {
  if (typeof jobKey !== "string" || jobKey === "") throw new TypeError(`jobKey must be a non-empty string, not ${JSON.stringify(jobKey)}`);
}
