// Jobs by the end of their id or by job key, and queues and schedules by the start of their names.

import { href, hrefWith, usePoll } from "../api.js";
import { Card, Empty, Loaded, Page, QueueLink, ScheduleLink, Table, html } from "../parts.js";
import { jobColumns } from "./jobs.js";
import { QueueFilter } from "./queues.js";

const CALLS_MAX = 20;

const NAME_COLUMNS = [
  { title: "Name", cell: ({ kind, name }) => html`<${kind === "queue" ? QueueLink : ScheduleLink} name=${name} />` },
  { title: "Kind", cell: ({ kind }) => kind },
  { title: "Jobs", look: "actions", cell: ({ kind, name }) => html`<a href=${href("jobs", { [kind]: name })}>View jobs →</a>` },
];

export default function Search({ query }) {
  const text = query.get("for") ?? "";
  const poll = usePoll(async (get) => {
    const [found, ...names] = await Promise.all([findJobs(get, query), findNames(get, "queue", text), findNames(get, "schedule", text)]);
    return { ...found, names: names.flat() };
  }, 30);
  return html`
    <${Page} title="Search" note="Results for “${text}”" actions=${html`<${QueueFilter} />`}>
      <${Loaded} poll=${poll}>${(found) => html`<${Results} text=${text} queue=${query.get("queue")} ...${found} />`}<//>
    <//>
  `;
}

function Results({ text, queue, jobs, names, next, isExact }) {
  const nothing = html`
    <${Empty} title="Nothing found">
      Search for a job id or its last 8 digits, a whole job key, a label as name:value, or the start of a queue's or schedule's name.
    <//>
  `;
  return html`
    ${jobs.length > 0 && html`<${Card} title="Jobs"><${Table} label="Jobs" columns=${jobColumns(jobs)} rows=${jobs} rowKey="job_id" /><//>`}
    ${names.length > 0 && html`<${Card} title="Queues and schedules"><${Table} label="Queues and schedules" columns=${NAME_COLUMNS} rows=${names} /><//>`}
    ${!jobs.length && !names.length && nothing}
    ${!isExact && html`<small>Older jobs may have this job key too. ${!queue && "Choose a queue to search further back."}</small>`}
    ${next && html`<small>Not all job ids were searched. <a href=${hrefWith({ cursor: next })}>Continue the search</a></small>`}
    ${!jobs.length && html`<small><a href=${href("jobs", { queue, task: text })}>List the jobs of the task with this name</a></small>`}
    ${text.includes(":") && html`<small><a href=${href("jobs", { label: text })}>List the jobs that have this label instead</a></small>`}
  `;
}

/** The node scans a limited number of ids for each call. This continues until it has a match. */
async function findJobs(get, query) {
  const found = { jobs: [], next: query.get("cursor"), isExact: true };
  if (!query.get("for")) return found;
  let calls = 0;
  do {
    const page = await get("jobs:search", { text: query.get("for"), queue: query.get("queue"), cursor: found.next });
    Object.assign(found, { jobs: page.jobs, next: page.next_cursor, isExact: found.isExact && page.is_exact });
  } while (++calls < CALLS_MAX && found.next && !found.jobs.length);
  return found;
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
