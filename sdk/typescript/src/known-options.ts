/** Rejects the options that a constructor does not have. Ignoring one could send jobs to another node, or run them without a limit. */

/** Throws a TypeError for an option that `owner` does not have. It names no values, because they may be secrets. */
export function checkOptionNames<Options>(owner: string, options: Options, known: Record<keyof Options, true>): void {
  const expected = `its options are ${Object.keys(known).join(", ")}`;
  if (typeof options !== "object" || Array.isArray(options) || options instanceof URL) {
    throw new TypeError(`${owner} needs an object of options; ${expected}`);
  }
  const unknown = Object.entries(Object.getOwnPropertyDescriptors(options ?? {})).filter(
    ([name, { value, enumerable }]) => enumerable && value !== undefined && !Object.hasOwn(known, name),
  );
  if (unknown.length > 0)
    throw new TypeError(`${owner} has no option ${unknown.map(([name]) => JSON.stringify(name)).join(", ")}; ${expected}`);
}
