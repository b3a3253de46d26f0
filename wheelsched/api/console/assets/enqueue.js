// The form that enqueues a job, and the fields that it shares with the form for schedules.

import { useEffect, useState } from "./vendor/hooks.js";
import { get, href, openDialog, send } from "./api.js";
import { Confirm } from "./dialogs.js";
import { count, inputError, parseDuration } from "./format.js";
import { objectText } from "./json-text.js";
import { Button, Field, html } from "./parts.js";

const CONFLICTS = {
  allow: "Enqueue another job",
  keep: "Keep the existing job",
  replace: "Replace the existing job",
  replace_payload: "Replace only its payload",
};

export function EnqueueButton({ queue, task }) {
  const open = () => openDialog(html`<${Enqueue} queue=${queue} task=${task} />`);
  return html`<${Button} needs="produce" onClick=${open}>Enqueue a job…<//>`;
}

/** Returns a key with which a form can be submitted again after a lost response, without creating its job or schedule twice. */
export const useIdempotencyKey = () => useState(() => `console-${crypto.getRandomValues(new Uint32Array(4)).join("-")}`)[0];

function Enqueue(initial) {
  const key = useIdempotencyKey();
  const [{ job_key, on_conflict }, setInputs] = useState({});
  const onInput = ({ target }) => setInputs(Object.fromEntries(new FormData(target.form)));
  async function create({ queue, task, priority, payload, delay, job_key, on_conflict, max_delay = "" }) {
    const values = {
      queue: queue.trim(),
      priority,
      labels: withTask({}, task),
      delay_s: parseDuration(delay, "Run after") ?? undefined,
      job_key: job_key || undefined,
      on_conflict,
      max_delay_s: parseDuration(max_delay, "Longest total delay") ?? undefined,
    };
    const { job_id, conflict, replaced } = await send("POST", "jobs", objectText({ payload: payloadText(payload, task) }, values), { "Idempotency-Key": key });
    location.assign(href(`jobs/${job_id}`));
    if (conflict) return "The job key was in use, so this is the existing job.";
    return replaced?.length ? `Enqueued the job in place of ${count(replaced.length, "other")}.` : "Enqueued the job.";
  }
  return html`
    <${Confirm} title="Enqueue a job" verb="Enqueue" action=${create}>
      <${JobFields} ...${initial}>
        <${Field} label="Run after" name="delay" placeholder="Now" hint="A delay such as 90s, 10m or 2d." />
      <//>
      <div class="fields" onInput=${onInput}>
        <${Field} label="Job key" name="job_key" placeholder="None" hint="What it is about, such as invoice-7." />
        ${job_key && html`<${Field} label="If an unfinished job has this key" name="on_conflict" value="allow" options=${CONFLICTS} />`}
        ${job_key && on_conflict === "replace" && html`<${Field} label="Longest total delay" name="max_delay" placeholder="No limit" />`}
      </div>
    <//>
  `;
}

/** The queue, task, priority and payload of a job. It suggests the names of queues and recent tasks if the token may list them. */
export function JobFields({ queue, task, priority = "default", payload, hasPayload = true, children }) {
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
  const hint = 'JSON. For a function, write {"args": [1, 2], "kwargs": {}}.';
  return html`
    <div class="fields">
      <${Field} label="Queue" name="queue" value=${queue} required list="known-queues" />
      <${Field} label="Task" name="task" value=${task} placeholder="None" list="known-tasks" />
      <${Field} label="Priority" name="priority" value=${priority} options=${{ critical: "Critical", default: "Default", bulk: "Bulk" }} />
      ${children}
    </div>
    ${hasPayload && html`<${Field} label="Payload" name="payload" value=${payload} rows="4" spellcheck=${false} hint=${hint} />`}
    ${suggestions("queues")}${suggestions("tasks")}
  `;
}

/** Returns the labels with this task, or without one if it is blank. */
export const withTask = (labels, task) => ({ ...labels, task: task.trim() || undefined });

/** Returns a typed payload unchanged, or undefined if it is blank. Throws unless it is one JSON value that agrees with `task`. */
export function payloadText(typed, task) {
  if (!typed.trim()) return undefined;
  let value;
  try {
    value = JSON.parse(typed);
  } catch (error) {
    throw inputError(`The payload is not valid JSON: ${error.message}. Put keys and text in double quotes.`);
  }
  // The payload of a function or a Celery task names the task too, and a worker may go by either name.
  if (value?.args && typeof value.task === "string" && task.trim() && value.task !== task.trim()) {
    throw inputError(`The payload names the task “${value.task}”, but the Task field says “${task.trim()}”. Make them the same.`);
  }
  return typed;
}
