/** The parent that `jobs.fanOut` passes to its callback. */

import type { AnyPayloads, Job, JobOptions, Jobs, NewJob } from "./jobs.js";

const CHILDREN_AT_ONCE = 1000;

/** Adds children to a parent. The parent is closed only once every call has ended, even one that was not awaited. */
export class FanOut<Payloads = AnyPayloads> {
  /** The parent's id. Any job that is created with it as its `parent` becomes a child. */
  readonly jobId: string;
  readonly #jobs: Jobs<Payloads>;
  readonly #track: <T>(adding: Promise<T>) => Promise<T>;

  /** @param track Is given every call's promise, and returns it. */
  constructor(jobs: Jobs<Payloads>, jobId: string, track: <T>(adding: Promise<T>) => Promise<T>) {
    this.#jobs = jobs;
    this.jobId = jobId;
    this.#track = track;
  }

  /** Creates one child and returns it. Concurrent calls share requests. */
  add<Queue extends keyof Payloads & string>(
    queue: Queue,
    payload: Payloads[Queue],
    options: JobOptions = {},
  ): Promise<Job<Payloads[Queue]>> {
    return this.#track(this.#jobs.create(queue, payload, { ...options, parent: this.jobId }));
  }

  /** Creates any number of children and returns how many. They are read and sent 1,000 at a time, so a generator needs little memory. */
  addMany(children: Iterable<NewJob<Payloads>> | AsyncIterable<NewJob<Payloads>>): Promise<number> {
    return this.#track(this.#addMany(children));
  }

  async #addMany(children: Iterable<NewJob<Payloads>> | AsyncIterable<NewJob<Payloads>>): Promise<number> {
    let count = 0;
    const batch: Array<NewJob<Payloads>> = [];
    for await (const child of children) {
      batch.push({ ...child, parent: this.jobId });
      if (batch.length === CHILDREN_AT_ONCE) count += (await this.#jobs.createMany(batch.splice(0))).length;
    }
    return count + (await this.#jobs.createMany(batch)).length;
  }
}

/** Calls `addChildren`, and waits for every child that it began to add. Throws if it throws, or if a child was not created. */
export async function addAllChildren<Payloads>(
  jobs: Jobs<Payloads>,
  jobId: string,
  addChildren: (parent: FanOut<Payloads>) => unknown,
): Promise<void> {
  const pending = new Set<Promise<unknown>>();
  const errors: unknown[] = [];
  const track = <T>(adding: Promise<T>): Promise<T> => {
    const ended: Promise<unknown> = adding.catch((error) => errors.length || errors.push(error)).finally(() => pending.delete(ended));
    pending.add(ended);
    return adding;
  };
  await addChildren(new FanOut(jobs, jobId, track));
  while (pending.size > 0) await Promise.all(pending);
  if (errors.length > 0) throw errors[0];
}
