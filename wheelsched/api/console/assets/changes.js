// The one way in which the console changes anything. `draft.js` makes a `Change` for each action, and gives the action its `send`.

import { transmit } from "./api.js";

const DEADLINE_S = 15;

/** Returns whether a request that failed with this error may have taken effect. A node that returns 503 has accepted nothing. */
export const mayHaveApplied = ({ status }) => !status || (status >= 500 && status !== 503);

const newKey = () => `console-${crypto.getRandomValues(new Uint32Array(4)).join("-")}`;

/** The requests of one change, from its first try until it has succeeded. */
export class Change {
  wasRepeat = false; // whether the node showed that an earlier try had taken effect
  #results = new Map(); // by request, so that a change with several steps continues where it failed
  #unanswered = new Set(); // the requests that may have taken effect

  /** `isUnknown`: whether a dialog that has been closed may have made this change already, with the same `key`. */
  constructor({ key = newKey(), isUnknown = false } = {}) {
    this.key = key;
    this.isUnknown = isUnknown;
  }

  /**
   * Sends a request as `identity`, and returns the parsed response. `body` is an object or JSON text.
   *
   * Every request carries the change's key. For a route that ignores keys, `isDone` reads whether the change has taken effect. The request
   * is then not repeated, and null is returned. With `version`, the node rejects the request unless the resource is at that version.
   * A request that has succeeded is not sent again, unless it `isVolatile`: its effect may not have lasted.
   */
  async send(identity, method, path, body, { isDone, version, isVolatile, deadlineS = DEADLINE_S } = {}) {
    const id = JSON.stringify([method, path, body]);
    if (this.#results.has(id) && !isVolatile) return this.#results.get(id);
    const headers = { "Idempotency-Key": this.key, ...(version && { "If-Match": `"v${version}"` }) };
    const repeat = { data: null, isReplay: true };
    let outcome = this.#unanswered.has(id) && (await isDone?.()) && repeat;
    try {
      outcome ||= await transmit(method, path, { body, headers, identity, deadlineS });
    } catch (error) {
      if (mayHaveApplied(error)) {
        this.#unanswered.add(id);
        this.isUnknown = true;
      }
      // A browser may itself send a request again when its connection is reset, and the node then rejects the repeat.
      if (![404, 409].includes(error.status) || !(await isDone?.())) throw error;
      outcome = repeat;
    }
    this.isUnknown = false;
    this.wasRepeat = outcome.isReplay && !this.#results.size;
    this.#results.set(id, outcome.data);
    return outcome.data;
  }
}
