// One verb on many jobs: a dry run counts, the user confirms, and this tab works through them in slices.

import { useEffect, useMemo, useState } from "./vendor/hooks.js";
import { announce, openDialog, post, refresh, state } from "./api.js";
import { BulkPreview, linkedText } from "./bulk-preview.js";
import { Dialog, closeDialog } from "./dialogs.js";
import { count, number, spaced, sum, time } from "./format.js";
import { Button, Checkbox, Command, Field, html } from "./parts.js";

export const VERBS = {
  cancel: { name: "Cancel", done: "Cancelled", statuses: ["SCHEDULED", "QUEUED", "RETRYING", "RUNNING"], isFinal: true },
  run: { name: "Run", button: "Run now", done: "Made due", statuses: ["SCHEDULED", "RETRYING"] },
  redrive: { name: "Redrive", done: "Redriven", statuses: ["DEAD"] },
  discard: { name: "Discard", done: "Discarded", statuses: ["DEAD"], isFinal: true },
};
const SLICE_MAX = 1000;
const SLICE_S = 60;
const TYPED_ABOVE = 1000;
const RATE_DEFAULT = 5;
const OLD_NODE = "The jobs were counted by a node of an earlier release, which cannot limit the action to them. Try again on an upgraded node.";

/** `selection`: { job_ids } or { filter }, as the API takes it. `what`: the same in words. */
export function BulkButton({ verb, selection, what, ...rest }) {
  const open = () => openDialog(html`<${BulkDialog} verb=${verb} selection=${selection} what=${what} />`);
  return html`<${Button} needs="operate" onClick=${open} ...${rest}>${VERBS[verb].button ?? VERBS[verb].name}…<//>`;
}

/** The work of one dialog. `phase`: counting, asking, then working and stopped in turns, and done. */
class Work {
  phase = "counting";
  matched = 0;
  isExact = true;
  changed = 0;
  stopping = 0;
  linked = 0;
  isCountExact = true;
  isUnknown = false; // whether the last request may have changed jobs without a response
  refused = {};
  error = null;
  #cursor;
  #nextSliceAt = 0; // by performance.now()
  #isStopped = false;
  #isHandedOver = false;
  #spreadOfRest;
  #wake = () => {};

  constructor(verb, selection, onChange) {
    this.call = (options) => post(`jobs:${verb}`, { ...selection, ...options });
    this.set = (changes) => onChange(Object.assign(this, changes));
  }

  get left() {
    return Math.max(0, this.matched - this.changed - sum(Object.values(this.refused)));
  }

  async count() {
    try {
      const { matched, is_exact, preview, start_cursor } = await this.call({ dry_run: true, preview: true });
      if (!start_cursor) throw Object.assign(new Error(OLD_NODE), { title: "Upgrade in progress" });
      this.#cursor = start_cursor; // it limits the action to the jobs that were counted
      this.set({ phase: "asking", matched, isExact: is_exact, preview });
    } catch (error) {
      this.set({ error });
    }
  }

