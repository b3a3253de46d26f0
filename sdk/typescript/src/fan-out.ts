/** The parent that `jobs.fanOut` passes to its callback. */

import { pause } from "./backoff.js";
import { sharedValue } from "./copies.js";
import { WheelschedError } from "./error.js";
import { BatchFailedError } from "./errors.js";
import { QuotaExceededError } from "./generated/errors.js";
import type { AnyPayloads, Job, JobOptions, NewJob } from "./job-types.js";
import { performance } from "./real-time.js";

const CHILDREN_AT_ONCE = 1000;
// The pause before children that a quota has rejected are sent again. It grows by this much each time, up to five times as long.
const ROOM_PAUSE_MS = 500;
const TRIES_BEFORE_WARNING = 5;

/** Lends a handler's slot to other jobs while it waits for room. */
export type SlotLender = (childQueues: readonly string[], waitMs: number) => void;
/** Each running worker adds a function that recognises the signals of its handlers. */
export const slotLenderFinders = sharedValue(
  "slotLenderFinders",
  () => new Set<(signal: AbortSignal | undefined) => SlotLender | undefined>(),
);

/** How long children may wait for room under a quota. */
export interface WaitLimit {
  untilMs: number;
  signal: AbortSignal | undefined;
  lendSlot?: SlotLender | undefined;
  hasWarned?: boolean;
}

/** The part of `client.jobs` that creates children. */
interface JobCreator<Payloads> {
  create<Queue extends keyof Payloads & string>(queue: Queue, payload: Payloads[Queue], options: JobOptions): Promise<Job<Payloads[Queue]>>;
  createMany(jobs: Iterable<NewJob<Payloads>>): Promise<Job[]>;
}

/** Adds children to a parent. The parent is closed only once every call has ended, even one that was not awaited. */
export class FanOut<Payloads = AnyPayloads> {
  /** The parent's id. Any job that is created with it as its `parent` becomes a child. */
  readonly jobId: string;
  readonly #jobs: JobCreator<Payloads>;
  readonly #track: <T>(adding: Promise<T>) => Promise<T>;
  readonly #limit: WaitLimit;

  /** @param track Is given every call's promise, and returns it. */
  constructor(
    jobs: JobCreator<Payloads>,
    jobId: string,
    track: <T>(adding: Promise<T>) => Promise<T>,
    limit: WaitLimit = { untilMs: 0, signal: undefined },
  ) {
    this.#limit = limit;
    this.#jobs = jobs;
    this.jobId = jobId;
    this.#track = track;
  }

  /** Creates one child and returns it. Concurrent calls share requests. It waits for room like `addMany`. */
  add<Queue extends keyof Payloads & string>(
    queue: Queue,
    payload: Payloads[Queue],
    options: JobOptions = {},
  ): Promise<Job<Payloads[Queue]>> {
    const create = () => this.#jobs.create(queue, payload, { ...options, parent: this.jobId });
    return this.#track(createWhenRoom(this.#limit, { ...options, queue }, create));
  }

  /**
   * Creates any number of children and returns how many. They are read and sent 1,000 at a time, so a generator needs little memory.
   *
   * If the tenant has reached its quota of pending jobs or of jobs per second or minute, this waits for room, up to `closeWithinS`.
   */
  addMany(children: Iterable<NewJob<Payloads>> | AsyncIterable<NewJob<Payloads>>): Promise<number> {
    return this.#track(this.#addMany(children));
  }

  async #addMany(children: Iterable<NewJob<Payloads>> | AsyncIterable<NewJob<Payloads>>): Promise<number> {
    let count = 0;
    const batch: Array<NewJob<Payloads>> = [];
    for await (const child of children) {
      batch.push({ ...child, parent: this.jobId });
      if (batch.length === CHILDREN_AT_ONCE) count += await this.#addBatch(batch.splice(0));
    }
    return count + (await this.#addBatch(batch));
  }

