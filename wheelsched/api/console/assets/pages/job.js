// One job: why it waits, where its time went, and what it carries.

import { useEffect, useLayoutEffect, useMemo, useRef, useState } from "../vendor/hooks.js";
import { address, curl, getRaw, href, seesCluster, state, usePoll } from "../api.js";
import { Children } from "../children.js";
import { isCeleryMessage } from "../copy.js";
import { RetryTasksButton } from "../flow-actions.js";
import { FlowGraph } from "../flow-graph.js";
import { NONE, count, duration, errorText, number, relative, secondsBetween } from "../format.js";
import { inViewerZone, spaced, time } from "../format.js";
import { JobActions } from "../job-actions.js";
import { JobLog } from "../job-log.js";
import { indented } from "../json-text.js";
import { Badge, Card, Copy, Empty, Facts, JobLink, Labels, Loaded, Page, Problem, QueueLink } from "../parts.js";
import { ScheduleLink, STATUS_TONES, Status, Table, TaskLink, Time, html } from "../parts.js";
import { attemptsUsed, retention, retryText, timeoutText, useQueueSettings } from "../policy.js";
import { waitsForChildren } from "./jobs.js";

const AHEAD_MAX = 1000;
const RESULT_SHOWN_LENGTH = 4000;
const OUTCOMES = { retryable_failure: "failed", fatal_failure: "failed fatally", lease_expired: "lease expired" };
const outcomeText = (outcome) => OUTCOMES[outcome] ?? spaced(outcome);
const took = (from, to) => (from && to ? duration(secondsBetween(from, to)) : NONE);
const isRetriedByCelery = ({ result }) => result?.state === "RETRY" && typeof result.reason === "string";

export default function Job({ name: id }) {
  const poll = usePoll(
    (get) => load(get, id),
    ({ job }) => (job.finished_at ? 30 : 2),
  );
  const { job, waiting } = poll.data ?? {};
  if (job && poll.error?.status === 404) return html`<${Deleted} job=${job} />`;
  const retried = job && isRetriedByCelery(job) && html`<${Badge} tone="warn">Celery retries it<//> `;
  const heading = job && html`<bdi>${job.labels.task || job.queue}</bdi> <${Status} of=${job.status} /> ${retried}<small>${age(job, waiting)}</small>`;
  const note = html`<code>${id}</code> <${Copy} text=${id} what="id" />`;
  return html`
    <${Page} title=${job?.labels.task || "Job"} heading=${heading} note=${note} actions=${job && html`<${JobActions} job=${job} />`}>
      <${Loaded} poll=${poll}>${(data) => html`<${Body} ...${data} />`}<//>
    <//>
  `;
}

