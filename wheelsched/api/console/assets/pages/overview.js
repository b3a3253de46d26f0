// What needs a look, the sums, and the last hour.

import { useState } from "../vendor/hooks.js";
import { curl, href, usePoll } from "../api.js";
import { Charts, instantOf } from "../charts.js";
import { NONE, count, duration, number, relative, spaced, sum, time, viewerZone } from "../format.js";
import { Badge, Empty, Facts, Loaded, Page, Time, html } from "../parts.js";

const TROUBLES_SHOWN = 5;
const BACKLOG_S = 60;

export default function Overview() {
  const poll = usePoll(load, 2);
  const { data } = poll;
  return html`
    <${Page} title="Overview" heading=${data && !poll.error ? verdict(data) : "Overview"} note=${data && !data.isNew && note(data)}>
      <${Loaded} poll=${poll}>${() => (data.isNew ? html`<${FirstJob} />` : html`<${Dashboard} ...${data} />`)}<//>
    <//>
  `;
}

async function load(get) {
  const overview = await get("overview");
  const isIdle = !overview.trouble.length && !sum(Object.values(overview.jobs)) && !sum(overview.history?.started ?? []);
  return { ...overview, isNew: isIdle && !(await get("jobs", { limit: 1, view: "basic" })).jobs.length };
}

function verdict({ isNew, trouble }) {
  if (isNew) return "No jobs yet";
  return trouble.length ? count(trouble.length, "problem") : "All on time";
}

function note({ trouble, history }) {
  const zone = `Times in ${viewerZone()}.`;
  if (trouble.length || !history) return zone;
  const steps = BACKLOG_S / history.step_s;
  const backlog = history.ready.findLastIndex((_, last) => last >= steps && history.ready.slice(last - steps, last + 1).every(Boolean));
  const death = history.dead.findLastIndex(Boolean);
  if (backlog < 0 && death < 0) return `No backlog and no dead letter seen in the last hour. ${zone}`;
  return `The last ${backlog > death ? "backlog" : "dead letter"} was at ${time(instantOf(history, Math.max(backlog, death)))}. ${zone}`;
}

function FirstJob() {
  const command = curl(
    "jobs",
    `-H 'Content-Type: application/json' -H 'Idempotency-Key: invoice-7'`,
    `-d '{"queue": "invoices", "delay_s": 2, "payload": {"order": 7}}'`,
  );
  return html`
    <${Empty} title="Create the first one" command=${command}>
      This page will show what is late, since when, and why. A job that is due in two seconds:
    <//>
  `;
}

function Dashboard({ trouble, jobs, lateness, oldest_ready_age_s, history }) {
  const link = (status, value) => html`<a href=${href("jobs", { status })}>${number(value)}</a>`;
  // Without the last step, which is not over yet.
  const lastMinute = history?.started.slice(-7, -1).filter((value) => value !== null) ?? [];
  const figures = {
    "Longest wait": duration(oldest_ready_age_s),
    "99% start within": duration(lateness.precise?.p99_s),
    Queued: link("QUEUED", jobs.ready),
    Running: link("RUNNING", jobs.running),
    Started: lastMinute.length ? `${number(sum(lastMinute) / lastMinute.length / history.step_s)}/s` : NONE,
    Retrying: link("RETRYING", jobs.retrying),
    Scheduled: link("SCHEDULED", jobs.scheduled),
    "Died, last hour": history ? html`<a href=${href("dead-letters")}>${number(sum(history.dead))}</a>` : NONE,
  };
  return html`
    ${trouble.length > 0 && html`<${Troubles} all=${trouble} />`}
    <${Facts} look="figures" of=${figures} />
    ${history && html`<${Charts} history=${history} />`}
  `;
}

// --- trouble

function Troubles({ all }) {
  const [isOpen, setOpen] = useState(false);
  const keyOf = ({ code, queue, detail }) => `${code} ${queue ?? detail}`;
  const toggle = () => setOpen(!isOpen);
  const more = all.length - TROUBLES_SHOWN;
  const shown = isOpen ? all : all.slice(0, TROUBLES_SHOWN);
  return html`
    <ul class="card troubles">${shown.map((trouble) => html`<${Trouble} key=${keyOf(trouble)} ...${trouble} />`)}</ul>
    ${more > 0 && html`<div><button class="small" onClick=${toggle}>${isOpen ? "fewer" : `and ${more} more`}</button></div>`}
  `;
}

function Trouble({ code, severity, queue, since, detail }) {
  const tone = severity === "error" ? "bad" : "warn";
  const [target, action] = remedy(code, queue);
  return html`
    <li class=${tone}>
      <strong>${queue ?? "Cluster"}</strong>
      <span><${Badge} tone=${tone}>${spaced(code)}<//></span>
      <p>${detail}</p>
      <span class="muted">since <${Time} at=${since} /> (${relative(since)})</span>
      <a href=${target}>${action} →</a>
    </li>
  `;
}

function remedy(code, queue) {
  if (!queue) return [href("cluster"), "Open cluster"];
  return code === "dying" ? [href("dead-letters", { queue }), "View dead letters"] : [href(`queues/${queue}`), "Open queue"];
}