  async #addBatch(batch: Array<NewJob<Payloads>>): Promise<number> {
    const results: Array<Job | WheelschedError> = [];
    let unsent = [...batch.entries()];
    for (let tries = 1; ; tries++) {
      const created = await this.#jobs.createMany(unsent.map(([, child]) => child)).catch((error) => {
        if (error instanceof BatchFailedError) return error.results;
        throw error;
      });
      for (const [position, [index]] of unsent.entries()) results[index] = created[position] as Job | WheelschedError;
      unsent = unsent.filter(([index]) => results[index] instanceof WheelschedError);
      if (unsent.length === 0) return batch.length;
      if (!unsent.every(([index, child]) => canWait(this.#limit, child, results[index]))) throw new BatchFailedError(results);
      await waitForRoom(this.#limit, tries, batch, results);
    }
  }
}

/** Calls `create`, and again whenever a quota that has rejected `job` may have room. */
export async function createWhenRoom<T>(limit: WaitLimit, job: JobOptions & { queue: string }, create: () => Promise<T>): Promise<T> {
  for (let tries = 1; ; tries++) {
    try {
      return await create();
    } catch (error) {
      if (!canWait(limit, job, error)) throw error;
      await waitForRoom(limit, tries, [job], [error]);
    }
  }
}

/** Returns whether `error` is a quota that may have room for `child` before the parent must be closed. */
function canWait(limit: WaitLimit, child: JobOptions, error: unknown): boolean {
  if (!(error instanceof QuotaExceededError) || performance.now() >= limit.untilMs) return false;
  // A child with a fixed time would ask for the same full minute again.
  if (error.quota === "max_due_per_minute") return child.runAt === undefined;
  return error.quota === "max_pending" || error.quota === "creates_per_s";
}

async function waitForRoom(limit: WaitLimit, tries: number, jobs: ReadonlyArray<{ queue: string }>, results: unknown[]): Promise<void> {
  const waitMs = ROOM_PAUSE_MS * Math.min(tries, 5);
  if (results.some((result) => result instanceof QuotaExceededError && result.quota === "max_pending")) {
    limit.lendSlot?.([...new Set(jobs.map((job) => job.queue))], waitMs);
    if (tries === TRIES_BEFORE_WARNING && !limit.hasWarned) {
      limit.hasWarned = true;
      const advice = limit.lendSlot ? "" : "; in a handler, pass its signal to fanOut, so that the children can use its slot";
      process.emitWarning(`a fan-out is waiting for room under max_pending${advice}`, "WheelschedWarning");
    }
  }
  await pause(waitMs);
  limit.signal?.throwIfAborted();
}

/** Returns whether children were rejected only because of a quota. */
export function isOverQuota(error: unknown): boolean {
  const errors = error instanceof BatchFailedError ? error.results.filter((result) => result instanceof WheelschedError) : [error];
  return errors.every((each) => each instanceof QuotaExceededError);
}

/** Calls `addChildren`, and waits for every child that it began to add. Throws if it throws, or if a child was not created. */
export async function addAllChildren<Payloads>(
  jobs: JobCreator<Payloads>,
  jobId: string,
  addChildren: (parent: FanOut<Payloads>) => unknown,
  limit: WaitLimit,
): Promise<void> {
  const pending = new Set<Promise<unknown>>();
  const errors: unknown[] = [];
  const track = <T>(adding: Promise<T>): Promise<T> => {
    const ended: Promise<unknown> = adding.catch((error) => errors.length || errors.push(error)).finally(() => pending.delete(ended));
    pending.add(ended);
    return adding;
  };
  try {
    await addChildren(new FanOut(jobs, jobId, track, limit));
  } catch (error) {
    limit.untilMs = 0; // Calls that were not awaited must stop waiting for room.
    throw error;
  }
  while (pending.size > 0) await Promise.all(pending);
  if (errors.length > 0) throw errors[0];
}
