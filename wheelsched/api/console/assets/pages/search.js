// Queues and schedules by the start of their names. Job ids, job keys and labels lead straight to their pages (app.js).

import { href, usePoll } from "../api.js";
import { Empty, Loaded, Page, QueueLink, ScheduleLink, Table, html } from "../parts.js";

const COLUMNS = [
  { title: "Name", cell: ({ kind, name }) => html`<${kind === "queue" ? QueueLink : ScheduleLink} name=${name} />` },
  { title: "Kind", cell: ({ kind }) => kind },
  { title: "Jobs", look: "actions", cell: ({ kind, name }) => html`<a href=${href("jobs", { [kind]: name })}>View jobs →</a>` },
];

export default function Search({ query }) {
  const prefix = query.get("for") ?? "";
  const poll = usePoll(async (get) => (await Promise.all([find(get, "queue", prefix), find(get, "schedule", prefix)])).flat(), 10);
  const nothing = html`<${Empty} title="Nothing found">Search for a whole job id, a job key as queue/key, a label as name:value, or the start of a name.<//>`;
  return html`
    <${Page} title="Search" note="Queues and schedules that begin with “${prefix}”">
      <${Loaded} poll=${poll}>${(rows) => (rows.length ? html`<${Table} label="Found" columns=${COLUMNS} rows=${rows} />` : nothing)}<//>
    <//>
  `;
}

async function find(get, kind, prefix) {
  try {
    const page = await get(`${kind}s`, { prefix, limit: 25 });
    return page[`${kind}s`].map(({ name }) => ({ kind, name }));
  } catch (error) {
    if (error.status === 400 || error.status === 403) return []; // no name begins so, or this token may not list them
    throw error;
  }
}
