/** Process warnings for mistakes that are not errors. */

const REMEMBERED_MAX = 1_000;
const emitted = new Set<string>();

/** Emits a message only once in a process, because a program may repeat a mistake millions of times. */
export function warnOnce(message: string): void {
  if (emitted.has(message) || emitted.size >= REMEMBERED_MAX) return;
  emitted.add(message);
  process.emitWarning(message, "WheelschedWarning");
}

/** Warns of options that `owner` does not have. It names no values, because they may be secrets. */
export function warnOfUnknownOptions<Options>(owner: string, options: Options, known: Record<keyof Options, true>): void {
  const expected = `its options are ${Object.keys(known).join(", ")}`;
  if (typeof options !== "object" || Array.isArray(options) || options instanceof URL) {
    warnOnce(`${owner} ignores an argument that is not an object of options; ${expected}`);
    return;
  }
  const unknown = Object.entries(Object.getOwnPropertyDescriptors(options ?? {})).filter(
    ([name, { value, enumerable }]) => enumerable && value !== undefined && !Object.hasOwn(known, name),
  );
  if (unknown.length > 0) warnOnce(`${owner} ignores ${unknown.map(([name]) => JSON.stringify(name)).join(", ")}; ${expected}`);
}
