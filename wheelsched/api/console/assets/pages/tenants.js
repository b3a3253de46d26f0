// All tenants: who is late, and who causes the load.

import { href, pick, usePoll } from "../api.js";
import { duration, number, spaced } from "../format.js";
import { Badge, Empty, Filter, Loaded, Page, Pager, Table, TenantLink, html } from "../parts.js";
import { problemTone } from "../problems.js";

const GAPS = { "no-leader": "some groups have no leader", incomplete: "some nodes have not reported" };
const UNITS = ["B", "kB", "MB", "GB", "TB", "PB"];

function bytes(value) {
  const power = Math.floor(Math.log10(value || 1) / 3);
  return `${number(value / 1000 ** power)} ${UNITS[power]}`;
}

const withLimit = (used, limit, format = number) => format(used) + (limit === null ? "" : ` of ${format(limit)}`);
const jobsLink = (tenant, status, jobs) => (jobs ? html`<a href=${href("jobs", { tenant, status })}>${number(jobs)}</a>` : "0");
const badge = (code) => html` <${Badge} tone=${problemTone(code)}>${spaced(code)}<//>`;

const FIGURES = {
  Queued: ({ name, activity }) => jobsLink(name, "QUEUED", activity.jobs.ready),
  "Longest wait": ({ activity }) => duration(activity.oldest_ready_age_s),
  "99% start within": ({ activity }) => duration(activity.lateness.precise.p99_s),
  Load: ({ activity }) => `${number(activity.load_share * 100)}%`,
  "Creates/s": ({ activity, settings }) => withLimit(activity.creates_per_s, settings.creates_per_s),
  "Starts/s": ({ activity }) => number(activity.starts_per_s),
  Running: ({ usage, settings }) => withLimit(usage.running, settings.max_concurrency),
  Unfinished: ({ usage, settings }) => withLimit(usage.pending, settings.max_pending),
  Stored: ({ usage, settings }) => withLimit(usage.stored_bytes, settings.max_stored_bytes, bytes),
  Dead: ({ name, activity }) => jobsLink(name, "DEAD", activity.jobs.dead),
};

const COLUMNS = [
  { title: "Tenant", look: "long", cell: ({ name, activity }) => html`<${TenantLink} name=${name} />${activity.trouble.map(badge)}` },
  ...Object.entries(FIGURES).map(([title, cell]) => ({ title, look: "number", cell: (row) => (row.usage ? cell(row) : "unknown") })),
];

export const TenantTable = ({ label, tenants }) => html`<${Table} label=${label} columns=${COLUMNS} rows=${tenants} rowKey="name" />`;

export default function Tenants({ query }) {
  const order = query.get("order") === "load" ? "load" : "trouble";
  const poll = usePoll((get) => get("tenants", { ...pick(query, "search", "cursor"), order, limit: 50 }), 2);
  const filters = html`
    <${Filter} label="Name contains" name="search" />
    <${Filter} label="Order" name="order" options=${{ "": "Problems first", load: "Busiest first" }} />
  `;
  const note = "Rates cover the last minute. Load is a tenant's share of all creates and starts.";
  return html`<${Page} title="Tenants" note=${note} actions=${filters}><${Loaded} poll=${poll}>${list}<//><//>`;
}

function list({ tenants, next_cursor }) {
  if (!tenants.length) return html`<${Empty} title="No tenants found">Search for any part of a tenant's name.<//>`;
  const gap = GAPS[tenants[0].activity.trouble[0]];
  const notice = gap && html`<p class="notice bad">The figures are unknown and problems may be missing, because ${gap}.</p>`;
  return html`${notice}<${TenantTable} label="Tenants" tenants=${tenants} /><${Pager} next=${next_cursor} />`;
}