/** What remains of a job that was deleted while its page was open. */
function Deleted({ job: { job_id, queue, labels } }) {
  return html`
    <${Page} title=${labels.task || "Job"} heading=${html`<bdi>${labels.task || queue}</bdi> <${Badge}>deleted<//>`} note=${html`<code>${job_id}</code>`}>
      <${Empty} title="This job was discarded, or its retention has ended">
        <a href=${href("jobs", { queue })}>View the other jobs of ${queue}</a>
      <//>
    <//>
  `;
}

async function load(get, id) {
  try {
    const parts = ["", "/waiting", "/events", "/attempts"];
    const [job, waiting, { events }, { attempts }] = await Promise.all(parts.map((part) => get(`jobs/${id}${part}`)));
    return { job, waiting, events, attempts };
  } catch (error) {
    if (error.status === 404 && seesCluster()) {
      const tenant = (await get("jobs:search", { text: id, all_tenants: true }).catch(() => null))?.tenants[id];
      if (tenant && tenant !== address().query.get("tenant")) location.replace(href(`jobs/${id}`, { tenant }));
    }
    const elsewhere = `another tenant${state.session.queues ? " or to a queue that your token cannot access" : ""}`;
    if (error.status === 404) error.message += `: it never existed, its retention has expired, or it belongs to ${elsewhere}.`;
    throw error;
  }
}

function age(job, { since }) {
  if (job.finished_at) return relative(job.finished_at);
  const seconds = Math.round(secondsBetween(since, state.now));
  return since && seconds > 0 && `for ${duration(seconds)}`;
}

function Body({ job, waiting, events, attempts }) {
  return html`
    <${Why} job=${job} ...${waiting} />
    ${isRetriedByCelery(job) && html`<p class="notice warn">This try failed, and Celery retries the task in another job: ${job.result.reason}</p>`}
    ${job.tasks && html`<${FlowGraph} tasks=${job.tasks} />`}
    ${job.children && html`<${Children} parent=${job} />`}
    ${job.progress != null && html`<${Card} title="Progress"><${Progress} of=${job.progress} /><//>`}
    ${job.last_error != null && !job.result_size && html`<${Card} title="Last error"><${Failure} of=${job.last_error} /><//>`}
    ${attempts.length > 0 && !job.target?.url && html`<${JobLog} id=${job.job_id} isCelery=${isCeleryMessage(job.payload)} />`}
    <div class="columns">
      <div class="stack">
        <${Card} title="What happened"><${Timeline} job=${job} events=${events} /><//>
        ${job.checkpoint != null && html`<${Checkpoint} of=${job.checkpoint} />`}
        ${job.result != null && html`<${Bytes} title="Result" job=${job} part="result" blob=${job.result_size && `${count(job.result_size, "byte")}, which is too large to show in full.`} />`}
      </div>
      <div class="stack">
        <${Payload} job=${job} />
        <${Details} job=${job} />
      </div>
    </div>
    ${job.tasks && html`<${Tasks} flow=${job} />`}
    ${attempts.length > 0 && html`<${Card} title="Attempts"><${Table} label="Attempts" columns=${ATTEMPTS} rows=${attempts} /><//>`}
  `;
}

function Why({ job, reasons, until, ahead }) {
  if (!reasons.length || (job.tasks && job.status === "RUNNING")) return null; // the graph says more
  const lead = reasons[0].code === "running" ? "In progress:" : "Waiting because";
  return html`
    <div class="notice ${STATUS_TONES[job.status]}">
      <strong>${lead} ${reasons.map(({ detail }) => inViewerZone(detail)).join("; ")}.</strong>
      ${until && html`<p>Due ${relative(until)}.</p>`}
      ${ahead > 0 && html`<p>${ahead >= AHEAD_MAX && "At least "}${count(ahead, "job is", "jobs are")} ahead of it.</p>`}
    </div>
  `;
}

// --- what happened

function Timeline({ job, events }) {
  const item = (event, index) => html`
    <li class=${STATUS_TONES[event.to]}>
      <p>${eventText(event, events[index + 1], job)}<small><${Time} at=${event.at} /></small></p>
      ${index > 0 && html`<span class="muted">+${duration(Math.max(0, secondsBetween(events[index - 1].at, event.at)))}</span>`}
    </li>
  `;
  return html`<ol class="timeline">${events.map(item)}</ol>`;
}

function eventText({ at, from, to, attempt, actor, detail }, following, job) {
  const by = actor && actor !== "scheduler" ? ` by ${actor}` : "";
  if (!from) return `created${by}`;
  if (to === "RETRYING") {
    const next = following ? following.detail === "timer" && following.at : job.next_attempt_at;
    return `${outcomeText(detail)}${next ? `, next try in ${took(at, next)}` : ""}`;
  }
  const known = {
    fire: "due",
    timer: "due again",
    claim: `claimed${by}, attempt ${attempt}`,
    update: `changed${by}`,
    close: `closed${by}`,
    children_finished: "its last child finished",
    child_redriven: "waits again for a redriven child",
    close_deadline: "dead: it was not closed in time",
    children_failed: "dead: some of its children did not succeed",
    run: `made due${by}`,
    signalled: `signalled${by}`,
    new_input: "woken, because its input has changed",
    redrive: `redriven${by}`,
    cancel: `${to === "CANCELLED" ? "cancelled" : "asked to stop"}${by}`,
    succeeded: "succeeded",
    started: "started",
    ended: `ended ${to}`,
  };
  return known[detail] ?? [spaced(to.toLowerCase()), detail && outcomeText(detail)].filter(Boolean).join(": ");
}

const ATTEMPTS = [
  { title: "Attempt", cell: ({ attempt }) => attempt },
  { title: "Worker", look: "anywhere", cell: ({ worker }) => worker ?? NONE },
  { title: "Started", cell: ({ started_at }) => html`<${Time} at=${started_at} />` },
  { title: "Took", look: "number", cell: ({ started_at, ended_at }) => took(started_at, ended_at) },
  {
    title: "Outcome",
    look: "tight",
    cell: ({ outcome, http_status }) => outcomeText(outcome) + (http_status ? `, HTTP ${http_status}` : ""),
  },
  { title: "Error", look: "rest", cell: ({ error }) => errorText(error) },
];

// --- what it carries

/** Text as it is; of an object each member on a line, so that a traceback keeps its own. */
function Value({ of }) {
  const text = (value) => (typeof value === "string" ? value : JSON.stringify(value));
  const isObject = Object.getPrototypeOf(of) === Object.prototype;
  const lines = isObject ? Object.entries(of).map(([name, value]) => `${name}: ${text(value)}`) : [text(of)];
  return html`<pre tabindex="0">${lines.join("\n")}</pre>`;
}

/** An error. Its traceback keeps its long lines, and opens at the frame that raised: the last in Python, and the first in JavaScript. */
function Failure({ of }) {
  const element = useRef();
  const { type, message, traceback, ...rest } = of;
  useLayoutEffect(() => {
    if (element.current && /^ +(\| +)?File "/m.test(traceback)) element.current.scrollTop = element.current.scrollHeight;
  }, [traceback]);
  if (typeof traceback !== "string" || typeof message !== "string" || !traceback) return html`<${Value} of=${of} />`;
  return html`
    <p class="toned bad error-line">${errorText(of)}</p>
    <pre ref=${element} class="traceback" tabindex="0" role="group" aria-label="Traceback">${traceback.trimEnd()}</pre>
    ${Object.keys(rest).length > 0 && html`<${Value} of=${rest} />`}
  `;
}

/** A bar if the worker reports `done` and `total`, and anything else that it reports as text. */
function Progress({ of }) {
  const { done, total, ...rest } = of;
  if (typeof done !== "number" || typeof total !== "number" || total <= 0) return html`<${Value} of=${of} />`;
  return html`
    <div>
      <progress aria-label="Progress" max=${total} value=${done} />
      <p>${number(done)} of ${number(total)} (${number(Math.floor((100 * done) / total))}%)</p>
    </div>
    ${Object.keys(rest).length > 0 && html`<${Value} of=${rest} />`}
  `;
}

/** What the next attempt starts from. `job.step` in the SDKs stores each finished step's result under `steps`. */
function Checkpoint({ of }) {
  const steps = Object.keys(of).length === 1 && of.steps && Object.getPrototypeOf(of.steps) === Object.prototype && of.steps;
  const note = steps && html`<small>${count(Object.keys(steps).length, "finished step")}</small>`;
  return html`<${Card} title="Checkpoint" actions=${note}><${Value} of=${steps || of} /><//>`;
}

