// Jobs by status and by the filters of GET /v1/jobs, and what can be done to many at once.

import { useEffect, useState } from "../vendor/hooks.js";
import { href, hrefWith, isUncounted, pick, state, usePoll } from "../api.js";
import { BulkButton, VERBS } from "../bulk.js";
import { EnqueueButton } from "../enqueue.js";
import { NONE, number, relative, sum, time } from "../format.js";
import { details } from "../job-details.js";
import { SearchExtent, SearchOffers, TaskFilter, areUnfinished, isSearch, recentDays, withStatuses } from "../job-search.js";
import { Empty, Filter, JobLink, Loaded, Page, Pager, QueueLink, Status, Table, TaskLink, Time, html } from "../parts.js";
import { attemptsUsed } from "../policy.js";
import { QueueFilter } from "./queues.js";

const PAGE_SIZE = 50;
const CALLS_MAX = 20;
const SEARCH_CALLS_MAX = 5;
// The node counts jobs by queue and status, but not by these filters.
const UNCOUNTED = ["task", "label", "schedule", "job_key", "parent", "payload", "error", "error_group", "from", "to"];
const FILTERS = ["queue", "status", ...UNCOUNTED];
// `total` is the tab's name in the overview's counts.
const TABS = [
  { title: "Scheduled", statuses: ["SCHEDULED"], total: "scheduled" },
  { title: "Queued", statuses: ["QUEUED"], total: "ready" },
  { title: "Running", statuses: ["RUNNING", "CANCEL_REQUESTED"], total: "running" },
  { title: "Retrying", statuses: ["RETRYING"], total: "retrying" },
  { title: "Succeeded", statuses: ["SUCCEEDED"], total: "succeeded" },
  { title: "Dead", statuses: ["DEAD"], total: "dead" },
  { title: "Cancelled", statuses: ["CANCELLED"], total: "cancelled" },
  { title: "Skipped", statuses: ["SKIPPED"], total: "skipped" },
];
// This tab overlaps three of the others, so that one bulk action can take a backlog and spare the running jobs.
const WAITING = { title: "Waiting", statuses: ["SCHEDULED", "QUEUED", "RETRYING"] };
const ORDERS = { activity: "Recent activity", near: "Just due, then upcoming", desc: "Latest due first", asc: "Earliest due first" };

const TASK_COLUMN = {
  title: "Task",
  look: "names",
  cell: ({ labels: { task }, queue }) => (task ? html`<${TaskLink} name=${task} queue=${queue} />` : NONE),
};

/** Returns the columns of a list of these jobs. It has one for the task if any job has a task. */
export const jobColumns = (jobs) => (jobs.some(({ labels }) => labels.task) ? JOB_COLUMNS.toSpliced(1, 0, TASK_COLUMN) : JOB_COLUMNS);

const JOB_COLUMNS = [
  { title: "Job", cell: (job) => html`<${JobLink} id=${job.job_id} />` },
  { title: "Queue", cell: (job) => html`<${QueueLink} name=${job.queue} />` },
  { title: "Status", cell: (job) => html`<${Status} of=${job.status} />` },
  { title: "Attempt", look: "tight", cell: (job) => (job.attempt ? attemptsUsed(job) : NONE) },
  { title: "When", look: "tight long", cell: when },
  { title: "Details", look: "rest", cell: details },
];

/** Returns whether a job is a parent whose due time is not known yet. */
export const waitsForChildren = ({ status, close_by, children }) => status === "SCHEDULED" && Boolean(close_by || children?.unfinished);

function when(job) {
  if (waitsForChildren(job)) return "after its children";
  const { status, fire_at, next_attempt_at, started_at, finished_at } = job;
  const unfinished = { RETRYING: [job.waiting_for ? "waits until" : "next", next_attempt_at], RUNNING: ["started", started_at ?? fire_at] }[status] ?? ["due", fire_at];
  const [word, at] = finished_at ? ["ended", finished_at] : unfinished;
  return html`${word} <${Time} at=${at} /> <span class="muted">(${relative(at)})</span>`;
}

