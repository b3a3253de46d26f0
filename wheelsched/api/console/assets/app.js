// The frame around every page, the router, and the keyboard.

import { render } from "./vendor/preact.js";
import { useEffect, useErrorBoundary, useState } from "./vendor/hooks.js";
import { address, checkSession, enter, href, mayOpen, nameTenant, openDialog, prefer } from "./api.js";
import { seesCluster, showsCluster, state, update, usePoll } from "./api.js";
import { LOCAL_ZONE, clock, viewerZone } from "./format.js";
import { Empty, Loaded, Page, Problem, html, submitting } from "./parts.js";
// These are not loaded on demand, because they must open while the node is down.
import Login from "./pages/login.js";
import { Settings } from "./settings.js";

// `list` and `one` are modules in pages/: of #/path and of #/path/name. `letter` follows `g` on the keyboard.
const SECTIONS = [
  { path: "", title: "Overview", letter: "o", list: "overview" },
  { path: "jobs", title: "Jobs", letter: "j", list: "jobs", one: "job" },
  { path: "tasks", title: "Tasks", letter: "t", list: "tasks" },
  { path: "schedules", title: "Schedules", letter: "s", list: "schedules", one: "schedule" },
  { path: "queues", title: "Queues", letter: "q", list: "queues", one: "queue" },
  { path: "workers", title: "Workers", letter: "w", list: "workers" },
  { path: "callbacks", title: "Callbacks", letter: "b", list: "callbacks" },
  { path: "dead-letters", title: "Dead letters", letter: "d", list: "dead-letters" },
  { path: "forecast", title: "Forecast", letter: "f", list: "forecast" },
  { path: "tenants", title: "Tenants", letter: "n", list: "tenants" },
  { path: "cluster", title: "Cluster", letter: "c", list: "cluster" },
];
export const ROUTES = [...SECTIONS, { path: "overview", list: "overview" }, { path: "search", list: "search" }];
const CLUSTER_WIDE = ["", "overview", "tenants", "forecast", "cluster"];
const sections = () => SECTIONS.filter(({ path }) => mayOpen(path));
const SESSION_POLL_S = 3;
const TROUBLE = {
  held: () => html`<strong>The cluster is on hold, so no jobs start.</strong> An administrator checks the restored data, and then runs <code>wheelsched cluster release</code>.`,
  "no-leader": () => html`<strong>Some groups have no leader.</strong> Their jobs cannot start or be counted until a majority of their nodes is reachable.`,
};

function App() {
  const { session, isLocked, dialog, announcement } = state;
  const isIn = session && !isLocked;
  return html`
    <button class="skip" onClick=${() => document.querySelector("h1")?.focus()}>Skip to the page</button>
    <header>
      <a class="brand" href=${href(session?.queues ? "queues" : "")}>
        <svg viewBox="0 0 24 24" aria-hidden="true"><circle cx="12" cy="12" r="10" /><path d="M12 7v5l3 2" /></svg>
        wheelsched
      </a>
      ${isIn && html`<${Navigation} /><${Tools} />`}
    </header>
    <main class="stack">${isIn && html`<${Scope} /><${ClusterTrouble} />`}<${Router} /></main>
    ${isIn && dialog}
    <div class="announcement" role="status">${announcement && html`<p key=${announcement}>${announcement.text}</p>`}</div>
  `;
}

function Navigation() {
  const link = ({ path, title }) => html`<a href=${href(path)} aria-current=${path === address().section ? "page" : null}>${title}</a>`;
  return html`<nav aria-label="Pages">${sections().map(link)}</nav>`;
}

/** Tells an operator that the page covers only one tenant. */
function Scope() {
  const { section, query } = address();
  const tenant = query.get("tenant") || (showsCluster() && !CLUSTER_WIDE.includes(section) && "default");
  if (!tenant || !seesCluster() || ["tenants", "cluster"].includes(section)) return null;
  return html`<div class="row"><a href="#/tenants">All tenants</a> / <strong>${tenant}</strong></div>`;
}

/** Says on every page why no job starts. Any token can read this. */
function ClusterTrouble() {
  usePoll(checkSession, SESSION_POLL_S);
  return state.trouble.map((code) => code in TROUBLE && html`<p class="notice warn">${TROUBLE[code]()}</p>`);
}

