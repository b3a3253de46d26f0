// What a bulk action would change: the counts by task or schedule, and a few of the jobs.

import { count, number, sum } from "./format.js";
import { details } from "./job-details.js";
import { html } from "./parts.js";

export function BulkPreview({ matched, counts, upcoming_runs, upcoming_schedules, jobs }) {
  const others = matched - sum(counts.map((each) => each.jobs));
  const schedules = upcoming_schedules.join(", ") + (upcoming_runs > upcoming_schedules.length ? ", …" : "");
  return html`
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
