// What needs a look, the sums, and the last hour.

import { useState } from "../vendor/hooks.js";
import { curl, href, isUncounted, mayOpen, showsCluster, usePoll } from "../api.js";
import { Charts, instantOf } from "../charts.js";
import { NONE, count, countedPeriod, duration, number, relative, spaced, sum, time, viewerZone } from "../format.js";
import { Badge, Card, Empty, Facts, Loaded, Page, Time, html, queueName } from "../parts.js";

const TROUBLES_SHOWN = 5;
const BUSIEST_SHOWN = 3;
let TenantTable; // loaded only for a cluster with several tenants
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

async function loadCluster(get) {
  const requests = [get("overview", { all_tenants: true }), get("tenants", { order: "load", limit: BUSIEST_SHOWN })];
  const [overview, { tenants }] = await Promise.all(requests);
  if (overview.tenant_count > 1) ({ TenantTable } = await import("./tenants.js"));
  const isNew = !overview.trouble.length && !sum(Object.values({ ...overview.jobs, ...overview.finished }));
  return { ...overview, isNew, busiest: tenants.filter(({ activity }) => activity.load_share) };
}

async function load(get) {
  if (showsCluster()) return loadCluster(get);
  const overview = await get("overview");
  const isIdle = !overview.trouble.length && !sum(Object.values(overview.jobs)) && !sum(overview.history?.started ?? []);
  return { ...overview, isNew: isIdle && !(await get("jobs", { limit: 1, view: "basic" })).jobs.length };
}

function verdict({ isNew, trouble, trouble_count, jobs, is_loading }) {
  if (isNew) return "No jobs yet";
  const dead = !isUncounted({ trouble }) && jobs.dead;
  const findings = [trouble.length && count(trouble_count ?? trouble.length, "problem"), dead && count(dead, "dead letter")];
  return findings.filter(Boolean).join(" and ") || (is_loading ? "Loading the backlog" : "All on time");
}

