// Pauses and resumes a queue or a schedule.

import { get } from "./api.js";
import { ActionButton } from "./dialogs.js";
import { defineAction } from "./draft.js";
import { parseDuration, relative, time } from "./format.js";
import { html } from "./parts.js";

const PAUSE_MEANS = {
  queue: "Workers get no more jobs from this queue. Jobs still become due, and running jobs continue.",
  schedule: "No more runs start. Runs skipped during the pause are not caught up.",
};

/** Pauses a queue or a schedule. A repeat does not prolong a timed pause. */
export function pause(send, kind, name, body) {
  const isDone = () => get(`${kind}s/${name}`).then(({ paused, pause }) => paused && (pause?.note ?? "") === (body.note ?? ""));
  return send("POST", `${kind}s/${name}:pause`, body, { isDone });
}

/** Ends the pause that the user saw. A repeat does not end a later one. */
export function resume(send, kind, { name, pause: seen }) {
  const isDone = () => get(`${kind}s/${name}`).then(({ paused, pause }) => !paused || pause?.at !== seen?.at);
  return send("POST", `${kind}s/${name}:resume`, {}, { isDone });
}

const PERIOD = { label: "Resume after", placeholder: "Only by hand", hint: "A duration such as 10m or 2h.", parse: parseDuration };

const actionsOf = (kind) => ({
  Pause: defineAction(`pause-${kind}`, {
    needs: "operate",
    title: ({ name }) => `Pause ${name}`,
    verb: `Pause ${kind}`,
    fields: () => ({
      note: { label: "Note", maxlength: 200, hint: "The reason for the pause, shown to others." },
      ...(kind === "queue" && { for_s: PERIOD }),
    }),
    body: (_, fields) => html`<p>${PAUSE_MEANS[kind]}</p>${fields()}`,
    async submit({ note, for_s }, { send, subject: { name } }) {
      const paused = await pause(send, kind, name, { note: note || undefined, for_s: for_s ?? undefined });
      const isOthers = paused?.pause && (paused.pause.note ?? "") !== note;
      return isOthers ? `${name} was paused already, and keeps that pause. ${pauseText(paused.pause)}` : `Paused ${name}.`;
    },
  }),
  Resume: defineAction(`resume-${kind}`, {
    needs: "operate",
    isImmediate: true,
    title: ({ name }) => `Resume ${name}`,
    verb: `Resume ${kind}`,
    submit: (_, { send, subject }) => resume(send, kind, subject).then(() => `Resumed ${subject.name}.`),
  }),
});
const ACTIONS_BY_KIND = { queue: actionsOf("queue"), schedule: actionsOf("schedule") };

export function PauseButton({ kind, of, look }) {
  const verb = of.paused ? "Resume" : "Pause";
  return html`<${ActionButton} action=${ACTIONS_BY_KIND[kind][verb]} subject=${of} class=${look} aria-label="${verb} ${of.name}">${verb}<//>`;
}

export function pauseText({ at, by, note, until }) {
  return `Paused ${by ? `by ${by} ` : ""}${relative(at)}${until ? `, until ${time(until)}` : ""}${note ? `: “${note}”` : ""}`;
}
