// The form that enqueues a job.

import { ActionButton } from "./dialogs.js";
import { createdEarlier, defineAction } from "./draft.js";
import { count } from "./format.js";
import { durationField } from "./inputs.js";
import { JobFields, checkTask, jobFields, optionsOf, withTask } from "./job-fields.js";
import { objectText } from "./json-text.js";
import { html } from "./parts.js";

const CONFLICTS = {
  allow: "Enqueue another job",
  keep: "Keep the existing job",
  replace: "Replace the existing job",
  replace_payload: "Replace only its payload",
};

export const DELAY = { label: "Run after", placeholder: "Now", hint: "A delay such as 90s, 10m or 2d.", ...durationField() };

/** Creates the job that a form's `values` describe, with the further members `rest`, and returns it. */
export async function createJob(send, values, { labels, ...rest }) {
  checkTask(values);
  const { queue, task, priority, payload, delay_s, job_key } = values;
  const job = { queue, priority, labels: withTask(labels, task), delay_s: delay_s ?? undefined, job_key: job_key || undefined, ...rest };
  try {
    return await send("POST", "jobs", objectText({ payload }, { ...optionsOf(values), ...job }));
  } catch (error) {
    throw error.code === "idempotency-key-reused" ? createdEarlier("a job", error.job_id ? `jobs/${error.job_id}` : "jobs") : error;
  }
}

const ENQUEUE = defineAction("enqueue-job", {
  needs: "produce",
  title: "Enqueue a job",
  verb: "Enqueue",
  id: () => "",
  fields: (initial) => ({
    ...jobFields(initial),
    delay_s: DELAY,
    job_key: { label: "Job key", placeholder: "None", hint: "What it is about, such as invoice-7." },
    on_conflict: { label: "If an unfinished job has this key", value: "allow", options: CONFLICTS, when: ({ job_key }) => job_key !== "" },
    max_delay_s: {
      label: "Longest total delay",
      placeholder: "No limit",
      ...durationField(),
      when: ({ job_key, on_conflict }) => job_key !== "" && on_conflict === "replace",
    },
  }),
  body: (_, fields) => html`
    <${JobFields} fields=${fields} beside=${["delay_s"]} />
    <div class="fields">${fields("job_key", "on_conflict", "max_delay_s")}</div>
  `,
  async submit(values, { send }) {
    const { on_conflict, max_delay_s } = values;
    const { job_id, conflict, replaced } = await createJob(send, values, { on_conflict, max_delay_s: max_delay_s ?? undefined });
    const enqueued = replaced?.length ? `Enqueued the job in place of ${count(replaced.length, "other")}.` : "Enqueued the job.";
    return { text: conflict ? "The job key was in use, so this is the existing job." : enqueued, next: `jobs/${job_id}` };
  },
});

export const EnqueueButton = ({ queue, task }) => html`<${ActionButton} action=${ENQUEUE} subject=${{ queue, task }}>Enqueue a job…<//>`;
