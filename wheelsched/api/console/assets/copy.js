// Enqueues a finished job again as a new one, usually with a corrected payload. `cli/jobs/job_copy.py` follows the same rules.

import { getText, hasScope, isGone } from "./api.js";
import { mayHaveApplied } from "./changes.js";
import { ActionButton } from "./dialogs.js";
import { defineAction, fieldError } from "./draft.js";
import { DELAY, createJob } from "./enqueue.js";
import { JobFields, RETRY_OPTIONS, jobFields, retryOf } from "./job-fields.js";
import { members, objectText } from "./json-text.js";
import { html } from "./parts.js";

export const isCeleryMessage = (payload) => Boolean(payload?.celery?.headers && payload.celery.properties);

export function CopyJobButton({ job }) {
  if (!job.finished_at || job.tasks || job.flow_run || job.children || job.schedule) return null;
  return html`<${ActionButton} action=${COPY} subject=${{ job }} refusal=${refusalOf(job)}>Enqueue a copy…<//>`;
}

function refusalOf(job) {
  if (job.payload_ref) return "The payload is a blob, which this form cannot edit. Use the command wheelsched jobs copy.";
  if (!("payload" in job)) return "The queue is private, so this needs a token with the operate scope.";
  return hasMask(job.target) && "The callback's path, query or headers are hidden, so this needs a token with the operate scope.";
}

const hasMask = ({ url = "", headers = {} }) =>
  url.includes("…hidden…") || url.endsWith("?hidden") || Object.values(headers).includes("hidden");

// A job that has started has met its deadline.
const unmetDeadline = (job) => (job.started_at ? undefined : job.start_deadline_s);

const COPY = defineAction("copy-job", {
  needs: "produce",
  title: "Enqueue a copy",
  verb: "Enqueue",
  id: ({ job }) => job.job_id,
  async load({ job }) {
    const stored = job.payload === null ? "" : await getText(`jobs/${job.job_id}/payload`);
    const isCelery = isCeleryMessage(job.payload);
    const payload = isCelery ? objectText({ ...members(stored), celery: undefined }) : stored;
    return { job, payload, isCelery, lacksArguments: isCelery && !job.payload.args };
  },
  fields: ({ job, payload, isCelery }) => ({
    ...jobFields({ ...job, task: job.labels.task, payload, hasPayload: job.target.body == null }),
    delay_s: DELAY,
    // A Celery job's key is its task id, which the copy does not share.
    job_key: { label: "Job key", value: job.job_key, placeholder: "None", when: () => !isCelery },
    discard: { label: "Discard the dead original", type: "checkbox", when: () => job.status === "DEAD" && Boolean(hasScope("operate")) },
  }),
  body: ({ subject: { job, isCelery, lacksArguments } }, fields) => html`
    <${JobFields} fields=${fields} beside=${["delay_s"]} />
    ${lacksArguments && html`<p class="notice warn">The original's arguments are not plain JSON, so you must type them again.</p>`}
    ${fields("job_key")}
    <p class="muted">
      The copy keeps the target, labels, retry policy, timeout and retention.
      ${unmetDeadline(job) !== undefined && " It keeps the start deadline too, which counts from when it is due."}
      ${isCelery && " It gets its own Celery task id, and continues no chain, group or chord."}
      ${job.parent && " It is not a child of the original's parent."}
    </p>
    ${fields("discard")}
  `,
  async submit(values, { send, subject: { job, payload, isCelery, lacksArguments }, changed }) {
    if (lacksArguments && values.payload === payload) throw fieldError("payload", 'Add the task\'s "args" or "kwargs" to the payload.');
    // The copy's function or queue decides what nobody gave the original.
    const isGiven = (name) => !job.defaulted?.includes(name);
    const retry = isGiven("retry") ? { ...job.retry, ...(job.retry.for_s != null && { max_attempts: undefined }) } : undefined;
    const { job_id } = await createJob(send, values, {
      labels: { ...job.labels, ...(isCelery && { retry: undefined }) },
      target: { ...job.target, timeout_s: undefined },
      retry: changed(...RETRY_OPTIONS) ? retryOf(values, job.retry) : retry,
      timeout_s: isGiven("timeout_s") ? job.timeout_s : undefined,
      start_deadline_s: unmetDeadline(job),
    });
    return { text: values.discard ? await discardOriginal(send, job) : "Enqueued the copy.", next: `jobs/${job_id}` };
  },
});

async function discardOriginal(send, { job_id }) {
  try {
    await send("POST", `jobs/${job_id}:discard`, {}, { isDone: () => isGone(`jobs/${job_id}`) });
    return "Enqueued the copy, and discarded the original.";
  } catch (error) {
    if (mayHaveApplied(error)) throw error; // sending the form again continues here
    return `Enqueued the copy, but could not discard the original: ${error.message}`;
  }
}
