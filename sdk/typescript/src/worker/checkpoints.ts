/** The checkpoint of a running attempt, and the steps that are recorded in it as `{"steps": {name: result}}`, as in the Python SDK. */

import { PAYLOAD_BYTES_DEFAULT, STEP_BLOBS_MAX, STEPS_INLINE_BYTES } from "../generated/limits.js";
import { parse, stringify } from "../json.js";
import { StoppedError } from "./outcomes.js";
import { BLOB_LOSS, blobNumber, encodeStepResult, type Loss, type StepBlobs, stepResult } from "./step-results.js";

type Steps = Record<string, unknown>;
type Losses = Record<string, Loss>;

// What a blob's placeholder and loss take in the checkpoint, beside a second copy of the step's name. A smaller result always stays there.
const PLACEHOLDER_BYTES = 64;
// While blobs cannot be stored, results stay in the checkpoint up to this size. The rest is kept for the names of later steps.
const FALLBACK_BYTES = PAYLOAD_BYTES_DEFAULT / 2;

export class Checkpoints {
  /** The checkpoint's JSON, as the node has it. */
  #saved: string;
  readonly #send: (json: string, hasNewStep: boolean) => Promise<void>;
  readonly #blobs: () => StepBlobs;
  readonly #freeNumbers: Iterator<number, undefined>;
  readonly #stepNames = new Set<string>();
  /** The steps that have run, but whose results could not be saved. */
  readonly unsavedSteps = new Set<string>();
  /** Whether the latest `save` has failed. */
  hasUnsavedState = false;
  #lastSave: Promise<unknown> = Promise.resolve();

  constructor(checkpoint: unknown, send: (json: string, hasNewStep: boolean) => Promise<void>, blobs: () => StepBlobs) {
    this.#saved = stringify(checkpoint ?? null);
    this.#blobs = blobs;
    this.#freeNumbers = freeBlobNumbers(this.#saved);
    this.#send = send;
  }

  get value(): unknown {
    return parse(this.#saved) ?? undefined;
  }

  /** Saves `state` together with the saved steps. */
  async save(state: unknown): Promise<void> {
    try {
      const json = stringify(state ?? null);
      await this.#saveInOrder(() => this.#withSavedSteps(json));
      this.hasUnsavedState = false;
    } catch (error) {
      this.hasUnsavedState ||= !(error instanceof StoppedError);
      throw error;
    }
  }

  /** Brings back an earlier `value`, but keeps the steps that have been saved since. */
  restore(earlier: unknown): Promise<void> {
    return this.#saveInOrder(() => this.#withSavedSteps(stringify(isObject(earlier) || !this.#savedSteps() ? (earlier ?? null) : {})));
  }

  #savedSteps(): Steps | undefined {
    const state = this.#saved.includes('"steps"') ? this.value : undefined;
    return isObject(state) && isObject(state.steps) && Object.keys(state.steps).length > 0 ? state.steps : undefined;
  }

