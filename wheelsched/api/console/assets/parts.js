// What pages are made of.

import { h, options } from "./vendor/preact.js";
import { useLayoutEffect, useRef } from "./vendor/hooks.js";
import htm from "./vendor/htm.js";
import { address, announce, hasScope, href, hrefWith, state, update } from "./api.js";
import { NONE, fromInput, printable, time, toInput } from "./format.js";

// `this[0] = 3` switches off the cache of htm: elements that it reuses would not follow the shared state.
export const html = htm.bind(function (...element) {
  this[0] = 3;
  return h(...element);
});

// Every text node and element passes through this hook, so no page has to remember to escape user text.
const TEXT_ATTRIBUTES = ["title", "aria-label", "placeholder"];
options.vnode = (vnode) => {
  if (typeof vnode.props === "string") vnode.props = printable(vnode.props);
  if (typeof vnode.type !== "string") return;
  for (const name of TEXT_ATTRIBUTES) if (typeof vnode.props[name] === "string") vnode.props[name] = printable(vnode.props[name]);
};

// --- layout

let isFirstPage = true;

export function Page({ title, heading = title, note, actions, children }) {
  const element = useRef();
  useLayoutEffect(() => {
    document.title = printable(`${title} · wheelsched`);
  }, [title]);
  useLayoutEffect(() => {
    if (!isFirstPage) element.current.focus();
    isFirstPage = false;
  }, []);
  return html`
    <div class="page-head">
      <div>
        <h1 ref=${element} tabindex="-1">${heading}</h1>
        ${note && html`<p class="muted">${note}</p>`}
      </div>
      <div class="row">${actions}</div>
    </div>
    ${children}
  `;
}

export const Card = ({ title, actions, children }) => html`
  <section class="card">
    <div class="card-head"><h2>${title}</h2><div class="row">${actions}</div></div>
    ${children}
  </section>
`;

export const Empty = ({ title, command, children }) => html`
  <div class="card empty">
    <h2>${title}</h2>
    <p class="muted">${children}</p>
    ${command && html`<${Command} text=${command} />`}
  </div>
`;

/** Names and values; a value that is missing is left out. `look`: "facts", a list, or "figures", a row of large numbers. */
export const Facts = ({ of, look = "facts" }) => html`
  <dl class=${look}>
    ${Object.entries(of).map(([name, value]) => (value ? html`<div><dt>${name}</dt><dd>${value}</dd></div>` : null))}
  </dl>
`;

/** `columns`: { title, cell(row), look?, head? }, where `look` is the class of its cells and `head` is shown in the title's place. */
export function Table({ label, columns, rows, rowKey }) {
  const head = (column) => html`<th scope="col" class=${column.look}>${column.head ?? html`<span>${column.title}</span>`}</th>`;
  const cells = (row) => columns.map(({ title, cell, look }) => html`<td class=${look} data-title=${title}>${cell(row)}</td>`);
  return html`
    <div class="card scroll" role="group" aria-label=${label} tabindex="0">
      <table class="list" aria-label=${label}>
        <thead><tr>${columns.map(head)}</tr></thead>
        <tbody>${rows.map((row) => html`<tr key=${row[rowKey]}>${cells(row)}</tr>`)}</tbody>
      </table>
    </div>
  `;
}

/** `name`: the parameter of the address that holds the cursor, for a page with several lists. */
export function Pager({ next, name = "cursor" }) {
  const isFirst = !address().query.has(name);
  if (isFirst && !next) return null;
  return html`
    <div class="row end" onClick=${() => scrollTo(0, 0)}>
      ${!isFirst && html`<a class="button" href=${hrefWith({ [name]: null })}>First page</a>`}
      ${next && html`<a class="button" href=${hrefWith({ [name]: next })}>Next page</a>`}
    </div>
  `;
}

// --- loading and errors

/** Shows `children(data)` of a poll: a skeleton before the first data; after an error the old data, greyed. */
export function Loaded({ poll: { data, error, at }, children }) {
  return html`
    <${Problem} error=${error}>${data && html`<p>Showing data from <${Time} at=${at} />. The page keeps trying.</p>`}<//>
    ${!data && !error && html`<div class="skeleton" aria-busy="true" />`}
    ${data && html`<div class=${error ? "stack stale" : "stack"}>${children(data)}</div>`}
  `;
}

/** Like `Loaded`, for a list that the node makes from whichever leaders respond. Without some of them, its figures would be too low. */
export function LoadedFromLeaders({ what, ...rest }) {
  if (!state.trouble.includes("no-leader")) return html`<${Loaded} ...${rest} />`;
  return html`<${Empty} title="The ${what} are unknown">They are shown again when every group has a leader.<//>`;
}

export function Problem({ error, children }) {
  if (!error) return null;
  return html`
    <div class="notice bad" role="alert">
      <strong>${error.title ?? "The console has failed"}</strong>
      <p>${error.message}</p>
      ${children} ${error.request_id && html`<code class="muted">${error.request_id}</code>`}
    </div>
  `;
}

// --- values

export function Time({ at, withDay }) {
  if (!at) return NONE;
  const utc = new Date(at).toISOString();
  return html`<time datetime=${utc} title=${utc}>${time(at, { withDay })}</time>`;
}

/** `tone`: good, bad, warn, busy, or none. */
export const Badge = ({ tone = "", children }) => html`<span class="badge ${tone}">${children}</span>`;

export const STATUS_TONES = {
  SCHEDULED: "",
  QUEUED: "warn",
  RUNNING: "busy",
  RETRYING: "warn",
  CANCEL_REQUESTED: "warn",
  SUCCEEDED: "good",
  DEAD: "bad",
  CANCELLED: "",
  SKIPPED: "",
};
export const Status = ({ of }) => html`<${Badge} tone=${STATUS_TONES[of]}>${of}<//>`;

