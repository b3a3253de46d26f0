// The form with a queue's settings, and the button that deletes a queue.

import { get, isGone } from "./api.js";
import { ActionButton, ActionForm } from "./dialogs.js";
import { defineAction } from "./draft.js";
import { count, sum } from "./format.js";
import { delaysField, durationField, numberField, parseJson, retentionField } from "./inputs.js";
import { FIELDS } from "./pages/queue_fields.js";
import { html } from "./parts.js";
import { DEFAULT_RETRY } from "./policy.js";
import { retentionWarning } from "./retention-warning.js";

const JITTERS = { "": "Only with a backoff", true: "Wait a random part of the delay", false: "Wait the exact delay" };

const DELETE = defineAction("delete-queue", {
  needs: "operate",
  title: ({ name }) => `Delete ${name}`,
  verb: "Delete queue",
  look: "danger",
  body: () => html`<p>This deletes the queue's settings. A later job or worker creates the queue again, with default settings.</p>`,
  async submit(_, { send, subject: { name } }) {
    await send("DELETE", `queues/${name}`, undefined, { isDone: () => isGone(`queues/${name}`) });
    return { text: `Deleted ${name}.`, next: "queues" };
  },
});

export function DeleteQueueButton({ queue }) {
  const jobs = sum(Object.values(queue.depth).flatMap(Object.values));
  const inUse = jobs ? `has ${count(jobs, "job")}, including finished ones` : queue.waiting_workers > 0 && "has waiting workers";
  const refusal = inUse && `Only an unused queue can be deleted. This one ${inUse}.`;
  return html`<${ActionButton} action=${DELETE} subject=${queue} refusal=${refusal}>Delete…<//>`;
}

function declaredField(
  { name, title, options, placeholder, nullable, duration, hint: words = duration && "such as 90s, 12h or 30d" },
  settings,
) {
  const value = settings[name]; // undefined until the cluster has switched to the setting's data format
  const common = { label: title, hint: words ? `${name}, ${words}` : name };
  if (options) return { ...common, options, value: String(value ?? false), parse: (text) => text === "true" };
  const field = name === "retention_s" ? retentionField : duration ? durationField : numberField;
  return { ...common, ...field(value), placeholder, required: !nullable && value !== undefined };
}

const defaultAttempts = ({ texts }) =>
  texts["retry/for_s"].trim() ? "No limit" : texts["retry/delays_s"].trim() ? "One more than the delays" : `${DEFAULT_RETRY.max_attempts}`;

/** Describes the longest backoff that applies if none is set. Exact delays have none, and a longer first backoff raises it. */
function defaultLongestBackoff({ texts }) {
  if (texts["retry/jitter"] === "false") return "No limit";
  return texts["retry/initial_backoff_s"].trim() ? "10m, or the first if longer" : "10m";
}

/** Returns the fields. Each is named by its setting's path in a request, as in `retry/for_s`. */
function settingFields({ settings }) {
  const retry = (label, name, kind, placeholder, rest) => [
    `retry/${name}`,
    { label, ...kind(settings.retry?.[name]), placeholder, hint: `retry.${name}, for jobs without a policy`, ...rest },
  ];
  const growing = { when: (texts) => !texts["retry/delays_s"].trim() };
  const jitterField = (value) => ({ value: String(value ?? ""), options: JITTERS, parse: parseJson });
  const weight = ([priority, value]) => [`weights/${priority}`, { label: `Weight of ${priority}`, ...numberField(value), required: true }];
  const rewrites = {
    label: "Callback rewrites",
    rows: 3,
    hint: "callback_rewrites, as JSON; they also apply to jobs that are already waiting",
    placeholder: '[{"from": "https://old.example.com/v1", "to": "https://new.example.com/v2"}]',
    value: JSON.stringify(settings.callback_rewrites),
    parse: parseJson,
  };
  return Object.fromEntries([
    ...FIELDS.map((declared) => [declared.name, declaredField(declared, settings)]),
    retry("Attempts", "max_attempts", numberField, defaultAttempts, { replacedBy: "retry/for_s" }),
    retry("Or retry for", "for_s", durationField, "No period", { replacedBy: "retry/max_attempts" }),
    retry("Retry delays", "delays_s", delaysField, "A growing backoff", { hint: "retry.delays_s, such as 1m, 10m, 1h; they replace the backoff" }),
    retry("First backoff", "initial_backoff_s", durationField, "10s", growing),
    retry("Longest backoff", "max_backoff_s", durationField, defaultLongestBackoff, growing),
    retry("Backoff factor", "factor", numberField, "2", growing),
    retry("Jitter", "jitter", jitterField),
    ...Object.entries(settings.weights).map(weight),
    ["callback_rewrites", rewrites],
  ]);
}

const SAVE = defineAction("edit-queue", {
  needs: "operate",
  isEdit: true,
  title: ({ name }) => `The settings of ${name}`,
  verb: "Save settings",
  load: ({ name }) => get(`queues/${name}`),
  fields: settingFields,
  body: ({ shownNames }, fields) =>
    html`<div class="fields three">${fields(...shownNames.slice(0, -1))}</div>${fields("callback_rewrites")}`,
  warn: ({ retention_s }, { subject, changed }) => changed("retention_s") && retentionWarning(subject, retention_s),
  confirmVerb: "Shorten the retention",
  async submit(values, { send, subject: { name }, changed }) {
    const changes = {};
    // New delays replace the whole policy, so the rest of it must be sent with them.
    const isSent = ([path, value]) => changed(path) || (changed("retry/delays_s") && path.startsWith("retry/") && value !== null);
    for (const [path, value] of Object.entries(values).filter(isSent)) {
      const [setting, part] = path.split("/");
      changes[setting] = part ? { ...changes[setting], [part]: value } : value;
    }
    return { subject: await send("PATCH", `queues/${name}`, changes), text: `Saved the settings of ${name}.` };
  },
});

export const QueueSettings = ({ queue }) => html`<${ActionForm} action=${SAVE} subject=${queue} />`;
