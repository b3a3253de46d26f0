/** Keeps the jobs of one list in order within each queue and job key, although the list's uploads and requests run concurrently. */

import { WheelschedError } from "./error.js";
import { QuotaExceededError, UnavailableError } from "./generated/errors.js";

const HELD_BACK = "the job was held back because an earlier one with its jobKey failed; send them again in the same order";

/** What the jobs of one key in one list share. */
interface Line {
  /** Resolves when the latest request with jobs of the key has ended, including its retries. */
  sending?: Promise<void>;
  /** The first job that failed in a way that its caller may cure by sending it again, and the error for the jobs after it. */
  failure?: { position: number; error: WheelschedError };
}

/** A job's place among the jobs of its key. */
export class KeyPlace {
  readonly line: Line;
  readonly #position: number;
  readonly #previous: KeyPlace | undefined;
  #hasPassed = false;
  #wakeNext: (() => void) | undefined;

  constructor(previous: KeyPlace | undefined) {
    this.line = previous?.line ?? {};
    this.#position = previous ? previous.#position + 1 : 0;
    this.#previous = previous;
  }

  /** Returns a promise if the job must wait for the previous one to `pass`. Usually it need not, and stays in step with the list. */
  waitForTurn(): Promise<void> | undefined {
    const previous = this.#previous;
    if (!previous || previous.#hasPassed) return undefined;
    return new Promise((resolve) => {
      previous.#wakeNext = resolve;
    });
  }

  /** Lets the next job go ahead, because this one has joined a batch or has ended. */
  pass(): void {
    this.#hasPassed = true;
    this.#wakeNext?.();
  }

  /** Records the job's error. A temporary one holds back the later jobs of the key. */
  fail(error: unknown): void {
    if (!(error instanceof WheelschedError) || this.heldBackBy) return;
    if (error instanceof QuotaExceededError && error.quota !== "max_due_per_minute") {
      this.line.failure = { position: this.#position, error };
    } else if (error.status >= 500) {
      this.line.failure = { position: this.#position, error: new UnavailableError(HELD_BACK, { cause: error }) };
    }
  }

  /** The error with which the job must fail instead of being sent, if any. */
  get heldBackBy(): WheelschedError | undefined {
    const { failure } = this.line;
    return failure && failure.position < this.#position ? failure.error : undefined;
  }
}

/** Gives out the places of one list. */
export class KeyOrder {
  readonly #last = new Map<string, KeyPlace>();

  /** Calls `create` with the next place of a key, and makes sure that the next job gets its turn however this one ends. */
  async run<T>(queue: string, jobKey: string, create: (place: KeyPlace) => Promise<T>): Promise<T> {
    const name = `${queue}\0${jobKey}`;
    const place = new KeyPlace(this.#last.get(name));
    this.#last.set(name, place);
    try {
      return await create(place);
    } catch (error) {
      place.fail(error);
      await place.waitForTurn();
      throw error;
    } finally {
      place.pass();
    }
  }
}
