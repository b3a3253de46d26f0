// The dialogs that create, edit and delete a schedule.

import { dryRun, getText, isGone } from "./api.js";
import { ActionButton } from "./dialogs.js";
import { createdEarlier, defineAction, fieldError } from "./draft.js";
import { viewerZone } from "./format.js";
import { durationField, trimmed } from "./inputs.js";
import { JobFields, OPTIONS, checkTask, jobFields, optionsOf, withTask } from "./job-fields.js";
import { indented, members, objectText } from "./json-text.js";
import { Time, html } from "./parts.js";
import { ZONES } from "./time-zones.js";

const KINDS = { cron: "By a cron expression", interval: "At an interval", manual: "Only on demand" };
const OVERLAPS = { allow: "Run both", forbid: "Skip the new run", replace: "Cancel the old run", buffer_one: "Let one new run wait" };
const MISSED = { run_latest: "Run the latest", run_all: "Run all", skip: "Skip them" };
const TIMING = ["kind", "cron", "time_zone", "every_s"];

export const NewScheduleButton = ({ queue }) => html`<${ActionButton} action=${CREATE} subject=${{ queue }}>New schedule…<//>`;
export const EditScheduleButton = ({ name }) => html`<${ActionButton} action=${EDIT} subject=${{ name }}>Edit…<//>`;
export const DeleteScheduleButton = ({ schedule }) => html`<${ActionButton} action=${DELETE} subject=${schedule}>Delete…<//>`;

function DefinedInCode({ schedule }) {
  if (!schedule?.job_template.labels["wheelsched.definition"]) return null;
  return html`<p class="notice warn">This schedule is defined in an application's code, so its next deployment may undo your change.</p>`;
}

/** Returns the form's fields, for a stored `schedule` or a new one. `template` has the JSON text of each member of its job template. */
function scheduleFields({ schedule, template = {}, queue }) {
  const { cron, time_zone = viewerZone(), every_s, overlap = "allow", missed_runs, job_template: job = { queue } } = schedule ?? {};
  const payload = template.payload && template.payload !== "null" ? indented(template.payload) : "";
  const hasPayload = !template.payload_ref && job.target?.body == null;
  const isCron = ({ kind }) => kind === "cron";
  return {
    name: { label: "Name", required: true, isOptionalInPreview: true, placeholder: "daily-digest", parse: trimmed, when: () => !schedule },
    kind: { label: "Repeat", options: KINDS, value: cron || !schedule ? "cron" : every_s ? "interval" : "manual" },
    cron: { label: "Cron expression", value: cron, required: true, placeholder: "30 7 * * MON-FRI", parse: trimmed, when: isCron },
    time_zone: {
      label: "Time zone",
      value: time_zone,
      placeholder: "UTC",
      list: "zones",
      parse: (text) => text.trim() || "UTC",
      when: isCron,
    },
    every_s: { label: "Every", ...durationField(every_s), required: true, placeholder: "15m", when: ({ kind }) => kind === "interval" },
    ...jobFields({ ...job, task: job.labels?.task, payload, hasPayload }, "/job_template"),
    overlap: { label: "If a run is still active", options: OVERLAPS, value: overlap },
    missed_runs: { label: "Runs missed in an outage", options: MISSED, value: missed_runs?.policy ?? "run_latest" },
  };
}

/** Returns the members of a request for the fields `TIMING`. The node would count a new interval from now, unless it gets the anchor. */
function timingOf({ kind, cron, time_zone, every_s }, schedule) {
  if (kind === "cron") return { cron, time_zone };
  return kind === "interval" ? { every_s, anchor_at: schedule?.anchor_at } : { cron: null, every_s: null };
}

function previewRuns(values, { schedule }) {
  if (values.kind === "manual") return null;
  const timing = timingOf(values, schedule);
  const { name = values.name, start_at, end_at, skip_dates } = schedule ?? {};
  const kept = { start_at, end_at, ...(skip_dates?.length && { skip_dates }) };
  return dryRun("schedules:preview", { name: name || undefined, ...timing, ...kept, count: 3 });
}

