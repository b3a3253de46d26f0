/** Merges changes into the parts of a schedule that the API replaces as a whole: its job template and its policy for missed runs. */

import { checkPlain } from "./codec.js";
import type * as api from "./generated/models.js";
import { NAME_LABEL } from "./job-names.js";

type Fields = Record<string, unknown>;

const MAX_BACKOFF_S_DEFAULT = 600;

/** Returns the template `current` with `changes` applied. `name` is the job's new name, if it gets one. */
export function mergeTemplate(current: api.JobTemplateInfo, changes: object, name: string | undefined): Fields {
  const given = withoutUndefined(changes);
  const kept: Fields = { ...current };
  if ("payload" in given || "payloadRef" in given) remove(kept, "payload", "payloadRef");
  if (given.tasks) remove(kept, "target", "retry", "timeoutS", "startDeadlineS"); // A flow has none of these.
  // A callback's timeout is shown on both the template and its target, and the server rejects two different values.
  if ("timeoutS" in given && kept.target) kept.target = { ...kept.target, timeoutS: undefined };
  if ((given.target as Fields | undefined)?.timeoutS !== undefined) remove(kept, "timeoutS");
  if (given.retry) given.retry = mergeRetry(current.retry ?? {}, withoutUndefined(checkPlain(given.retry, "retry")));
  const labels = "labels" in given ? { ...ownLabels(current.labels), ...checkPlain(given.labels as Fields, "labels") } : current.labels;
  const merged = { ...kept, ...given, labels: name === undefined ? labels : { ...labels, [NAME_LABEL]: name } };
  return Object.fromEntries(Object.entries(merged).filter(([, value]) => value !== null)); // An omitted field has its default.
}

/** Returns a policy with `changes` applied, and without the fields that they replace. A list of delays replaces all of them. */
function mergeRetry(current: Partial<api.RetryInfo>, changes: Fields): Fields {
  if (changes.delaysS) return changes;
  const kept: Fields = { ...current };
  if ("maxAttempts" in changes || "forS" in changes) remove(kept, "maxAttempts", "forS");
  if ("initialBackoffS" in changes || "maxBackoffS" in changes || "factor" in changes) remove(kept, "delaysS");
  // A template shows the default maximum as if it had been given, and that must not limit delays that become exact.
  const hasDefaultMax = current.jitter !== false && current.maxBackoffS === Math.max(MAX_BACKOFF_S_DEFAULT, current.initialBackoffS ?? 0);
  if (changes.jitter === false && hasDefaultMax) remove(kept, "maxBackoffS");
  return { ...kept, ...changes };
}

export function withoutUndefined(fields: object): Fields {
  return Object.fromEntries(Object.entries(fields).filter(([, value]) => value !== undefined));
}

/** Returns the labels that name a job's handler or belong to an integration. */
function ownLabels(labels: Record<string, string>): Fields {
  return Object.fromEntries(Object.entries(labels).filter(([name]) => name === NAME_LABEL || /^(wheelsched|django)\./.test(name)));
}

function remove(fields: Fields, ...names: string[]): void {
  for (const name of names) delete fields[name];
}