export default function Jobs({ query }) {
  const [selected, select] = useSelection();
  const filters = [...query].filter(([name, value]) => FILTERS.includes(name) && value);
  // Listing by activity has no index for filters, so it could miss the jobs of a quiet queue.
  const order = query.get("parent") ? "asc" : (query.get("order") ?? (filters.length ? "near" : "activity"));
  // A list that took many calls is repeated that much less often, and a search by payload or error is not repeated.
  const poll = usePoll(
    (get) => load(get, query, order),
    ({ calls }) => 5 * calls,
    { hold: selected.length > 0, once: isSearch(query) },
  );

  function list({ jobs, next, isByActivity, search }) {
    const extent = search && html`<${SearchExtent} query=${query} order=${order} reached=${search.reached} next=${next} found=${jobs.length} />`;
    if (extent && !jobs.length) return extent;
    const older =
      isByActivity &&
      !next &&
      html`<small>Older jobs, whose events have expired, are listed <a href=${hrefWith({ order: "near" })}>by due time</a>.</small>`;
    if (!jobs.length)
      return html`<${NoJobs} query=${query} isFiltered=${filters.length > 0} goesOn=${next} />${older}<${Pager} next=${next} />`;
    return html`
      ${extent}
      <${Table} label="Jobs" columns=${[checkboxes(jobs, selected, select), ...jobColumns(jobs)]} rows=${jobs} rowKey="job_id" />
      ${older}<${Pager} next=${next} />
    `;
  }

  // The bar stays while another list loads, so that a button that is pressed straight after typing a filter is still there.
  const hasBar = poll.data ? poll.data.jobs.length > 0 : !poll.error;
  const fresh = poll.newest?.jobs.filter((job) => !poll.data?.jobs.some(({ job_id }) => job_id === job.job_id)).length;
  const actions = html`
    ${filters.length > 0 && html`<a href=${href("jobs")}>Clear filters</a>`}
    <${EnqueueButton} queue=${query.get("queue")} task=${query.get("task")} />
  `;
  const ofParent = query.get("parent") && html`The children of <${JobLink} id=${query.get("parent")} />, in order of creation.`;
  const note = ofParent || (query.get("error_group") && "The jobs of one group of dead letters.");
  return html`
    <${Page} title="Jobs" note=${note} actions=${actions}>
      <${Tabs} query=${query} />
      <${Filters} query=${query} order=${order} />
      ${query.get("for") && html`<${SearchOffers} text=${query.get("for")} />`}
      ${hasBar && html`<${BulkBar} filters=${filters} selected=${selected} fresh=${fresh} clear=${() => select([])} />`}
      <${Loaded} poll=${poll}>${list}<//>
    <//>
  `;
}

function Filters({ query, order }) {
  // On a phone, the fields that are used less would push the list off the screen.
  const [isOpen, setOpen] = useState(false);
  const showsAll = isOpen || UNCOUNTED.some((name) => query.get(name));
  const isNarrow = areUnfinished(query.getAll("status")) || ["from", "to", "parent", "error_group"].some((name) => query.get(name));
  const period = () => !isSearch(query) && !isNarrow && recentDays();
  return html`
    <div class=${showsAll ? "filters" : "filters folded"}>
      <${QueueFilter} />
      ${!query.get("parent") && html`<${Filter} label="Order" name="order" value=${order} options=${ORDERS} />`}
      <${TaskFilter} queue=${query.get("queue")} />
      <${Filter} label="Payload has" name="payload" placeholder="Whole words, such as 4711" maxlength="200" also=${period} />
      <${Filter} label="Error contains" name="error" placeholder="Any text" maxlength="200" also=${period} />
      <${Filter} label="Label" name="label" placeholder="name:value" />
      <${Filter} label="Schedule" name="schedule" placeholder="Any" />
      <${Filter} label="Job key" name="job_key" placeholder="In a queue" />
      <${Filter} label="Due from" name="from" type="datetime-local" />
      <${Filter} label="Due before" name="to" type="datetime-local" />
      ${!showsAll && html`<button class="small" onClick=${() => setOpen(true)}>More filters</button>`}
    </div>
  `;
}

function Tabs({ query }) {
  const { data, error } = usePoll((get) => loadCounts(get, query), 5);
  const counts = error ? null : data;
  const chosen = query.getAll("status");
  const showsWaiting = chosen.toSorted().join() === WAITING.statuses.toSorted().join();
  const waiting = counts && sum(counts.filter((_, index) => WAITING.statuses.includes(TABS[index].statuses[0])));
  function tab({ title, statuses }, jobs) {
    const isChosen = statuses.length ? statuses.some((status) => chosen.includes(status)) : !chosen.length;
    const isCurrent = title === WAITING.title ? showsWaiting : isChosen && !showsWaiting;
    return html`<a href=${hrefWith(withStatuses(query, statuses))} aria-current=${isCurrent || null}>${title} ${counts && html`<b>${number(jobs)}</b>`}</a>`;
  }
  return html`
    <nav class="tabs" aria-label="Statuses">
      ${tab({ title: "All", statuses: [] }, counts && sum(counts))} ${tab(WAITING, waiting)}
      ${TABS.map((each, index) => tab(each, counts?.[index]))}
    </nav>
  `;
}