function previewText({ next_runs, warnings }) {
  const runs = next_runs.map((at, index) => html`${index > 0 && " · "}<${Time} at=${at} withDay />`);
  return [`Next runs, in ${viewerZone()}: `, runs.length ? runs : "none", warnings.map((text) => html`<small>⚑ ${text}</small>`)];
}

const FORM = {
  needs: "operate",
  fields: scheduleFields,
  preview: { on: ["name", ...TIMING], load: previewRuns },
  body: ({ subject, preview }, fields) => html`
    <${DefinedInCode} schedule=${subject.schedule} />
    <div class="fields">${fields("name", ...TIMING)}</div>
    <datalist id="zones">${ZONES.map((zone) => html`<option value=${zone} />`)}</datalist>
    <p class="muted" role="status">${preview && previewText(preview)}</p>
    <${JobFields} fields=${fields} />
    <div class="fields">${fields("overlap", "missed_runs")}</div>
  `,
};

const CREATE = defineAction("create-schedule", {
  ...FORM,
  title: "New schedule",
  verb: "Create schedule",
  id: () => "",
  async submit(values, { send, earlier }) {
    checkTask(values);
    const { name, queue, task, priority, payload, overlap, missed_runs } = values;
    // A key is compared only within one name.
    for (const tried of earlier.map((each) => each.name).filter((each) => each !== name)) {
      if (!(await isGone(`schedules/${tried}`))) throw createdEarlier(`the schedule ${tried}`, `schedules/${tried}`);
    }
    const job_template = objectText({ payload }, { queue, priority, labels: withTask({}, task), ...optionsOf(values) });
    const body = objectText({ job_template }, { name, ...timingOf(values), overlap, missed_runs: { policy: missed_runs } });
    await send("POST", "schedules", body).catch((error) => {
      if (error.code === "idempotency-key-reused") throw createdEarlier(`the schedule ${name}`, `schedules/${name}`);
      throw error.code === "name-taken"
        ? fieldError("name", `A schedule named ${name} exists. Choose another name, or edit that one.`)
        : error;
    });
    return { text: `Created ${name}.`, next: `schedules/${name}` };
  },
});

const EDIT = defineAction("edit-schedule", {
  ...FORM,
  isEdit: true,
  title: ({ name }) => `Edit ${name}`,
  verb: "Save schedule",
  async load({ name }) {
    const text = await getText(`schedules/${name}`);
    return { name, schedule: JSON.parse(text), template: members(members(text).job_template) };
  },
  // Only what was changed is sent, so the settings that this form does not show stay as they are.
  async submit(values, { send, subject: { name, schedule, template }, changed }) {
    const { queue, task, priority, payload, overlap, missed_runs } = values;
    if (changed("payload", "task")) checkTask(values);
    const job_template = objectText(changed("payload") ? { ...template, payload } : template, {
      queue,
      priority,
      ...(changed("task") && { labels: withTask(schedule.job_template.labels, task) }),
      ...optionsOf(values, changed, schedule.job_template.retry),
    });
    const body = objectText(changed("queue", "task", "priority", "payload", ...OPTIONS) ? { job_template } : {}, {
      ...(changed(...TIMING) && timingOf(values, schedule)),
      ...(changed("overlap") && { overlap }),
      ...(changed("missed_runs") && { missed_runs: { ...schedule.missed_runs, policy: missed_runs } }),
    });
    await send("PATCH", `schedules/${name}`, body, { version: schedule.version });
    return `Saved ${name}.`;
  },
});

const DELETE = defineAction("delete-schedule", {
  needs: "operate",
  title: ({ name }) => `Delete ${name}`,
  verb: "Delete schedule",
  look: "danger",
  body: ({ subject }) => html`
    <p>The schedule creates no more runs. Runs that are already due continue. Only a backup can bring it back, so pause it if you are unsure.</p>
    <${DefinedInCode} schedule=${subject} />
  `,
  async submit(_, { send, subject: { name } }) {
    await send("DELETE", `schedules/${name}`, undefined, { isDone: () => isGone(`schedules/${name}`) });
    return { text: `Deleted ${name}.`, next: "schedules" };
  },
});