function Tools() {
  const isUtc = state.zone === "UTC";
  const { auth, name, tenant } = state.session;
  const chosen = address().query.get("tenant");
  const implied = showsCluster() && CLUSTER_WIDE.includes(address().section) ? "all tenants" : (tenant ?? "default");
  const who = [name, chosen ?? (auth === "token" && implied)].filter(Boolean).join(" · ");
  return html`
    <div class="tools">
      <form role="search" onSubmit=${submitting(search)}>
        <input id="search" name="text" type="search" aria-label="Search" placeholder="Job id or key, label:value, name" autocomplete="off" />
      </form>
      <button class="quiet" title="Switch times to ${isUtc ? LOCAL_ZONE : "UTC"}" onClick=${() => prefer("zone", isUtc ? "local" : "UTC")}>
        ${viewerZone()}
      </button>
      <button class="quiet" title="Settings and shortcuts" onClick=${openSettings}>${who || "Settings"}</button>
      <span class="pulse ${state.isSilent ? "bad" : "good"}">${state.isSilent ? `no response since ${clock(state.now)}` : "live"}</span>
    </div>
  `;
}

async function search(values, form) {
  const text = values.text.trim();
  form.reset();
  if (!text) return;
  const { searchTarget } = await import("./job-search.js");
  location.assign(await searchTarget(text));
}

function openSettings() {
  openDialog(html`<${Settings} sections=${sections()} />`);
}

// --- the router

function Router() {
  if (state.session === undefined) return html`<${AwaitSession} then=${enter} />`;
  // This replaces the page, and so discards all that the page has read.
  if (state.session === null || state.isLocked) return html`<${Login} />`;
  const { section, name, query } = address();
  const module = ROUTES.find(({ path }) => path === section)?.[name ? "one" : "list"];
  if (!module) return html`<${Page} title="No such page"><${Empty} title="This address does not exist">Choose a page above.<//><//>`;
  return html`<${LazyPage} key="${module} ${name} ${query.get("tenant")}" module=${module} name=${name} query=${query} />`;
}

function AwaitSession({ then }) {
  return html`<${Loaded} poll=${usePoll((get) => get("session").then(then), 60)} />`;
}

function LazyPage({ module, ...props }) {
  const [loaded, setLoaded] = useState({});
  const [crash] = useErrorBoundary(reportError.bind(window));
  useEffect(() => {
    import(`./pages/${module}.js`).then(setLoaded, async (error) => {
      const isReachable = await fetch(".").then(
        (response) => response.ok,
        () => false,
      );
      setLoaded(isReachable ? { error } : { isCutOff: true });
    });
  }, []);
  // A browser never asks again for a module that it could not fetch.
  if (loaded.isCutOff) return html`<${AwaitSession} then=${() => location.reload()} />`;
  if (crash || loaded.error) return html`<${Problem} error=${crash ?? loaded.error}><p>Reload the page.</p><//>`;
  return loaded.default && html`<${loaded.default} ...${props} />`;
}

// --- the keyboard

const KEYS = {
  "/": () => document.getElementById("search").focus(),
  "?": openSettings,
  j: () => moveInList(1),
  k: () => moveInList(-1),
  x: () => document.activeElement.closest("tr")?.querySelector("[type=checkbox]")?.click(),
};
let lastKey;

function onKey(event) {
  const isTyping = event.target.matches("input:not([type=checkbox]), select, textarea");
  if (state.shortcuts === "off" || !state.session || state.isLocked || state.dialog || isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
  const section = lastKey === "g" && sections().find(({ letter }) => letter === event.key);
  lastKey = event.key;
  if (section) location.assign(href(section.path));
  else if (event.key in KEYS) KEYS[event.key]();
  else return;
  event.preventDefault();
}

function moveInList(step) {
  const rows = [...document.querySelectorAll(".list tbody tr:has(a, button), .troubles li")];
  const current = rows.findIndex((row) => row.contains(document.activeElement));
  rows[Math.max(0, current + step)]?.querySelector("a, button").focus();
}

// --- start

function draw() {
  nameTenant();
  document.documentElement.dataset.theme = state.theme;
  render(html`<${App} />`, document.getElementById("app"));
}

addEventListener("statechange", () => queueMicrotask(draw));
addEventListener("hashchange", () => update({ dialog: null }));
addEventListener("keydown", onKey);
draw();
