/** The waits of a running attempt. The node decides how each one ends, and an open one unwinds the handler and snoozes the job. */

import { type Codec, unseal } from "../envelopes.js";
import { BACKOFF_S_MAX, WAIT_NAME_LENGTH_MAX } from "../generated/limits.js";
import type { ReleaseRequest, WaitInfo, WaitRequest } from "../generated/models.js";
import { Snooze, StoppedError } from "./outcomes.js";

// The node replaces this with the end of the open wait.
const ANY_DELAY_S = 1;
// A deployment may bring the codec or the key.
const AWAIT_CODEC_S = 30;

/** What a wait needs of its attempt. */
interface WaitingAttempt {
  isAskingForWait: boolean;
  snoozeReason: ReleaseRequest["reason"];
  admitWait(): void;
  suspend(verdict: Error): StoppedError;
}

export class Waits {
  readonly #passed = new Set<string>();
  #ended: WaitInfo["ended"] = {};

  constructor(
    private readonly attempt: WaitingAttempt,
    private readonly codec: Codec | undefined,
    private readonly begin: (request: WaitRequest) => Promise<WaitInfo>,
  ) {}

  /** Returns the value with which a wait has ended, or `undefined` after its timeout. If it is open, this throws `StoppedError`. */
  async waitFor(name: string, timeoutS: number): Promise<unknown> {
    const { attempt } = this;
    const request = checkedWait(name, timeoutS);
    attempt.admitWait();
    if (this.#passed.has(name)) {
      throw new RangeError(`this attempt has already waited for ${JSON.stringify(name)}; in a loop, add the round's number to the name`);
    }
    if (!Object.hasOwn(this.#ended, name)) await this.#ask(request);
    this.#passed.add(name);
    if (!Object.hasOwn(this.#ended, name)) throw attempt.suspend(new Snooze(ANY_DELAY_S, { count: false }));
    attempt.admitWait();
    try {
      return unseal(this.codec, this.#ended[name]) ?? undefined;
    } catch {
      attempt.snoozeReason = "undecodable";
      throw attempt.suspend(new Snooze(AWAIT_CODEC_S, { count: false }));
    }
  }

  async #ask(request: WaitRequest): Promise<void> {
    this.attempt.isAskingForWait = true;
    try {
      this.#ended = (await this.begin(request)).ended;
    } catch (error) {
      // The handler must not catch this, and go on as if it had waited.
      throw error instanceof StoppedError ? error : this.attempt.suspend(error as Error);
    } finally {
      this.attempt.isAskingForWait = false;
    }
  }
}

/** Returns the request for a wait. A negative time counts as 0, so that a handler can wait for a moment that has passed. */
function checkedWait(name: string, timeoutS: number): WaitRequest {
  if (typeof name !== "string") throw new TypeError(`a wait needs a name first, as in job.sleep("cool-off", 60), not ${typeof name}`);
  const { length } = [...name];
  if (length === 0 || length > WAIT_NAME_LENGTH_MAX) {
    throw new RangeError(`a wait's name must have 1 to ${WAIT_NAME_LENGTH_MAX} characters, not ${length}`);
  }
  if (typeof timeoutS !== "number" || !(timeoutS <= BACKOFF_S_MAX)) {
    throw new RangeError(`the time of wait ${JSON.stringify(name)} must be at most ${BACKOFF_S_MAX} seconds, not ${String(timeoutS)}`);
  }
  return { name, timeoutS: Math.max(timeoutS, 0) };
}
