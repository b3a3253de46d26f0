// The fields that describe a job, in the forms that enqueue one, copy one, or define a schedule.

import { useEffect, useState } from "./vendor/hooks.js";
import { get } from "./api.js";
import { fieldError } from "./draft.js";
import { delaysField, parseJson, priorityField, retentionField, trimmed } from "./inputs.js";
import { html } from "./parts.js";

/** Returns the fields for a job's queue, task, priority, payload and options. `at` is the pointer to the job in the request. */
export const jobFields = ({ queue, task, priority, payload, hasPayload = true, ...job }, at = "") => ({
  queue: { label: "Queue", value: queue, required: true, list: "known-queues", parse: trimmed, pointers: [`${at}/queue`] },
  task: { label: "Task", value: task, placeholder: "None", list: "known-tasks", parse: trimmed, pointers: [`${at}/labels/task`] },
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

export const OPTIONS = ["delays_s", "retention_s", "dead_retention_s"];

/** Returns the fields `OPTIONS`. A flow has no retries of its own. */
export const optionFields = ({ retry, retention_s, dead_retention_s, tasks }, at = "") => ({
  delays_s: {
    label: "Retry delays",
    ...delaysField(retry?.delays_s),
    placeholder: retry && !retry.delays_s ? "Its backoff" : "The usual policy",
    hint: "One for each retry, such as 1m, 10m, 1h. They replace the retry policy.",
    when: () => !tasks,
    pointers: [`${at}/retry`],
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

/** Returns the members of a request for the fields `OPTIONS`, or for those that pass `isWanted`. A blank field's member is undefined. */
export const optionsOf = ({ delays_s, retention_s, dead_retention_s }, isWanted = () => true) => ({
  ...(isWanted("delays_s") && { retry: delays_s ? { delays_s } : undefined }),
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