// The start of an id is a time, and the same for a whole batch.
export const JobLink = ({ id }) => (id ? html`<a class="id" href=${href(`jobs/${id}`)} title=${id}>…${id.slice(-8)}</a>` : NONE);
export const queueName = ({ tenant, queue }) => [tenant, queue].filter(Boolean).join("/");
export const QueueLink = ({ name, tenant }) =>
  html`<a class="name" href=${href(`queues/${name}`, tenant && { tenant })}>${queueName({ tenant, queue: name })}</a>`;
export const TenantLink = ({ name }) => html`<a class="name" href=${href("", { tenant: name })}>${name}</a>`;
export const ScheduleLink = ({ name }) => html`<a class="name" href=${href(`schedules/${name}`)}>${name}</a>`;
export const TaskLink = ({ name, queue }) => html`<a class="task-name" href=${href("jobs", { queue, task: name })}>${name}</a>`;

// The task has a place of its own, and the others are the SDKs' bookkeeping.
const INTERNAL_LABEL = /^(task$|django\.task$|wheelsched\.)/;

/** A job's labels. Lists show only those that the application has set, and the job's page shows `all`. */
export function Labels({ of, all }) {
  const shown = Object.entries(of).filter(([name]) => all || !INTERNAL_LABEL.test(name));
  return shown.map(([name, value]) => html`<span class="label">${name}:${value}</span> `);
}

// --- controls

/** Grey where the token lacks the scope that it `needs`, or for the reason in `refusal`; pressed then, it says why. */
export function Button({ needs, refusal, ...rest }) {
  const lacks = needs && !hasScope(needs);
  const why = lacks ? `This needs a token with the ${needs} scope.` : refusal;
  if (why) return html`<button ...${rest} type="button" aria-disabled="true" title=${why} onClick=${() => announce(why)} />`;
  return html`<button type="button" ...${rest} />`;
}

export function Copy({ text, what, children = "Copy" }) {
  async function copy() {
    try {
      await navigator.clipboard.writeText(text);
      announce(`Copied the ${what}.`);
    } catch {
      announce("The browser does not let this page copy. Select the text instead.");
    }
  }
  return html`<button type="button" class="small" aria-label="${children} ${what}" onClick=${copy}>${children}</button>`;
}

export const Command = ({ text }) => html`<div class="command"><pre>${text}</pre><${Copy} text=${text} what="command" /></div>`;

/** An input, a select if it has `options` ({ value: text }), or a text area if it has `rows`. What is typed stays until `value` changes. */
export function Field({ label, hint, value, options, ...rest }) {
  const element = useRef();
  useLayoutEffect(() => {
    if (element.current.value !== value) element.current.value = value ?? "";
  }, [value]);
  const choices = options && Object.entries(options).map(([key, text]) => html`<option value=${key}>${text}</option>`);
  return html`
    <label class="field">
      <span>${label}</span>
      <${options ? "select" : rest.rows ? "textarea" : "input"} ref=${element} aria-label=${label} autocomplete="off" ...${rest}>${choices}<//>
      ${hint && html`<small>${hint}</small>`}
    </label>
  `;
}

/** A checkbox that ignores Enter. It may get the focus when a dialog opens, and a second Enter must not confirm that dialog unread. */
export function Checkbox({ label, ...rest }) {
  function onKeyDown(event) {
    if (event.key === "Enter") event.preventDefault();
  }
  return html`<label class="checkbox"><input type="checkbox" onKeyDown=${onKeyDown} ...${rest} />${label}</label>`;
}

/** A field that stands for a parameter of the address. Setting it `also` sets those parameters. */
export function Filter({ name, also, ...rest }) {
  const isInstant = rest.type === "datetime-local";
  const value = address().query.get(name);
  const shown = (isInstant ? toInput(value) : value) ?? "";
  function apply({ target }) {
    if (target.value === (rest.value ?? shown)) return;
    const typed = isInstant ? fromInput(target.value) : target.value.trim();
    // Unlike a link, this takes effect at once, so it cannot close a dialog that the same tap opens.
    history.pushState(null, "", hrefWith({ [name]: typed, ...(typed && also?.()) }));
    update({});
  }
  return html`<${Field} value=${shown} data-applied=${shown} onChange=${apply} ...${rest} />`;
}

/** Returns the filter that has unapplied text, if the event is a press on a button or a link. */
function interruptedFilter({ target, ctrlKey, metaKey, shiftKey, isTrusted }) {
  const field = document.activeElement;
  const isUnapplied = field?.matches("input[data-applied]") && field.value !== field.dataset.applied;
  return isUnapplied && isTrusted && !(ctrlKey || metaKey || shiftKey) && target.closest("a, button") ? field : null;
}

// Leaving a filter applies it, which would move the button from under the finger. So the filter keeps the focus until the click,
// and that click is repeated on the redrawn page.
addEventListener("mousedown", (event) => interruptedFilter(event) && event.preventDefault(), true);
addEventListener("click", applyFilterFirst, true);

function applyFilterFirst(event) {
  const field = interruptedFilter(event);
  if (!field) return;
  const pressed = event.target.closest("a, button");
  event.preventDefault();
  event.stopPropagation();
  field.blur();
  queueMicrotask(() => pressed.click());
}

/** A form's `onSubmit` that gives its values by name to `handle`. */
export const submitting = (handle) => (event) => {
  event.preventDefault();
  handle(Object.fromEntries(new FormData(event.target)), event.target);
};
