// The URLs that the cluster calls: callback targets with their circuit breakers, and event sinks.

import { pick, usePoll } from "../api.js";
import { ResetBreakerButton } from "../cluster-actions.js";
import { NONE, count, duration, number, relative } from "../format.js";
import { Badge, Card, Filter, LoadedFromLeaders, Page, Pager, Table, Time, html } from "../parts.js";

const PAGE_SIZE = 50;
const BEHIND_AFTER_S = 60;
const BREAKERS = {
  open: { tone: "bad", meaning: "Calls are held back." },
  failing: { tone: "bad", meaning: "Down for a day, so failures use attempts again." },
  probing: { tone: "warn", meaning: "Only single calls go through." },
  closed: { tone: "good", meaning: "Calls go through." },
};

const STATE_FILTERS = {
  "": "All targets",
  unhealthy: "Failing",
  failing: "Down for a day",
  open: "Breaker open",
  probing: "Breaker probing",
  closed: "Breaker closed",
};

const TARGET_COLUMNS = [
  { title: "Target", look: "long url", cell: ({ target, failing_urls }) => html`<code>${target}</code>${failing_urls?.map(failingUrl)}` },
  { title: "State", look: "tight long", cell: breaker },
  { title: "Waiting", look: "number", cell: ({ waiting }) => number(waiting) },
  { title: "In flight", look: "number", cell: ({ in_flight }) => number(in_flight) },
  { title: "Failures", look: "number", cell: ({ failures }) => number(failures) },
  { title: "Last error", look: "rest", cell: lastError },
  { title: "Actions", look: "actions", cell: (target) => html`<${ResetBreakerButton} ...${target} />` },
];

function lastError({ last_error, last_error_at: at }) {
  return last_error && html`${last_error}${at && html`<small><${Time} at=${at} /> (${relative(at)})</small>`}`;
}

function failingUrl({ url, failures, last_failed_at }) {
  return html`<small class="failing-url"><code>${url}</code> failed ${count(failures, "time")}, last ${relative(last_failed_at)}</small>`;
}

function breaker({ state, failures, waiting, next_probe_at }) {
  if (state === "closed" && failures) return html`<${Badge} tone="bad">calls fail<//><small>The breaker is closed, so calls go through.</small>`;
  const { tone, meaning } = BREAKERS[state] ?? {};
  const probe = next_probe_at && (waiting ? `Next probe ${relative(next_probe_at)}.` : "No job is waiting to probe it.");
  return html`<${Badge} tone=${tone}>${state}<//><small>${meaning} ${probe}</small>`;
}

const SINK_COLUMNS = [
  { title: "Sink", look: "long url", cell: ({ name, url }) => html`<strong>${name}</strong><small><code>${url}</code></small>` },
  { title: "State", cell: sinkState },
  { title: "Lag", look: "number", cell: ({ lag_s }) => (lag_s ? duration(lag_s) : NONE) },
  {
    title: "Events",
    look: "long names",
    cell: ({ types, queues }) => html`${types?.join(", ") ?? "All"}<small>from ${queues?.join(", ") ?? "all queues"}</small>`,
  },
  { title: "Problem", look: "rest", cell: sinkProblem },
];

function sinkState({ last_error, lag_s }) {
  if (last_error) return html`<${Badge} tone="bad">retrying<//>`;
  return lag_s > BEHIND_AFTER_S ? html`<${Badge} tone="warn">behind<//>` : html`<${Badge} tone="good">up to date<//>`;
}

function sinkProblem({ last_error, missed_until }) {
  return [last_error, missed_until && html`<p>Events up to <${Time} at=${missed_until} /> expired before they were delivered.</p>`];
}

export default function Callbacks({ query }) {
  const filter = query.get("state") === "unhealthy" ? { failing: true } : pick(query, "state");
  const targets = usePoll((get) => get("targets", { ...filter, ...pick(query, "cursor"), limit: PAGE_SIZE }), 5);
  const sinks = usePoll((get) => get("sinks", { cursor: query.get("sinks"), limit: PAGE_SIZE }), 5);
  const noTargets = query.get("state") ? "No target is in this state." : "No URL has been called recently. A job with a target calls one.";
  const noSinks = "No sinks. A sink receives job events; create one with wheelsched sinks put.";
  return html`
    <${Page} title="Callbacks" note="The hosts that jobs call, and the webhooks that receive events."
      actions=${html`<${Filter} label="Show" name="state" options=${STATE_FILTERS} />`}>
      <${Listing} title="Targets" poll=${targets} member="targets" columns=${TARGET_COLUMNS} rowKey="target" none=${noTargets} />
      <${Listing} title="Event sinks" poll=${sinks} member="sinks" columns=${SINK_COLUMNS} rowKey="name" none=${noSinks} cursor="sinks" />
    <//>
  `;
}

function Listing({ title, poll, member, none, cursor, ...table }) {
  const body = (page) => html`
    <${Card} title=${title}>
      ${page[member].length ? html`<${Table} label=${title} rows=${page[member]} ...${table} />` : html`<p class="muted">${none}</p>`}
    <//>
    <${Pager} next=${page.next_cursor} name=${cursor} />
  `;
  return html`<${LoadedFromLeaders} what=${title.toLowerCase()} poll=${poll}>${body}<//>`;
}
