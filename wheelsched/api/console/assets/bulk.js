// One verb on many jobs: a dry run counts, the user confirms, and this tab works through them in slices.

import { dryRun, state } from "./api.js";
import { BulkPreview, linkedText } from "./bulk-preview.js";
import { ActionButton } from "./dialogs.js";
import { defineAction } from "./draft.js";
import { count, number, spaced, sum, time } from "./format.js";
import { Command, html } from "./parts.js";

const UNDO_CANCEL = "While the cancelled jobs are kept, “wheelsched jobs copy” can enqueue most of them again.";
export const VERBS = {
  cancel: { name: "Cancel", done: "Cancelled", statuses: ["SCHEDULED", "QUEUED", "RETRYING", "RUNNING"], undoing: UNDO_CANCEL },
  run: { name: "Run", button: "Run now", done: "Made due", statuses: ["SCHEDULED", "RETRYING"] },
  redrive: { name: "Redrive", done: "Redriven", statuses: ["DEAD"] },
  discard: { name: "Discard", done: "Discarded", statuses: ["DEAD"], undoing: "This cannot be undone." },
};
const SLICE_MAX = 1000;
const SLICE_S = 60;
const TYPED_ABOVE = 1000;
const RATE_DEFAULT = 5;

/** `selection`: { job_ids } or { filter }, as the API takes it. `what`: the same in words. */
export function BulkButton({ verb, selection, what, ...rest }) {
  return html`<${ActionButton} action=${ACTIONS_BY_VERB[verb]} subject=${{ selection, what }} ...${rest}>${VERBS[verb].button ?? VERBS[verb].name}…<//>`;
}

/** The work of one dialog. `phase`: asking, then working and stopped in turns, and done. */
class Work {
  phase = "asking";
  changed = 0;
  stopping = 0;
  linked = 0;
  isCountExact = true;
  refused = {};
  #verb;
  #selection;
  #cursor;
  #nextSliceAt = 0; // by performance.now()
  #isStopped = false;
  #isHandedOver = false;
  #spreadOfRest;
  #wake = () => {};

  /** Counts the selected jobs, and returns the work on them. */
  static async count(verb, selection) {
    const { matched, is_exact, preview, start_cursor } = await dryRun(`jobs:${verb}`, { ...selection, dry_run: true, preview: true });
    const work = Object.assign(new Work(), { matched, isExact: is_exact, preview });
    work.#verb = verb;
    work.#selection = selection;
    work.#cursor = start_cursor; // it limits the action to the jobs that were counted
    return work;
  }

  get left() {
    return Math.max(0, this.matched - this.changed - sum(Object.values(this.refused)));
  }

