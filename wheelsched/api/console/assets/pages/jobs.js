// Jobs by the filters of GET /v1/jobs, and what can be done to many at once.

import { useState } from "../vendor/hooks.js";
import { href, pick, state, usePoll } from "../api.js";
import { BulkButton, VERBS } from "../bulk.js";
import { NONE, relative } from "../format.js";
import { Empty, Filter, JobLink, Labels, Loaded, Page, Pager, QueueLink, STATUS_TONES, Status, Table, Time, html } from "../parts.js";
import { QueueFilter } from "./queues.js";

const PAGE_SIZE = 50;
const CALLS_MAX = 20;
const FILTERS = ["queue", "status", "label", "schedule", "job_key", "from", "to"];
const STATUSES = { "": "Any", ...Object.fromEntries(Object.keys(STATUS_TONES).map((status) => [status, status])) };

const COLUMNS = [
  { title: "Job", cell: (job) => html`<${JobLink} id=${job.job_id} />` },
  { title: "Queue", cell: (job) => html`<${QueueLink} name=${job.queue} />` },
  { title: "Status", cell: (job) => html`<${Status} of=${job.status} />` },
  {
    title: "Attempt",
    look: "tight",
    cell: (job) => (job.attempt ? `${job.attempt} of ${Math.max(job.attempt, job.retry.max_attempts)}` : NONE),
  },
  { title: "When", look: "tight long", cell: when },
  {
    title: "Error, labels",
    look: "rest",
    cell: (job) => html`${job.error_summary && `${job.error_summary} `}<${Labels} of=${job.labels} />`,
  },
];

function when({ status, fire_at, next_attempt_at, started_at, finished_at }) {
  const unfinished = { RETRYING: ["next", next_attempt_at], RUNNING: ["started", started_at ?? fire_at] }[status] ?? ["due", fire_at];
  const [word, at] = finished_at ? ["ended", finished_at] : unfinished;
  return html`${word} <${Time} at=${at} /> <span class="muted">(${relative(at)})</span>`;
}

export default function Jobs({ query }) {
  const [selected, select] = useSelection();
  // A search that took many calls is repeated that much less often.
  const poll = usePoll(
    (get) => load(get, query),
    ({ calls }) => 5 * calls,
    { hold: selected.length > 0 },
  );
  const filters = [...query].filter(([name, value]) => FILTERS.includes(name) && value);

  function list({ jobs, next }) {
    if (!jobs.length) return html`<${NoJobs} isFiltered=${filters.length > 0} goesOn=${next} /><${Pager} next=${next} />`;
    const fresh = poll.newest.jobs.filter((job) => !jobs.some(({ job_id }) => job_id === job.job_id)).length;
    return html`
      <${BulkBar} filters=${filters} selected=${selected} fresh=${fresh} clear=${() => select([])} />
      <${Table} label="Jobs" columns=${[checkboxes(jobs, selected, select), ...COLUMNS]} rows=${jobs} rowKey="job_id" />
      <${Pager} next=${next} />
    `;
  }

  return html`
    <${Page} title="Jobs" actions=${filters.length > 0 && html`<a href=${href("jobs")}>Clear filters</a>`}>
      <div class="filters">
        <${QueueFilter} />
        <${Filter} label="Status" name="status" options=${STATUSES} />
        <${Filter} label="Label" name="label" placeholder="name:value" />
        <${Filter} label="Schedule" name="schedule" placeholder="Any" />
        <${Filter} label="Job key" name="job_key" placeholder="Needs a queue" />
        <${Filter} label="Due from" name="from" type="datetime-local" />
        <${Filter} label="Due before" name="to" type="datetime-local" />
        <${Filter} label="Order" name="order" options=${{ "": "Newest first", asc: "Oldest first" }} />
      </div>
      <${Loaded} poll=${poll}>${list}<//>
    <//>
  `;
}

/** Labels and schedules have no index: the node's page may be short and still go on. */
async function load(get, query) {
  const wanted = { ...pick(query, ...FILTERS), order: query.get("order") ?? "desc", view: "basic" };
  const found = { jobs: [], next: query.get("cursor"), calls: 0 };
  do {
    const page = await get("jobs", { ...wanted, limit: PAGE_SIZE - found.jobs.length, cursor: found.next });
    found.jobs.push(...page.jobs);
    found.next = page.next_cursor;
  } while (++found.calls < CALLS_MAX && found.next && found.jobs.length < PAGE_SIZE);
  return found;
}

function NoJobs({ isFiltered, goesOn }) {
  if (goesOn) return html`<${Empty} title="No match so far">The next page continues the search. Filter by queue, status or time to narrow it.<//>`;
  if (isFiltered) return html`<${Empty} title="No job matches">Finished jobs are deleted when their queue's retention expires.<//>`;
  return html`<${Empty} title="No jobs yet" command="wheelsched jobs create mail --delay 10s">Jobs of all queues are listed here.<//>`;
}

// --- many at once

/** The selected jobs; none again in another list, and after an action. */
function useSelection() {
  const list = `${location.hash} ${state.revision}`;
  const [selection, setSelection] = useState({});
  return [selection.list === list ? selection.jobs : [], (jobs) => setSelection({ list, jobs })];
}

function checkboxes(jobs, selected, select) {
  function box(label, own) {
    const toggle = ({ target }) => select([...selected.filter((job) => !own.includes(job)), ...(target.checked ? own : [])]);
    return html`<input type="checkbox" aria-label=${label} checked=${own.every((job) => selected.includes(job))} onChange=${toggle} />`;
  }
  const head = html`${box("Select this page", jobs)}<span class="unseen">Select</span>`;
  return { title: "Select", look: "check", head, cell: (job) => box(`Select ${job.job_id.slice(-8)}`, [job]) };
}

function BulkBar({ filters, selected, fresh, clear }) {
  const inWords = filters.map((pair) => pair.join(" ")).join(", ");
  const isByHand = selected.length > 0;
  const selection = isByHand ? { job_ids: selected.map((job) => job.job_id) } : { filter: filterOf(filters) };
  const statuses = isByHand ? selected.map((job) => job.status) : selection.filter.status;
  const nothing = !isByHand && !inWords && "Select jobs, or set a filter, to act on many at once.";
  const scope = nothing || `All that match ${inWords}`;

  function button([verb, { statuses: fitting }]) {
    const misfit = statuses?.every((status) => !fitting.includes(status)) && `Only for jobs that are ${fitting.join(" or ")}.`;
    const what = isByHand ? "those selected" : inWords;
    return html`<${BulkButton} class="small" verb=${verb} selection=${selection} what=${what} refusal=${nothing || misfit} />`;
  }

  return html`
    <div class="bulk-bar">
      <div class="row">
        ${isByHand ? html`<strong>${selected.length} selected</strong>` : html`<p class="muted">${scope}</p>`}
        ${isByHand && html`<button class="small" onClick=${clear}>${inWords ? "or all that match" : "Select none"}</button>`}
        ${fresh > 0 && html`<button class="small" onClick=${clear}>${fresh} new</button>`}
      </div>
      <div class="row">${Object.entries(VERBS).map(button)}</div>
    </div>
  `;
}

function filterOf(filters) {
  const filter = {};
  for (const [name, value] of filters) {
    const [key, ...rest] = value.split(":");
    if (name === "label") filter.labels = { ...filter.labels, [key]: rest.join(":") };
    else if (name === "status") filter.status = [...(filter.status ?? []), value];
    else filter[name] = value;
  }
  return filter;
}