function Payload({ job }) {
  if (job.target?.body != null) return html`<${Card} title="Request body"><${Value} of=${job.target.body} /><//>`;
  if (job.payload != null || job.payload_ref) return html`<${Bytes} title="Payload" job=${job} part="payload" blob=${job.payload_ref} />`;
  const hidden = job.tasks
    ? "This flow's payload and error are hidden, because one of its queues is private, or your token cannot access it."
    : "The queue is private: payloads, results and errors are visible only to tokens with the operate scope.";
  const why = "payload" in job ? "None." : hidden;
  return html`<${Card} title="Payload"><p class="muted">${why}</p><//>`;
}

/** Returns the beginning of a response's text, without downloading the rest. */
async function beginningOf(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  for (let piece; text.length < RESULT_SHOWN_LENGTH && !(piece = await reader.read()).done; ) text += piece.value;
  await reader.cancel();
  return `${text.slice(0, RESULT_SHOWN_LENGTH)}…`;
}

/** A payload or a result: shown indented, but copied and saved byte for byte. Of a `blob`, only a result is text, and its beginning is shown. */
function Bytes({ title, job, part, blob }) {
  const [{ text, beginning, error }, setResult] = useState({});
  const shown = useMemo(() => text && indented(text), [text]);
  const read = () => getRaw(`jobs/${job.job_id}/${part}`).then((response) => response.blob());
  const fail = (error) => setResult({ text, beginning, error });
  useEffect(() => {
    if (!blob) read().then(async (bytes) => setResult({ text: await bytes.text() }), fail);
    else if (part === "result") getRaw(`jobs/${job.job_id}/result`).then(beginningOf).then((beginning) => setResult({ beginning }), fail);
  }, [job.version]);

  function save(bytes) {
    const href = URL.createObjectURL(bytes);
    Object.assign(document.createElement("a"), { href, download: `${job.job_id}-${part}.${blob && part === "payload" ? "bin" : "json"}` }).click();
    URL.revokeObjectURL(href);
  }

  const actions = html`
    ${text && html`<${Copy} text=${text} what=${part} />`}
    <button class="small" aria-label="Download ${part}" onClick=${() => read().then(save, fail)}>Download</button>
  `;
  return html`
    <${Card} title=${title} actions=${actions}>
      ${beginning && html`<p class="muted">${blob}</p>`}
      <pre tabindex="0">${beginning ?? blob ?? shown}</pre>
      <${Problem} error=${error} />
    <//>
  `;
}

