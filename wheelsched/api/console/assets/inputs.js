// The kinds of value that forms take. Each `…Field` returns the properties of a field of `draft.js` that shows a stored value.

import { durationInput, fromInput, parseDuration, toInput } from "./format.js";

export const trimmed = (text) => text.trim();

const UNIT_NAMES = { d: "day", h: "hour", m: "minute", s: "second" };

/** Returns a duration with its unit spelled out, as in "1 minute". Somebody who types 1m may mean a month. */
export const durationWords = (seconds) =>
  durationInput(seconds).replace(/^(.*)([dhms])$/, (_, amount, unit) => `${amount} ${UNIT_NAMES[unit]}${amount === "1" ? "" : "s"}`);

export const durationField = (seconds) => ({ value: durationInput(seconds), parse: parseDuration, inWords: durationWords });
export const retentionField = (seconds) => ({ ...durationField(seconds), parse: parseRetention, echoes: true });
export const numberField = (value) => ({ value: String(value ?? ""), inputmode: "decimal", parse: parseNumber });
export const instantField = (instant) => ({ type: "datetime-local", required: true, value: toInput(instant), parse: fromInput });

export const delaysField = (delays) => ({ value: delays?.map(durationInput).join(", "), parse: parseDelays, inWords: durationWords });

export const priorityField = (value = "default") => ({
  label: "Priority",
  value,
  options: { critical: "Critical", default: "Default", bulk: "Bulk" },
});

/** Returns the seconds of each duration in a list such as "1m, 10m, 1h", or null if it is blank. */
function parseDelays(text) {
  const delays = text
    .split(",")
    .map(parseDuration)
    .filter((seconds) => seconds !== null);
  // "1m 10m 1h" would be one delay of 71 minutes.
  if (/[a-z]\s+\d|\d\s+\d/.test(text)) throw new Error("Put a comma between the delays, as in 1m, 10m, 1h30m.");
  // "1,5m" could be 1.5 minutes, 1 and 5 minutes, or 1 second and 5 minutes.
  if (delays.length > 1 && /\d\s*(,|$)/.test(text)) throw new Error("Give each delay a unit, as in 1m, 5m, and write a fraction as 1.5m.");
  return delays.length ? delays : null;
}

/** Whoever types 7 means days, and 7 seconds would delete the jobs for good. */
function parseRetention(text) {
  const seconds = parseDuration(text);
  if (Number(text) > 0) throw new Error(`Add a unit, as in ${seconds}d or ${seconds}s.`);
  return seconds;
}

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