  /** From where it stands to the end, at `rate` jobs a second if one is given. It calls `redraw` whenever it has made progress. */
  async run(send, rate, redraw) {
    this.#isStopped = false;
    this.phase = "working";
    try {
      while (this.#cursor !== null) {
        redraw();
        await this.#waitForTurn();
        if (this.#isStopped) break;
        await this.#slice(send, rate);
      }
    } finally {
      this.#isHandedOver = false;
      this.#spreadOfRest = undefined;
      this.phase = this.#cursor === null ? "done" : "stopped";
    }
  }

  stop() {
    this.#isStopped = true;
    this.#wake();
  }

  /** Sends all that is left without waiting; the node keeps the rate. */
  handOver() {
    this.#isHandedOver = true;
    this.#wake();
  }

  async #waitForTurn() {
    const waitMs = this.#nextSliceAt - performance.now();
    if (waitMs <= 0 || this.#isStopped || this.#isHandedOver || (this.isExact && !this.left)) return;
    await new Promise((resolve) => setTimeout((this.#wake = resolve), waitMs));
  }

  async #slice(send, rate) {
    // A repeated request also counts what an earlier try with its cursor has changed.
    const page = await send("POST", `jobs:${this.#verb}`, { ...this.#selection, cursor: this.#cursor, ...(rate && this.#pace(rate)) });
    const { changed, stopping = 0, linked = 0, is_exact, refused, next_cursor } = page;
    for (const [code, jobs] of Object.entries(refused)) this.refused[code] = (this.refused[code] ?? 0) + jobs;
    if (rate) this.#nextSliceAt = performance.now() + (changed / rate) * 1000;
    this.#cursor = next_cursor;
    this.isCountExact &&= is_exact;
    Object.assign(this, { changed: this.changed + changed, stopping: this.stopping + stopping, linked: this.linked + linked });
  }

  #pace(rate) {
    // Each slice over the whole time, so that together they make the rate.
    if (this.#isHandedOver) return { spread_s: (this.#spreadOfRest ??= this.left / rate) };
    const limit = Math.min(SLICE_MAX, Math.ceil(rate * SLICE_S));
    return { limit, spread_s: Math.min(limit, this.left || limit) / rate };
  }
}

/** Returns whether a filter could take the next runs of schedules that it does not name. */
function mayTakeUpcomingRuns(verb, { filter }) {
  if (!filter || filter.schedule || filter.job_key || filter.parent) return false;
  return [VERBS[verb].statuses, filter.status].every((statuses) => statuses?.includes("SCHEDULED") ?? true);
}

const isAsking = (work) => work?.phase === "asking";
const isPaced = (verb, work) => verb === "redrive" && work?.matched > 1;
const mustType = (work) => isAsking(work) && work.matched + (work.preview?.linked ?? 0) > TYPED_ABOVE;
const labelOf = (verb, { isExact, matched }) => `${VERBS[verb].name} ${isExact ? "" : "more than "}${count(matched, "job")}`;

/** Returns the action of a verb. Its preview is the `Work`. */
const actionOf = (verb, { name, done, undoing }) =>
  defineAction(`${verb}-jobs`, {
    needs: "operate",
    title: `${name} jobs`,
    look: undoing ? "danger" : "primary",
    fields: ({ selection }) => ({
      upcoming: {
        label: "Include the upcoming runs of schedules",
        type: "checkbox",
        when: (_, { preview: work }) => mayTakeUpcomingRuns(verb, selection) && (!work || isAsking(work)),
      },
      rate: {
        label: "Jobs per second",
        ...{ type: "number", min: 0.1, step: "any", required: true, value: String(RATE_DEFAULT), parse: Number },
        hint: ({ texts: { rate }, preview: work }) => rate >= 0.1 && `Done at ${time(state.now + (work.left / rate) * 1000)}.`,
        when: (_, { preview: work }) => isPaced(verb, work) && ["asking", "stopped"].includes(work.phase),
      },
      typed: {
        label: ({ preview: work }) => `Type ${work.matched} to confirm`,
        inputmode: "numeric",
        when: (_, { preview }) => mustType(preview),
      },
    }),
    preview: {
      on: ["upcoming"],
      load: ({ upcoming }, { selection }) =>
        Work.count(verb, upcoming ? { filter: { ...selection.filter, upcoming_runs: true } } : selection),
    },
    verb: ({ preview: work }) => (isAsking(work) ? work.matched > 0 && labelOf(verb, work) : work?.phase === "stopped" && "Continue"),
    isReady: ({ preview: work, texts }) => !mustType(work) || texts.typed.replaceAll(/\D/g, "") === String(work.matched),
    buttons: ({ preview: work }) => work?.phase === "working" && html`<button type="button" onClick=${() => work.stop()}>Stop</button>`,
    body: (draft, fields) => html`<${BulkBody} verb=${verb} draft=${draft} fields=${fields} />`,
    onClose: ({ preview: work }) => work?.stop(),
    async submit({ rate }, { send, preview: work, redraw }) {
      await work.run(send, rate, redraw);
      if (work.matched !== 1 || work.changed !== 1 || work.phase !== "done") return null;
      return `${work.stopping ? "Asked to stop" : done}: 1 job${work.linked ? `, with ${linkedText(work.linked, work.isCountExact)}` : ""}.`;
    },
  });
const ACTIONS_BY_VERB = Object.fromEntries(Object.entries(VERBS).map(([verb, words]) => [verb, actionOf(verb, words)]));

function BulkBody({ verb, draft: { subject, preview: work, texts, error, change }, fields }) {
  const { done, undoing, statuses } = VERBS[verb];
  const { selection, what } = subject;
  const isCounted = isAsking(work) && work.matched > 0;
  const sparesUpcoming = mayTakeUpcomingRuns(verb, selection) && !texts.upcoming;
  return html`
    <p>${work ? html`<strong>${labelOf(verb, work)}</strong>: ${what}.` : !error && "Counting…"}</p>
    ${fields("upcoming")}
    ${isAsking(work) && !isCounted && html`<p class="muted">None of them is ${statuses.join(" or ")}${sparesUpcoming && ", apart from any upcoming runs"}.</p>`}
    ${isCounted && work.preview && html`<${BulkPreview} verb=${verb} matched=${work.matched} ...${work.preview} />`}
    ${isCounted && undoing && html`<p class="muted">${undoing}</p>`}
    ${fields("rate", "typed")}
    ${isPaced(verb, work) && html`<${Pace} work=${work} rate=${texts.rate} />`}
    ${isAsking(work) && statuses.includes("DEAD") && html`<${Export} queue=${selection.filter?.queue} />`}
    ${work && !isAsking(work) && html`<${Account} work=${work} done=${done} isUnknown=${change.isUnknown} />`}
  `;
}

function Export({ queue }) {
  const command = `wheelsched jobs list --queue ${queue} --status DEAD --all --json > dead.json`;
  return queue && html`<div><small>To export the queue's dead letters first:</small><${Command} text=${command} /></div>`;
}

function Pace({ work, rate }) {
  if (work.phase === "done") return html`<p class="muted">They start at ${rate} per second, even if you close this page.</p>`;
  if (work.phase === "working") {
    return html`
      <p class="muted">
        This tab redrives a minute's worth at a time, and Stop leaves the rest dead. In the background, all are scheduled at once at the same
        rate, and only pausing the queue can hold them back.
      </p>
      <div><button type="button" disabled=${!work.isExact} onClick=${() => work.handOver()}>Continue in the background</button></div>
    `;
  }
  return null;
}

function Account({ work: { phase, matched, changed, stopping, linked, isCountExact, refused, left }, done, isUnknown }) {
  const stopped = isUnknown ? "Continue finishes the action, and gives the true count." : "Stopped. The remaining jobs are unchanged.";
  const ending = { working: "Closing this stops it.", stopped, done: "Done." }[phase];
  const atLeast = isCountExact && !isUnknown ? "" : "at least ";
  return html`
    <progress aria-label="Progress" max=${matched} value=${phase === "done" ? matched : matched - left} />
    <div role="status" aria-busy=${phase === "working"}>
      <p>${done}: ${atLeast}${number(changed - stopping)} of ${number(matched)}. ${ending}</p>
      ${stopping > 0 && html`<p>Asked to stop: ${number(stopping)}. A running job can still succeed.</p>`}
      ${linked > 0 && html`<p>With them: ${linkedText(linked, isCountExact)}.</p>`}
      ${phase === "done" && isCountExact && left > 0 && html`<p>Left alone, because they no longer matched: ${number(left)}.</p>`}
      ${Object.entries(refused).map(([code, jobs]) => html`<p>Refused: ${number(jobs)} (${spaced(code)}).</p>`)}
    </div>
  `;
}