function Details({ job }) {
  const { job_id, timing, target, labels, data_interval: interval, tasks } = job;
  const facts = {
    Task: labels.task && html`<${TaskLink} name=${labels.task} queue=${job.queue} />`,
    Queue: html`<${QueueLink} name=${job.queue} />`,
    Schedule: job.schedule && html`<${ScheduleLink} name=${job.schedule} /> <span class="muted">${spaced(job.trigger ?? "")}</span>`,
    Flow: job.flow_run && html`<${JobLink} id=${job.flow_run} />, task ${job.flow_task}`,
    Parent: job.parent && html`<${JobLink} id=${job.parent} />`,
    "Job key": job.job_key && html`<a href=${href("search", { for: job.job_key, queue: job.queue })}><code>${job.job_key}</code></a>`,
    Due: !waitsForChildren(job) && html`<${Time} at=${job.fire_at} />, ${timing.class}${timing.window_s && ` within ${duration(timing.window_s)}`}`,
    Covers: interval && html`<${Time} at=${interval.from} /> to <${Time} at=${interval.to} />`,
    Priority: job.priority,
    Calls: target?.url && html`<code>${target.method} ${target.url}</code>`,
    Attempts: !tasks && job.attempt > 0 && attemptsUsed(job),
    Retries: !tasks && retryText(job.retry),
    Timeout: !tasks && timeoutText(job.timeout_s),
    "Kept for": retention(job, useQueueSettings(job.queue)),
    Labels: Object.keys(labels).length && html`<${Labels} of=${labels} all />`,
    "Idempotency key": job.idempotency_key && html`<code>${job.idempotency_key}</code>`,
    Trace: job.traceparent && html`<code>${job.traceparent.split("-")[1]}</code>`,
  };
  const copy = html`<${Copy} text=${curl(`jobs/${job_id}`)} what="command">Copy as curl<//>`;
  return html`<${Card} title="Details" actions=${copy}><${Facts} of=${facts} /><//>`;
}

// --- the tasks of a flow

const CONDITIONS = { ended: " (any outcome)", failed: " (on failure)" };

function Tasks({ flow }) {
  const columns = [
    { title: "Task", cell: ({ name }) => html`<strong>${name}</strong>` },
    { title: "Status", cell: ({ status }) => html`<${Status} of=${status} />` },
    {
      title: "After",
      cell: ({ after, when }) => (after.length ? after.join(", ") + (CONDITIONS[when] ?? "") : NONE),
    },
    { title: "Job", cell: ({ job_id }) => html`<${JobLink} id=${job_id} />` },
    { title: "Started", cell: ({ started_at }) => html`<${Time} at=${started_at} />` },
    { title: "Took", look: "number", cell: ({ started_at, finished_at }) => took(started_at, finished_at) },
    { title: "Actions", look: "actions", cell: ({ name }) => html`<${RetryTasksButton} flow=${flow} task=${name} />` },
  ];
  const rows = Object.entries(flow.tasks).map(([name, task]) => ({ name, ...task }));
  return html`<${Card} title="Tasks" actions=${html`<${RetryTasksButton} flow=${flow} />`}><${Table} label="Tasks" columns=${columns} rows=${rows} rowKey="name" /><//>`;
}
