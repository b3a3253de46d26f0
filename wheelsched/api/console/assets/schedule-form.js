// The dialogs that create, edit and delete a schedule.

import { useEffect, useState } from "./vendor/hooks.js";
import { href, openDialog, post, request, send } from "./api.js";
import { Confirm, Dialog } from "./dialogs.js";
import { JobFields, payloadText, useIdempotencyKey, withTask } from "./enqueue.js";
import { durationInput, parseDuration, viewerZone } from "./format.js";
import { indented, members, objectText } from "./json-text.js";
import { Button, Field, Time, html } from "./parts.js";

const KINDS = { cron: "By a cron expression", interval: "At an interval", manual: "Only on demand" };
const OVERLAPS = { allow: "Run both", forbid: "Skip the new run", replace: "Cancel the old run", buffer_one: "Let one new run wait" };
const MISSED = { run_latest: "Run the latest", run_all: "Run all", skip: "Skip them" };
const PREVIEW_DELAY_MS = 250;

export function NewScheduleButton({ queue }) {
  const open = () => openDialog(html`<${ScheduleForm} initial=${{ queue, kind: "cron", time_zone: viewerZone() }} />`);
  return html`<${Button} needs="operate" onClick=${open}>New schedule…<//>`;
}

export function EditScheduleButton({ name }) {
  async function open() {
    try {
      const text = await (await request("GET", `schedules/${name}`)).text();
      const [schedule, template] = [JSON.parse(text), members(members(text).job_template)];
      openDialog(html`<${ScheduleForm} schedule=${schedule} template=${template} initial=${inputsOf(schedule, template)} />`);
    } catch (error) {
      openDialog(html`<${Dialog} title="That did not work" error=${error} />`);
    }
  }
  return html`<${Button} needs="operate" onClick=${open}>Edit…<//>`;
}

export function DeleteScheduleButton({ schedule }) {
  const { name } = schedule;
  async function remove() {
    await send("DELETE", `schedules/${name}`);
    location.assign(href("schedules"));
    return `Deleted ${name}.`;
  }
  const ask = () =>
    openDialog(html`
      <${Confirm} title="Delete ${name}" verb="Delete schedule" look="danger" action=${remove}>
        <p>The schedule creates no more runs. Runs that are already due continue. This cannot be undone, so pause it if you are unsure.</p>
        <${DefinedInCode} schedule=${schedule} />
      <//>
    `);
  return html`<${Button} needs="operate" onClick=${ask}>Delete…<//>`;
}

function DefinedInCode({ schedule }) {
  if (!schedule?.job_template.labels["wheelsched.definition"]) return null;
  return html`<p class="notice warn">This schedule is defined in an application's code, so its next deployment may undo your change.</p>`;
}

/** Returns the values of the form's fields for a stored schedule. `template` has the JSON text of each member of its job template. */
function inputsOf({ cron, time_zone, every_s, overlap, missed_runs, job_template: job }, template) {
  return {
    kind: cron ? "cron" : every_s ? "interval" : "manual",
    cron,
    time_zone: time_zone ?? viewerZone(),
    every: durationInput(every_s),
    overlap,
    missed: missed_runs.policy,
    queue: job.queue,
    task: job.labels.task ?? "",
    priority: job.priority,
    payload: template.payload && template.payload !== "null" ? indented(template.payload) : "",
  };
}

function timingOf({ kind, cron, time_zone, every }) {
  if (kind === "cron") return { cron: cron.trim(), time_zone: time_zone.trim() || "UTC" };
  return kind === "interval" ? { every_s: parseDuration(every, "Every") } : { cron: null, every_s: null };
}

