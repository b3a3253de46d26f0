/** The checkpoint of a running attempt, and the steps that are recorded in it as `{"steps": {name: result}}`, as in the Python SDK. */

import { parse, stringify } from "../json.js";
import { StoppedError } from "./outcomes.js";

type Steps = Record<string, unknown>;

export class Checkpoints {
  /** The checkpoint's JSON, as the node has it. */
  #saved: string;
  readonly #send: (json: string) => Promise<void>;
  readonly #stepNames = new Set<string>();
  /** The steps that have run, but whose results could not be saved. */
  readonly unsavedSteps = new Set<string>();
  /** Whether the latest `save` has failed. */
  hasUnsavedState = false;
  #lastSave: Promise<unknown> = Promise.resolve();

  constructor(checkpoint: unknown, send: (json: string) => Promise<void>) {
    this.#saved = stringify(checkpoint ?? null);
    this.#send = send;
  }

  get value(): unknown {
    return parse(this.#saved) ?? undefined;
  }

  async save(state: unknown): Promise<void> {
    try {
      const json = stringify(state ?? null);
      await this.#saveInOrder(() => json);
      this.hasUnsavedState = false;
    } catch (error) {
      this.hasUnsavedState ||= !(error instanceof StoppedError);
      throw error;
    }
  }

  /** Returns the step's saved result, or else calls `run` with the function that saves one. */
  async step(name: string, run: (save: (returned: unknown) => Promise<unknown>) => Promise<unknown>): Promise<unknown> {
    if (typeof name !== "string") throw new TypeError(`a step's name must be a string, not ${typeof name}`);
    if (this.#stepNames.has(name)) {
      throw new RangeError(`this attempt already has a step named ${JSON.stringify(name)}; in a loop, add the item's id to the name`);
    }
    this.#stepNames.add(name);
    try {
      const { steps } = this.#stateWithSteps();
      if (Object.hasOwn(steps, name)) return steps[name];
      return await run((returned) => this.#saveStep(name, returned));
    } catch (error) {
      this.#stepNames.delete(name);
      throw error;
    }
  }

  async #saveStep(name: string, returned: unknown): Promise<unknown> {
    try {
      const result = stringify(returned ?? null);
      await this.#saveInOrder(() => {
        const state = this.#stateWithSteps();
        return stringify({ ...state, steps: { ...state.steps, [name]: parse(result) } });
      });
      this.unsavedSteps.delete(name);
      return parse(result);
    } catch (error) {
      if (!(error instanceof StoppedError)) this.unsavedSteps.add(name);
      throw error;
    }
  }

  /** Saves what `build` returns once the earlier saves have ended, so that an older checkpoint never replaces a newer one. */
  #saveInOrder(build: () => string): Promise<void> {
    const saving = this.#lastSave.then(async () => {
      const json = build();
      await this.#send(json);
      this.#saved = json;
    });
    this.#lastSave = saving.catch(() => {});
    return saving;
  }

  #stateWithSteps(): { steps: Steps } {
    const state = this.value ?? {};
    const steps = isObject(state) ? (state.steps ?? {}) : undefined;
    if (!isObject(state) || !isObject(steps)) {
      throw new TypeError('job.step needs a checkpoint that is an object with an object in "steps", and saveCheckpoint has stored another');
    }
    return { ...state, steps };
  }
}

function isObject(value: unknown): value is Record<string, unknown> {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}

/** Names the first part of `value` that comes back from JSON as something else, such as a `Set` or a `Date`. */
export function changedByJson(value: unknown): string | undefined {
  const parts = new Set([value]);
  for (const part of parts) {
    if (typeof part === "number" && !Number.isFinite(part)) return String(part);
    if (typeof part !== "object" || part === null) continue;
    const kind = Object.getPrototypeOf(part)?.constructor?.name ?? "Object";
    if (kind !== "Object" && kind !== "Array") return `an instance of ${kind}`;
    for (const inner of Object.values(part)) parts.add(inner);
  }
  return undefined;
}
