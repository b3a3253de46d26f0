/** Reads many children of one parent from its listing, so that resuming a fan-out with a codec does not take a request for each. */

import { WheelschedError } from "./error.js";
import type { Job, JobPage } from "./generated/models.js";
import { nextTurn } from "./real-time.js";
import { bodyOf, type Transport } from "./transport.js";

const PAGE_SIZE = 1_000;
// A page of jobs costs about as much as this many single reads.
const READS_PER_PAGE = 50;

export class SiblingReads {
  readonly #transport: Transport;
  /** The reads that were asked for in this turn of the event loop, by parent and queue. */
  readonly #waiting = new Map<string, { jobIds: Set<string>; found: Promise<Map<string, Job>> }>();

  constructor(transport: Transport) {
    this.#transport = transport;
  }

  /** Returns a child as it is stored, or `undefined` if the caller must read it alone. */
  async find(parent: string, queue: string, jobId: string): Promise<Job | undefined> {
    const key = `${parent} ${queue}`;
    let reads = this.#waiting.get(key);
    if (!reads) {
      const jobIds = new Set<string>();
      const found = nextTurn().then(() => {
        this.#waiting.delete(key);
        return this.#list(parent, queue, jobIds);
      });
      reads = { jobIds, found };
      this.#waiting.set(key, reads);
    }
    reads.jobIds.add(jobId);
    return (await reads.found).get(jobId);
  }

  async #list(parent: string, queue: string, missing: Set<string>): Promise<Map<string, Job>> {
    const found = new Map<string, Job>();
    let cursor: string | null | undefined;
    try {
      for (let pagesLeft = Math.floor(missing.size / READS_PER_PAGE); pagesLeft > 0 && missing.size > 0 && cursor !== null; pagesLeft--) {
        const page: JobPage = bodyOf(await this.#transport.call("GET", "/v1/jobs", { query: { parent, queue, limit: PAGE_SIZE, cursor } }));
        for (const job of page.jobs) if (missing.delete(job.jobId) && job.payload !== undefined) found.set(job.jobId, job);
        cursor = page.nextCursor;
      }
    } catch (error) {
      if (!(error instanceof WheelschedError)) throw error;
    }
    return found;
  }
}
