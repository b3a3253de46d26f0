// Retry policies and retention in words, for a job's page and a schedule's.

import { usePoll } from "./api.js";
import { count, exactDuration, number } from "./format.js";
import { html } from "./parts.js";

export const DEFAULT_RETRY = { max_attempts: 6, initial_backoff_s: 10, max_backoff_s: 600, factor: 2 };
export const DEAD_RETENTION_S = 90 * 86_400;
const OWN_RETENTION_S_MIN = 60;
const NO_TIMEOUT_S = 3_153_600_000;

/** Returns a queue's settings, or undefined while they are unknown. A token may be unable to read them. */
export const useQueueSettings = (queue) => usePoll((get) => get(`queues/${queue}`), 60).data?.settings;

export const timeoutText = (timeout_s) => (timeout_s >= NO_TIMEOUT_S ? "no time limit" : exactDuration(timeout_s));

/** Describes a retry policy. A queue's policy has only the fields that were set. */
export function retryText(retry) {
  const { for_s, delays_s, jitter = !delays_s, max_attempts = delays_s ? delays_s.length + 1 : DEFAULT_RETRY.max_attempts } = retry;
  if (for_s == null && max_attempts === 1) return "1 attempt, without a retry";
  const limit = for_s == null ? count(max_attempts, "attempt") : `retried for ${exactDuration(for_s)}`;
  const delays = delays_s ? listedDelays(delays_s, for_s == null ? max_attempts - 1 : Infinity) : growingDelays(retry, jitter);
  return `${limit}, waiting ${jitter ? "a random time of up to" : "exactly"} ${delays}`;
}

function listedDelays(delays_s, retries) {
  const listed = delays_s.slice(0, retries).map(exactDuration);
  return listed.join(", ") + (retries <= delays_s.length ? "" : delays_s.length === 1 ? " each time" : `, and then ${listed.at(-1)} each time`);
}

function growingDelays(retry, jitter) {
  const { initial_backoff_s: initial_s, factor } = { ...DEFAULT_RETRY, ...retry };
  const max_s = retry.max_backoff_s ?? (jitter ? Math.max(initial_s, DEFAULT_RETRY.max_backoff_s) : Infinity);
  if (factor === 1 || initial_s >= max_s) return `${exactDuration(Math.min(initial_s, max_s))} each time`;
  return `${exactDuration(initial_s)}, growing ×${factor} each time${max_s < Infinity ? ` to ${exactDuration(max_s)}` : ""}`;
}

/** Describes the retry policy of a schedule's runs, and where it comes from. */
export function templateRetry({ retry, target }, settings) {
  if (retry) return html`${retryText(retry)}<small>Set on the schedule.</small>`;
  if (!settings) return null;
  const source = settings.retry ? "The queue's policy" : "The default policy";
  return html`${retryText(settings.retry ?? {})}<small>${source}${target?.url ? "" : ", unless the worker's code sets one"}.</small>`;
}

/** Describes how long a job or a template's runs are kept, as far as that is known. */
export function retention({ retention_s, dead_retention_s }, settings) {
  const line = (own, usual, when, source) =>
    (own ?? usual) != null &&
    html`<p>${exactDuration(own == null ? usual : Math.max(own, OWN_RETENTION_S_MIN))} ${when} ${own == null && html`<span class="muted">(${source})</span>`}</p>`;
  const usualDead_s = settings && Math.max(DEAD_RETENTION_S, settings.retention_s);
  const lines = [
    line(retention_s, settings?.retention_s, "once finished", "the queue's setting"),
    line(dead_retention_s, usualDead_s, "as a dead letter", "the default"),
  ];
  return lines.some(Boolean) && lines;
}

/** Counts a job's attempts as its retry policy does, which is from its last redrive. */
export function attemptsUsed({ attempt, attempt_base = 0, earned_attempts = 0, retry }) {
  const used = attempt - attempt_base;
  const text = retry.for_s == null ? `${number(used)} of ${number(Math.max(used, retry.max_attempts + earned_attempts))}` : number(used);
  const earned = earned_attempts > 0 && retry.for_s == null && html`<small>with ${number(earned_attempts)} earned by progress</small>`;
  return html`${text}${earned}${attempt_base > 0 && html`<small>and ${number(attempt_base)} before a redrive</small>`}`;
}
