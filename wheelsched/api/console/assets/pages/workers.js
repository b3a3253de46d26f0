// The workers that were seen recently.

import { href, pick, state, usePoll } from "../api.js";
import { NONE, number, relative, secondsBetween, sum } from "../format.js";
import { Badge, Empty, LoadedFromLeaders, Page, Pager, QueueLink, Table, Time, html } from "../parts.js";

const QUEUES_SHOWN = 8;
// An idle worker starts a new long poll at least once a minute.
const SILENT_AFTER_S = 90;

/** With `isPartial`, the list covers only some queues, so a worker's slots may be in use elsewhere. */
const columns = (isPartial) => [
  { title: "Worker", look: "long names", cell: ({ worker }) => html`<strong>${worker}</strong>` },
  { title: "State", cell: (worker) => condition(worker, isPartial) },
  { title: "Running", look: "number", cell: (worker) => (worker.is_stopped ? NONE : isPartial ? number(worker.running) : usage([worker])) },
  {
    title: "Last seen",
    look: "tight long",
    cell: ({ last_seen_at: at }) => html`<${Time} at=${at} /> <span class="muted">(${relative(at)})</span>`,
  },
  { title: "Queues", look: "rest", cell: queueLinks },
];

export const isPresent = ({ running, last_seen_at, is_stopped, is_polling = true }) =>
  running > 0 || (!is_stopped && is_polling && secondsBetween(last_seen_at, state.now) <= SILENT_AFTER_S);

/** Returns the running jobs of these workers, and their slots if all have reported them, as in "1 of 6". */
export function usage(workers) {
  const total = (name) => number(sum(workers.map((worker) => worker[name])));
  return workers.every(({ slots }) => slots) ? `${total("running")} of ${total("slots")}` : total("running");
}

function condition(worker, isPartial) {
  const { running, slots, is_stopped } = worker;
  if (is_stopped) return html`<${Badge}>stopped<//>`;
  if (running) return html`<${Badge} tone="busy">${slots && running >= slots ? "full" : "working"}<//>`;
  if (!isPresent(worker)) return html`<${Badge} tone="warn">not polling<//>`;
  return html`<${Badge} tone="good">${isPartial ? "polling" : "idle"}<//>`;
}

function queueLinks({ queues }) {
  const more = queues.length - QUEUES_SHOWN;
  const links = queues.slice(0, QUEUES_SHOWN).map((name, index) => html`${index > 0 && ", "}<${QueueLink} name=${name} />`);
  return [links, more > 0 && ` and ${number(more)} more`];
}

export default function Workers({ query }) {
  const poll = usePoll((get) => get("workers", { ...pick(query, "queue", "cursor"), limit: 100 }), 5);
  const queue = query.get("queue");
  const actions = html`
    ${queue && html`<a href=${href("workers")}>All workers</a>`}
    <a class="button" href=${href("jobs", { queue, status: "RUNNING" })}>View running jobs</a>
  `;
  const isPartial = Boolean(queue || state.session.queues);
  const uncounted = isPartial ? " Their jobs in other queues are not counted." : "";
  const note = `Named workers that asked for jobs${queue ? ` of ${queue}` : ""} in the last 10 minutes, or are running one.${uncounted}`;
  return html`
    <${Page} title="Workers" note=${note} actions=${actions}>
      <${LoadedFromLeaders} what="workers" poll=${poll}>${(page) => list(page, isPartial)}<//>
    <//>
  `;
}

function list({ workers, next_cursor }, isPartial) {
  const none = html`
    <${Empty} title="No workers seen" command="wheelsched worker shop.tasks:app">A worker appears here when it first asks for jobs.<//>
  `;
  const table = workers.length ? html`<${Table} label="Workers" columns=${columns(isPartial)} rows=${workers} rowKey="worker" />` : none;
  return html`${table}<${Pager} next=${next_cursor} />`;
}
