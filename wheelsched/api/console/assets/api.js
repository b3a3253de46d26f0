// What all pages share: the state of the tab, its address, calls to the node, and polling.

import { useEffect, useRef, useState } from "./vendor/hooks.js";

// Relative to the page, so that it works below any path of a proxy.
const API = new URL("../v1/", import.meta.url);
const READ_TIMEOUT_MS = 15_000;
const PROBE_TIMEOUT_MS = 3_000;
const UNCANCELLED = new AbortController().signal; // a call with a signal also has the timeout of a read
const RETRY_S = [4, 8, 16, 30];

// --- state

export const state = {
  session: undefined, // the answer of GET /v1/session; null: nobody is logged in
  isLocked: false, // the browser's login is no longer `session`, so nothing that it has read is drawn until somebody logs in
  trouble: [], // what keeps jobs from starting in the whole cluster: "held" and "no-leader"
  typed: new Map(), // what was in the forms when a login ended, for `draft.js`
  unsettled: new Map(), // the changes whose outcome is not known yet, for `draft.js`
  now: null, // the node's clock at its last answer, in ms: ages are never measured by the browser's
  isSilent: false, // the last call got no answer
  dialog: null,
  announcement: null, // { text }: a new object each time, so that the same text is shown again
  revision: 0, // counts what this tab has changed; each time, every poll asks at once
  theme: stored("theme") ?? "system",
  zone: stored("zone") ?? "local",
  shortcuts: stored("shortcuts") ?? "on",
};

export function update(changes) {
  Object.assign(state, changes);
  dispatchEvent(new Event("statechange"));
}

export const refresh = () => update({ revision: state.revision + 1 });
export const announce = (text) => update({ announcement: { text } });
export const openDialog = (dialog) => update({ dialog });

export function prefer(name, value) {
  update({ [name]: value });
  try {
    localStorage.setItem(name, value);
  } catch {
    // Storage is switched off: the choice lasts as long as the tab.
  }
}

function stored(name) {
  try {
    return localStorage.getItem(name);
  } catch {
    return null;
  }
}

// --- the address: #/section/name?query

