// Runs tasks of a flow again, and cancels a dead flow.

import { get } from "./api.js";
import { ActionButton } from "./dialogs.js";
import { defineAction } from "./draft.js";
import { number } from "./format.js";
import { html } from "./parts.js";

const NAMES_SHOWN = 12;
const FAILED = ["DEAD", "CANCELLED", "SKIPPED", "UPSTREAM_FAILED"];
const ENDED = ["SUCCEEDED", ...FAILED];

const listed = (names) =>
  names.slice(0, NAMES_SHOWN).join(", ") + (names.length > NAMES_SHOWN ? ` and ${number(names.length - NAMES_SHOWN)} more` : "");

const CANCEL = defineAction("cancel-flow", {
  needs: "produce",
  title: "Cancel this flow",
  verb: "Cancel the flow",
  body: () => html`<p>A redrive of dead letters will then skip this flow and its tasks. You can still retry its tasks from this page.</p>`,
  async submit(_, { send, subject: { job_id } }) {
    const path = `jobs/${job_id}`;
    // With the version, this cannot cancel a flow that somebody has set running again.
    const { status, version } = await get(path);
    if (status === "DEAD") await send("DELETE", path, undefined, { version, isDone: async () => (await get(path)).status === "CANCELLED" });
    return ["DEAD", "CANCELLED"].includes(status) ? "Cancelled the flow." : `The flow is ${status} by now, so it was not cancelled.`;
  },
});

export const CancelFlowButton = ({ flow }) => html`<${ActionButton} action=${CANCEL} subject=${flow}>Cancel flow…<//>`;

/**
 * Returns the tasks that a retry of `task`, or of all failed ones, would set running if each of them succeeds, and the waiting tasks that it
 * would hold back. This follows `engine/flow_rerun.py`, and a browser test compares the two.
 */
export function planRetry(tasks, task, withDependents) {
  const memoized =
    (decide, known = new Map()) =>
    (name) =>
      known.get(name) ?? known.set(name, decide(name)).get(name);
  const isUnneeded = ({ status, started_at, finished_at }) => status === "SKIPPED" && !started_at && !finished_at;
  const isChosen = memoized((name) => {
    if (!task) return FAILED.includes(tasks[name].status) && !isUnneeded(tasks[name]);
    return name === task || (withDependents && tasks[name].after.some(isChosen));
  });
  // How a task ends up: it "runs", has "succeeded" or "failed", or is "unneeded".
  const fateOf = memoized((name) => {
    const { status, after, when } = tasks[name];
    const before = after.map(fateOf);
    const hasFailure = before.includes("failed");
    const isDecidedAgain = isChosen(name) || isUnneeded(tasks[name]) || ["UPSTREAM_FAILED", "BLOCKED"].includes(status);
    if (when === "failed" && !hasFailure && status !== "SUCCEEDED") return "unneeded";
    if (!isDecidedAgain) return FAILED.includes(status) ? "failed" : "succeeded";
    if (when === "failed") return hasFailure ? "runs" : "unneeded";
    if (when === "ended") return "runs";
    return hasFailure ? "failed" : before.includes("unneeded") ? "unneeded" : "runs";
  });
  const names = Object.keys(tasks);
  const isWaiting = (name) => ["SCHEDULED", "QUEUED", "RETRYING"].includes(tasks[name].status) && tasks[name].when !== "succeeded";
  const runs = names.filter((name) => fateOf(name) === "runs");
  return {
    runs,
    repeated: runs.filter((name) => tasks[name].status === "SUCCEEDED"),
    withdrawn: names.filter(
      (name) => isWaiting(name) && (fateOf(name) === "unneeded" || tasks[name].after.some((one) => runs.includes(one))),
    ),
    unfinished: names.filter((name) => isChosen(name) && ![...ENDED, "BLOCKED"].includes(tasks[name].status)),
  };
}

const planOf = ({ subject: { flow, task }, texts }) => planRetry(flow.tasks, task, !texts.only);

function retryBody(draft, fields) {
  const { runs, repeated, withdrawn, unfinished } = planOf(draft);
  if (unfinished.length)
    return html`${fields()}<p role="status">Nothing can be retried until these have finished: ${listed(unfinished)}.</p>`;
  const nothing = draft.subject.task ? "the tasks before it do not allow it to start" : "no task has failed";
  return html`
    ${fields()}
    <p role="status">${runs.length ? html`This runs <strong>${listed(runs)}</strong>, each in its turn.` : `Nothing would run, because ${nothing}.`}</p>
    ${repeated.length > 0 && html`<p class="notice warn">These have succeeded, and repeat their work with a new idempotency key: ${listed(repeated)}.</p>`}
    ${withdrawn.length > 0 && html`<p class="notice warn">The waiting jobs of these are cancelled, and start again only if their conditions hold: ${listed(withdrawn)}.</p>`}
    ${runs.length > repeated.length && html`<p class="muted">A task that has not succeeded continues as the same job, with the same idempotency key.</p>`}
  `;
}

const RETRY = defineAction("retry-tasks", {
  needs: "operate",
  title: ({ task }) => `Retry ${task ?? "failed tasks"}`,
  verb: "Run again",
  id: ({ flow, task }) => [flow.job_id, task],
  load: async ({ flow, task }) => ({ flow: await get(`jobs/${flow.job_id}`), task }),
  fields({ flow, task }) {
    if (!task) return {};
    const [all, few] = [true, false].map((withDependents) => planRetry(flow.tasks, task, withDependents));
    const options = {
      "": `${task} and all its dependents`,
      only: few.runs.length > 1 ? `${task} and the tasks that it held back` : `only ${task}`,
    };
    return {
      only: { label: "Tasks to run", options, when: () => String([all.runs, all.unfinished]) !== String([few.runs, few.unfinished]) },
    };
  },
  body: retryBody,
  isReady: (draft) => draft.change.isUnknown || (planOf(draft).runs.length > 0 && !planOf(draft).unfinished.length),
  async submit({ only }, { send, subject: { flow, task } }) {
    const after = await send("POST", `jobs/${flow.job_id}:clear`, task ? { tasks: [task], following: !only } : {});
    const isAgain = (name) => {
      const [was, is] = [flow.tasks[name], after.tasks[name]];
      const hasChanged = is.status !== was.status || is.started_at !== was.started_at;
      return ENDED.includes(was.status) && hasChanged && !["SKIPPED", "UPSTREAM_FAILED"].includes(is.status);
    };
    const again = Object.keys(after.tasks).filter(isAgain);
    const started = again.filter((name) => after.tasks[name].status !== "BLOCKED");
    if (started.length) return `Retried ${listed(started)}.`;
    return again.length ? `Waiting for their turn: ${listed(again)}.` : `No task was started now. The flow is ${after.status}.`;
  },
});

export function RetryTasksButton({ flow, task }) {
  const label = `Retry ${task ?? "failed tasks"}`;
  const refusal = flow.status === "SCHEDULED" && "The flow has not started.";
  return html`<${ActionButton} action=${RETRY} subject=${{ flow, task }} class="small" aria-label=${label} refusal=${refusal}>${task ? "Retry" : label}…<//>`;
}
