/** Warns when a job key makes a job replace, or give way to, a job with another name on the same queue. */

import { ForbiddenError } from "./generated/errors.js";

const REMEMBERED_MAX = 1_000;
const LOOKUPS_MAX = 5;

interface Created {
  jobId: string;
  queue: string;
  conflict?: string | undefined;
  replaced?: readonly string[] | undefined;
}

/** Emits one warning for each pair of names. It remembers the names of recent jobs, and reads any other job if the token allows. */
export class KeyConflicts {
  readonly #readName: (jobId: string) => Promise<string | undefined>;
  readonly #names = new Map<string, string>();
  readonly #warned = new Set<string>();
  #mayRead = true;
  #lookups = 0;

  constructor(readName: (jobId: string) => Promise<string | undefined>) {
    this.#readName = readName;
  }

  /** Looks at the response to a create that had a job key and the name `wanted`. The returned job has the name `returned`. */
  async check(job: Created, wanted: string, returned: string | undefined): Promise<void> {
    if (job.conflict) return this.#warn(job, wanted, returned, "was not created, because of");
    this.#names.set(job.jobId, wanted);
    if (this.#names.size > REMEMBERED_MAX) this.#names.delete(this.#names.keys().next().value as string);
    const others = await Promise.all((job.replaced ?? []).map((jobId) => this.#names.get(jobId) ?? this.#lookUp(jobId)));
    for (const other of others) this.#warn(job, wanted, other, "has replaced");
  }

  async #lookUp(jobId: string): Promise<string | undefined> {
    if (!this.#mayRead || this.#lookups >= LOOKUPS_MAX) return undefined;
    this.#lookups++;
    try {
      return await this.#readName(jobId);
    } catch (error) {
      if (error instanceof ForbiddenError) this.#mayRead = false;
      return undefined; // The job has been created, so this must not fail its caller.
    } finally {
      this.#lookups--;
    }
  }

  #warn({ queue }: Created, name: string, other: string | undefined, outcome: string): void {
    const pair = JSON.stringify([queue, name, other]);
    if (other === undefined || other === name || this.#warned.has(pair) || this.#warned.size >= REMEMBERED_MAX) return;
    this.#warned.add(pair);
    process.emitWarning(
      `a job named ${JSON.stringify(name)} ${outcome} a job named ${JSON.stringify(other)} with the same jobKey. ` +
        `All jobs of the queue ${queue} share its keys; if these should not conflict, put the name into the key`,
      { code: "WHEELSCHED_SHARED_JOB_KEY" },
    );
  }
}