export function address() {
  const [, section, name, query] = location.hash.match(/^#?\/?([^/?]*)\/?([^?]*)\??(.*)$/);
  // Names and ids need no encoding, so whatever else stands here is encoded and unknown to the node.
  return { section, name: encodeURIComponent(name), query: new URLSearchParams(query) };
}

/** The tenant of a tenant's token, which can see no other. */
const ownTenant = (session = state.session) => (session?.auth === "token" ? session.tenant : null);

export const shownTenant = (session = state.session) => ownTenant(session) ?? address().query.get("tenant") ?? "default";

// A token that is restricted to some queues can read these lists only for one queue at a time.
const LISTS_BY_QUEUE = ["jobs", "schedules", "dead-letters"];

/** The link to a page, in the tenant that is being looked at. It names that tenant, so that it shows the same to anybody who is sent it. */
export function href(path, query) {
  const queue = query?.queue?.length ? query.queue : LISTS_BY_QUEUE.includes(path) && state.session?.queues?.find((name) => !name.endsWith("*"));
  return `#/${path}${queryString({ tenant: ownTenant() ?? address().query.get("tenant"), ...query, queue })}`;
}

/** Adds the token's tenant to an address that lacks one. */
export function nameTenant() {
  if (!ownTenant() || address().query.has("tenant")) return;
  history.replaceState(null, "", `${location.hash || "#/"}${location.hash.includes("?") ? "&" : "?"}tenant=${ownTenant()}`);
}

export const hasScope = (needed) => state.session?.scopes.some((scope) => scope === needed || scope === "admin");

/** Whether the session may see every tenant. */
export const seesCluster = () => state.session.auth === "none" || !(state.session.tenant || state.session.queues);

/** Whether the session may read the pages of a section. */
export function mayOpen(section) {
  if (!hasScope("read")) return false;
  if (["tenants", "cluster"].includes(section)) return seesCluster();
  return !(state.session.queues && ["", "overview", "callbacks", "forecast"].includes(section));
}

/** Whether an overview leaves out the jobs of some groups. */
export const isUncounted = ({ trouble }) => trouble.some(({ code }) => ["no-leader", "incomplete"].includes(code));

/** Whether the pages that can cover all tenants do so: with a cluster token, until a tenant is chosen. */
export const showsCluster = () => state.session.auth === "token" && seesCluster() && !address().query.get("tenant");

/** The link to this page with some parameters changed, from the start of its list. */
export function hrefWith(changes) {
  const { section, name, query } = address();
  const kept = Object.fromEntries([...query.keys()].map((key) => [key, query.getAll(key)]));
  return href(name ? `${section}/${name}` : section, { ...kept, cursor: null, ...changes });
}

/** These parameters of the address, for a call that has the same. */
export const pick = (query, ...names) => Object.fromEntries(names.map((name) => [name, query.getAll(name)]));

function queryString(query = {}) {
  const pairs = Object.entries(query).flatMap(([name, values]) => [values].flat().map((value) => [name, value]));
  const text = String(new URLSearchParams(pairs.filter(([, value]) => value))).replaceAll("%3A", ":");
  return text && `?${text}`;
}

// --- the login

/** Who the page says is logged in, and the tenant that its address names. All tabs share one cookie, so each request states both. */
export function currentIdentity() {
  const { session } = state;
  const caller = session?.auth === "token" && encodeURIComponent(`${session.tenant ?? ""}/${session.name}`);
  return { session, caller, tenant: address().query.get("tenant") };
}

/** Returns a text that is the same for two sessions if they have the same name and may read the same. */
export const loginOf = (session) => session && JSON.stringify([session.tenant, session.name, session.scopes, session.queues]);

/** Returns whether the tab is still logged in as `session`, so that it may show what that login has read. */
export const isLoggedIn = (session) => !state.isLocked && loginOf(session) === loginOf(state.session);

const lock = (changes) => update({ isLocked: true, announcement: null, ...changes });

/** Carries the new `loginOf`, or null after a logout. A tab in the background makes no request, so it would not notice either. */
export const logins = new BroadcastChannel(`logins at ${API}`);
logins.addEventListener("message", ({ data: login }) => {
  const usesCookie = state.session?.auth === "token" && !state.session.user;
  if (usesCookie && login !== loginOf(state.session)) lock(login ? {} : { dialog: null });
});

/** Reads the cluster's trouble, and notices another login even if its token has the same name. */
export async function checkSession(get) {
  const before = state.session;
  const session = await get("session");
  const { trouble = [] } = session;
  if (before !== state.session) return;
  if (loginOf(session) !== loginOf(before)) lock();
  else if (String(trouble) !== String(state.trouble)) update({ trouble });
}

/** Continues as `session`. What was typed stays unless it belongs to another tenant, and a dialog reopens only for the login that opened it. */
export function enter(session) {
  const isOtherLogin = loginOf(session) !== loginOf(state.session);
  const before = state.session ? shownTenant() : address().query.get("tenant");
  const isOtherTenant = before && before !== shownTenant(session);
  // The overview is closed to a token that is good for some queues alone.
  if (isOtherTenant || (session.queues && !address().section)) location.replace(session.queues ? "#/queues" : "#/");
  if (isOtherTenant) state.typed.clear();
  update({ session, trouble: session.trouble ?? [], isLocked: false, ...(isOtherLogin && { dialog: null }), revision: state.revision + 1 });
}

// --- calls

export const get = (path, query, signal = UNCANCELLED) =>
  call("GET", path + queryString(query), { signal })
    .then(parse)
    .catch(explainTimeout);

/** Returns the response to a GET, for a body that must not be parsed. */
export const getRaw = (path) => call("GET", path);

/** Returns the JSON text of a resource, whose numbers parsing could change. */
export const getText = (path) =>
  call("GET", path, { signal: UNCANCELLED })
    .then((response) => response.text())
    .catch(explainTimeout);

/** Returns whether a resource does not exist. */
export const isGone = (path) =>
  get(path).then(
    () => false,
    (error) => error.status === 404 || Promise.reject(error),
  );

/** Returns the node's answer to a POST that changes nothing: a preview, or a request with `dry_run`. */
export function dryRun(path, body) {
  if (!path.endsWith(":preview") && !body.dry_run) throw new Error(`${path} is a change, so it needs an action`);
  return call("POST", path, { body, signal: UNCANCELLED }).then(parse).catch(explainTimeout);
}

/** Sends one request of a change. Only `changes.js` calls this. Returns the parsed `data`, and whether the node recognised a repeat. */
export async function transmit(method, path, { deadlineS, ...options }) {
  const deadline = AbortSignal.timeout(deadlineS * 1000);
  try {
    const response = await call(method, path, { ...options, deadline });
    return { data: await parse(response), isReplay: response.headers.has("Idempotent-Replayed") };
  } catch (error) {
    if (error.title && (error.status || !deadline.aborted)) throw error;
    const detail = deadline.aborted ? `The node did not respond within ${deadlineS} seconds.` : "The node's response was cut off.";
    throw Object.assign(new Error(detail), { title: "No response" });
  }
}

/** Returns the response. `body` is an object or JSON text. Throws an Error with `title`, and `status` and `request_id` if the node responded. */
async function call(method, path, { body, signal, deadline, headers: extra, identity = currentIdentity() } = {}) {
  const { session, caller, tenant } = identity;
  const isLogin = path === "session" && method !== "DELETE";
  const headers = {
    ...extra,
    ...(body && { "Content-Type": "application/json" }),
    ...(tenant && path !== "session" && { "Wheelsched-Tenant": encodeURI(tenant) }),
    ...(caller && !isLogin && { "Wheelsched-Caller": caller }),
  };
  const limited = signal && AbortSignal.any([signal, AbortSignal.timeout(READ_TIMEOUT_MS)]);
  const text = typeof body === "string" ? body : JSON.stringify(body);
  const response = await fetch(API + path, { method, headers, body: text, signal: limited ?? deadline }).catch(() => null);
  signal?.throwIfAborted();
  if (limited?.aborted) {
    // Only a node that does not answer a probe either counts as silent.
    const probe = await fetch(new URL("../livez", API), { signal: AbortSignal.timeout(PROBE_TIMEOUT_MS) }).catch(() => null);
    if (probe || response) throw limited.reason;
  }

  const isProblem = response?.headers.get("Content-Type")?.includes("problem+json");
  // A proxy that signs people on responds with 403 if somebody without access has taken the previous person's place.
  const isSignedOut = !isProblem && (response?.status === 401 || (response?.status === 403 && path === "session"));
  if (isSignedOut && session && session === state.session) lock();
  if (response?.status === 401 && !isProblem) {
    throw Object.assign(new Error("The proxy no longer knows who you are. Reload the page to sign on again. To keep what you have typed, do that in another tab."), {
      title: "Signed out",
      status: 401,
      isFromProxy: true,
    });
  }
  if (!response?.ok && !isProblem) {
    update({ isSilent: true });
    const detail = response ? `A proxy returned ${response.status} instead of the node's response.` : "The node cannot be reached.";
    throw Object.assign(new Error(detail), { title: "No response" });
  }
  state.now = Date.parse(response.headers.get("Date")) || Date.now();
  if (state.isSilent) update({ isSilent: false });
  if (response.ok) return response;

  const problem = await response.json();
  if (response.status === 401 && session === state.session) {
    if (session) lock();
    else update({ session: null });
  }
  // The node's remedy for a list of the whole tenant is a parameter of the API.
  const isWholeList = method === "GET" && !path.includes("/") && !/[?&]queue=/.test(path);
  if (response.status === 403 && isWholeList && session?.queues && hasScope("read")) {
    const remedy = LISTS_BY_QUEUE.includes(address().section) ? "Choose one in the Queue filter." : "This list covers more than those.";
    problem.detail = `Your token is restricted to the queues ${session.queues.join(", ")}. ${remedy}`;
  }
  throw Object.assign(new Error(problem.detail), problem);
}

function explainTimeout(error) {
  if (!["TimeoutError", "AbortError"].includes(error.name)) throw error; // a poll ignores the error of a call that it has aborted
  const detail = `The node needed more than ${READ_TIMEOUT_MS / 1000} seconds. Try a narrower filter, such as one queue, one status or a shorter time.`;
  throw Object.assign(new Error(detail), { title: "That took too long" });
}

/** The same call as a command for a shell. */
export function curl(path, ...options) {
  const tenant = address().query.get("tenant");
  // The tenant comes from the page's address, so anybody who sends a link can choose it.
  const header = tenant && `-H 'Wheelsched-Tenant: ${encodeURIComponent(tenant).replaceAll("'", "%27")}'`;
  const token = state.session.auth === "token" && `-H "Authorization: Bearer $WHEELSCHED_TOKEN"`;
  return [`curl -s ${API}${path}`, token, header, ...options].filter(Boolean).join(" \\\n  ");
}

async function parse(response) {
  // An error, a progress or a checkpoint may hold a number that a double cannot: it stays as it was written.
  const digitsOf = (text) => text.replace(/e.*|\D/gi, "").replace(/^0+|0+$/g, "");
  const isRounded = (value, source) => Math.abs(value) > Number.MAX_SAFE_INTEGER || digitsOf(source) !== digitsOf(String(value));
  const keepDigits = (_, value, context) =>
    typeof value === "number" && context && isRounded(value, context.source) ? JSON.rawJSON(context.source) : value;
  return response.status === 204 ? null : JSON.parse(await response.text(), keepDigits);
}

// --- polling

/**
 * Calls `load(get)` now, whenever the address changes, and every so many seconds (a number, or a function of the data) while the tab is
 * visible. Returns { data, error, at, newest }: after an error other than 403 the last data stays, with the instant `at` which it came.
 * While `hold` is set or a dialog is open, `data` stands still and only `newest` moves. With `once`, a costly load is not repeated by itself.
 * What was loaded for another address is never returned, so it can be neither mistaken for the new list nor selected.
 */
export function usePoll(load, seconds, { hold = false, once = false } = {}) {
  const { hash } = location;
  const [latest, setResult] = useState({});
  const result = latest.hash === hash ? latest : {};

  useEffect(() => {
    const left = new AbortController();
    const { signal } = left;
    let timer;
    let failures = 0;
    let isAsking = false;

    async function ask() {
      clearTimeout(timer);
      if (isAsking || document.hidden || state.isLocked) return;
      isAsking = true;
      const outcome = await load((path, query) => get(path, query, signal)).then(
        (data) => ({ data, at: state.now, error: null }),
        (error) => ({ error, ...(error.status === 403 && { data: undefined }) }),
      );
      isAsking = false;
      if (signal.aborted) return;
      setResult((before) => ({ ...(before.hash === hash && before), ...outcome, hash }));
      if (once) return left.abort();
      failures = outcome.error ? Math.min(failures + 1, RETRY_S.length) : 0;
      const wait = RETRY_S[failures - 1] ?? (typeof seconds === "function" ? seconds(outcome.data) : seconds);
      timer = setTimeout(ask, wait * 1000);
    }

    addEventListener("online", ask, { signal });
    addEventListener("visibilitychange", ask, { signal });
    ask();
    return () => {
      left.abort();
      clearTimeout(timer);
    };
  }, [hash, state.revision]);

  const shown = useRef();
  if (shown.current === undefined || result !== latest || !result.data || !(hold || state.dialog)) shown.current = result.data;
  return { ...result, data: shown.current, newest: result.data };
}