function note({ trouble, history, counted_since, tenant_count, is_loading }) {
  const zone = `${tenant_count ? `The whole cluster, with ${count(tenant_count, "tenant")}. ` : ""}Times in ${viewerZone()}.`;
  if (trouble.length || is_loading || !history) return zone;
  const steps = BACKLOG_S / history.step_s;
  const backlog = history.ready.findLastIndex((_, last) => last >= steps && history.ready.slice(last - steps, last + 1).every(Boolean));
  const death = history.dead.findLastIndex(Boolean);
  if (backlog < 0 && death < 0) return `No backlog and no new dead letter ${countedPeriod(counted_since)}. ${zone}`;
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

function Dashboard({ trouble, trouble_count, tenant_count, busiest, jobs, dead_queues = [], lateness, oldest_ready_age_s, history, counted_since, is_loading }) {
  const target = (...page) => (tenant_count > 1 ? href("tenants") : href(...page));
  const link = (status, value) => html`<a href=${target("jobs", { status })}>${number(value)}</a>`;
  // Without the last step, which is not over yet.
  const lastMinute = history?.started.slice(-7, -1).filter((value) => value !== null) ?? [];
  const troubles = trouble.length > 0 && html`<${Troubles} all=${trouble} total=${trouble_count} />`;
  const figures = {
    "Longest wait": duration(oldest_ready_age_s),
    "99% start within": duration(lateness.precise?.p99_s),
    Queued: link("QUEUED", jobs.ready),
    Running: link("RUNNING", jobs.running),
    Started: lastMinute.length ? `${number(sum(lastMinute) / lastMinute.length / history.step_s)}/s` : NONE,
    Retrying: link("RETRYING", jobs.retrying),
    Scheduled: link("SCHEDULED", jobs.scheduled),
    Dead: html`<a href=${target("dead-letters")}>${number(jobs.dead)}</a>`,
  };
  if (isUncounted({ trouble })) {
    return html`${troubles}<${Facts} look="figures" of=${Object.fromEntries(Object.keys(figures).map((title) => [title, "unknown"]))} />`;
  }
  // A queue in which jobs have died lately is among the problems, which may therefore name them all.
  const dying = trouble.filter(({ code }) => code === "dying").map(queueName);
  const namesAllDead = sum(dead_queues.filter((one) => dying.includes(queueName(one))).map((one) => one.jobs)) >= jobs.dead;
  return html`
    ${troubles}
    ${!namesAllDead && html`<${DeadLetters} jobs=${jobs.dead} queues=${dead_queues} link=${target("dead-letters")} />`}
    ${is_loading && html`<p role="status">The backlog is still being loaded, so some due jobs count as scheduled.</p>`}
    <${Facts} look="figures" of=${figures} />
    ${tenant_count > 1 && busiest.length > 0 && html`<${Busiest} tenants=${busiest} />`}
    ${history && html`<${Charts} history=${history} />`}
    <small>The charts show what has happened ${countedPeriod(counted_since)}.</small>
  `;
}

function DeadLetters({ jobs, queues, link }) {
  const places = queues.map(
    (one) => html`${number(one.jobs)} in <a href=${href("dead-letters", { ...(one.tenant && { tenant: one.tenant }), queue: one.queue })}>${queueName(one)}</a>`,
  );
  const others = jobs - sum(queues.map((one) => one.jobs));
  if (places.length && others > 0) places.push(`${number(others)} more`);
  const where = places.map((place, index) => [index ? ", " : ": ", place]);
  return html`
    <div class="notice warn card-head">
      <p>${count(jobs, "job has", "jobs have")} failed for good, and will not run again without a redrive${where}.</p>
      <a href=${link}>View dead letters →</a>
    </div>
  `;
}

function Busiest({ tenants }) {
  const all = html`<a href=${href("tenants", { order: "load" })}>All by load →</a>`;
  return html`<${Card} title="Busiest tenants, last minute" actions=${all}><${TenantTable} label="Busiest tenants" tenants=${tenants} /><//>`;
}

// --- trouble

function Troubles({ all, total }) {
  const [isOpen, setOpen] = useState(false);
  const keyOf = ({ code, tenant, queue, detail }) => `${code} ${tenant} ${queue ?? detail}`;
  const toggle = () => setOpen(!isOpen);
  // The list for the whole cluster begins with one problem of each kind, and none of those may be hidden.
  const first = Math.max(TROUBLES_SHOWN, total ? new Set(all.map(({ code }) => code)).size : 0);
  const more = all.length - first;
  const shown = isOpen ? all : all.slice(0, first);
  return html`
    <ul class="card troubles">${shown.map((trouble) => html`<${Trouble} key=${keyOf(trouble)} ...${trouble} />`)}</ul>
    ${more > 0 && html`<div><button class="small" onClick=${toggle}>${isOpen ? "fewer" : `and ${more} more`}</button></div>`}
    ${total > all.length && html`<div><a href=${href("tenants")}>Not all problems are listed. See the tenants, worst first →</a></div>`}
  `;
}

function Trouble({ code, severity, tenant, queue, since, detail, count: jobs, job_id }) {
  const tone = severity === "error" ? "bad" : "warn";
  const [target, action] = remedy(code, tenant, queue, job_id);
  return html`
    <li class=${tone}>
      <strong>${queueName({ tenant, queue }) || "Cluster"}</strong>
      <span><${Badge} tone=${tone}>${spaced(code)}<//></span>
      <p>${detail}${code === "dying" && jobs > 1 && html` <span class="muted">(their errors may differ)</span>`}</p>
      <span class="muted">since <${Time} at=${since} /> (${relative(since)})</span>
      ${target && html`<a href=${target}>${action} →</a>`}
    </li>
  `;
}

function remedy(code, tenant, queue, jobId) {
  const scope = tenant && { tenant };
  if (jobId) return [href(`jobs/${jobId}`, scope), "Open blocking job"];
  if (code === "at-quota") return [href("tenants", { search: tenant }), "View usage"];
  if (code === "callback-failing") return [href("callbacks", scope), "Open callbacks"];
  if (!queue) return mayOpen("cluster") ? [href("cluster"), "Open cluster"] : [];
  if (code === "dying") return [href("dead-letters", { ...scope, queue }), "View dead letters"];
  return [href(`queues/${queue}`, scope), "Open queue"];
}