  /** From where it stands to the end, at `rate` jobs a second if one is given. */
  async run(rate) {
    this.#isStopped = false;
    this.set({ phase: "working", error: null });
    try {
      while (this.#cursor !== null) {
        await this.#waitForTurn();
        if (this.#isStopped) break;
        await this.#slice(rate);
      }
    } catch (error) {
      this.error = error;
      this.isUnknown ||= !error.status || (error.status >= 500 && error.status !== 503);
    }
    this.#isHandedOver = false;
    this.#spreadOfRest = undefined;
    this.set({ phase: this.#cursor === null ? "done" : "stopped" });
    refresh();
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

  async #slice(rate) {
    // A repeated request also counts what an earlier try with its cursor has changed.
    const page = await this.call({ cursor: this.#cursor, ...(rate && this.#pace(rate)) });
    const { changed, stopping = 0, linked = 0, is_exact, refused, next_cursor } = page;
    for (const [code, jobs] of Object.entries(refused)) this.refused[code] = (this.refused[code] ?? 0) + jobs;
    if (rate) this.#nextSliceAt = performance.now() + (changed / rate) * 1000;
    this.#cursor = next_cursor;
    this.isCountExact &&= is_exact;
    this.set({ changed: this.changed + changed, stopping: this.stopping + stopping, linked: this.linked + linked, isUnknown: false });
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

function BulkDialog({ verb, selection, what }) {
  const [, redraw] = useState();
  const [takesUpcoming, setTakesUpcoming] = useState(false);
  const hasChoice = mayTakeUpcomingRuns(verb, selection);
  const chosen = takesUpcoming ? { filter: { ...selection.filter, upcoming_runs: true } } : selection;
  const work = useMemo(() => new Work(verb, chosen, () => redraw({})), [takesUpcoming]);
  const [rate, setRate] = useState(RATE_DEFAULT);
  const [typed, setTyped] = useState("");
  useEffect(() => {
    work.count();
    return () => work.stop();
  }, [work]);

  const { name, done, isFinal, statuses } = VERBS[verb];
  const { phase, matched } = work;
  const label = `${name} ${work.isExact ? "" : "more than "}${count(matched, "job")}`;
  const isPaced = verb === "redrive" && matched > 1;
  const mustType = phase === "asking" && matched + (work.preview?.linked ?? 0) > TYPED_ABOVE;

  async function onSubmit() {
    if (phase === "working" || phase === "counting" || !matched) return;
    await work.run(isPaced && rate);
    if (matched === 1 && work.changed === 1 && work.phase === "done") {
      announce(`${work.stopping ? "Asked to stop" : done}: 1 job${work.linked ? `, with ${linkedText(work.linked, work.isCountExact)}` : ""}.`);
      closeDialog();
    }
  }

  function stop(event) {
    event.preventDefault(); // else the same click would submit the form, once this button has become "Continue"
    work.stop();
  }

  const onTyped = ({ target }) => setTyped(target.value);
  const isConfirmed = !mustType || typed.replaceAll(/\D/g, "") === String(matched);
  const buttons = {
    asking: matched > 0 && html`<button class=${isFinal ? "danger" : "primary"} disabled=${!isConfirmed}>${label}</button>`,
    working: html`<button type="button" onClick=${stop}>Stop</button>`,
    stopped: html`<button class="primary">Continue</button>`,
  };
  const title = `${name} jobs`;
  const hasBegun = phase !== "counting" && phase !== "asking";
  const onChoice = ({ target }) => setTakesUpcoming(target.checked);
  return html`
    <${Dialog} title=${title} onSubmit=${onSubmit} error=${work.error} buttons=${buttons[phase]}>
      <p>${phase === "counting" ? !work.error && "Counting…" : html`<strong>${label}</strong>: ${what}.`}</p>
      ${hasChoice && !hasBegun && html`<${Checkbox} label="Include the upcoming runs of schedules" checked=${takesUpcoming} onChange=${onChoice} />`}
      ${phase === "asking" && matched === 0 && html`<p class="muted">None of them is ${statuses.join(" or ")}${hasChoice && !takesUpcoming && ", apart from any upcoming runs"}.</p>`}
      ${phase === "asking" && matched > 0 && work.preview && html`<${BulkPreview} verb=${verb} matched=${matched} ...${work.preview} />`}
      ${phase === "asking" && matched > 0 && isFinal && html`<p class="muted">This cannot be undone.</p>`}
      ${isPaced && html`<${Pace} work=${work} rate=${rate} setRate=${setRate} />`}
      ${mustType && html`<${Field} label="Type ${matched} to confirm" inputmode="numeric" onInput=${onTyped} />`}
      ${phase === "asking" && statuses.includes("DEAD") && html`<${Export} queue=${selection.filter?.queue} />`}
      ${hasBegun && html`<${Account} work=${work} done=${done} />`}
    <//>
  `;
}

function Export({ queue }) {
  const command = `wheelsched jobs list --queue ${queue} --status DEAD --all --json > dead.json`;
  return queue && html`<div><small>To export the queue's dead letters first:</small><${Command} text=${command} /></div>`;
}

function Pace({ work, rate, setRate }) {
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
  const hint = rate >= 0.1 && `Done at ${time(state.now + (work.left / rate) * 1000)}.`;
  const onInput = ({ target }) => setRate(target.value);
  return html`<${Field} label="Jobs per second" type="number" min="0.1" step="any" required value=${rate} hint=${hint} onInput=${onInput} />`;
}

function Account({ work: { phase, matched, changed, stopping, linked, isCountExact, isUnknown, refused, left }, done }) {
  const stopped = isUnknown
    ? "The outcome of the last request is unknown, so more jobs may have changed. Continue finishes the action and counts them."
    : "Stopped. The remaining jobs are unchanged.";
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
