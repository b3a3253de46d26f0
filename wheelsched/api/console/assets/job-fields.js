// The fields that describe a job, in the forms that enqueue one, copy one, or define a schedule.

import { useEffect, useState } from "./vendor/hooks.js";
import { get } from "./api.js";
import { fieldError } from "./draft.js";
import { delaysField, durationField, numberField, parseJson, priorityField, retentionField, trimmed } from "./inputs.js";
import { html } from "./parts.js";
import { DEFAULT_RETRY } from "./policy.js";

/** Returns the fields for a job's queue, task, priority, payload and options. `at` is the pointer to the job in the request. */
export const jobFields = ({ queue, task, priority, payload, hasPayload = true, ...job }, at = "") => ({
  queue: { label: "Queue", value: queue, required: true, list: "known-queues", parse: trimmed, pointers: [`${at}/queue`] },
  task: { label: "Task", value: task, placeholder: "None", list: "known-tasks", parse: trimmed, pointers: [`${at}/labels`] },
  priority: priorityField(priority),
  payload: {
    label: "Payload",
    value: payload,
    rows: 4,
    spellcheck: false,
    hint: 'JSON. For a function, write {"args": [1, 2], "kwargs": {}}.',
    when: () => hasPayload,
    parse: payloadText,
    pointers: [`${at}/payload`],
  },
  ...optionFields(job, at),
});

export const RETRY_OPTIONS = ["delays_s", "max_attempts", "for_s"];
export const OPTIONS = [...RETRY_OPTIONS, "retention_s", "dead_retention_s"];

/** Returns a policy's number of attempts, unless that only follows from its period or its list of delays. */
const ownAttempts = ({ max_attempts, for_s, delays_s } = {}) =>
  for_s != null || (delays_s && max_attempts === delays_s.length + 1) ? null : max_attempts;

function defaultAttempts({ texts }, retry) {
  if (texts.for_s.trim()) return "No limit";
  if (texts.delays_s.trim()) return "One more than the delays";
  return retry && !retry.delays_s ? `${DEFAULT_RETRY.max_attempts}` : "The usual policy";
}

/** Returns the fields `OPTIONS`. A flow has no retries of its own. */
export const optionFields = ({ retry, retention_s, dead_retention_s, tasks }, at = "") => ({
  max_attempts: {
    label: "Attempts",
    ...numberField(ownAttempts(retry)),
    placeholder: (draft) => defaultAttempts(draft, retry),
    replacedBy: "for_s",
    when: () => !tasks,
    pointers: [`${at}/retry/max_attempts`],
  },
  for_s: {
    label: "Or retry for",
    ...durationField(retry?.for_s),
    placeholder: "No period",
    replacedBy: "max_attempts",
    when: () => !tasks,
    pointers: [`${at}/retry/for_s`],
  },
  delays_s: {
    label: "Retry delays",
    ...delaysField(retry?.delays_s),
    placeholder: retry && !retry.delays_s ? "Its backoff" : "The usual policy",
    hint: "Such as 1m, 10m, 1h. They replace the backoff, and the last one repeats.",
    when: () => !tasks,
    pointers: [`${at}/retry/delays_s`],
  },
  retention_s: {
    label: "Keep when finished",
    ...retentionField(retention_s),
    placeholder: "As its queue does",
    hint: "After success or cancellation, such as 1h.",
    pointers: [`${at}/retention_s`],
  },
  dead_retention_s: {
    label: "Keep as a dead letter",
    ...retentionField(dead_retention_s),
    placeholder: "As its queue does",
    hint: "Such as 7d.",
    pointers: [`${at}/dead_retention_s`],
  },
});

/** Returns the policy that the fields `RETRY_OPTIONS` describe, if any, with the parts of the `stored` one that have no field. */
export function retryOf({ delays_s, max_attempts, for_s }, { initial_backoff_s, max_backoff_s, factor, jitter } = {}) {
  const delays = delays_s ? { delays_s } : { initial_backoff_s, max_backoff_s, factor };
  const given = Object.entries({ ...delays, max_attempts, for_s }).filter(([, value]) => value != null);
  return given.length ? { ...Object.fromEntries(given), jitter } : undefined;
}

/** Returns the members of a request for the fields `OPTIONS`, or for those that pass `isWanted`. A blank field's member is undefined. */
export const optionsOf = ({ retention_s, dead_retention_s, ...values }, isWanted = () => true, storedRetry = undefined) => ({
  ...(isWanted(...RETRY_OPTIONS) && { retry: retryOf(values, storedRetry) }),
  ...(isWanted("retention_s") && { retention_s: retention_s ?? undefined }),
  ...(isWanted("dead_retention_s") && { dead_retention_s: dead_retention_s ?? undefined }),
});

/** Shows those fields, with the fields `beside` next to the priority. It suggests queues and recent tasks if the token may list them. */
export function JobFields({ fields, beside = [] }) {
  const [names, setNames] = useState({});
  useEffect(() => {
    const load = (kind, member) =>
      get(kind, { limit: 200 }).then(
        (page) => setNames((before) => ({ ...before, [kind]: [...new Set(page[kind].map((item) => item[member]))] })),
        () => {},
      );
    load("queues", "name");
    load("tasks", "task");
  }, []);
  const suggestions = (kind) =>
    html`<datalist id="known-${kind}">${names[kind]?.map((name) => name && html`<option value=${name} />`)}</datalist>`;
  return html`
    <div class="fields">${fields("queue", "task", "priority", ...beside)}</div>
    ${fields("payload")}
    <details><summary>Retries and retention</summary><div class="fields">${fields(...OPTIONS)}</div></details>
    ${suggestions("queues")}${suggestions("tasks")}
  `;
}

/** Returns the labels with this task, or without one if it is blank. */
export const withTask = (labels, task) => ({ ...labels, task: task || undefined });

/** Returns a typed payload unchanged, or undefined if it is blank. Throws unless it is one JSON value. */
function payloadText(typed) {
  parseJson(typed);
  return typed.trim() ? typed : undefined;
}

/** Throws if the payload names another task than the Task field. A worker may go by either name. */
export function checkTask({ payload = "", task }) {
  const value = parseJson(payload);
  if (value?.args && typeof value.task === "string" && task && value.task !== task) {
    throw fieldError("payload", `The payload names the task “${value.task}”, but the Task field says “${task}”. Make them the same.`);
  }
}
