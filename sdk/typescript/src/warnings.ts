/** Process warnings for mistakes that are not errors. */

const REMEMBERED_MAX = 1_000;
const emitted = new Set<string>();

/** Emits a message only once in a process, because a program may repeat a mistake millions of times. */
export function warnOnce(message: string): void {
  if (emitted.has(message) || emitted.size >= REMEMBERED_MAX) return;
  emitted.add(message);
  process.emitWarning(message, "WheelschedWarning");
}
