// A parent's children: how many have finished and how, and a few of them, with those that failed first.

import { href, usePoll } from "./api.js";
import { count, number } from "./format.js";
import { jobColumns } from "./pages/jobs.js";
import { Card, Facts, Loaded, Table, html } from "./parts.js";

const SHOWN = 10;
const STATUSES = {
  Total: [],
  Unfinished: ["SCHEDULED", "QUEUED", "RUNNING", "RETRYING", "CANCEL_REQUESTED"],
  Succeeded: ["SUCCEEDED"],
  Dead: ["DEAD"],
  Cancelled: ["CANCELLED"],
  Skipped: ["SKIPPED"],
};

async function firstChildren(get, parent) {
  const lists = [STATUSES.Dead, [...STATUSES.Cancelled, ...STATUSES.Skipped], STATUSES.Total];
  const pages = await Promise.all(lists.map((status) => get("jobs", { parent, status, limit: SHOWN, view: "preview" })));
  const byId = new Map(pages.flatMap(({ jobs }) => jobs).map((job) => [job.job_id, job]));
  return { jobs: [...byId.values()].slice(0, SHOWN) };
}

export function Children({ parent: { job_id: parent, children, close_by } }) {
  const poll = usePoll((get) => firstChildren(get, parent), 5);
  function figure([title, status]) {
    const jobs = children[title.toLowerCase()];
    return [title, jobs ? html`<a href=${href("jobs", { parent, status })}>${number(jobs)}</a>` : "0"];
  }
  const { total, unfinished } = children;
  const actions = total > SHOWN && html`<a href=${href("jobs", { parent })}>View all ${number(total)} →</a>`;
  const table = ({ jobs }) => jobs.length > 0 && html`<${Table} label="Children" columns=${jobColumns(jobs)} rows=${jobs} rowKey="job_id" />`;
  return html`
    <${Card} title="Children" actions=${actions}>
      <div>
        <progress aria-label="Finished children" max=${total || 1} value=${total - unfinished} />
        <p>${number(total - unfinished)} of ${count(total, "child has", "children have")} finished.${close_by && " The parent is still open."}</p>
      </div>
      <${Facts} look="figures modest" of=${Object.fromEntries(Object.entries(STATUSES).map(figure))} />
      <div>${poll.error?.status !== 403 && html`<${Loaded} poll=${poll}>${table}<//>`}</div>
    <//>
  `;
}
