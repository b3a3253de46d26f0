// One queue: how it stands, its last hour, what helps, and its settings.

import { href, mayOpen, usePoll } from "../api.js";
import { Charts } from "../charts.js";
import { EnqueueButton } from "../enqueue.js";
import { Card, Facts, Loaded, Page, html } from "../parts.js";
import { PauseButton, pauseText } from "../pause.js";
import { DeleteQueueButton, QueueSettings } from "../queue-actions.js";
import { FIGURES, badges, useWorkers, workers } from "./queues.js";

const ADVICE = {
  "no-worker": "Jobs are queued, but no worker is polling. If jobs are running, the workers may all be busy. Otherwise, start one.",
  "at-cap": "Jobs are waiting on a concurrency or rate limit. Raise it below if the services they call can take the load.",
  "key-blocked": "Jobs are waiting behind a job that holds their key. The overview links to it.",
  undecodable: "Workers are snoozing jobs that they cannot decode. Give them the codec and all its keys.",
  "payload-unavailable": "Jobs are waiting, because their payloads cannot be downloaded. Restore access to the blob store.",
  dying: "Jobs have died in the last 15 minutes. See the dead letters for the errors.",
};

/** Says what a queue's backlog waits for. A failing host is named even before its callbacks are late. */
function backlogAdvice({ late_for, failing_target }) {
  const targets = mayOpen("callbacks") && html`<a href=${href("callbacks", failing_target && { state: "unhealthy" })}>View callback targets →</a>`;
  return [
    late_for === "workers" && "Workers are polling, but cannot keep up. Add more.",
    failing_target && html`Callbacks to <code>${failing_target}</code> are failing, so its jobs wait for it to recover. ${targets}`,
    late_for === "targets" && !failing_target && html`The hosts that these jobs call cannot keep up. More workers would not help. ${targets}`,
  ];
}

export default function Queue({ name }) {
  const poll = usePoll((get) => get(`queues/${name}`), 2);
  const queue = poll.data;
  const history = usePoll((get) => get(`queues/${name}/history`), 5).data;
  const present = useWorkers();
  const isForbidden = poll.error?.status === 403;
  const actions = html`
    <a class="button" href=${href("jobs", { queue: name })}>View jobs</a>
    <a class="button" href=${href("tasks", { queue: name })}>View tasks</a>
    <a class="button" href=${href("workers", { queue: name })}>View workers</a>
    <a class="button" href=${href("dead-letters", { queue: name })}>View dead letters</a>
    <${EnqueueButton} queue=${name} />
    ${queue && html`<${PauseButton} kind="queue" of=${queue} /><${DeleteQueueButton} queue=${queue} />`}
  `;
  return html`
    <${Page} title=${name} heading=${queue && [name, badges(queue)]} note=${queue && ["Workers: ", workers(queue, present)]} actions=${!isForbidden && actions}>
      <${Loaded} poll=${poll}>${() => body(queue, history)}<//>
    <//>
  `;
}

function body(queue, history) {
  const advice = queue.trouble.map((code) => ADVICE[code]);
  const notices = [queue.pause && pauseText(queue.pause), ...backlogAdvice(queue), ...advice, ...(queue.warnings ?? [])];
  return html`
    ${notices.map((text) => text && html`<p class="notice warn">${text}</p>`)}
    <${Facts} look="figures" of=${Object.fromEntries(Object.entries(FIGURES).map(([title, figure]) => [title, figure(queue)]))} />
    ${history && html`<${Charts} history=${history} />`}
    <${Card} title="Settings"><${QueueSettings} queue=${queue} /><//>
  `;
}
