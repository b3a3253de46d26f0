// Searching jobs by payload, by error, or by a part of their task's name.

import { useState } from "./vendor/hooks.js";
import { get, hasScope, hrefWith, refresh, state } from "./api.js";
import { count, time } from "./format.js";
import { Filter, html } from "./parts.js";

const RECENT_MS = 2 * 86_400_000;

export const isSearch = (query) => Boolean(query.get("payload") || query.get("error"));

/** The period with which a search starts. It is an ordinary filter, so a bulk action covers the same jobs as the list. */
export const recentDays = () => ({ from: new Date(state.now - RECENT_MS - (state.now % 60_000)).toJSON() });

/** Says how far a search has looked and what it cannot see, and offers to go on. */
export function SearchExtent({ query, order, reached, next, found }) {
  const hidesPrivate = !hasScope("operate");
  const none = query.has("cursor") ? "No more matches" : "No match";
  return html`
    <div class="notice" role="status">
      <strong>${found ? count(found, "match", "matches") : none}${next && " so far"}.</strong>
      <p>
        ${next ? partialText(order, reached, next) : completeText(query, order)}
        ${query.get("payload") && " Blobs and encoded payloads were not searched."}
        ${hidesPrivate && " Private queues are searched only with the operate scope."}
      </p>
      <div class="row">
        ${next && html`<a class="button" href=${hrefWith({ cursor: next })}>Continue the search</a>`}
        ${!next && query.get("from") && html`<a class="button" href=${hrefWith({ from: null })}>Search older jobs too</a>`}
        <button type="button" onClick=${refresh}>Search again</button>
      </div>
    </div>
  `;
}

function partialText(order, reached, next) {
  if (!reached) return "Searched only some of the jobs.";
  const at = time(reached, { withDay: true });
  if (next.startsWith("desc.")) return `Searched back to the jobs that were due on ${at}, but no upcoming jobs yet.`;
  return `Searched ${order === "desc" ? "back" : "up"} to the jobs that are due on ${at}.`;
}

function completeText(query, order) {
  const bound = (name, word) => Date.parse(query.get(name)) && `${word} ${time(query.get(name), { withDay: true })}`;
  const period = [bound("from", "since"), bound("to", "before")].filter(Boolean).join(" and ");
  const jobs = `Searched all jobs that match the other filters${order === "activity" ? " and still have events" : ""}`;
  return period ? `${jobs}, due ${period}.` : `${jobs}.`;
}

/** Returns the names of the tasks that ran in the last hour, as far as the token may list them. */
export async function taskNames(get, queue) {
  const page = await get("tasks", { queue, limit: 1000 }).catch(() => null);
  const names = page?.tasks.map(({ task }) => task) ?? [];
  return [...new Set(names.filter(Boolean))].sort();
}

/** The filter by task. The browser suggests the names that contain what has been typed. */
export function TaskFilter({ queue }) {
  const [names, setNames] = useState([]);
  const suggest = () => taskNames(get, queue).then(setNames);
  return html`
    <${Filter} label="Task" name="task" placeholder="Any" list="task-names" onFocus=${suggest} />
    <datalist id="task-names">${names.map((name) => html`<option value=${name} />`)}</datalist>
  `;
}
