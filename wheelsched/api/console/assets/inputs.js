// The kinds of value that forms take. Each `…Field` returns the properties of a field of `draft.js` that shows a stored value.

import { durationInput, fromInput, parseDuration, toInput } from "./format.js";

export const trimmed = (text) => text.trim();

export const durationField = (seconds) => ({ value: durationInput(seconds), parse: parseDuration });
export const numberField = (value) => ({ value: String(value ?? ""), inputmode: "decimal", parse: parseNumber });
export const instantField = (instant) => ({ type: "datetime-local", required: true, value: toInput(instant), parse: fromInput });

export const priorityField = (value = "default") => ({
  label: "Priority",
  value,
  options: { critical: "Critical", default: "Default", bulk: "Bulk" },
});

function parseNumber(text) {
  if (!text.trim()) return null;
  if (!Number.isFinite(Number(text))) throw new Error(`“${text.trim()}” is not a number. Use digits and a point, as in 20 or 0.5.`);
  return Number(text);
}

/** Returns the value of typed JSON, or null if it is blank. */
export function parseJson(text) {
  try {
    return text.trim() ? JSON.parse(text) : null;
  } catch (error) {
    throw new Error(`This is not valid JSON: ${error.message}. Put keys and text in double quotes.`);
  }
}
