// The buttons of a job's page.

import { get, state } from "./api.js";
import { BulkButton, VERBS } from "./bulk.js";
import { CopyJobButton } from "./copy.js";
import { ActionButton } from "./dialogs.js";
import { defineAction, fieldError } from "./draft.js";
import { CancelFlowButton } from "./flow-actions.js";
import { fromInput, relative, secondsBetween, time, viewerZone } from "./format.js";
import { instantField, parseJson, priorityField } from "./inputs.js";
import { OPTIONS, optionFields, optionsOf } from "./job-fields.js";
import { objectText } from "./json-text.js";
import { waitsForChildren } from "./pages/jobs.js";
import { Time, html } from "./parts.js";

/** Returns whether a worker has had a job. A redriven job can be changed until it starts again. */
const hasStarted = ({ idempotency_key, attempt, attempt_base }) => (attempt_base ? attempt > attempt_base : Boolean(idempotency_key));

/** Says why a parent cannot be redriven, if it needs children that a redrive does not run again. */
function redriveRefusal({ job_id, last_error, children }) {
  const isLost = last_error?.code === "children_failed" && children?.cancelled + children?.skipped > 0;
  return isLost && `Some children were cancelled or skipped. To run it without them, use: wheelsched jobs redrive ${job_id} --when ended`;
}

export function JobActions({ job }) {
  const { job_id, queue, status } = job;
  const finished = ["SUCCEEDED", "CANCELLED", "SKIPPED"].includes(status);
  const applies = (verb) => VERBS[verb].statuses.includes(status) && !(verb === "run" && (waitsForChildren(job) || job.waiting_for));
  const verbs = finished ? ["discard"] : Object.keys(VERBS).filter(applies);
  const what = (verb) => `…${job_id.slice(-8)} of ${queue}${verb === "cancel" && job.children ? ", and its unfinished children" : ""}`;
  const isChangeable = ["SCHEDULED", "QUEUED"].includes(status) && !waitsForChildren(job);
  const refusal = status === "QUEUED" && hasStarted(job) && "This job has started and waits for its next attempt, so it cannot be changed.";
  const selection = { job_ids: [job_id], ...(finished && { finished }) };
  return html`
    ${job.waiting_for && html`<${ActionButton} action=${SIGNAL} subject=${job}>Signal…<//>`}
    ${job.close_by && html`<${ActionButton} action=${CLOSE} subject=${job}>Close…<//>`}
    ${isChangeable && html`<${ActionButton} action=${EDIT} subject=${job} refusal=${refusal}>Edit…<//>`}
    ${isChangeable && html`<${ActionButton} action=${RESCHEDULE} subject=${job} refusal=${refusal}>Reschedule…<//>`}
    ${job.tasks && status === "DEAD" && html`<${CancelFlowButton} flow=${job} />`}
    <${CopyJobButton} job=${job} />
    ${verbs.map((verb) => html`<${BulkButton} verb=${verb} selection=${selection} what=${what(verb)} refusal=${verb === "redrive" && redriveRefusal(job)} />`)}
  `;
}

const CLOSE = defineAction("close-parent", {
  needs: "produce",
  title: "Close the parent",
  verb: "Close parent",
  body: () =>
    html`<p>The parent runs as soon as none of its children is unfinished. Close it only if its producer has added all of them.</p>`,
  submit: (_, { send, subject }) => send("POST", `jobs/${subject.job_id}:close`, {}).then(() => "Closed the parent."),
});

/** Returns a signal's value as it was typed, so that a large number keeps its digits. */
function signalText(typed) {
  if (parseJson(typed) === null) throw new Error("A signal needs a value other than null, such as true.");
  return typed;
}

const SIGNAL = defineAction("signal-job", {
  needs: "produce",
  title: "Signal the job",
  verb: "Send signal",
  fields: () => ({
    value: { label: "Value", value: "true", rows: 4, spellcheck: false, hint: "JSON. It is sent without an application's codec.", parse: signalText },
  }),
  body: ({ subject }, fields) => html`
    <p>This ends the wait “<bdi>${subject.waiting_for}</bdi>”, and the job continues at once. It cannot be undone.</p>
    ${fields()}
  `,
  async submit({ value }, { send, subject: { job_id, waiting_for } }) {
    const { is_first } = await send("POST", `jobs/${job_id}:signal`, objectText({ value }, { name: waiting_for }));
    return is_first ? "Sent the signal." : "The job already had this signal, and keeps its other value.";
  },
});

const loadJob = ({ job_id }) => get(`jobs/${job_id}`);

const EDIT = defineAction("edit-job", {
  needs: "produce",
  isEdit: true,
  title: "Edit the job",
  verb: "Save job",
  load: loadJob,
  fields: (job) => ({ priority: priorityField(job.priority), ...optionFields(job) }),
  body: (_, fields) => html`<p>A job can be changed until it starts.</p><div class="fields">${fields()}</div>`,
  async submit(values, { send, subject: { job_id, version, retry }, changed }) {
    const hasLimit = (values.delays_s ?? values.max_attempts ?? values.for_s) != null;
    const isNeeded = (name) => !hasLimit || !["max_attempts", "for_s"].includes(name);
    const cleared = OPTIONS.find((name) => changed(name) && values[name] === null && isNeeded(name));
    if (cleared) throw fieldError(cleared, "A job cannot go back to the default. Type the value that it should have.");
    const priority = changed("priority") ? values.priority : undefined;
    await send("PATCH", `jobs/${job_id}`, { priority, ...optionsOf(values, changed, retry) }, { version });
    return "Saved the job.";
  },
});

function whenText({ texts }) {
  const runAt = fromInput(texts.run_at);
  return runAt && (secondsBetween(state.now, runAt) > 0 ? `That is ${relative(runAt)}.` : "That has passed, so the job is due at once.");
}

const RESCHEDULE = defineAction("reschedule-job", {
  needs: "produce",
  isEdit: true,
  title: "Reschedule the job",
  verb: "Reschedule",
  load: loadJob,
  fields: (job) => ({ run_at: { label: "Run at", ...instantField(job.run_at), hint: whenText } }),
  body: ({ subject: { fire_at } }, fields) => html`
    <p>It is now due at <${Time} at=${fire_at} withDay /> (${relative(fire_at)}). Times are in ${viewerZone()}.</p>
    ${fields()}
  `,
  async submit({ run_at }, { send, subject: { job_id, version } }) {
    const { fire_at } = await send("PATCH", `jobs/${job_id}`, { run_at }, { version });
    return `Rescheduled for ${time(fire_at)}.`;
  },
});
