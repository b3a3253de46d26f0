// The fields that describe a job, in the forms that enqueue one, copy one, or define a schedule.

import { useEffect, useState } from "./vendor/hooks.js";
import { get } from "./api.js";
import { fieldError } from "./draft.js";
import { parseJson, priorityField, trimmed } from "./inputs.js";
import { html } from "./parts.js";

/** Returns the fields for a job's queue, task, priority and payload. `at` is the pointer to the job in the request. */
export const jobFields = ({ queue, task, priority, payload, hasPayload = true }, at = "") => ({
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
  const suggestions = (kind) => html`<datalist id="known-${kind}">${names[kind]?.map((name) => name && html`<option value=${name} />`)}</datalist>`;
  return html`
    <div class="fields">${fields("queue", "task", "priority", ...beside)}</div>
    ${fields("payload")}${suggestions("queues")}${suggestions("tasks")}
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
