// What needs a look, the sums, and the last hour.

import { useState } from "../vendor/hooks.js";
import { curl, href, usePoll } from "../api.js";
import { NONE, clock, count, duration, minute, number, relative, spaced, sum, time, viewerZone } from "../format.js";
import { Badge, Card, Empty, Facts, Loaded, Page, Time, html } from "../parts.js";

const TROUBLES_SHOWN = 5;
const BACKLOG_S = 60;
const CHART_STEPS_MIN = 25;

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

const instantOf = (history, step) => Date.parse(history.from) + step * history.step_s * 1000;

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
    "Late now": duration(oldest_ready_age_s),
    "Precise p99": duration(lateness.precise?.p99_s),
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
    ${history && html`<${Charts} history=${knownPart(history)} />`}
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

// --- the last hour

/** The first minutes of a node that has just started would be a few pixels of an hour. */
function knownPart(history) {
  const firstKnown = history.ready.findIndex((value) => value !== null);
  const first = Math.max(0, Math.min(firstKnown, history.ready.length - CHART_STEPS_MIN));
  const series = ["ready", "running", "started", "failed"].map((name) => [name, history[name].slice(first)]);
  return { ...Object.fromEntries(series), from: new Date(instantOf(history, first)).toJSON(), step_s: history.step_s };
}

function Charts({ history }) {
  const perSecond = (values) => values.slice(0, -1).map((value) => value && value / history.step_s);
  const depth = [
    { name: "queued", tone: "warn", values: history.ready },
    { name: "running", tone: "busy dashed", values: history.running },
  ];
  const rates = [
    { name: "started", tone: "busy", values: perSecond(history.started) },
    { name: "failed", tone: "bad dashed", values: perSecond(history.failed) },
  ];
  return html`
    <div class="columns">
      <${Chart} title="Queue depth" history=${history} series=${depth} />
      <${Chart} title="Attempts per second" history=${history} series=${rates} />
    </div>
  `;
}

function Chart({ title, history, series }) {
  const [pointed, setPointed] = useState(null);
  const last = series[0].values.length - 1;
  const peak = Math.max(0, ...series.flatMap(({ values }) => values));
  const top = roundUp(peak);
  const point = ({ offsetX, currentTarget }) => setPointed(Math.round((offsetX / currentTarget.clientWidth) * last));
  const legend = html`
    ${pointed !== null && html`<small>${clock(instantOf(history, pointed))}</small>`}
    ${series.map(({ name, tone, values }) => html`<span class="legend ${tone}">${name} <b>${number(values[pointed ?? last])}</b></span>`)}
  `;
  return html`
    <${Card} title=${title} actions=${legend}>
      <div class="chart" role="img" aria-label="${title} in the last hour: at most ${number(peak)}">
        <div class="y">${[top, top / 2, 0].map((value) => html`<span>${number(value)}</span>`)}</div>
        <svg viewBox="0 0 ${last} 100" preserveAspectRatio="none" onPointerMove=${point} onPointerLeave=${() => setPointed(null)}>
          <path class="grid" d="M0 0H${last}M0 50H${last}M0 100H${last}${pointed === null ? "" : `M${pointed} 0V100`}" />
          ${series.map(({ tone, values }) => html`<g class=${tone}><${Curve} values=${values} top=${top} /></g>`)}
        </svg>
        <div class="x">${[0, 1, 2, 3, 4].map((quarter) => html`<span>${minute(instantOf(history, (last * quarter) / 4))}</span>`)}</div>
      </div>
    <//>
  `;
}

/** A line with the area below it, and a gap where nothing is known. */
function Curve({ values, top }) {
  let line = "";
  let area = "";
  values.forEach((value, x) => {
    if (value === null) return;
    const point = `${x} ${(100 - (100 * value) / top).toFixed(1)}`;
    const [begins, ends] = [values[x - 1] == null, values[x + 1] == null];
    line += `${begins ? `M${point}` : ""}L${point}`;
    area += `${begins ? `M${x} 100` : ""}L${point}${ends ? "V100Z" : ""}`;
  });
  return html`<path class="area" d=${area} /><path class="line" d=${line} />`;
}

/** The next round number whose half is round, too. */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(1, value)));
  return [2, 4, 6, 8, 10].find((factor) => factor * power >= value) * power;
}
