/** Keeps the traces of different callers apart when their creates could share a request. The SDK itself depends on no tracer. */

import { AsyncResource } from "node:async_hooks";

// OpenTelemetry registers its API under these global symbols, so that separate copies of it can find each other.
const API = Symbol.for("opentelemetry.js.api.1");
const SPAN = Symbol.for("OpenTelemetry Context Key SPAN");

interface Api {
  context?: { active(): { getValue(key: symbol): object | undefined } };
}

/** The context in which this module was loaded, which belongs to no caller. */
export const NO_CALLER = new AsyncResource("wheelsched");

/** Returns the caller's OpenTelemetry span, or undefined if it has none. */
export function activeSpan(): object | undefined {
  return (globalThis as { [API]?: Api })[API]?.context?.active().getValue(SPAN);
}
