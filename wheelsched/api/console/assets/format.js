// Numbers, durations, instants and user data as text. An instant is RFC 3339 or Unix milliseconds.

import { state } from "./api.js";

export const NONE = "–";
export const LOCAL_ZONE = Intl.DateTimeFormat().resolvedOptions().timeZone;
export const viewerZone = () => (state.zone === "UTC" ? "UTC" : LOCAL_ZONE);

// Control, formatting and separator characters, and lone surrogates. Tabs and line ends are fine. So is a joiner after a non-ASCII
// character, which emoji and some scripts need.
const UNPRINTABLE = /(?![\t\n]|\r\n|(?<=[^\0-\x7f\p{C}])[\u200c\u200d])[\p{Cc}\p{Cf}\p{Cs}\p{Zl}\p{Zp}]/gu;
const escapeUnit = (unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`;

/** Returns the text with JSON escapes in place of the characters that are invisible or that reorder their neighbours. */
export const printable = (text) => text.replace(UNPRINTABLE, (found) => found.split("").map(escapeUnit).join(""));

// Right-to-left locales put direction marks in numbers and dates, and those would be shown as escapes.
const withoutMarks = (text) => text.replace(/\p{Cf}/gu, "");

const NUMBER = new Intl.NumberFormat(undefined, { maximumFractionDigits: 1 });
export const number = (value) => (value == null ? NONE : withoutMarks(NUMBER.format(value)));
export const count = (value, one, many = `${one}s`) => `${number(value)} ${value === 1 ? one : many}`;
export const sum = (values) => values.reduce((total, value) => total + (value ?? 0), 0);
export const spaced = (code) => code.replaceAll(/[-_]/g, " ");

export function duration(seconds) {
  if (seconds == null) return NONE;
  if (seconds < 1) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 10) return `${number(seconds)} s`;
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172_800) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86_400)} days`;
}

const UNITS_S = { d: 86_400, h: 3600, m: 60, s: 1, ms: 0.001 };
const DURATION_PART = /(\d+(?:\.\d+)?) *(ms|d(?:ays?)?|h(?:ours?)?|m(?:in(?:ute)?s?)?|s(?:ec(?:ond)?s?)?) */g;

/** Returns the seconds of a typed duration such as 90, 2h30m or 30 days, or null if it is blank. */
export function parseDuration(typed) {
  const text = typed.trim().replace(/^\d+(\.\d+)?$/, "$&s");
  if (!text) return null;
  if (text.replace(DURATION_PART, "")) throw new Error(`“${typed.trim()}” is not a duration. Use a value such as 90s, 10m, 2h30m or 30d.`);
  const parts = [...text.matchAll(DURATION_PART)].map(([, amount, unit]) => amount * (UNITS_S[unit] ?? UNITS_S[unit[0]]));
  return Math.round(1000 * sum(parts)) / 1000;
}

/** Returns seconds as text for `parseDuration`, in the largest unit that loses nothing. */
export function durationInput(seconds) {
  if (seconds == null) return "";
  const unit = ["d", "h", "m"].find((each) => seconds > 0 && seconds % UNITS_S[each] === 0) ?? "s";
  return `${seconds / UNITS_S[unit]}${unit}`;
}

const UNIT_WORDS = { d: "days", h: "h", m: "min", s: "s" };

/** Returns a setting's duration without rounding it, as in "90 min". */
export const exactDuration = (seconds) => (seconds === 86_400 ? "1 day" : durationInput(seconds).replace(/[dhms]$/, (unit) => ` ${UNIT_WORDS[unit]}`));

export const secondsBetween = (from, to) => (new Date(to) - new Date(from)) / 1000;

/** "in 2 h" or "3 min ago", by the node's clock, which is known to the second. */
export function relative(instant) {
  const seconds = Math.trunc(secondsBetween(state.now, instant));
  if (seconds === 0) return "now";
  return seconds > 0 ? `in ${duration(seconds)}` : `${duration(-seconds)} ago`;
}