  #withSavedSteps(json: string): string {
    const saved = this.#savedSteps();
    if (saved === undefined) return json;
    const state = parse(json);
    const given = isObject(state) && "steps" in state ? state.steps : saved;
    if (!isObject(state) || !isObject(given)) {
      throw new TypeError(
        'this job has saved steps, which its checkpoint keeps in "steps"; save an object with other keys, such as { position }',
      );
    }
    // The handler may have copied the checkpoint before this attempt's latest steps. Only an empty object clears them.
    const recent = Object.keys(given).length > 0 ? Object.entries(saved).filter(([name]) => this.#stepNames.has(name)) : [];
    const steps = { ...Object.fromEntries(recent), ...given };
    // It may also bring back steps that it has cleared, whose results mean nothing without their losses.
    const { step_losses: givenLosses, ...own } = state;
    const known = { ...(isObject(givenLosses) && givenLosses), ...this.#stateWithSteps().step_losses };
    const losses = Object.entries(known).filter(([name]) => Object.hasOwn(steps, name));
    return stringify({ ...own, steps, ...(losses.length > 0 && { step_losses: Object.fromEntries(losses) }) });
  }

  /** Returns the step's saved result, or else calls `run` with the function that saves one. */
  async step(name: string, run: (save: (returned: unknown) => Promise<unknown>) => Promise<unknown>): Promise<unknown> {
    if (typeof name !== "string") throw new TypeError(`a step's name must be a string, not ${typeof name}`);
    if (this.#stepNames.has(name)) {
      throw new RangeError(`this attempt already has a step named ${JSON.stringify(name)}; in a loop, add the item's id to the name`);
    }
    this.#stepNames.add(name);
    try {
      const { steps, step_losses: losses } = this.#stateWithSteps();
      if (Object.hasOwn(steps, name)) return await this.#readStep(name, steps[name], losses?.[name]);
      return await run((returned) => this.#saveStep(name, returned));
    } catch (error) {
      this.#stepNames.delete(name);
      throw error;
    }
  }

  async #readStep(name: string, value: unknown, loss: Loss | undefined): Promise<unknown> {
    const blob = blobNumber(value, loss);
    if (blob === undefined) return stepResult(name, value, loss);
    const stored = await this.#blobs().download(blob);
    return stepResult(name, stored.result, stored.loss ?? undefined);
  }

  /** Stores a result as a blob if it would make the checkpoint large, and returns that blob's number. */
  async #storeIfLarge(name: string, value: unknown, loss: Loss | undefined): Promise<number | undefined> {
    const [result, lost] = [stringify(value), stringify(loss ?? null)];
    const size = Buffer.byteLength(result) + (loss ? Buffer.byteLength(lost) : 0);
    const total = Buffer.byteLength(this.#saved) + size;
    if (total <= STEPS_INLINE_BYTES || size <= Buffer.byteLength(stringify(name)) + PLACEHOLDER_BYTES) return undefined;
    const blob = this.#freeNumbers.next().value;
    const isStored = blob && (await this.#blobs().upload(blob, `{"result":${result},"loss":${lost}}`, total <= FALLBACK_BYTES));
    return isStored ? blob : undefined;
  }

  async #saveStep(name: string, returned: unknown): Promise<unknown> {
    try {
      const { value, loss } = encodeStepResult(returned);
      await this.#saveInOrder(async () => {
        const blob = await this.#storeIfLarge(name, value, loss);
        const [kept, lost] = blob === undefined ? [value, loss] : [{ blob }, BLOB_LOSS];
        const state = this.#stateWithSteps();
        const losses = lost && { step_losses: { ...state.step_losses, [name]: lost } };
        return stringify({ ...state, steps: { ...state.steps, [name]: kept }, ...losses });
      }, true);
      this.unsavedSteps.delete(name);
      return stepResult(name, value, loss);
    } catch (error) {
      if (!(error instanceof StoppedError)) this.unsavedSteps.add(name);
      throw error;
    }
  }

  /** Saves what `build` returns once the earlier saves have ended, so that an older checkpoint never replaces a newer one. */
  #saveInOrder(build: () => string | Promise<string>, hasNewStep = false): Promise<void> {
    const saving = this.#lastSave.then(async () => {
      const json = await build();
      await this.#send(json, hasNewStep);
      this.#saved = json;
    });
    this.#lastSave = saving.catch(() => {});
    return saving;
  }

  #stateWithSteps(): { steps: Steps; step_losses?: Losses } {
    const state = this.value ?? {};
    const steps = isObject(state) ? (state.steps ?? {}) : undefined;
    if (!isObject(state) || !isObject(steps)) {
      throw new TypeError('job.step needs a checkpoint that is an object with an object in "steps", and saveCheckpoint has stored another');
    }
    return { ...state, steps };
  }
}

/** Yields the numbers that the claim's checkpoint does not use. The lowest come first, so that unused blobs are replaced. */
function* freeBlobNumbers(claimed: string): Generator<number, undefined> {
  const { steps, step_losses: losses } = (parse(claimed) ?? {}) as { steps?: Steps; step_losses?: Losses };
  const used = new Set(Object.entries(losses ?? {}).map(([name, loss]) => blobNumber(steps?.[name], loss)));
  for (let blob = 1; blob <= STEP_BLOBS_MAX; blob++) if (!used.has(blob)) yield blob;
}

function isObject(value: unknown): value is Record<string, unknown> {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}
