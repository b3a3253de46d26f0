// One schedule: what ran, what did not and why, and what comes next.

import { dryRun, pick, usePoll } from "../api.js";
import { count, duration, errorText, number, spaced, viewerZone } from "../format.js";
import { Badge, Card, Facts, JobLink, Loaded, Page, Pager, QueueLink, Status, Table, TaskLink, Time, html } from "../parts.js";
import { PauseButton, pauseText } from "../pause.js";
import { retention, retryText, templateRetry, timeoutText, useQueueSettings } from "../policy.js";
import { DeleteScheduleButton, EditScheduleButton } from "../schedule-form.js";
import { BackfillButton, RunScheduleButton } from "../schedule-runs.js";
import { reading, skipText } from "./schedules.js";

const RUNS_SHOWN = 20;

export default function Schedule({ name, query }) {
  const poll = usePoll((get) => load(get, name, query), 10);
  const schedule = poll.data?.schedule;
  const note = schedule && `${schedule.words}${schedule.time_zone ? `, in ${schedule.time_zone}` : ""}`;
  const actions = html`
    <${RunScheduleButton} name=${name} />
    <${BackfillButton} name=${name} />
    <${PauseButton} kind="schedule" of=${schedule} />
    <${EditScheduleButton} name=${name} />
    <${DeleteScheduleButton} schedule=${schedule} />
  `;
  return html`<${Page} title=${name} note=${note} actions=${schedule && actions}><${Loaded} poll=${poll}>${body}<//><//>`;
}

async function load(get, name, query) {
  const path = `schedules/${name}`;
  const [schedule, runs] = await Promise.all([get(path), get(`${path}/runs`, { ...pick(query, "cursor"), limit: RUNS_SHOWN })]);
  const { cron, time_zone, every_s, anchor_at, start_at, end_at, skip_dates, next_runs } = schedule;
  if (!next_runs.length) return { schedule, runs, upcoming: schedule };
  // From the occurrence that waits: one before it may have been run or cancelled ahead of its time.
  const after = new Date(Date.parse(next_runs[0]) - 1);
  const upcoming = await dryRun("schedules:preview", {
    name,
    cron,
    time_zone,
    every_s,
    anchor_at,
    start_at,
    end_at,
    ...(skip_dates?.length && { skip_dates }),
    after,
    count: RUNS_SHOWN,
  });
  return { schedule, runs, upcoming };
}

/** Return the dates, or their number and range if there are many. The tooltip lists all of them. */
function skippedDates(dates = []) {
  const text = dates.length > 3 ? `${dates.length} from ${dates[0]} to ${dates.at(-1)}` : dates.join(", ");
  return text && html`<span title=${dates.join(", ")}>${text}</span>`;
}

function body({ schedule, runs, upcoming }) {
  const { queue, labels, payload } = schedule.job_template;
  const facts = {
    Task: labels.task && html`<${TaskLink} name=${labels.task} queue=${queue} />`,
    Queue: html`<${QueueLink} name=${queue} />`,
    Cron: schedule.cron && html`<code>${schedule.cron}</code>`,
    Overlap: spaced(schedule.overlap),
    "Missed runs": spaced(schedule.missed_runs.policy),
    "Running at once": schedule.max_concurrency,
    Jitter: schedule.jitter_s && duration(schedule.jitter_s),
    Begins: schedule.start_at && html`<${Time} at=${schedule.start_at} />`,
    Ends: schedule.end_at && html`<${Time} at=${schedule.end_at} />`,
    "Skipped dates": skippedDates(schedule.skip_dates),
    Shadow: schedule.shadow && "records, runs nothing",
    Changed: html`<${Time} at=${schedule.updated_at} />`,
  };
  return html`
    ${schedule.pause && html`<p class="notice warn">${pauseText(schedule.pause)}</p>`}
    ${schedule.warnings.length > 0 && html`<div class="notice">${schedule.warnings.map((text) => html`<p>⚑ ${text}</p>`)}</div>`}
    <${Facts} look="figures modest" of=${facts} />
    ${typeof payload?.command === "string" && html`<${Card} title="Command"><pre tabindex="0">${payload.command}</pre><//>`}
    <${Template} of=${schedule.job_template} />
    <div class="columns uneven">
      <${Card} title="Runs and skips"><${Runs} ...${runs} /><//>
      <${Card} title="Next runs"><${Upcoming} zone=${schedule.time_zone} ...${upcoming} /><//>
    </div>
  `;
}

const callText = ({ target }) => target?.url && html`<code>${target.method} ${target.url}</code>`;

/** What each run does, and the policies that apply to it. */
function Template({ of: template }) {
  const { queue, tasks, priority, timeout_s } = template;
  const settings = useQueueSettings(queue);
  const task = ([name, own]) => html`<p>${name} in <${QueueLink} name=${own.queue} /> ${callText(own)}${own.retry && html`<small>${retryText(own.retry)}</small>`}</p>`;
  const facts = {
    Target: !tasks && (callText(template) || html`a worker of <${QueueLink} name=${queue} />`),
    "Flow tasks": tasks && Object.entries(tasks).map(task),
    Priority: priority,
    Retries: !tasks && templateRetry(template, settings),
    Timeout: timeout_s && timeoutText(timeout_s),
    "Kept for": retention(template, settings),
  };
  return html`<${Card} title="Each run"><${Facts} of=${facts} /><//>`;
}

const RUN_COLUMNS = [
  { title: "For", cell: ({ at }) => html`<${Time} at=${at} withDay />` },
  { title: "Status", cell: ({ status }) => html`<${Status} of=${status} />` },
  { title: "Job", cell: ({ job_id }) => html`<${JobLink} id=${job_id} />` },
  { title: "Why", look: "rest", cell: ({ why }) => why },
];

function Runs({ jobs, skipped, next_cursor }) {
  const ofJob = (job) => ({
    ...job,
    at: job.scheduled_for ?? job.fire_at,
    why: errorText(job.last_error)?.split("\n")[0] ?? (job.trigger !== "on_time" && spaced(job.trigger ?? "")),
  });
  const ofSkip = ({ from, to, count, reason }) => ({
    at: to,
    status: "SKIPPED",
    why: html`${skipText(reason)}${count > 1 && html`<small>${number(count)} runs since <${Time} at=${from} /></small>`}`,
  });
  const rows = [...jobs.map(ofJob), ...skipped.map(ofSkip)].sort((one, other) => Date.parse(other.at) - Date.parse(one.at));
  if (!rows.length) return html`<p class="muted">None yet.</p>`;
  return html`<${Table} label="Runs and skips" columns=${RUN_COLUMNS} rows=${rows} /><${Pager} next=${next_cursor} />`;
}

function Upcoming({ zone, next_runs, next_runs_local }) {
  if (!next_runs.length) return html`<p class="muted">No upcoming runs.</p>`;
  const offset = (index) => next_runs_local[index].slice(19);
  const change = (index) => index > 0 && offset(index) !== offset(index - 1) && html`<${Badge} tone="warn">${offset(index)}<//>`;
  const columns = [
    zone && { title: `Time in ${zone}`, cell: (index) => html`${reading(next_runs_local[index])} ${change(index)}` },
    zone !== viewerZone() && { title: `Your time (${viewerZone()})`, cell: (index) => html`<${Time} at=${next_runs[index]} withDay />` },
  ];
  return html`<${Table} label="Next runs" columns=${columns.filter(Boolean)} rows=${[...next_runs.keys()]} />`;
}
