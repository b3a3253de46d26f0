/** JSON that keeps integers exact: one beyond 2^53 is parsed as a `bigint`, and a `bigint` is written as a plain number. */

import { randomUUID } from "node:crypto";
import { types } from "node:util";

// An unsafe integer has at least 16 digits. A match inside a string only costs the slower path.
const LONG_NUMBER = /(?:^|[:,[])\s*-?\d{16}/;
// A bigint passes through the built-in functions as a string with this prefix, which no data can guess.
const MARK = `bigint:${randomUUID()}:`;
const MARKED = new RegExp(`"${MARK}(-?\\d+)"`, "g");
const HIDDEN_CONTENT = /^\[object (Error|DOMException|RegExp|Promise|WeakRef|(Shared)?ArrayBuffer|DataView|Blob|File|Request|Response)\]$/;
const PATH_LENGTH_MAX = 200;

export function parse(text: string): unknown {
  if (!LONG_NUMBER.test(text)) return JSON.parse(text);
  return JSON.parse(markUnsafeIntegers(text), (_key, value) =>
    typeof value === "string" && value.startsWith(MARK) ? BigInt(value.slice(MARK.length)) : value,
  );
}

/** Returns the JSON text of `value`. Throws a TypeError if it has none, like a circular structure, or would lose content, like a `Set`. */
export function stringify(value: unknown): string {
  const text = stringifyUnchecked(value); // This comes first, because it rejects the cycles on which the check would not end.
  const loss = findLoss(value);
  if (loss) {
    const place = loss.path ? ` at ${loss.path.slice(0, PATH_LENGTH_MAX).replace(/^\./, "")}` : "";
    throw new TypeError(`JSON would lose ${loss.what}${place}; convert it to an array, a plain object or a string first`);
  }
  return text;
}

/** Returns the first part of `given` that JSON turns into null or into an object without its content. */
function findLoss(given: unknown): { what: string; path: string } | undefined {
  if (typeof given === "number") return Number.isFinite(given) ? undefined : { what: String(given), path: "" };
  if (typeof given !== "object" || given === null) return undefined;
  let value = given as Record<string, unknown>;
  if (typeof value.toJSON === "function") {
    value = value.toJSON("");
    if (value === null && types.isDate(given)) return { what: "an invalid Date", path: "" };
    if (typeof value !== "object" || value === null) return findLoss(value);
  }
  if (Array.isArray(value)) {
    for (let index = 0; index < value.length; index++) {
      const kind = typeof value[index];
      const loss = kind === "function" || kind === "symbol" ? { what: `a ${kind}`, path: "" } : findLoss(value[index]);
      if (loss) return { what: loss.what, path: `[${index}]${loss.path}` };
    }
    return undefined;
  }
  if (Object.getPrototypeOf(value) !== Object.prototype && hasHiddenContent(value)) {
    return { what: `the content of an instance of ${value.constructor?.name ?? "a class"}`, path: "" };
  }
  for (const key of Object.keys(value)) {
    const loss = findLoss(value[key]);
    if (loss) return { what: loss.what, path: `.${key}${loss.path}` };
  }
  return undefined;
}

/** Returns whether an object keeps its content outside its properties. This also recognises objects from another realm, as under Jest. */
export function hasHiddenContent(value: object): boolean {
  const isCollection = Symbol.iterator in value || Symbol.asyncIterator in value || types.isWeakMap(value) || types.isWeakSet(value);
  if (isCollection) return types.isTypedArray(value) || Object.keys(value).length === 0 || types.isMap(value) || types.isSet(value);
  return HIDDEN_CONTENT.test(Object.prototype.toString.call(value)) || isInstanceWithoutProperties(value);
}

/** Returns whether JSON would write an instance of a class as `{}`, as it does if all of its fields are private or getters. */
function isInstanceWithoutProperties(value: object): boolean {
  const prototype: object | null = Object.getPrototypeOf(value);
  if (prototype === null || Object.getPrototypeOf(prototype) === null || types.isBoxedPrimitive(value)) return false;
  return Object.keys(value).length === 0;
}

function stringifyUnchecked(value: unknown): string {
  let text: string | undefined;
  try {
    text = JSON.stringify(value);
  } catch {
    text = JSON.stringify(value, (_key, inner) => (typeof inner === "bigint" ? MARK + inner : inner)).replace(MARKED, "$1");
  }
  if (text === undefined) throw new TypeError(`a value of type ${typeof value} cannot be written as JSON`);
  return text;
}

function markUnsafeIntegers(text: string): string {
  const token = /"|-?\d[\d.eE+-]*/g;
  let marked = "";
  let copied = 0;
  for (let found = token.exec(text); found !== null; found = token.exec(text)) {
    const word = found[0];
    if (word === '"') {
      token.lastIndex = endOfString(text, token.lastIndex);
    } else if (/^-?[1-9]\d{15,}$/.test(word) && !Number.isSafeInteger(Number(word))) {
      marked += `${text.slice(copied, found.index)}"${MARK}${word}"`;
      copied = token.lastIndex;
    }
  }
  return marked + text.slice(copied);
}

/** Returns the index after the quote that closes the string whose content begins at `start`. */
function endOfString(text: string, start: number): number {
  for (let quote = text.indexOf('"', start); quote >= 0; quote = text.indexOf('"', quote + 1)) {
    let backslashes = 0;
    while (text[quote - 1 - backslashes] === "\\") backslashes++;
    if (backslashes % 2 === 0) return quote + 1;
  }
  return text.length;
}
