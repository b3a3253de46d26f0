// What an action is, and the one state from which its form's fields, its preview and its request all come. `dialogs.js` shows that state.

import { address, currentIdentity, hasScope, shownTenant, state } from "./api.js";
import { Change, mayHaveApplied } from "./changes.js";
import { inFormWords } from "./field-errors.js";

/** Every action by name, once its module has loaded. The browser tests walk this, and lose a response of each action. */
export const ACTIONS = new Map();

/**
 * Registers something that a user can change. Only an action can send a change. Its `subject` is what its button or form was given.
 *
 * - `needs`: the scope that the token needs.
 * - `title(subject)` and `verb(draft)`: the texts of the dialog's heading and of its button, which has the class `look`. Either may be a
 *   string. Without a verb there is no button, and unless `isReady(draft)` it is disabled.
 * - `id(subject)`: tells this action's subjects apart, so that a dialog that is opened again keeps the key and the values of a change
 *   with an unknown outcome. An action needs this if it creates something.
 * - `load(subject)`: returns the current subject, before the dialog opens.
 * - `fields(subject)`: returns the fields by name. Each has the properties of a `Field`, with its initial `value`, and may have `parse(text)`,
 *   `when(texts, draft)` if it is not always shown, and the `pointers` that the node's errors have for it, if not `/name`.
 *   Its `label`, `hint` and `placeholder` may be functions of the draft. `inWords(number)` adds its unit to a number, and a field that
 *   `echoes` shows a typed value in those words. Typing into the field that it is `replacedBy` clears its stored value.
 * - `preview`: `{ on, load(values, subject) }` loads `draft.preview` whenever one of the fields `on` changes.
 * - `body(draft, fields)`: says what will happen. `fields(...names)` shows those fields, or all of them.
 * - `submit(values, { send, subject, preview, changed, earlier, redraw })`: makes the change, with the `send` of `changes.js`. It returns what
 *   happened, as text or as `{ text, next }` with the page to open, or nothing to keep the dialog open. `earlier` lists the values of the
 *   tries whose outcome is unknown, and `changed(...names)` tells whether one of those fields differs from the subject.
 * - `warn(values, { subject, changed })`: returns what the change would destroy, if anything. The user must then confirm it with the
 *   button `confirmVerb`.
 * - `isEdit`: the form edits stored values. They are loaded again before saving, to find other people's changes.
 * - `isImmediate`: the button acts without asking.
 * - `repeatRisk(texts)`: returns a warning if repeating the change is not safe.
 * - `buttons(draft)` and `onClose(draft)`: further buttons, and what to do when the dialog closes.
 */
export function defineAction(name, action) {
  if (ACTIONS.has(name)) throw new Error(`two actions are named ${name}`);
  ACTIONS.set(name, { name, ...action });
  return ACTIONS.get(name);
}

/** Returns an error that is shown beside the field `name`. */
export const fieldError = (name, message) => Object.assign(new Error(message), { title: "Invalid input", fields: { [name]: message } });

/** Returns the error for a form that was edited after a try that turns out to have created something, which is at the page `path`. */
export const createdEarlier = (what, path) =>
  Object.assign(new Error(`It created ${what}, without your later edits. If you send this form again, there will be a second one.`), {
    title: "Your first request succeeded",
    path,
  });

/** One use of an action: what has been typed, what is wrong with it, and how far the change has come. */
export class Draft {
  edits = {}; // the texts that differ from the subject's
  errors = {}; // by field
  error = null; // one that belongs to no field
  warning = null; // { text, values }: what the user has yet to confirm
  preview;
  previewRound = 0; // counts the edits that have outdated the preview
  isBusy = false;
  failures = 0;
  onChange = () => {};
  #seen = {}; // for each edit, the stored text that it is meant to replace
  #earlier = []; // the values of the tries whose outcome is unknown
  #confirmed; // the values whose warning the user has confirmed
  #isRejected = false; // whether the errors come from submitting, in which case no preview may replace them
  #id;
  #place; // identifies the form in `state.typed`
  #tenant = currentIdentity().tenant;

