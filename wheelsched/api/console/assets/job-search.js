// Searching jobs by payload, by error, or by a part of their task's name.

import { useState } from "./vendor/hooks.js";
import { get, hasScope, href, hrefWith, refresh, state } from "./api.js";
import { count, time } from "./format.js";
import { Filter, html } from "./parts.js";

const RECENT_MS = 2 * 86_400_000;
const UNFINISHED = ["SCHEDULED", "QUEUED", "RUNNING", "CANCEL_REQUESTED", "RETRYING"];
// The node has no index of tasks' names, so they are read from jobs: a few for suggestions, and more for a search.
const SUGGESTION_JOBS = 200;
const [SEARCH_PAGE_SIZE, SEARCH_PAGES_MAX] = [1000, 10];

export const isSearch = (query) => Boolean(query.get("payload") || query.get("error"));

/** The period with which a search starts. It is an ordinary filter, so a bulk action covers the same jobs as the list. */
export function recentDays() {
  const from = new Date(state.now - RECENT_MS - (state.now % 60_000)).toJSON();
  return { from, recent: from }; // `recent` tells this period from one that the user has typed
}

/** Returns whether these statuses select only unfinished jobs. Those are searched whatever their age. */
export const areUnfinished = (statuses) => statuses.length > 0 && statuses.every((status) => UNFINISHED.includes(status));

/** Returns the changes to the address that select these statuses. */
export function withStatuses(query, statuses) {
  const dropsPeriod = areUnfinished(statuses) && query.get("from") === query.get("recent");
  return { status: statuses, ...(dropsPeriod && { from: null, recent: null }) };
}

/** Returns the address for a text from the search box. It is read as queue/key or label:value only if a job matches it that way. */
export async function searchTarget(text) {
  if (/^job_[0-9a-z]{20,}$/.test(text)) return href(`jobs/${text}`);
  const finds = async (path, query) => (await get(path, query).catch(() => null))?.jobs.length > 0;
  // A job key may contain a slash or a colon too, so it is tried first.
  if (/[/:]/.test(text) && !(await finds("jobs:search", { text }))) {
    const inQueue = /^([A-Za-z0-9][\w.-]*)\/(.+)$/.exec(text);
    const readings = [inQueue && { queue: inQueue[1], job_key: inQueue[2] }, text.includes(":") && { label: text }];
    for (const filter of readings.filter(Boolean)) {
      if (await finds("jobs", { ...filter, limit: 1, view: "basic" })) return href("jobs", { ...filter, for: text });
    }
  }
  return href("search", { for: text });
}

/** Offers to look for a text from the search box in payloads and in errors. */
export function SearchOffers({ text, queue }) {
  const searchIn = (part) => html`<a class="button" href=${href("jobs", { queue, [part]: text, ...recentDays() })}>Search in ${part}s</a>`;
  return html`<div class="row">${searchIn("payload")}${searchIn("error")}</div>`;
}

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

const tasksOf = ({ jobs }) => jobs.map(({ labels }) => labels.task);

/** Merges lists of names, and the names of the tasks that ran in the last hour. The token may be unable to read some of them. */
async function withRecentTasks(get, queue, ...lists) {
  const recent = get("tasks", { queue, limit: 1000 }).then(({ tasks }) => tasks.map(({ task }) => task));
  const names = (await Promise.allSettled([recent, ...lists])).flatMap(({ value }) => value);
  return [...new Set(names.filter(Boolean))].sort();
}

const taskNames = (get, queue) =>
  withRecentTasks(get, queue, get("jobs", { queue, view: "basic", status: UNFINISHED, limit: SUGGESTION_JOBS }).then(tasksOf));

/** Finds the tasks whose names contain `text`. `readsAll` is false if there are unfinished or dead jobs that were not read. */
export async function findTasks(get, queue, text) {
  const matches = (name) => name?.toLowerCase().includes(text.toLowerCase());
  let readsAll = true;
  async function scan(status) {
    let [found, cursor, pages] = [[], null, 0];
    do {
      const page = await get("jobs", { queue, view: "basic", status, limit: SEARCH_PAGE_SIZE, cursor }).catch(() => null);
      [found, cursor] = [page ? tasksOf(page).filter(matches) : [], page?.next_cursor];
      readsAll &&= Boolean(page);
    } while (cursor && !found.length && ++pages < SEARCH_PAGES_MAX);
    readsAll &&= !cursor;
    return found;
  }
  const exact = get("jobs", { queue, view: "basic", label: `task:${text}`, limit: 1 }).then(tasksOf);
  const names = await withRecentTasks(get, queue, scan(UNFINISHED), scan("DEAD"), exact);
  return { tasks: names.filter(matches).map((name) => ({ name, queue })), readsAll };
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
