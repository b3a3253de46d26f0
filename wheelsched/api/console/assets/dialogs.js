// Dialogs, and the actions that several pages have. `openDialog` shows one at a time.

import { useLayoutEffect, useRef, useState } from "./vendor/hooks.js";
import { announce, openDialog, post, refresh } from "./api.js";
import { parseDuration, relative, time } from "./format.js";
import { Button, Field, Problem, html, submitting } from "./parts.js";

export function closeDialog() {
  document.querySelector("dialog")?.close(); // which gives the focus back to where it came from
  openDialog(null);
}

export function Dialog({ title, onSubmit = closeDialog, error, buttons, children }) {
  const element = useRef();
  useLayoutEffect(() => element.current.showModal(), []);
  // For Escape. After `closeDialog` the event comes too, when the next dialog may be open already.
  const onClose = ({ target }) => target.isConnected && openDialog(null);
  return html`
    <dialog ref=${element} aria-labelledby="dialog-title" onClose=${onClose}>
      <form class="stack" onSubmit=${submitting(onSubmit)}>
        <h2 id="dialog-title">${title}</h2>
        ${children}
        <${Problem} error=${error} />
        <div class="row end"><button type="button" onClick=${closeDialog}>Close</button>${buttons}</div>
      </form>
    </dialog>
  `;
}

/** Returns [run, error]: `run` does `action`, not twice at once, and announces what that returns. */
export function useAction(action) {
  const [error, setError] = useState();
  const isBusy = useRef(false);
  async function run(values) {
    if (isBusy.current) return;
    isBusy.current = true;
    try {
      announce(await action(values));
      setError(null);
      closeDialog();
      refresh();
    } catch (failure) {
      setError(failure);
    }
    isBusy.current = false;
  }
  return [run, error];
}

/** Asks before `action(values)`; the values are those of the fields inside. */
export function Confirm({ title, verb, action, disabled, look = "primary", children }) {
  const [run, error] = useAction(action);
  const button = html`<button class=${look} disabled=${disabled}>${verb}</button>`;
  return html`<${Dialog} title=${title} onSubmit=${run} error=${error} buttons=${button}>${children}<//>`;
}

/** Acts without asking. */
export async function act(path, body, announcement) {
  try {
    await post(path, body);
    announce(announcement);
    refresh();
  } catch (error) {
    openDialog(html`<${Dialog} title="That did not work" error=${error} />`);
  }
}

// --- pausing a queue or a schedule

const PAUSE_MEANS = {
  queue: "Workers get no more jobs from this queue. Jobs still become due, and running jobs continue.",
  schedule: "No more runs start. Runs skipped during the pause are not caught up.",
};

export function PauseButton({ kind, of: { name, paused }, look }) {
  const verb = paused ? "Resume" : "Pause";
  const resume = () => act(`${kind}s/${name}:resume`, {}, `Resumed ${name}.`);
  async function pause({ note, period = "" }) {
    await post(`${kind}s/${name}:pause`, { note: note || undefined, for_s: parseDuration(period, "Resume after") ?? undefined });
    return `Paused ${name}.`;
  }
  const ask = () =>
    openDialog(html`
      <${Confirm} title="Pause ${name}" verb="Pause ${kind}" action=${pause}>
        <p>${PAUSE_MEANS[kind]}</p>
        <${Field} label="Note" name="note" maxlength="200" hint="The reason for the pause, shown to others." />
        ${kind === "queue" && html`<${Field} label="Resume after" name="period" placeholder="Only by hand" hint="A duration such as 10m or 2h." />`}
      <//>
    `);
  return html`<${Button} needs="operate" class=${look} aria-label="${verb} ${name}" onClick=${paused ? resume : ask}>${verb}<//>`;
}

export function pauseText({ at, by, note, until }) {
  return `Paused ${by ? `by ${by} ` : ""}${relative(at)}${until ? `, until ${time(until)}` : ""}${note ? `: “${note}”` : ""}`;
}
