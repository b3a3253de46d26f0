// Shows an action of `draft.js` as a button with a dialog, or as a form on a page. `openDialog` shows one dialog at a time.

import { useEffect, useLayoutEffect, useMemo, useRef, useState } from "./vendor/hooks.js";
import { announce, href, isLoggedIn, openDialog, refresh, state } from "./api.js";
import { Draft } from "./draft.js";
import { Button, Checkbox, Field, Problem, html, submitting } from "./parts.js";

const PREVIEW_DELAY_MS = 250;

const textOf = (text, argument) => (typeof text === "function" ? text(argument) : text);

/** Redraws the component when the tab's state changes, which an open dialog would otherwise miss. Returns a function that does so too. */
function useRedraw() {
  const [, setDrawn] = useState();
  const redraw = () => setDrawn({});
  useLayoutEffect(() => {
    addEventListener("statechange", redraw);
    return () => removeEventListener("statechange", redraw);
  }, []);
  return redraw;
}

export function closeDialog() {
  document.querySelector("dialog")?.close(); // which gives the focus back to where it came from
  openDialog(null);
}

/** A modal dialog. */
export function Dialog({ title, children }) {
  const element = useRef();
  useRedraw();
  useLayoutEffect(() => element.current.showModal(), []);
  // For Escape. After `closeDialog` the event comes too, when the next dialog may be open already.
  const onClose = ({ target }) => target.isConnected && !target.open && openDialog(null);
  return html`
    <dialog ref=${element} aria-labelledby="dialog-title" onClose=${onClose}>
      <div class="stack"><h2 id="dialog-title">${title}</h2>${children}</div>
    </dialog>
  `;
}

export const DialogButtons = ({ children }) =>
  html`<div class="row end"><button type="button" onClick=${closeDialog}>Close</button>${children}</div>`;

/** The button of an action. `subject` is what the action works on, and the other properties are those of a `Button`. */
export function ActionButton({ action, subject = {}, ...rest }) {
  const [isBusy, setBusy] = useState(false);
  async function start() {
    const { hash } = location;
    const { session } = state;
    const open = (dialog) => location.hash === hash && isLoggedIn(session) && openDialog(dialog);
    try {
      const draft = new Draft(action, action.load ? await action.load(subject) : subject);
      await (action.isImmediate ? run(draft) : open(dialogOf(draft)));
    } catch (error) {
      open(html`<${Dialog} title="That did not work"><${Problem} error=${error} /><${DialogButtons} /><//>`);
    }
  }
  function onClick() {
    if (isBusy) return;
    setBusy(true);
    start().finally(() => setBusy(false));
  }
  return html`<${Button} needs=${action.needs} data-action=${action.name} aria-busy=${isBusy} onClick=${onClick} ...${rest} />`;
}

/** The form of an action, on a page. The fields that the user has not edited follow `subject`. */
export function ActionForm({ action, subject }) {
  const draft = useMemo(() => new Draft(action, subject), []);
  useMemo(() => (draft.subject = subject), [subject]);
  return html`<${Form} draft=${draft} Buttons=${PageButtons} />`;
}

const PageButtons = ({ children }) => html`<div class="row">${children}</div>`;

const dialogOf = (draft) => html`<${ActionDialog} key=${draft} draft=${draft} />`;

function ActionDialog({ draft }) {
  useLayoutEffect(() => () => draft.action.onClose?.(draft), [draft]);
  return html`<${Dialog} title=${textOf(draft.action.title, draft.subject)}><${Form} draft=${draft} Buttons=${DialogButtons} /><//>`;
}

const shown = new WeakSet(); // the drafts whose forms are on the screen

/** Submits a draft and reports the outcome, also if its form has been closed or the user has gone to another page meanwhile. */
async function run(draft) {
  const { hash } = location;
  const { failures, action } = draft;
  // The dialog of this draft, or the one that has its button. A dialog behind a form on the page is waiting for a login.
  const dialog = state.isLocked ? null : state.dialog;
  const { session } = state;
  const result = await draft.submit();
  const isHere = location.hash === hash && state.dialog === dialog;
  if (action.needs && !isLoggedIn(session)) {
    // The outcome names what the ended login has read, so it is not shown.
    if (result) {
      state.typed.clear();
      if (dialog && state.dialog === dialog) closeDialog();
      announce("The last change was made before its login ended.");
    }
  } else if (result) {
    announce(result.text);
    if (isHere && dialog) closeDialog();
    if (isHere && result.next) location.assign(href(result.next));
  } else if (draft.failures > failures && !shown.has(draft)) {
    const what = draft.change.isUnknown ? "The outcome is unknown." : (draft.error?.message ?? Object.values(draft.errors).join(" "));
    if (isHere) openDialog(dialogOf(draft));
    else announce(`${textOf(action.title, draft.subject)}: ${what}`);
  }
  refresh();
}

