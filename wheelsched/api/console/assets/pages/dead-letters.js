// Jobs that failed for good, grouped by task and error.

import { href, pick, usePoll } from "../api.js";
import { BulkButton } from "../bulk.js";
import { NONE, count, number } from "../format.js";
import { Empty, JobLink, Loaded, Page, QueueLink, Table, TaskLink, Time, html } from "../parts.js";
import { QueueFilter } from "./queues.js";

const GROUPS_SHOWN = 200;
const SAMPLE_JOBS = 1000;

const TASK_COLUMN = { title: "Task", look: "names", cell: ({ task, queue }) => (task ? html`<${TaskLink} name=${task} queue=${queue} />` : NONE) };
const COLUMNS = [
  { title: "Queue", cell: ({ queue }) => html`<${QueueLink} name=${queue} />` },
  { title: "Error", look: "rest", cell: cause },
  { title: "Jobs", look: "number", cell: linkToJobs },
  { title: "First", cell: ({ first_at }) => html`<${Time} at=${first_at} />` },
  { title: "Last", cell: ({ last_at }) => html`<${Time} at=${last_at} />` },
  { title: "Example", cell: ({ job_id }) => html`<${JobLink} id=${job_id} />` },
  { title: "Actions", look: "actions", cell: actions },
];

function cause({ error, source }) {
  return html`${error ? html`<code>${error}</code>` : "none given, or the queue is private"}${source && html`<p class="muted">${source}</p>`}`;
}

function linkToJobs({ queue, error_group, jobs }) {
  return html`<a href=${href("jobs", { queue, status: "DEAD", error_group })} title="List these jobs"><strong>${number(jobs)}</strong></a>`;
}

function actions({ queue, task, source, error_group, error }) {
  const what = [`queue ${queue}`, task && `task ${task}`, source, error ? `error “${error}”` : "one group"].filter(Boolean).join(", ");
  const props = { selection: { filter: { queue, error_group } }, what };
  return html`<${BulkButton} class="small" verb="redrive" ...${props} /> <${BulkButton} class="small" verb="discard" ...${props} />`;
}

export default function DeadLetters({ query }) {
  // A sample is shown until the full count arrives, so the page opens equally fast however many jobs have died.
  const sample = usePoll((get) => get("dead-letters", { ...pick(query, "queue"), sample: SAMPLE_JOBS }), 0, { once: true });
  const full = usePoll((get) => get("dead-letters", pick(query, "queue")), 5);
  const poll = full.data || full.error ? full : sample;
  const { jobs, is_exact } = poll.data ?? {};
  const note = jobs > 0 && `${is_exact ? "" : "The newest "}${count(jobs, "job")} that failed permanently, grouped by task and error.`;
  return html`<${Page} title="Dead letters" note=${note} actions=${html`<${QueueFilter} />`}><${Loaded} poll=${poll}>${list}<//><//>`;
}

function list({ groups }) {
  if (!groups.length) {
    return html`<${Empty} title="No dead letters">A job that uses up its attempts, or fails fatally, waits here to be run again.<//>`;
  }
  const columns = groups.some(({ task }) => task) ? [TASK_COLUMN, ...COLUMNS] : COLUMNS;
  const more = groups.length - GROUPS_SHOWN;
  return html`
    <${Table} label="Dead letters" columns=${columns} rows=${groups.slice(0, GROUPS_SHOWN)} rowKey="error_group" />
    <small>
      # stands for any number, and … for any text that has no row of its own. A flow is left out if its dead task is listed. Groups are
      recounted every 10 seconds.
    </small>
    ${more > 0 && html`<p class="muted">And ${count(more, "smaller group")}: choose a queue.</p>`}
  `;
}
