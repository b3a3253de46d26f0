// All schedules: when each runs, next and of late.

import { href, pick, usePoll } from "../api.js";
import { PauseButton, pauseText } from "../pause.js";
import { NONE, clock, day, relative, spaced, time, viewerZone } from "../format.js";
import { Badge, Empty, Filter, Loaded, Page, Pager, STATUS_TONES, ScheduleLink, Table, Time, html } from "../parts.js";
import { NewScheduleButton } from "../schedule-form.js";
import { QueueFilter } from "./queues.js";

const SHAPES = { SUCCEEDED: "●", DEAD: "▲", SKIPPED: "○", CANCELLED: "×" };
const UNFINISHED = "◆";
const SKIP_REASONS = {
  overlap: "an earlier run was still active",
  buffer_full: "an earlier run was still active, and another was waiting",
  replaced: "a later run took its place",
  missed: "it was missed during an outage",
  missed_deadline: "it could not start within its deadline",
  superseded: "it was missed during an outage, and a later one ran",
  catch_up_cap: "the catch-up limit was exceeded",
  paused: "the schedule was paused",
  shadow: "the schedule is in shadow mode",
  start_deadline: "no worker took it within its deadline",
};
export const skipText = (reason) => SKIP_REASONS[reason] ?? spaced(reason);

/** What the clock of the schedule's zone shows. As the node wrote it, since the browser's zone data may be older. */
export function reading(local) {
  const asIfUtc = `${local.slice(0, 19)}Z`;
  return `${day(asIfUtc, "UTC")} ${clock(asIfUtc, "UTC")}`;
}

const COLUMNS = [
  {
    title: "Schedule",
    look: "long",
    cell: ({ name, shadow }) => html`<${ScheduleLink} name=${name} /> ${shadow && html`<${Badge}>shadow<//>`}`,
  },
  { title: "When", look: "long", cell: (schedule) => html`${schedule.words}<${ClockChange} ...${schedule} />` },
  { title: "Next run", look: "long", cell: nextRun },
  { title: "Last runs", look: "long", cell: ({ name, recent_runs }) => html`<${Strip} name=${name} runs=${recent_runs} />` },
  { title: "Actions", look: "actions", cell: (schedule) => html`<${PauseButton} kind="schedule" look="small" of=${schedule} />` },
];

export default function Schedules({ query }) {
  const poll = usePoll((get) => get("schedules", { ...pick(query, "prefix", "queue", "cursor"), recent: 10, limit: 50 }), 10);
  const filters = html`<${Filter} label="Name starts with" name="prefix" /><${QueueFilter} /><${NewScheduleButton} queue=${query.get("queue")} />`;
  return html`<${Page} title="Schedules" actions=${filters}><${Loaded} poll=${poll}>${list}<//><//>`;
}

function list({ schedules, next_cursor }) {
  if (!schedules.length) {
    const command = `wheelsched schedules create digest --queue report \\\n  --cron "30 7 * * MON-FRI" --zone ${viewerZone()}`;
    return html`<${Empty} title="No schedules found" command=${command}>A schedule creates jobs from a cron expression or at a fixed interval.<//>`;
  }
  return html`
    <${Table} label="Schedules" columns=${COLUMNS} rows=${schedules} rowKey="name" />
    <small>Last runs, the newest on the right: ● ran, ▲ died, ○ skipped, × cancelled, ◆ not finished.</small>
    <${Pager} next=${next_cursor} />
  `;
}

function nextRun({ pause, time_zone, next_runs: [next], next_runs_local: [local] }) {
  if (pause) return html`<span class="toned warn">${pauseText(pause)}</span>`;
  if (!next) return NONE;
  const there = local && time_zone !== viewerZone() && html`<small>${reading(local)} in ${time_zone}</small>`;
  return html`<${Time} at=${next} />${there && " your time"} <span class="muted">(${relative(next)})</span>${there}`;
}

/** Only one among the next runs: with all the warnings of a year, every row would shout. Those of clock changes begin with their date. */
function ClockChange({ warnings, next_runs_local }) {
  const lastDate = next_runs_local.at(-1)?.slice(0, 10);
  const near = warnings.find((text) => /^\d{4}-/.test(text) && text.slice(0, 10) <= lastDate);
  if (!near) return null;
  const date = near.slice(0, 10);
  return html`<small class="toned warn">⚑ clocks change on ${day(date, "UTC")}: ${near.split("; ").at(-1).replace(`${date} `, "")}</small>`;
}

function Strip({ name, runs }) {
  function mark({ scheduled_for, status, job_id, reason }) {
    const text = `${scheduled_for ? time(scheduled_for) : "Manual"}: ${status}${reason ? `, ${skipText(reason)}` : ""}`;
    const target = href(job_id ? `jobs/${job_id}` : `schedules/${name}`);
    return html`<a class=${STATUS_TONES[status]} href=${target} aria-label=${text}>${SHAPES[status] ?? UNFINISHED}</a>`;
  }
  return runs.length ? html`<div class="strip">${runs.toReversed().map(mark)}</div>` : html`<span class="muted">none yet</span>`;
}
