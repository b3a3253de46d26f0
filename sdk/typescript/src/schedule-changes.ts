/** Merges changes into the parts of a schedule that the API replaces as a whole: its job template and its policy for missed runs. */

import type * as api from "./generated/models.js";
import { NAME_LABEL } from "./job-names.js";

type Fields = Record<string, unknown>;

/** Returns the template `current` with `changes` applied. `name` is the job's new name, if it gets one. */
export function mergeTemplate(current: api.JobTemplateInfo, changes: object, name: string | undefined): Fields {
  const given = withoutUndefined(changes);
  const kept: Fields = { ...current };
  if ("payload" in given || "payloadRef" in given) remove(kept, "payload", "payloadRef");
  if (given.tasks) remove(kept, "target", "retry", "timeoutS", "startDeadlineS"); // A flow has none of these.
  // A callback's timeout is shown on both the template and its target, and the server rejects two different values.
  if ("timeoutS" in given && kept.target) kept.target = { ...kept.target, timeoutS: undefined };
  if ((given.target as Fields | undefined)?.timeoutS !== undefined) remove(kept, "timeoutS");
  if (given.retry) {
    const retry = withoutUndefined(given.retry);
    const policy: Fields = { ...current.retry };
    if ("maxAttempts" in retry || "forS" in retry) remove(policy, "maxAttempts", "forS");
    given.retry = { ...policy, ...retry };
  }
  const labels = "labels" in given ? { ...ownLabels(current.labels), ...(given.labels as Fields) } : current.labels;
  const merged = { ...kept, ...given, labels: name === undefined ? labels : { ...labels, [NAME_LABEL]: name } };
  return Object.fromEntries(Object.entries(merged).filter(([, value]) => value !== null)); // An omitted field has its default.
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
