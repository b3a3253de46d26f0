// Pauses all queues with one note, and later resumes only those. A queue that was paused for another reason stays paused.

import { get } from "./api.js";
import { ActionButton } from "./dialogs.js";
import { defineAction } from "./draft.js";
import { count } from "./format.js";
import { html } from "./parts.js";
import { pause, resume } from "./pause.js";

export const MaintenanceButtons = () => html`
  <${ActionButton} action=${PAUSE_ALL}>Pause all…<//>
  <${ActionButton} action=${RESUME_ALL}>Resume all…<//>
`;

async function allQueues() {
  const queues = [];
  let cursor;
  do {
    const page = await get("queues", { limit: 1000, cursor });
    queues.push(...page.queues);
    cursor = page.next_cursor;
  } while (cursor);
  return queues;
}

/** Returns the queues that the dialog counted, except those that somebody has since paused with another note. */
async function withoutOtherPauses(counted, note) {
  const taken = new Set((await allQueues()).filter((queue) => queue.paused && queue.pause?.note !== note).map(({ name }) => name));
  return counted.filter(({ name }) => !taken.has(name));
}

const PAUSE_ALL = defineAction("pause-all-queues", {
  needs: "operate",
  title: "Pause all queues",
  load: async () => (await allQueues()).filter(({ paused }) => !paused),
  verb: ({ subject }) => `Pause ${count(subject.length, "queue")}`,
  isReady: ({ subject }) => subject.length > 0,
  fields: () => ({ note: { label: "Note", required: true, maxlength: 200, hint: "“Resume all” resumes only the queues with this note." } }),
  body: (_, fields) => html`
    <p>Running jobs continue. A queue that is already paused keeps its own note and end, and a queue that is created from now on is not paused.</p>
    ${fields()}
  `,
  async submit({ note }, { send, subject: counted }) {
    const chosen = await withoutOtherPauses(counted, note);
    for (const { name } of chosen) await pause(send, "queue", name, { note });
    return `Paused ${count(chosen.length, "queue")}.`;
  },
});

const RESUME_ALL = defineAction("resume-all-queues", {
  needs: "operate",
  title: "Resume all queues",
  /** Returns the paused queues in groups with the same note, the largest first. */
  async load() {
    const byNote = new Map();
    for (const queue of await allQueues()) {
      const note = queue.pause?.note;
      if (note) (byNote.get(note) ?? byNote.set(note, []).get(note)).push(queue);
    }
    return [...byNote.values()].sort((one, other) => other.length - one.length);
  },
  verb: "Resume queues",
  isReady: ({ subject }) => subject.length > 0,
  fields(groups) {
    const options = { ...groups.map((queues) => `${queues[0].pause.note} (${count(queues.length, "queue")})`) };
    return groups.length ? { index: { label: "Paused with the note", value: "0", options } } : {};
  },
  body: ({ subject }, fields) => html`
    <p>${subject.length ? "Queues that were paused with another note, or with none, stay paused." : "No queue is paused with a note."}</p>
    ${fields()}
  `,
  async submit({ index }, { send, subject: groups }) {
    const { note } = groups[index][0].pause;
    const chosen = await withoutOtherPauses(groups[index], note);
    for (const queue of chosen) await resume(send, "queue", queue);
    return `Resumed ${count(chosen.length, "queue")}.`;
  },
});
