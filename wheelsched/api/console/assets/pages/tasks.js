// Each task's attempts in the last hour. A job's task is the value of its `task` label.

import { href, pick, usePoll } from "../api.js";
import { EnqueueButton } from "../enqueue.js";
import { NONE, countedPeriod, duration, number, relative } from "../format.js";
import { Empty, Filter, LoadedFromLeaders, Page, Pager, QueueLink, Table, TaskLink, html } from "../parts.js";
import { QueueFilter } from "./queues.js";

// The node lists tasks by name, so the other orders apply within a page. This size holds all that one node tracks for a tenant.
const PAGE_SIZE = 1000;
const attempts = ({ succeeded, failed }) => succeeded + failed;
const ORDERS = {
  "": { title: "Most failures", weight: (task) => task.failed + (task.retried ?? 0) },
  attempts: { title: "Most attempts", weight: attempts },
  duration: { title: "Slowest", weight: (task) => task.duration?.p95_s ?? -1 },
  time: { title: "Most time in total", weight: (task) => attempts(task) * (task.duration?.mean_s ?? 0) },
  name: { title: "By queue and name", weight: () => 0 },
};

const COLUMNS = [
  { title: "Task", look: "rest", cell: ({ task, queue }) => (task ? html`<${TaskLink} name=${task} queue=${queue} />` : "All other tasks") },
  { title: "Queue", cell: ({ queue }) => html`<${QueueLink} name=${queue} />` },
  { title: "Running", look: "number", cell: (task) => jobs(task, task.running, "RUNNING") },
  { title: "Succeeded", look: "number", cell: ({ succeeded }) => number(succeeded) },
  { title: "Failed", look: "number", cell: failures },
  { title: "Died", look: "number", cell: (task) => jobs(task, task.dead, "DEAD") },
  { title: "Median", look: "number", cell: (task) => duration(task.duration?.p50_s) },
  { title: "95% within", look: "number", cell: (task) => duration(task.duration?.p95_s) },
  { title: "Longest", look: "number", cell: (task) => duration(task.duration?.max_s) },
  { title: "Last ended", look: "tight", cell: ({ last_ended_at: at }) => (at ? relative(at) : NONE) },
];

// Celery retries a task with a new job, so the job of the failed try counts as succeeded.
const RETRIED_COLUMN = {
  title: "Retried by Celery",
  look: "number",
  cell: ({ retried }) => (retried ? html`<span class="toned warn">${number(retried)}</span>` : "0"),
};

const jobs = ({ queue, task }, value, status) => (value ? html`<a href=${href("jobs", { queue, task, status })}>${number(value)}</a>` : "0");

function failures(task) {
  return task.failed ? html`<span class="toned bad">${number(task.failed)} (${number((100 * task.failed) / attempts(task))}%)</span>` : "0";
}

export default function Tasks({ query }) {
  const poll = usePoll((get) => get("tasks", { ...pick(query, "queue", "cursor"), limit: PAGE_SIZE }), 10);
  const orders = Object.fromEntries(Object.entries(ORDERS).map(([key, { title }]) => [key, title]));
  const actions = html`
    <${QueueFilter} /><${Filter} label="Order" name="order" options=${orders} /><${EnqueueButton} queue=${query.get("queue")} />
  `;
  const { weight } = Object.hasOwn(ORDERS, query.get("order")) ? ORDERS[query.get("order")] : ORDERS[""];
  const note = poll.data && `Attempts ${countedPeriod(poll.data.counted_since)}, and how long they took.`;
  return html`
    <${Page} title="Tasks" note=${note} actions=${actions}>
      <${LoadedFromLeaders} what="attempts" poll=${poll}>${(page) => list(page, weight)}<//>
    <//>
  `;
}

function list({ tasks, counted_since, next_cursor }, weight) {
  if (!tasks.length) {
    return html`
      <${Empty} title="No task has succeeded or failed ${countedPeriod(counted_since)}" command="wheelsched jobs create mail --label task=welcome">
        A job's task is the value of its task label, which the SDKs set for functions and named handlers. Earlier and waiting
        jobs are under <a href=${href("jobs")}>Jobs</a>.
      <//>
    `;
  }
  const rows = tasks.map((task) => ({ ...task, key: `${task.queue} ${task.task}` })).sort((one, other) => weight(other) - weight(one));
  const columns = tasks.some(({ retried }) => retried) ? COLUMNS.toSpliced(4, 0, RETRIED_COLUMN) : COLUMNS;
  return html`<${Table} label="Tasks" columns=${columns} rows=${rows} rowKey="key" /><${Pager} next=${next_cursor} />`;
}