function Form({ draft, Buttons }) {
  const element = useRef();
  const redraw = useRedraw();
  const { action, change, error, isBusy, texts } = draft;
  useLayoutEffect(() => {
    draft.onChange = redraw;
    shown.add(draft);
    draft.takeTyped();
    return () => {
      shown.delete(draft);
      if (state.isLocked) draft.keepTyped();
    };
  }, [draft]);
  usePreview(draft);
  useLayoutEffect(() => {
    if (!draft.failures) return;
    const field = element.current.querySelector("[aria-invalid=true]");
    field?.closest("details")?.setAttribute("open", "");
    field?.focus();
    (field?.parentElement ?? element.current.querySelector("[role=alert]"))?.scrollIntoView({ block: "nearest" });
  }, [draft.failures]);
  useLayoutEffect(() => {
    if (draft.warning) element.current.querySelector("[role=alert]").scrollIntoView({ block: "nearest" });
  }, [draft.warning]);

  const verb = textOf(action.verb, draft);
  const isReady = Boolean(verb) && (action.isReady?.(draft) ?? true);
  const { fields: all, shownNames } = draft;
  function fields(...names) {
    const wanted = shownNames.filter((name) => !names.length || names.includes(name));
    return wanted.map((name) => html`<${DraftField} key=${name} draft=${draft} name=${name} field=${all[name]} text=${texts[name]} />`);
  }
  const advice = action.repeatRisk?.(texts) || "It is safe to send it again: it will happen only once.";
  return html`
    <form ref=${element} class="stack" data-form=${action.name} aria-busy=${isBusy} onSubmit=${submitting(() => isReady && run(draft))}>
      ${action.body?.(draft, fields)}
      ${
        change.isUnknown &&
        !isBusy &&
        html`
        <div class="notice warn" role="alert">
          <strong>The outcome is unknown</strong>
          <p>${error?.title === "No response" && `${error.message} `}The change may have been made. ${advice}</p>
        </div>
      `
      }
      ${draft.warning && html`<${Warning} draft=${draft} />`}
      <${Problem} error=${!(change.isUnknown && error?.title === "No response") && error}>
        ${error?.path && html`<p><a href=${href(error.path)}>Open it</a></p>`}
      <//>
      <${Buttons}>
        ${action.buttons?.(draft)}
        ${verb && html`<${Button} key="submit" needs=${action.needs} type="submit" class=${action.look ?? "primary"} disabled=${!isReady} aria-busy=${isBusy}>${verb}<//>`}
      <//>
    </form>
  `;
}

/** Only this button confirms, so that neither a second Enter nor a double click can. */
function Warning({ draft }) {
  function confirm({ target }) {
    target.form.querySelector("[type=submit]").focus(); // this button is about to go
    draft.confirm();
    run(draft);
  }
  return html`
    <div class="notice warn" role="alert">
      <strong>Confirm this change</strong>
      <p>${draft.warning.text}</p>
      <div class="row"><${Button} class="danger" onClick=${confirm}>${draft.action.confirmVerb}<//></div>
    </div>
  `;
}

function usePreview(draft) {
  // A dialog that reopens after a login keeps its preview, which may be a bulk action that has begun.
  const round = useMemo(() => (draft.preview ? draft.previewRound : null), [draft]);
  const isReopened = round === draft.previewRound;
  useEffect(() => {
    if (!draft.action.preview || isReopened) return;
    const timer = setTimeout(() => draft.loadPreview(), draft.previewRound && PREVIEW_DELAY_MS);
    return () => clearTimeout(timer);
  }, [draft, draft.previewRound]);
}

function DraftField({ draft, name, field, text }) {
  const { parse, when, pointers, isOptionalInPreview, inWords, echoes, replacedBy, value, hint, ...rest } = field;
  if (rest.type === "checkbox") {
    return html`<${Checkbox} ...${rest} name=${name} checked=${Boolean(text)} onChange=${({ target }) => draft.edit(name, target.checked || "")} />`;
  }
  const error = draft.errors[name];
  const id = `${draft.action.name}-${name}-note`;
  const loss = draft.isReplaced(name) && `Saving clears this, because “${draft.fields[replacedBy].label}” replaces it.`;
  const echo = draft.echo(name);
  const note = error || loss || (echo && `That is ${echo}.`) || textOf(hint, draft);
  return html`
    <${Field} ...${rest} label=${textOf(rest.label, draft)} name=${name} value=${text} onInput=${({ target }) => draft.edit(name, target.value)}
      placeholder=${textOf(rest.placeholder, draft)} aria-invalid=${Boolean(error)} aria-describedby=${note ? id : null}
      hint=${note && html`<span id=${id} class=${error ? "toned bad" : loss ? "toned warn" : null}>${note}</span>`} />
  `;
}