function ScheduleForm({ schedule, template, initial }) {
  const key = useIdempotencyKey();
  const [inputs, setInputs] = useState(initial);

  async function create(values) {
    const { name, queue, task, priority, payload, overlap, missed } = values;
    const job = objectText({ payload: payloadText(payload, task) }, { queue: queue.trim(), priority, labels: withTask({}, task) });
    const body = objectText({ job_template: job }, { name: name.trim(), ...timingOf(values), overlap, missed_runs: { policy: missed } });
    await send("POST", "schedules", body, { "Idempotency-Key": key });
    location.assign(href(`schedules/${name.trim()}`));
    return `Created ${name.trim()}.`;
  }

  // Only what was changed is sent, so the settings that this form does not show stay as they are.
  async function change(values) {
    const changed = (...names) => names.some((name) => name in values && values[name] !== initial[name]);
    const { queue, task, priority, payload, overlap, missed } = values;
    const typed = changed("payload", "task") && payloadText(payload ?? "", task);
    const job = objectText(changed("payload") ? { ...template, payload: typed } : template, {
      queue: queue.trim(),
      priority,
      ...(changed("task") && { labels: withTask(schedule.job_template.labels, task) }),
    });
    const body = objectText(changed("queue", "task", "priority", "payload") ? { job_template: job } : {}, {
      ...(changed("kind", "cron", "time_zone", "every") && timingOf(values)),
      ...(changed("overlap") && { overlap }),
      ...(changed("missed") && { missed_runs: { ...schedule.missed_runs, policy: missed } }),
    });
    await send("PATCH", `schedules/${schedule.name}`, body, { "If-Match": `"v${schedule.version}"` });
    return `Saved ${schedule.name}.`;
  }

  const onInput = ({ target }) => setInputs({ ...inputs, ...Object.fromEntries(new FormData(target.form)) });
  const field = (label, name, rest) => html`<${Field} key=${name} label=${label} name=${name} value=${initial[name]} ...${rest} />`;
  const hasPayload = !template?.payload_ref && schedule?.job_template.target?.body == null;
  const [title, verb, action] = schedule ? [`Edit ${schedule.name}`, "Save schedule", change] : ["New schedule", "Create schedule", create];
  return html`
    <${Confirm} title=${title} verb=${verb} action=${action}>
      <${DefinedInCode} schedule=${schedule} />
      <div class="fields" onInput=${onInput}>
        ${!schedule && field("Name", "name", { required: true, placeholder: "daily-digest" })}
        ${field("Repeat", "kind", { options: KINDS })}
        ${inputs.kind === "cron" && field("Cron expression", "cron", { required: true, placeholder: "30 7 * * MON-FRI" })}
        ${inputs.kind === "cron" && field("Time zone", "time_zone", { placeholder: "UTC", list: "zones" })}
        ${inputs.kind === "interval" && field("Every", "every", { required: true, placeholder: "15m" })}
      </div>
      <datalist id="zones">${Intl.supportedValuesOf("timeZone").map((zone) => html`<option value=${zone} />`)}</datalist>
      <${Preview} inputs=${inputs} schedule=${schedule} />
      <${JobFields} ...${initial} hasPayload=${hasPayload} />
      <div class="fields">
        ${field("If a run is still active", "overlap", { options: OVERLAPS, value: initial.overlap ?? "allow" })}
        ${field("Runs missed in an outage", "missed", { options: MISSED, value: initial.missed ?? "run_latest" })}
      </div>
    <//>
  `;
}

/** The next runs of what has been typed so far, or why it is invalid. */
function Preview({ inputs, schedule }) {
  const { kind, cron, time_zone, every, name = schedule?.name } = inputs;
  const [shown, show] = useState();
  useEffect(() => {
    let isCurrent = true;
    async function describe() {
      if (!(kind === "cron" ? cron : kind === "interval" && every)) return null;
      const timing = timingOf(inputs);
      const anchor_at = timing.every_s === schedule?.every_s ? schedule?.anchor_at : undefined;
      const { start_at, end_at, skip_dates } = schedule ?? {};
      const kept = { anchor_at, start_at, end_at, ...(skip_dates?.length && { skip_dates }) };
      const { next_runs, warnings } = await post("schedules:preview", { name: name || undefined, ...timing, ...kept, count: 3 });
      const runs = next_runs.map((at, index) => html`${index > 0 && " · "}<${Time} at=${at} withDay />`);
      return [`Next runs, in ${viewerZone()}: `, runs.length ? runs : "none", warnings.map((text) => html`<small>⚑ ${text}</small>`)];
    }
    const failed = (error) => html`<span class="toned bad">${error.message}</span>`;
    const timer = setTimeout(() => describe().catch(failed).then((result) => isCurrent && show(result)), PREVIEW_DELAY_MS);
    return () => ((isCurrent = false), clearTimeout(timer));
  }, [kind, cron, time_zone, every, name]);
  return html`<p class="muted" role="status">${shown}</p>`;
}
