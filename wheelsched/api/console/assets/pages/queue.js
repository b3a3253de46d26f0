// One queue: how it stands, its last hour, what helps, and its settings.

import { href, openDialog, send, usePoll } from "../api.js";
import { Charts } from "../charts.js";
import { Confirm, PauseButton, pauseText, useAction } from "../dialogs.js";
import { count, duration, sum } from "../format.js";
import { Button, Card, Facts, Field, Loaded, Page, Problem, html, submitting } from "../parts.js";
import { FIGURES, badges, workers } from "./queues.js";

const ADVICE = {
  "no-worker": "Jobs are queued, but no worker is polling. Start one, or find out why they stopped.",
  late: "Workers are polling, but cannot keep up. Add more.",
  "at-cap": "Jobs are waiting on a concurrency or rate limit. Raise it below if the services they call can take the load.",
  dying: "Jobs have died in the last 15 minutes. See the dead letters for the errors.",
};

export default function Queue({ name }) {
  const poll = usePoll((get) => get(`queues/${name}`), 2);
  const queue = poll.data;
  const history = usePoll((get) => get(`queues/${name}/history`), 5).data;
  const actions = html`
    <a class="button" href=${href("jobs", { queue: name })}>View jobs</a>
    <a class="button" href=${href("dead-letters", { queue: name })}>View dead letters</a>
    ${queue && html`<${PauseButton} kind="queue" of=${queue} /><${DeleteButton} ...${queue} />`}
  `;
  return html`
    <${Page} title=${name} heading=${queue && [name, badges(queue)]} note=${queue && ["Workers: ", workers(queue)]} actions=${actions}>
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
  const notices = [queue.pause && pauseText(queue.pause), ...queue.trouble.map((code) => ADVICE[code])];
  return html`
    ${notices.map((text) => text && html`<p class="notice warn">${text}</p>`)}
    <${Facts} look="figures" of=${Object.fromEntries(Object.entries(FIGURES).map(([title, figure]) => [title, figure(queue)]))} />
    ${history && html`<${Charts} history=${history} />`}
    <${Card} title="Settings"><${Settings} ...${queue} /><//>
  `;
}

function Settings({ name, settings }) {
  const [save, error] = useAction(async ({ privacy, ...texts }) => {
    const numbers = Object.fromEntries(Object.entries(texts).map(([key, text]) => [key, text === "" ? null : Number(text)]));
    const { critical, default: normal, bulk, max_attempts, initial_backoff_s, max_backoff_s, ...rest } = numbers;
    const retry = Object.entries({ max_attempts, initial_backoff_s, max_backoff_s }).filter(([, value]) => value !== null);
    const wanted = {
      ...settings,
      ...rest,
      weights: { critical, default: normal, bulk },
      private: privacy === "true",
      retry: retry.length ? Object.fromEntries(retry) : null,
    };
    // An omitted setting has its default. During a rolling upgrade, an older node would reject a new one even as null.
    await send("PUT", `queues/${name}`, Object.fromEntries(Object.entries(wanted).filter(([, value]) => value !== null)));
    return `Saved the settings of ${name}.`;
  });
  const kept = duration(settings.retention_s);
  const field = (label, key, rest) =>
    html`<${Field} label=${label} name=${key} value=${settings[key]} type="number" step="any" ...${rest} />`;
  const retryField = (label, key, usual) =>
    field(label, key, { value: settings.retry?.[key], hint: `retry.${key}, for jobs without a policy`, placeholder: usual });
  return html`
    <form class="stack" onSubmit=${submitting(save)}>
      <div class="fields three">
        ${field("Running at once", "max_concurrency", { hint: "max_concurrency, in the whole cluster", placeholder: "No limit" })}
        ${field("Running at once per job key", "max_concurrency_per_key", { hint: "max_concurrency_per_key", placeholder: "No limit" })}
        ${field("Starts per second", "rate_per_s", { hint: "rate_per_s", placeholder: "No limit" })}
        ${field("Starts at once", "rate_burst", { hint: "rate_burst, 1 spaces starts evenly", placeholder: "One second's worth" })}
        ${field("Lease, seconds", "lease_s", { hint: "lease_s, unless the worker sets its own", required: true })}
        ${field("Late after, seconds", "late_after_s", { hint: "late_after_s, when waiting counts as a problem", required: true })}
        ${field("Keep finished jobs, seconds", "retention_s", { hint: `retention_s, now ${kept}`, required: true })}
        ${retryField("Attempts", "max_attempts", "6")}
        ${retryField("First backoff, seconds", "initial_backoff_s", "10")}
        ${retryField("Longest backoff, seconds", "max_backoff_s", "600")}
        <${Field} label="Payloads, results and errors" name="privacy" hint="private" value=${String(settings.private)}
          options=${{ false: "Visible to read-only tokens", true: "Visible only with the operate scope" }} />
        ${Object.entries(settings.weights).map(([priority, value]) => field(`Weight of ${priority}`, priority, { value, required: true }))}
      </div>
      <${Problem} error=${error} />
      <div><${Button} needs="operate" type="submit" class="primary">Save settings<//></div>
    </form>
  `;
}
