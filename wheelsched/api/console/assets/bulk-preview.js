// What a bulk action would change: the counts by status and by task or schedule, what goes with the jobs, and a few of the jobs.

import { count, number, spaced, sum } from "./format.js";
import { details } from "./job-details.js";
import { JobLink, html } from "./parts.js";

export const linkedText = (linked, isExact) => `${isExact ? "" : "at least "}${count(linked, "child or task", "children and tasks")}`;

const FAILING_LISTED = 20; // by the node

function Failing({ jobs }) {
  const name = ({ job_id, queue, labels, children }) =>
    html`<li>the ${children ? "parent" : "flow"} <${JobLink} id=${job_id} /> ${labels.task} in ${queue}</li>`;
  return html`
    <div class="notice warn">
      <p>Without the cancelled work, ${jobs.length < FAILING_LISTED ? "" : "at least "}${count(jobs.length, "other job")} will become DEAD:</p>
      <ul>${jobs.map(name)}</ul>
      ${jobs.some(({ children }) => !children) && html`<p>A flow does not run the tasks that need a cancelled one to succeed.</p>`}
    </div>
  `;
}

export function BulkPreview({ verb, matched, statuses = {}, failing = [], ...preview }) {
  const { linked, is_linked_exact, counts, upcoming_runs, upcoming_schedules, jobs } = preview;
  const others = matched - sum(counts.map((each) => each.jobs));
  const schedules = upcoming_schedules.join(", ") + (upcoming_runs > upcoming_schedules.length ? ", …" : "");
  const byStatus = Object.entries(statuses).map(([status, jobs]) => `${number(jobs)} ${spaced(status).toLowerCase()}`);
  return html`
    ${byStatus.length > 0 && html`<p>By status: ${byStatus.join(", ")}.${verb === "cancel" && statuses.RUNNING && " Running jobs are only asked to stop."}</p>`}
    ${linked > 0 && html`<p class="notice warn">This also takes ${linkedText(linked, is_linked_exact)}.</p>`}
    ${failing.length > 0 && html`<${Failing} jobs=${failing} />`}
    ${upcoming_runs > 0 && html`<p class="notice warn">This includes ${count(upcoming_runs, "upcoming run")} of ${schedules}.</p>`}
    <div class="selection" role="group" aria-label="What would change" tabindex="0">
      <ul>
        ${counts.map((each) => html`<li><strong>${number(each.jobs)}</strong> ${workText(each)}</li>`)}
        ${others > 0 && html`<li><strong>${number(others)}</strong> of other tasks or schedules</li>`}
      </ul>
      ${matched > jobs.length && html`<small>For example:</small>`}
      <ul class="examples">${jobs.map((job) => html`<li>…${job.job_id.slice(-8)} ${job.labels.task} in ${job.queue}, ${job.status} ${details(job)}</li>`)}</ul>
    </div>
  `;
}

function workText({ task, schedule }) {
  if (task) return `of task ${task}`;
  return schedule ? `of schedule ${schedule}` : "without a task or schedule";
}
