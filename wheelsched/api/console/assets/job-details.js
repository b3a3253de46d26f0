// What a job is about, in a few lines, for lists and for the preview of a bulk action.

import { argumentsText, count } from "./format.js";
import { Labels, html } from "./parts.js";

export function details(job) {
  const { payload_preview, payload_ref, target, error_summary, retry_reason, worker, job_key, schedule, flow_task, children, labels } = job;
  const preview = argumentsText(payload_preview, labels.task) ?? payload_preview ?? payload_ref ?? (target.url && `${target.method} ${target.url}`);
  const tags = [job_key && `key ${job_key}`, schedule && `schedule ${schedule}`, flow_task && `task ${flow_task}`].filter(Boolean);
  if (children) tags.push(count(children.total, "child", "children"));
  if (worker) tags.push(`worker ${worker}`);
  return html`
    ${preview && html`<code class="preview" title=${preview}>${preview}</code>`}
    ${error_summary && html`<p class="bad toned">${error_summary}</p>`}
    ${retry_reason != null && html`<p class="warn toned">Celery retries it: ${retry_reason}</p>`}
    ${tags.map((tag) => html`<span class="label">${tag}</span> `)}<${Labels} of=${labels} />
  `;
}
