/** JSON that keeps integers exact: one beyond 2^53 is parsed as a `bigint`, and a `bigint` is written as a plain number. */

import { randomUUID } from "node:crypto";

// An unsafe integer has at least 16 digits. A match inside a string only costs the slower path.
const LONG_NUMBER = /(?:^|[:,[])\s*-?\d{16}/;
// A bigint passes through the built-in functions as a string with this prefix, which no data can guess.
const MARK = `bigint:${randomUUID()}:`;
const MARKED = new RegExp(`"${MARK}(-?\\d+)"`, "g");

export function parse(text: string): unknown {
  if (!LONG_NUMBER.test(text)) return JSON.parse(text);
  return JSON.parse(markUnsafeIntegers(text), (_key, value) =>
    typeof value === "string" && value.startsWith(MARK) ? BigInt(value.slice(MARK.length)) : value,
  );
}

/** Returns the JSON text of `value`. Throws a TypeError if it has none, like a function or a circular structure. */
export function stringify(value: unknown): string {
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
