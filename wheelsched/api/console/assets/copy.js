// Enqueues a finished job again as a new one, usually with a corrected payload. `cli/job_copy.py` follows the same rules.

import { hasScope, href, openDialog, post, request, send } from "./api.js";
import { Confirm, Dialog } from "./dialogs.js";
import { JobFields, payloadText, useIdempotencyKey, withTask } from "./enqueue.js";
import { inputError, parseDuration } from "./format.js";
import { members, objectText } from "./json-text.js";
import { Button, Checkbox, Field, html } from "./parts.js";

export const isCeleryMessage = (payload) => Boolean(payload?.celery?.headers && payload.celery.properties);

export function CopyJobButton({ job }) {
  if (!job.finished_at || job.tasks || job.flow_run || job.children || job.schedule) return null;
  async function open() {
    const { hash } = location;
    const dialog = await storedPayload(job).then(
      (stored) => html`<${CopyJob} job=${job} stored=${stored} />`,
      (error) => html`<${Dialog} title="That did not work" error=${error} />`,
    );
    if (location.hash === hash) openDialog(dialog);
  }
  return html`<${Button} needs="produce" refusal=${refusalOf(job)} onClick=${open}>Enqueue a copy…<//>`;
}

function refusalOf(job) {
  if (job.payload_ref) return "The payload is a blob, which this form cannot edit. Use the command wheelsched jobs copy.";
  if (!("payload" in job)) return "The queue is private, so this needs a token with the operate scope.";
  return hasMask(job.target) && "The callback's query or headers are hidden, so this needs a token with the operate scope.";
}

const hasMask = ({ url = "", headers = {} }) => url.endsWith("?hidden") || Object.values(headers).includes("hidden");

/** Returns the payload's own text, because parsing may have changed its numbers. */
async function storedPayload({ job_id, payload }) {
  return payload === null ? "" : (await request("GET", `jobs/${job_id}/payload`)).text();
}

function CopyJob({ job, stored }) {
  const key = useIdempotencyKey();
  const isCelery = isCeleryMessage(job.payload);
  const lacksArguments = isCelery && !job.payload.args;
  const payload = isCelery ? objectText({ ...members(stored), celery: undefined }) : stored;
  const mayDiscard = job.status === "DEAD" && hasScope("operate");

  async function create({ queue, task, priority, payload: typed = "", delay, job_key, discard }) {
    if (lacksArguments && typed === payload) throw inputError('Add the task\'s "args" or "kwargs" to the payload.');
    const values = {
      queue: queue.trim(),
      priority,
      labels: withTask({ ...job.labels, ...(isCelery && { retry: undefined }) }, task),
      delay_s: parseDuration(delay, "Run after") ?? undefined,
      job_key: job_key || undefined,
      target: { ...job.target, timeout_s: undefined },
      retry: { ...job.retry, ...(job.retry.for_s != null && { max_attempts: undefined }) },
      timeout_s: job.timeout_s,
    };
    const { job_id } = await send("POST", "jobs", objectText({ payload: payloadText(typed, task) }, values), { "Idempotency-Key": key });
    const outcome = discard ? await discardOriginal(job) : "Enqueued the copy.";
    location.assign(href(`jobs/${job_id}`));
    return outcome;
  }

  // A Celery job's key is its task id, which the copy does not share.
  return html`
    <${Confirm} title="Enqueue a copy" verb="Enqueue" action=${create}>
      <${JobFields} queue=${job.queue} task=${job.labels.task} priority=${job.priority} payload=${payload} hasPayload=${job.target.body == null}>
        <${Field} label="Run after" name="delay" placeholder="Now" hint="A delay such as 90s, 10m or 2d." />
      <//>
      ${lacksArguments && html`<p class="notice warn">The original's arguments are not plain JSON, so you must type them again.</p>`}
      ${!isCelery && html`<${Field} label="Job key" name="job_key" value=${job.job_key} placeholder="None" />`}
      <p class="muted">
        The copy keeps the target, labels, retry policy and timeout.
        ${isCelery && " It gets its own Celery task id, and continues no chain, group or chord."}
        ${job.parent && " It is not a child of the original's parent."}
      </p>
      ${mayDiscard && html`<${Checkbox} label="Discard the dead original" name="discard" />`}
    <//>
  `;
}

const discardOriginal = ({ job_id }) =>
  post(`jobs/${job_id}:discard`).then(
    () => "Enqueued the copy, and discarded the original.",
    (error) => `Enqueued the copy, but could not discard the original: ${error.message}`,
  );
