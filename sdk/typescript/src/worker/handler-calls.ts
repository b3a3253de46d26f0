/**
 * Calls a worker's handlers in a function with a name of its own, so that a stack shows whether a handler is waiting for the caller.
 *
 * `AsyncLocalStorage` cannot show that, because it also reaches the timers and listeners that a handler does not wait for. If the stack
 * does not show it, a handler that waits for its own worker is abandoned after the grace period.
 */

import { sharedValue } from "../copies.js";
import type { ActiveJob } from "./active-job.js";

const FRAMES_MAX = 200;

type Call = (handler: (job: ActiveJob, signal: AbortSignal) => unknown, job: ActiveJob, signal: AbortSignal) => Promise<unknown>;

const workers = sharedValue("handlerCalls", () => ({ count: 0 }));

export class HandlerCalls {
  readonly call: Call;
  readonly #name = `wheelschedWorker${++workers.count}Handler`;

  constructor() {
    const named: Record<string, Call> = { [this.#name]: async (handler, job, signal) => await handler(job, signal) };
    this.call = named[this.#name] as Call;
  }

  /** Calls `action` in the same function as a handler. */
  callAsHandler<Result>(action: () => Promise<Result>): Promise<Result> {
    return (this.call as unknown as (action: unknown) => Promise<Result>)(action);
  }

  /** Returns whether the calling code is one of these handlers, or is awaited by one. */
  isCaller(): boolean {
    const limit = Error.stackTraceLimit;
    Reflect.set(Error, "stackTraceLimit", FRAMES_MAX);
    const { stack } = new Error();
    Reflect.set(Error, "stackTraceLimit", limit);
    return String(stack).includes(this.#name);
  }
}

/** Returns a promise that throws if it is awaited. It can still be ignored, and its `then`, `catch` and `finally` follow `closing`. */
export function notAwaitable(closing: Promise<void>, call: string): Promise<void> {
  const rejected = Promise.reject(new Error(`a handler cannot await ${call}, which waits for that handler; write void ${call}`));
  rejected.catch(() => {});
  // biome-ignore lint/suspicious/noThenProperty: `await` ignores the `then` of a native promise, which is what tells the two apart.
  return Object.assign(rejected, { then: closing.then.bind(closing) });
}
