// All queues, the worst first.

import { useState } from "../vendor/hooks.js";
import { get, href, pick, state, usePoll } from "../api.js";
import { PauseButton, pauseText } from "../pause.js";
import { count, duration, number, spaced, sum } from "../format.js";
import { MaintenanceButtons } from "../maintenance.js";
import { Badge, Empty, Filter, Loaded, Page, Pager, QueueLink, Table, Time, html } from "../parts.js";
import { problemTone } from "../problems.js";
import { isPresent, usage } from "./workers.js";

/** What is told of a queue, here in columns and on its own page in large. */
export const FIGURES = {
  Queued: (queue) => bound(queue, "≥", jobsIn(queue, "QUEUED")),
  "Longest wait": (queue) => duration(queue.oldest_ready_age_s),
  "99% start within": (queue) => duration(queue.lateness.p99_s),
  Running: ({ running, settings }) => number(running) + (settings.max_concurrency ? ` of ${number(settings.max_concurrency)}` : ""),
  "Starts/s": (queue) => number(queue.starts_per_s),
  "Empty in": (queue) => duration(queue.empty_in_s || null),
  Scheduled: (queue) => bound(queue, "≤", jobsIn(queue, "SCHEDULED", "RETRYING")),
  Dead: (queue) => jobsIn(queue, "DEAD"),
};

/** Marks a count as a bound while the queue's backlog is being loaded. */
const bound = ({ is_loading }, sign, jobs) => (is_loading ? html`${sign} ${jobs}` : jobs);

function jobsIn({ name, depth }, ...status) {
  const jobs = sum(status.flatMap((one) => Object.values(depth[one] ?? {})));
  return jobs ? html`<a href=${href("jobs", { queue: name, status })}>${number(jobs)}</a>` : "0";
}

/** Polls the workers that are present. Returns an empty list if sums would be wrong, as for too many workers or a token of some queues. */
export function useWorkers() {
  const { data } = usePoll((get) => get("workers", { limit: 1000 }), 5);
  return data && !data.next_cursor && !state.session.queues ? data.workers.filter(isPresent) : [];
}

/** Describes a queue's workers. Their slots are shared with the other queues that they serve. */
export function workers({ name, waiting_workers, last_claim_at, trouble }, present) {
  const serving = present.filter(({ queues }) => queues.includes(name));
  if (serving.length && serving.every(({ slots }) => slots) && !trouble.includes("no-worker")) return `${usage(serving)} slots in use`;
  if (waiting_workers) return count(waiting_workers, "polling", "polling");
  if (!last_claim_at) return "none seen";
  return html`${trouble.includes("no-worker") ? "none since" : "last polled"} <${Time} at=${last_claim_at} />`;
}

export function badges({ trouble, paused, is_loading }) {
  const codes = [...new Set(paused ? ["paused", ...trouble] : trouble)];
  const shown = codes.map((code) => html` <${Badge} tone=${problemTone(code)}>${spaced(code)}<//>`);
  return is_loading ? [...shown, html` <${Badge} tone="warn">loading backlog<//>`] : shown;
}

const title = (queue) =>
  html`<${QueueLink} name=${queue.name} />${badges(queue)}${queue.pause && html`<small>${pauseText(queue.pause)}</small>`}`;

const columns = (present) => [
  { title: "Queue", look: "long", cell: title },
  ...Object.entries(FIGURES).map(([title, cell]) => ({ title, look: "number", cell })),
  { title: "Workers", look: "tight", cell: (queue) => workers(queue, present) },
  { title: "Actions", look: "actions", cell: (queue) => html`<${PauseButton} kind="queue" look="small" of=${queue} />` },
];

export default function Queues({ query }) {
  const poll = usePoll(
    (get) => get("queues", { ...pick(query, "prefix", "cursor"), order: query.get("order") ?? "trouble", limit: 50 }),
    2,
  );
  const present = useWorkers();
  const filters = html`
    <${Filter} label="Name starts with" name="prefix" />
    <${Filter} label="Order" name="order" options=${{ "": "Problems first", name: "By name" }} />
    <${MaintenanceButtons} />
  `;
  return html`<${Page} title="Queues" actions=${filters}><${Loaded} poll=${poll}>${(page) => list(page, present)}<//><//>`;
}

function list({ queues, next_cursor }, present) {
  if (!queues.length) {
    const command = "wheelsched jobs create mail";
    return html`<${Empty} title="No queues found" command=${command}>A queue is created by its first job, claim or setting.<//>`;
  }
  return html`<${Table} label="Queues" columns=${columns(present)} rows=${queues} rowKey="name" /><${Pager} next=${next_cursor} />`;
}

/** The filter by queue of other pages. It suggests names where it can get them, and works without. */
export function QueueFilter() {
  const [queues, setQueues] = useState([]);
  const suggest = ({ target }) =>
    get("queues", { prefix: target.value, limit: 20 }).then(
      (page) => setQueues(page.queues),
      () => {},
    );
  return html`
    <${Filter} label="Queue" name="queue" placeholder="Any" list="queue-names" onFocus=${suggest} onInput=${suggest} />
    <datalist id="queue-names">${queues.map(({ name }) => html`<option value=${name} />`)}</datalist>
  `;
}