const formats = new Map(); // making one takes far longer than using it

function formatter(options) {
  return (instant, timeZone = viewerZone()) => {
    const key = timeZone + JSON.stringify(options);
    if (!formats.has(key)) formats.set(key, new Intl.DateTimeFormat(undefined, { ...options, hourCycle: "h23", timeZone }));
    return withoutMarks(formats.get(key).format(new Date(instant)));
  };
}

export const minute = formatter({ hour: "2-digit", minute: "2-digit" });
export const clock = formatter({ hour: "2-digit", minute: "2-digit", second: "2-digit" });
export const day = formatter({ weekday: "short", day: "numeric", month: "short" });
const date = formatter({ year: "numeric", day: "numeric", month: "short" });

/** The time of day, with as much of the date as is needed to tell it from today. */
export function time(instant, { withDay } = {}) {
  if (!withDay && date(instant) === date(state.now)) return clock(instant);
  const isFar = Math.abs(secondsBetween(state.now, instant)) > 180 * 86_400;
  return `${(isFar ? date : day)(instant)} ${clock(instant)}`;
}

/** Describes the period that the last hour's figures cover. They are kept in memory, so a node's start cuts it short. */
export const countedPeriod = (since) => (secondsBetween(since, state.now) < 3600 ? `since a node started at ${time(since)}` : "in the last hour");

/** An instant as the value of an <input type="datetime-local">, and back. */
export function toInput(instant) {
  const at = new Date(instant ?? NaN);
  const offset = state.zone === "UTC" ? 0 : at.getTimezoneOffset() * 60_000;
  return isNaN(at) ? "" : new Date(at - offset).toISOString().slice(0, 16);
}

export const fromInput = (value) => value && new Date(state.zone === "UTC" ? `${value}Z` : value).toJSON();

/** A job's error is text, or any object. */
export function errorText(error) {
  if (error == null || typeof error === "string") return error;
  if (typeof error.message !== "string") return JSON.stringify(error);
  return typeof error.type === "string" ? `${error.type}: ${error.message}` : error.message;
}

// A string, which may have lost its end, or any other single character.
const JSON_TOKEN = /"(?:[^"\\]|\\.?)*"?|\S/gs;

/**
 * Returns the arguments in the preview of a call to `task`, as in `7, locale="de"`, or null for any other payload.
 * This works on the text, because a preview may be cut short, and parsing would round large integers.
 */
export function argumentsText(preview, task) {
  if (!task || !preview?.startsWith("{")) return null;
  const parts = [];
  let [depth, field, part, isCall] = [0, null, "", false];
  const endPart = () => {
    if (part) parts.push(field === '"kwargs"' ? part.replace(/^"(\w+)": /, "$1=") : part);
    part = "";
  };
  for (const [token] of preview.matchAll(JSON_TOKEN)) {
    if (depth === 1 && field === null && token === '"celery"') break; // the rest of a Celery message
    if ("]}".includes(token)) depth--;
    if (depth < 2 || (depth === 2 && token === ",")) endPart();
    else if (field === '"task"') return null;
    else part += ",:".includes(token) ? `${token} ` : token;
    if (token === "…" && depth < 2) parts.push(token);
    else if (depth === 1 && token === ",") field = null;
    else if (depth === 1 && !":]}".includes(token)) {
      const expected = { '"task"': JSON.stringify(task), '"args"': "[", '"kwargs"': "{" };
      if (field === null ? !Object.hasOwn(expected, token) && !token.endsWith("…") : token !== expected[field]) return null;
      isCall ||= field !== null && field !== '"task"';
      field ??= token;
      if (token.endsWith("…")) parts.push("…");
    }
    if ("[{".includes(token)) depth++;
  }
  endPart();
  return isCall ? parts.join(", ") : null;
}

/** Rewrites the instants in one of the node's sentences as the console's times. */
export const inViewerZone = (text) => text.replaceAll(/\d{4}-\d\d-\d\dT[\d:.]+Z/g, (at) => (Date.parse(at) ? time(at) : at));