  constructor(action, subject) {
    if (ACTIONS.get(action.name) !== action) throw new Error("an action must come from defineAction");
    this.action = action;
    this.subject = subject;
    this.#id = action.id && JSON.stringify([shownTenant(), action.name, action.id(subject)]);
    const unsettled = state.unsettled.get(this.#id);
    this.change = new Change(unsettled && { key: unsettled.key, isUnknown: true });
    if (unsettled) [this.edits, this.#seen, this.#earlier] = [{ ...unsettled.edits }, { ...unsettled.seen }, unsettled.tries];
  }

  get fields() {
    return this.action.fields?.(this.subject) ?? {};
  }

  /** The text of every field, also of those that are not shown at the moment. A checkbox has a boolean. */
  get texts() {
    return { ...this.#storedTexts, ...this.edits };
  }

  get #storedTexts() {
    return Object.fromEntries(Object.entries(this.fields).map(([name, { value }]) => [name, value ?? ""]));
  }

  get shownNames() {
    const { fields, texts } = this;
    return Object.keys(fields).filter((name) => fields[name].when?.(texts, this) ?? true);
  }

  /** Returns whether saving clears a field's stored value, because the user has filled in its alternative. */
  isReplaced(name) {
    return Boolean(this.edits[this.fields[name].replacedBy]?.trim() && !(name in this.edits) && this.texts[name]);
  }

  /** Returns what was typed into a field that `echoes`, in words, if it is valid. */
  echo(name) {
    const { echoes, inWords } = this.fields[name];
    const value = echoes && name in this.edits && this.#valueOrError(name, this.edits[name]);
    return typeof value === "number" ? inWords(value) : null;
  }

  confirm() {
    this.#confirmed = this.warning.values;
  }

  /** Keeps what was typed, but nothing that was read, for the same form under the next login. A login's own form needs no scope, and keeps nothing. */
  keepTyped() {
    if (this.action.needs && Object.keys(this.edits).length) state.typed.set(this.#place, { edits: this.edits, seen: this.#seen });
  }

  /** Takes over what was typed into the same form before a login ended, if this login may send it. */
  takeTyped() {
    const { section, name } = address();
    const { title, needs } = this.action;
    this.#place = JSON.stringify([shownTenant(), section, name, this.action.name, typeof title === "function" ? title(this.subject) : title]);
    const typed = hasScope(needs) && state.typed.get(this.#place);
    if (!typed) return;
    state.typed.delete(this.#place);
    if (typed.edits === this.edits) return; // its own dialog has reopened
    this.#seen = typed.seen;
    const notice = Object.assign(new Error("This form has what was typed before then. Check it, and send it."), { title: "A login has ended" });
    this.set({ edits: typed.edits, error: notice });
  }

  set(changes) {
    Object.assign(this, changes);
    this.onChange();
  }

  edit(name, text) {
    const stored = this.#storedTexts[name];
    if (text === this.texts[name]) return;
    if (text === stored && !this.change.isUnknown) {
      delete this.edits[name];
      delete this.#seen[name];
    } else {
      this.edits[name] = text;
      this.#seen[name] ??= stored;
    }
    const isPreviewed = this.action.preview?.on.includes(name);
    for (const each of isPreviewed ? this.action.preview.on : [name]) delete this.errors[each];
    if (isPreviewed) this.#isRejected = false;
    this.set({ warning: null, ...(isPreviewed && { preview: undefined, previewRound: this.previewRound + 1, error: null }) });
  }

  /** Loads the preview, unless a required field is still blank. It is dropped if an edit has outdated it meanwhile. */
  async loadPreview() {
    const { fields, texts, previewRound } = this;
    const isCurrent = () => this.previewRound === previewRound;
    const names = this.shownNames.filter((name) => this.action.preview.on.includes(name));
    if (names.some((name) => fields[name].required && !fields[name].isOptionalInPreview && !texts[name])) return;
    try {
      const preview = await this.action.preview.load(this.#parse(names), this.subject);
      if (isCurrent()) this.set(this.#isRejected ? { preview } : { preview, error: null });
    } catch (error) {
      if (isCurrent() && !this.#isRejected) this.set(this.#placed(error));
    }
  }

  /** Makes the change, but not twice at once. Returns `{ text, next }` if it is complete. */
  async submit() {
    if (this.isBusy) return;
    this.#isRejected = false;
    this.set({ isBusy: true, error: null, errors: {}, warning: null });
    try {
      return await this.#submit();
    } catch (error) {
      if (error.path) this.change = new Change(); // the key has been used
      if (!this.change.isUnknown) this.#settle();
      this.#isRejected = true;
      this.set({ ...this.#placed(error), failures: this.failures + 1 });
    } finally {
      this.set({ isBusy: false });
    }
  }

  async #submit() {
    const { action, change } = this;
    const identity = { ...currentIdentity(), tenant: this.#tenant };
    let values = this.#parse(this.shownNames);
    if (action.isEdit) {
      await this.#reload(values);
      values = this.#parse(this.shownNames);
    }
    const names = Object.keys(this.edits).filter(
      (name) => name in values && !this.#isSame(name, this.edits[name], this.#storedTexts[name]),
    );
    const edits = { ...this.edits };
    const earlier = [...this.#earlier];
    const changed = (...wanted) => wanted.some((name) => names.includes(name));
    if (action.warn && JSON.stringify(values) !== this.#confirmed) {
      const text = await action.warn(values, { subject: this.subject, changed });
      if (text) return this.set({ warning: { text, values: JSON.stringify(values) } });
    }
    let result = change.isUnknown
      ? "Saved. These values had been stored already."
      : "Nothing was changed, because these are the stored values.";
    if (!action.isEdit || names.length) {
      if (this.#id) state.unsettled.set(this.#id, { key: change.key, edits, seen: { ...this.#seen }, tries: [...earlier, values] });
      const send = (...request) =>
        change.send(identity, ...request).catch((error) => {
          if (mayHaveApplied(error)) this.#earlier.push(values);
          throw error;
        });
      result = await action.submit(values, {
        send,
        subject: this.subject,
        preview: this.preview,
        changed,
        earlier,
        redraw: () => this.onChange(),
      });
    }
    this.#settle();
    if (!result) return;
    const { text, next, subject = this.subject } = typeof result === "string" ? { text: result } : result;
    // A form on a page stays in use, with whatever was typed while the request was under way.
    this.subject = subject;
    this.change = new Change();
    this.#confirmed = undefined;
    this.edits = action.isEdit ? Object.fromEntries(Object.entries(this.edits).filter(([name, now]) => now !== edits[name])) : this.edits;
    this.#seen = Object.fromEntries(Object.keys(this.edits).map((name) => [name, this.#storedTexts[name]]));
    return { text: change.wasRepeat ? `${text} That had already happened, so nothing was repeated.` : text, next };
  }

  #settle() {
    state.unsettled.delete(this.#id);
    this.#earlier = [];
  }

  /** Loads the subject again. Throws once for each edited field among `values` that somebody else has changed to another value. */
  async #reload(values) {
    this.subject = await this.action.load(this.subject);
    this.previewRound++;
    const { fields, shownNames } = this;
    const conflicts = {};
    for (const name of Object.keys(this.edits).filter((each) => each in values)) {
      const [seen, stored] = [this.#seen[name], this.#storedTexts[name]];
      const isOwn = this.#isSame(name, stored, this.edits[name]) || this.#earlier.some((tried) => this.#gives(name, stored, tried[name]));
      this.#seen[name] = stored;
      if (!shownNames.includes(name)) {
        conflicts[name] = `Somebody else has changed the other values, so “${fields[name]?.label ?? name}” no longer applies.`;
      } else if (!isOwn && !this.#isSame(name, stored, seen)) {
        const theirs = stored === "" ? "cleared this" : `changed this to “${fields[name].options?.[stored] ?? stored}”`;
        conflicts[name] = `Somebody else has ${theirs} while you were editing. Nothing was saved. Save again to use your value.`;
      }
    }
    if (Object.keys(conflicts).length) throw Object.assign(new Error(), { title: "Changed by somebody else", fields: conflicts });
  }

  #isSame(name, one, other) {
    return one === other || this.#gives(name, one, this.#valueOrError(name, other));
  }

  #gives(name, text, value) {
    const parsed = this.#valueOrError(name, text);
    return !(parsed instanceof Error) && JSON.stringify(parsed) === JSON.stringify(value);
  }

  #valueOrError(name, text) {
    const { parse, placeholder } = this.fields[name];
    try {
      return parse ? parse(text) : text;
    } catch (error) {
      // A placeholder such as "No limit" names what a blank field means, so typing it means the same.
      return text && text === (typeof placeholder === "function" ? placeholder(this) : placeholder) ? this.#valueOrError(name, "") : error;
    }
  }

  #parse(names) {
    const { texts } = this;
    const values = names.map((name) => [name, this.#valueOrError(name, this.isReplaced(name) ? "" : texts[name])]);
    const invalid = values.filter(([, value]) => value instanceof Error).map(([name, { message }]) => [name, message]);
    if (invalid.length) throw Object.assign(new Error(), { title: "Invalid input", fields: Object.fromEntries(invalid) });
    return Object.fromEntries(values);
  }

  /** Returns `errors` and `error`: the parts of an error that belong to a field that is shown, and the rest. */
  #placed(error) {
    const { fields, shownNames } = this;
    if (error.code === "version-mismatch") error.message = "Somebody else has just changed this. Nothing was saved, so save again.";
    if (error.code === "unauthenticated") error.message = "Your login had ended, so the node rejected the last request. Send it again.";
    const fieldAt = (pointer) =>
      shownNames.find((name) => (fields[name].pointers ?? [`/${name}`]).some((own) => `${pointer}/`.startsWith(`${own}/`)));
    // A message may name a field of a schedule's job without the path to that job.
    const mentioned = (pointer) => fields[fieldAt(pointer) ?? fieldAt(`/job_template${pointer}`)];
    const parts = error.fields
      ? Object.entries(error.fields)
      : (error.errors ?? []).map(({ pointer, detail }) => [fieldAt(pointer), inFormWords(detail, fields[fieldAt(pointer)], mentioned)]);
    const placed = parts.filter(([name]) => shownNames.includes(name));
    const others = parts.filter(([name]) => !shownNames.includes(name)).map(([, message]) => message);
    if (error.fields || placed.length) error.message = others.join(" ");
    return { errors: Object.fromEntries(placed), error: placed.length && !others.length ? null : error };
  }
}
