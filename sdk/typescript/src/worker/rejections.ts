/** Keeps the worker's own interruptions from ending the process, as Node.js does after a rejection that nothing handles. */

import { clearTimeout, setTimeout } from "../real-time.js";
import { StoppedError } from "./outcomes.js";

// How long a `StoppedError` may take to pass through the `finally` blocks of the functions that awaited it.
const TOLERATE_MS = 10_000;

let timer: NodeJS.Timeout | undefined;

/** Returns a promise like `work`, which need not be handled if it rejects once the attempt `isOver` or the worker has stopped it. */
export function withHarmlessStop<Result>(work: Promise<Result>, isOver: () => boolean): Promise<Result> {
  const promise: Promise<Result> = work.catch((error) => {
    if (error instanceof StoppedError) tolerateStops();
    if (error instanceof StoppedError || isOver()) promise.catch(() => {});
    throw error;
  });
  return promise;
}

/** Covers the promises of the application's own async functions, which the error reaches next. */
function tolerateStops(): void {
  if (timer) clearTimeout(timer);
  else process.on("unhandledRejection", onUnhandled);
  timer = setTimeout(() => {
    timer = undefined;
    process.off("unhandledRejection", onUnhandled);
  }, TOLERATE_MS).unref();
}

function onUnhandled(error: unknown): void {
  if (!(error instanceof StoppedError) && process.listenerCount("unhandledRejection") === 1) throw error;
}
