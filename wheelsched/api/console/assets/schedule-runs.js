// Starts runs of a schedule by hand: one now, or the missing ones of a time range.

import { dryRun, get, state } from "./api.js";
import { ActionButton } from "./dialogs.js";
import { defineAction } from "./draft.js";
import { count, inViewerZone, number, viewerZone } from "./format.js";
import { instantField } from "./inputs.js";
import { html } from "./parts.js";

const DAY_MS = 86_400_000;
const BACKFILL_DEADLINE_S = 110; // a node gives a backfill 100 seconds

const load = ({ name }) => get(`schedules/${name}`);

const RUN_OVERLAPS = {
  forbid: "The schedule forbids overlapping runs, so this is rejected if a run is active.",
  replace: "If a run is active, it is cancelled, because this schedule replaces its old run.",
  buffer_one: "If a run is active, this one waits for it. It is rejected if another is waiting already.",
};

/** Returns the ids of the schedule's runs that have fired and not finished, up to one page of them. */
async function activeRuns(name, queue) {
  const { jobs } = await get("jobs", { schedule: name, queue, status: ["QUEUED", "RUNNING", "RETRYING"], view: "basic", limit: 20 });
  return jobs.filter(({ flow_run }) => !flow_run).map(({ job_id }) => job_id);
}

/** Says whether a new run has started, or what it waits for. A token without the read scope cannot tell. */
async function describeRun(name, { job_id }) {
  const { status, reasons = [] } = await get(`jobs/${job_id}/waiting`).catch(() => ({}));
  if (["RUNNING", "RETRYING", "SUCCEEDED", "DEAD"].includes(status)) return `Started a run of ${name}.`;
  const causes = reasons.filter(({ code }) => code !== "behind-others").map(({ detail }) => inViewerZone(detail));
  return `Created a run of ${name}${causes.length ? `, which waits because ${causes.join("; ")}` : ""}.`;
}

const RUN = defineAction("run-schedule", {
  needs: "produce",
  title: ({ name }) => `Run ${name} now`,
  id: ({ name }) => name,
  async load(subject) {
    const schedule = await load(subject);
    return { ...schedule, active: schedule.overlap === "allow" ? [] : await activeRuns(schedule.name, schedule.job_template.queue) };
  },
  verb: "Start a run",
  body: ({ subject: { overlap, active } }) => html`
    <p>This starts an extra run. The schedule does not change.</p>
    ${
      RUN_OVERLAPS[overlap] &&
      html`<p class="notice warn">${RUN_OVERLAPS[overlap]} ${active.length ? `${count(active.length, "run is", "runs are")} active now.` : "None is active now."}</p>`
    }
  `,
  async submit(_, { send, subject: { name, overlap, active } }) {
    const run = await send("POST", `schedules/${name}/runs`, {});
    if (run.status === "SCHEDULED" && overlap === "buffer_one") return `Created a run of ${name}, which waits until no other is active.`;
    const others = overlap === "replace" ? await Promise.all(active.map((id) => get(`jobs/${id}`).catch(() => ({})))) : [];
    const counted = (...wanted) => others.filter(({ status }) => wanted.includes(status)).length;
    const [ended, stopping] = [counted("CANCELLED", "SKIPPED"), counted("CANCEL_REQUESTED")];
    const replaced = [ended && `Cancelled ${count(ended, "earlier run")}.`, stopping && `Asked ${count(stopping, "earlier run")} to stop.`];
    return [await describeRun(name, run), ...replaced].filter(Boolean).join(" ");
  },
});

export const RunScheduleButton = ({ name }) => html`<${ActionButton} action=${RUN} subject=${{ name }}>Run now<//>`;

const rangeOf = ({ from, to, again }) => ({ from, to, ...(again && { again }) });
const skippedText = (skipped, verb) => (skipped ? `, ${number(skipped)} ${verb} skipped (overlap or shadow)` : "");
const unknownText = (unknown) =>
  unknown ? ` ${count(unknown, "occurrence", "occurrences")} may or may not have run. To run such occurrences, also repeat the deleted runs.` : "";

const BACKFILL = defineAction("backfill-schedule", {
  needs: "operate",
  title: ({ name }) => `Backfill ${name}`,
  load: async (subject) => ({ ...(await load(subject)), openedAt: state.now }),
  fields: ({ openedAt }) => ({
    from: { label: "From", ...instantField(openedAt - DAY_MS) },
    to: { label: "To", ...instantField(openedAt) },
    again: { label: "Also repeat the runs that have been deleted", type: "checkbox" },
  }),
  preview: {
    on: ["from", "to", "again"],
    load: (values, { name }) => dryRun(`schedules/${name}:backfill`, { ...rangeOf(values), dry_run: true }),
  },
  verb: ({ preview }) => `Make ${preview?.created ? count(preview.created, "run") : "runs"}`,
  isReady: ({ preview }) => preview?.created > 0,
  body: ({ subject, preview, texts }, fields) => html`
    <p>Creates the missing runs for a time range. Times in ${viewerZone()}.</p>
    <div class="fields">${fields("from", "to")}</div>
    ${fields("again")}
    ${texts.again && html`<p class="notice warn">Runs that were discarded, or whose retention has ended, do their work a second time.</p>`}
    ${subject.overlap === "replace" && html`<p class="notice warn">${RUN_OVERLAPS.replace}</p>`}
    <p role="status">
      ${preview && `This would create ${count(preview.created, "run")}, ${count(preview.existing, "exists", "exist")}${skippedText(preview.skipped, "would be")}.${unknownText(preview.unknown)}`}
    </p>
  `,
  repeatRisk: ({ again }) =>
    again && "Sending it again would repeat any new run that has been deleted since, so first clear the box above.",
  async submit(values, { send, subject: { name }, earlier }) {
    const { created, existing, skipped, unknown } = await send("POST", `schedules/${name}:backfill`, rangeOf(values), {
      deadlineS: BACKFILL_DEADLINE_S,
    });
    const before = earlier.length ? ` ${count(existing, "exists", "exist")} already, including any that the earlier request made.` : "";
    return `Made ${count(created, "run")} of ${name}${skippedText(skipped, "were")}.${before}${unknownText(unknown)}`;
  },
});

export const BackfillButton = ({ name }) => html`<${ActionButton} action=${BACKFILL} subject=${{ name }}>Backfill<//>`;
