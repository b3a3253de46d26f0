/** Converts between the API's JSON, whose fields are in snake case, and objects with fields in camel case. User data is never renamed. */

import { MAP_FIELDS, RENAMED_FIELDS, VERBATIM_FIELDS } from "./generated/fields.js";
import { parse, stringify } from "./json.js";

const STARTS_WITH_DATE = /^[+-]?\d{4,6}-\d\d-\d\d/;

const NAMES_CACHED_MAX = 1_000;

export const snakeCase = cached((name) => name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`));
const camelCase = cached((name) => name.replace(/_([a-z])/g, (_match, letter: string) => letter.toUpperCase()));

export function encode(body: object): string {
  checkFields(body, "");
  return stringify(renamed(body, snakeCase));
}

/** Throws for a value that JSON would turn into null, which the server takes for "none". */
export function checkFields(value: unknown, path: string, keysAreData = false): void {
  if (typeof value === "number" && !Number.isFinite(value)) throw new RangeError(`${path} must be a finite number, not ${value}`);
  if (typeof value !== "object" || value === null) return;
  const time = timeOf(value);
  if (time === null) throw new RangeError(`${path} is an invalid Date`);
  if (time !== undefined) return;
  checkPlain(value, path);
  for (const [key, item] of Object.entries(value)) {
    if (typeof item === "string" || (!keysAreData && VERBATIM_FIELDS.has(key))) continue;
    checkFields(item, path ? `${path}.${key}` : key, !keysAreData && MAP_FIELDS.has(key));
  }
}

/** Returns `value`, unless it is a collection such as a `Map`, whose entries a copy of its properties would lose. */
export function checkPlain<T>(value: T, path: string): T {
  if (typeof value !== "object" || value === null || Array.isArray(value) || !(Symbol.iterator in value)) return value;
  throw new TypeError(`${path || "the options"} must be a plain object or an array, not a ${value.constructor?.name}; convert it first`);
}

/** Returns the name of a `Temporal` class, or of another that has one, also for an object from another realm or a polyfill. */
function tagOf(value: unknown): unknown {
  return (value as { [Symbol.toStringTag]?: unknown } | null | undefined)?.[Symbol.toStringTag];
}

/** Returns the text of a `Date` or of a library's time, such as Luxon's. It is null for an invalid time, and undefined for any other value. */
export function timeOf(value: unknown): string | null | undefined {
  if (tagOf(value) === "Temporal.ZonedDateTime") return timeOf((value as { toInstant(): unknown }).toInstant());
  const { toJSON } = (value ?? {}) as { toJSON?: unknown };
  const json: unknown = typeof toJSON === "function" ? toJSON.call(value) : undefined;
  return json === null || (typeof json === "string" && STARTS_WITH_DATE.test(json)) ? json : undefined;
}

export function decode<T>(text: string): T {
  return renamed(parse(text), camelCase) as T;
}

/** Rewrites the field names in a message from the server as this SDK spells them. Quoted values and the keys of maps stay as they are. */
export function withSdkNames(message: string): string {
  return message
    .replace(/did you mean \w+(?<!_per)_s\?/, "$& It is in seconds.")
    .replace(/"(?:[^"\\]|\\.)*"|(?<!\w)'[^']*'|(unknown field )?([\w./:-]+)/g, (whole, unknown = "", path?: string) => {
      if (path === undefined) return whole;
      const steps = path.split(".");
      const isField = (step: string, index: number) =>
        !MAP_FIELDS.has(steps[index - 1] ?? "") && (unknown || RENAMED_FIELDS.has(step.replace(/:$/, "")));
      return unknown + steps.map((step, index) => (isField(step, index) ? camelCase(step) : step)).join(".");
    });
}

function renamed(value: unknown, rename: (name: string) => string, keysAreData = false): unknown {
  if (typeof value !== "object" || value === null) return value;
  const time = timeOf(value);
  if (time !== undefined) return time;
  if (tagOf(value) === "Temporal.Duration") return (value as { total(unit: string): number }).total("seconds");
  if (Array.isArray(value)) return value.map((item) => renamed(item, rename));
  if (keysAreData) return Object.fromEntries(Object.entries(value).map(([key, item]) => [key, renamed(item, rename)]));
  const copy: Record<string, unknown> = {};
  for (const key of Object.keys(value)) {
    const item = (value as Record<string, unknown>)[key];
    copy[rename(key)] = typeof item !== "object" || VERBATIM_FIELDS.has(key) ? item : renamed(item, rename, MAP_FIELDS.has(key));
  }
  return copy;
}

function cached(convert: (name: string) => string): (name: string) => string {
  const known = new Map<string, string>();
  return (name) => {
    let converted = known.get(name);
    if (converted === undefined) {
      converted = convert(name);
      if (known.size < NAMES_CACHED_MAX) known.set(name, converted);
    }
    return converted;
  };
}
