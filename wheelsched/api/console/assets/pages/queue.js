// One queue: how it stands, its last hour, what helps, and its settings.

import { href, openDialog, send, usePoll } from "../api.js";
import { Charts } from "../charts.js";
import { Confirm, PauseButton, pauseText, useAction } from "../dialogs.js";
import { EnqueueButton } from "../enqueue.js";
import { count, durationInput, parseDuration, sum } from "../format.js";
import { Button, Card, Facts, Field, Loaded, Page, Problem, html, submitting } from "../parts.js";
import { FIELDS } from "./queue_fields.js";
import { FIGURES, badges, useWorkers, workers } from "./queues.js";

const ADVICE = {
  "no-worker": "Jobs are queued, but no worker is polling. If jobs are running, the workers may all be busy. Otherwise, start one.",
  late: "Workers are polling, but cannot keep up. Add more.",
  "at-cap": "Jobs are waiting on a concurrency or rate limit. Raise it below if the services they call can take the load.",
  "key-blocked": "Jobs are waiting behind a job that holds their key. The overview links to it.",
  undecodable: "Workers are snoozing jobs that they cannot decode. Give them the codec and all its keys.",
  "payload-unavailable": "Jobs are waiting, because their payloads cannot be downloaded. Restore access to the blob store.",
  dying: "Jobs have died in the last 15 minutes. See the dead letters for the errors.",
};

export default function Queue({ name }) {
  const poll = usePoll((get) => get(`queues/${name}`), 2);
  const queue = poll.data;
  const history = usePoll((get) => get(`queues/${name}/history`), 5).data;
  const present = useWorkers();
  const actions = html`
    <a class="button" href=${href("jobs", { queue: name })}>View jobs</a>
    <a class="button" href=${href("tasks", { queue: name })}>View tasks</a>
    <a class="button" href=${href("dead-letters", { queue: name })}>View dead letters</a>
    <${EnqueueButton} queue=${name} />
    ${queue && html`<${PauseButton} kind="queue" of=${queue} /><${DeleteButton} ...${queue} />`}
  `;
  return html`
    <${Page} title=${name} heading=${queue && [name, badges(queue)]} note=${queue && ["Workers: ", workers(queue, present)]} actions=${actions}>
      <${Loaded} poll=${poll}>${() => body(queue, history)}<//>
    <//>
  `;
}

function DeleteButton({ name, depth, waiting_workers }) {
  const jobs = sum(Object.values(depth).flatMap(Object.values));
  const inUse = jobs ? `has ${count(jobs, "job")}, including finished ones` : waiting_workers > 0 && "has waiting workers";
  async function remove() {
    await send("DELETE", `queues/${name}`);
    location.assign(href("queues"));
    return `Deleted ${name}.`;
  }
  const ask = () =>
    openDialog(html`
      <${Confirm} title="Delete ${name}" verb="Delete queue" action=${remove}>
        <p>This deletes the queue's settings. A later job or worker creates the queue again, with default settings.</p>
      <//>
    `);
  return html`<${Button} needs="operate" refusal=${inUse && `Only an unused queue can be deleted. This one ${inUse}.`} onClick=${ask}>Delete…<//>`;
}

function body(queue, history) {
  const notices = [queue.pause && pauseText(queue.pause), ...queue.trouble.map((code) => ADVICE[code]), ...(queue.warnings ?? [])];
  return html`
    ${notices.map((text) => text && html`<p class="notice warn">${text}</p>`)}
    <${Facts} look="figures" of=${Object.fromEntries(Object.entries(FIGURES).map(([title, figure]) => [title, figure(queue)]))} />
    ${history && html`<${Charts} history=${history} />`}
    <${Card} title="Settings"><${Settings} ...${queue} /><//>
  `;
}

const isDuration = (key) => key.endsWith("_s") && !key.endsWith("_per_s");

function valueOf(key, text) {
  if (isDuration(key)) return parseDuration(text, key);
  if (text === "true" || text === "false") return text === "true";
  return text === "" ? null : Number(text);
}

function parseRewrites(text) {
  try {
    return text.trim() ? JSON.parse(text) : null;
  } catch (error) {
    throw Object.assign(error, { title: "The callback rewrites are not valid JSON" });
  }
}

const RETRY_FIELDS = ["max_attempts", "for_s", "initial_backoff_s", "max_backoff_s"];

function Settings({ name, settings }) {
  // Only what was edited is sent, so that a change which somebody else has made meanwhile stays.
  const [save, error] = useAction(async (texts) => {
    const changes = {};
    for (const [key, text] of Object.entries(texts)) {
      const part = key in settings.weights ? "weights" : RETRY_FIELDS.includes(key) ? "retry" : null;
      const value = key === "callback_rewrites" ? parseRewrites(text) : valueOf(key, text);
      const shown = (part ? settings[part] : settings)?.[key];
      if (JSON.stringify(value ?? false) === JSON.stringify(shown ?? false)) continue;
      if (part) changes[part] = { ...changes[part], [key]: value };
      else changes[key] = value;
    }
    await send("PATCH", `queues/${name}`, changes);
    return `Saved the settings of ${name}.`;
  });
  function field(label, key, { value = settings[key], ...rest }) {
    const input = isDuration(key) ? { value: durationInput(value) } : { value, type: "number", step: "any" };
    return html`<${Field} label=${label} name=${key} ...${input} ...${rest} />`;
  }
  function declaredField({ name: key, title, options, placeholder, nullable, ...declared }) {
    const value = settings[key]; // undefined until the cluster has switched to the setting's data format
    const words = declared.hint ?? (declared.duration && "such as 90s, 12h or 30d");
    const hint = words ? `${key}, ${words}` : key;
    if (options) return html`<${Field} label=${title} name=${key} hint=${hint} value=${String(value ?? false)} options=${options} />`;
    return field(title, key, { hint, placeholder, required: !nullable && value !== undefined });
  }
  const retryField = (label, key, usual) =>
    field(label, key, { value: settings.retry?.[key], hint: `retry.${key}, for jobs without a policy`, placeholder: usual });
  return html`
    <form class="stack" onSubmit=${submitting(save)}>
      <div class="fields three">
        ${FIELDS.map(declaredField)}
        ${retryField("Attempts", "max_attempts", "6")}
        ${retryField("Or retry for", "for_s", "A period, such as 12h")}
        ${retryField("First backoff", "initial_backoff_s", "10s")}
        ${retryField("Longest backoff", "max_backoff_s", "10m")}
        ${Object.entries(settings.weights).map(([priority, value]) => field(`Weight of ${priority}`, priority, { value, required: true }))}
      </div>
      <${Field}
        label="Callback rewrites"
        name="callback_rewrites"
        rows="3"
        hint="callback_rewrites, as JSON; they also apply to jobs that are already waiting"
        placeholder=${'[{"from": "https://old.example.com/v1", "to": "https://new.example.com/v2"}]'}
        value=${JSON.stringify(settings.callback_rewrites)}
      />
      <${Problem} error=${error} />
      <div><${Button} needs="operate" type="submit" class="primary">Save settings<//></div>
    </form>
  `;
}
