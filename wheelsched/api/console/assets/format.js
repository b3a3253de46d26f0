// Numbers, durations and instants as text. An instant is RFC 3339 or Unix milliseconds.

import { state } from "./api.js";

export const NONE = "–";
export const LOCAL_ZONE = Intl.DateTimeFormat().resolvedOptions().timeZone;
export const viewerZone = () => (state.zone === "UTC" ? "UTC" : LOCAL_ZONE);

const NUMBER = new Intl.NumberFormat(undefined, { maximumFractionDigits: 1 });
export const number = (value) => (value == null ? NONE : NUMBER.format(value));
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
    return formats.get(key).format(new Date(instant));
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
