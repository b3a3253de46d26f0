// Jobs by the end of their id or by job key, tasks by any part of their names, and queues and schedules by the start of their names.

import { href, hrefWith, seesCluster, usePoll } from "../api.js";
import { SearchOffers, findTasks } from "../job-search.js";
import { Card, Empty, Loaded, Page, QueueLink, ScheduleLink, Status, Table, TaskLink, TenantLink, html } from "../parts.js";
import { jobColumns } from "./jobs.js";
import { QueueFilter } from "./queues.js";

const CALLS_MAX = 20;

const NAME_COLUMNS = [
  { title: "Name", cell: ({ kind, name }) => html`<${kind === "queue" ? QueueLink : ScheduleLink} name=${name} />` },
  { title: "Kind", cell: ({ kind }) => kind },
  { title: "Jobs", look: "actions", cell: ({ kind, name }) => html`<a href=${href("jobs", { [kind]: name })}>View jobs →</a>` },
];

const ELSEWHERE_COLUMNS = [
  { title: "Job", cell: ({ job_id, tenant }) => html`<a class="id" href=${href(`jobs/${job_id}`, { tenant })}>…${job_id.slice(-8)}</a>` },
  { title: "Queue", cell: ({ queue, tenant }) => html`<${QueueLink} name=${queue} tenant=${tenant} />` },
  { title: "Status", cell: ({ status }) => html`<${Status} of=${status} />` },
];
const TASK_COLUMNS = [{ title: "Task", look: "rest", cell: ({ name, queue }) => html`<${TaskLink} name=${name} queue=${queue} />` }];
const TENANT_COLUMNS = [{ title: "Tenant", cell: ({ name }) => html`<${TenantLink} name=${name} />` }];

export default function Search({ query }) {
  const text = query.get("for") ?? "";
  const poll = usePoll(async (get) => {
    const [found, ...names] = await Promise.all([findJobs(get, query), findNames(get, "queue", text), findNames(get, "schedule", text)]);
    const tasks = text && (await findTasks(get, query.get("queue"), text));
    return { ...found, ...tasks, names: names.flat(), ...(text && seesCluster() && (await findInCluster(get, query, found.jobs))) };
  }, ({ readsAll = true }) => (readsAll ? 30 : 300));
  return html`
    <${Page} title="Search" note="Results for “${text}”" actions=${html`<${QueueFilter} />`}>
      ${text && html`<${SearchOffers} text=${text} queue=${query.get("queue")} />`}
      <${Loaded} poll=${poll}>${(found) => html`<${Results} text=${text} queue=${query.get("queue")} ...${found} />`}<//>
    <//>
  `;
}

function Results({ text, queue, jobs, tasks = [], readsAll = true, names, next, isExact, elsewhere = [], tenants = [] }) {
  const nothing = html`
    <${Empty} title=${readsAll ? "Nothing found" : "Nothing found so far"}>
      Search for a job id or its last 8 digits, a whole job key, a label as name:value, a part of a task's name, or the start of a queue's or schedule's name.<br />
      Payloads and errors have not been searched yet.
    <//>
  `;
  return html`
    ${jobs.length > 0 && html`<${Card} title="Jobs"><${Table} label="Jobs" columns=${jobColumns(jobs)} rows=${jobs} rowKey="job_id" /><//>`}
    ${tasks.length > 0 && html`<${Card} title="Tasks"><${Table} label="Tasks" columns=${TASK_COLUMNS} rows=${tasks} /><//>`}
    ${names.length > 0 && html`<${Card} title="Queues and schedules"><${Table} label="Queues and schedules" columns=${NAME_COLUMNS} rows=${names} /><//>`}
    ${elsewhere.length > 0 && html`<${Card} title="Jobs of other tenants"><${Table} label="Jobs of other tenants" columns=${ELSEWHERE_COLUMNS} rows=${elsewhere} /><//>`}
    ${tenants.length > 0 && html`<${Card} title="Tenants"><${Table} label="Tenants" columns=${TENANT_COLUMNS} rows=${tenants} /><//>`}
    ${!jobs.length && !names.length && !elsewhere.length && !tenants.length && !tasks.length && nothing}
    ${!isExact && html`<small>Older jobs may have this job key too. ${!queue && "Choose a queue to search further back."}</small>`}
    ${!readsAll && !jobs.length && html`<small>Not all waiting and dead jobs were searched for tasks. Choose a queue, or type a task's whole name.</small>`}
    ${next && html`<small>Not all job ids were searched. <a href=${hrefWith({ cursor: next })}>Continue the search</a></small>`}
    ${!jobs.length && html`<small><a href=${href("jobs", { queue, task: text })}>List the jobs of the task with this name</a></small>`}
    ${text.includes(":") && html`<small><a href=${href("jobs", { label: text })}>List the jobs that have this label instead</a></small>`}
  `;
}

/** The node scans a limited number of ids for each call. This continues until it has a match. */
async function findJobs(get, query, all_tenants) {
  const found = { jobs: [], next: !all_tenants && query.get("cursor"), isExact: true };
  if (!query.get("for")) return found;
  let calls = 0;
  do {
    const page = await get("jobs:search", { text: query.get("for"), queue: query.get("queue"), cursor: found.next, all_tenants });
    Object.assign(found, { jobs: page.jobs, tenants: page.tenants, next: page.next_cursor, isExact: found.isExact && page.is_exact });
  } while (++calls < CALLS_MAX && found.next && !found.jobs.length);
  return found;
}

/** Finds tenants by name, and other tenants' jobs by id. A node may reject either search, for example during an upgrade. */
async function findInCluster(get, query, known) {
  const searches = [get("tenants", { search: query.get("for"), limit: 25 }), !known.length && findJobs(get, query, true)];
  const [named, found] = (await Promise.allSettled(searches)).map(({ value }) => value || null);
  return { tenants: named?.tenants, elsewhere: found?.jobs.map((job) => ({ ...job, tenant: found.tenants[job.job_id] })) };
}

async function findNames(get, kind, prefix) {
  try {
    const page = await get(`${kind}s`, { prefix, limit: 25 });
    return page[`${kind}s`].map(({ name }) => ({ kind, name }));
  } catch (error) {
    if (error.status === 400 || error.status === 403) return []; // no name begins so, or this token may not list them
    throw error;
  }
}