/** Returns the number of jobs for each of `TABS`, or null if the filters cannot be counted. */
async function loadCounts(get, query) {
  if (UNCOUNTED.some((name) => query.get(name))) return null;
  if (query.get("queue")) {
    const { depth, is_loading } = await get(`queues/${encodeURIComponent(query.get("queue"))}`);
    return is_loading ? null : TABS.map(({ statuses }) => sum(statuses.flatMap((status) => Object.values(depth[status] ?? {}))));
  }
  const overview = await get("overview");
  const { jobs, finished, is_loading } = overview;
  return is_loading || isUncounted(overview) ? null : TABS.map(({ total }) => jobs[total] ?? finished[total]);
}

async function load(get, query, order) {
  const { task, label, ...others } = pick(query, ...FILTERS);
  const wanted = { ...others, label: [...label, ...task.map((name) => name && `task:${name}`)], view: "preview" };
  const cursor = query.get("cursor");
  if (order === "near") return loadNear(get, wanted, cursor);
  // The first page of an unfiltered list falls back to that order if all events have expired.
  const mayFallBack = order === "activity" && !query.has("order");
  if (mayFallBack && cursor?.includes(".")) return loadNear(get, wanted, cursor);
  const found = await fill(get, { ...wanted, order }, { jobs: [], next: cursor, calls: 0 });
  if (mayFallBack && !cursor && !found.jobs.length && !found.next) return loadNear(get, wanted, null);
  return { ...found, isByActivity: order === "activity" };
}

/**
 * Lists the jobs that are already due, the latest first, and then the upcoming ones, the soonest first. The cursor has the form
 * "order.instant.cursor", where the instant divides the two parts.
 */
async function loadNear(get, wanted, cursor) {
  let [order, nowMs, next] = cursor?.split(".") ?? [];
  if (!cursor) {
    await get("session"); // for the node's current time, which is known to the second
    [order, nowMs] = ["desc", state.now + 1000];
  }
  const now = new Date(Number(nowMs));
  const [[from], [to]] = [wanted.from, wanted.to];
  const found = { jobs: [], next, calls: 0 };
  if (order === "desc") {
    await fill(get, { ...wanted, order, to: to && !(new Date(to) > now) ? to : now.toJSON() }, found);
    if (!found.next) order = "asc";
  }
  const hasRoom = found.jobs.length < PAGE_SIZE;
  if (order === "asc" && hasRoom) await fill(get, { ...wanted, order, from: from && !(new Date(from) < now) ? from : now.toJSON() }, found);
  return { ...found, calls: Math.max(1, found.calls - 1), next: (found.next || !hasRoom) && `${order}.${nowMs}.${found.next ?? ""}` };
}

/** Adds jobs to `found` until it is a full page. Labels and schedules have no index, so the node's page may be short and still go on. */
async function fill(get, wanted, found) {
  let callsMax = CALLS_MAX;
  do {
    const page = await get("jobs", { ...wanted, limit: PAGE_SIZE - found.jobs.length, cursor: found.next });
    found.jobs.push(...page.jobs);
    found.next = page.next_cursor;
    found.search = page.search;
    if (page.search) callsMax = SEARCH_CALLS_MAX;
  } while (++found.calls < callsMax && found.next && found.jobs.length < PAGE_SIZE);
  return found;
}

function NoJobs({ query, isFiltered, goesOn }) {
  if (goesOn)
    return html`<${Empty} title="No match so far">The next page continues the search. Filter by queue, status or time to narrow it.<//>`;
  if (query.get("job_key")) {
    const search = href("search", { for: query.get("job_key"), queue: query.get("queue") });
    return html`<${Empty} title="No unfinished job has this key"><a href=${search}>Search the finished jobs too</a><//>`;
  }
  if (query.has("cursor")) return html`<${Empty} title="No more jobs">The previous page was the last.<//>`;
  if (isFiltered) return html`<${Empty} title="No job matches">Finished jobs are deleted when their retention expires.<//>`;
  return html`<${Empty} title="No jobs yet" command="wheelsched jobs create mail --delay 10s">Jobs of all queues are listed here.<//>`;
}

// --- many at once

/** The selected jobs; none again in another list, and after an action. */
function useSelection() {
  const list = `${location.hash} ${state.revision}`;
  const [selection, setSelection] = useState({});
  useEffect(() => setSelection((before) => (before.list === list ? before : {})), [list]); // or going back would restore it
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
  const inWords = filters.map(([name, value]) => `${name} ${["from", "to"].includes(name) && Date.parse(value) ? time(value) : value}`).join(", ");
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
    <div class=${nothing ? "bulk-bar unused" : "bulk-bar"}>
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
    else if (name === "task") filter.labels = { ...filter.labels, task: value };
    else if (name === "status") filter.status = [...(filter.status ?? []), value];
    else filter[name] = value;
  }
  return filter;
}
