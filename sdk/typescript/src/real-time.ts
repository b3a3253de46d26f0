/**
 * Timers and a clock that keep working while a test runner fakes the global ones. Requests go to a real node, so they need real time.
 *
 * Jest replaces only the globals. Other runners also patch Node's modules, which is why these are read once, when the SDK is loaded.
 */

import perfHooks from "node:perf_hooks";
import timers from "node:timers";
import timerPromises from "node:timers/promises";

export const { clearTimeout, setImmediate, setTimeout } = timers;
export const { setImmediate: nextTurn, setTimeout: sleep } = timerPromises;
export const { performance } = perfHooks;

/** Node fires a longer timer at once. This is about 25 days. */
export const TIMER_MS_MAX = 2 ** 31 - 1;
