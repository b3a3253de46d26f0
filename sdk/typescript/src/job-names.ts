/** A job's `name`, which is stored as a label. */

import { checkPlain } from "./codec.js";

/** The label that holds a job's name. Python workers route by the same label. */
export const NAME_LABEL = "task";

interface Named {
  name?: string | undefined;
  labels?: Record<string, string> | undefined;
  tasks?: Record<string, Named> | undefined;
}

/** Returns a job or a job template in which its name, and those of its tasks, have become labels. */
export function withNameLabels<Work extends Named>(work: Work): Omit<Work, "name"> {
  if (!work || (work.name === undefined && !work.tasks)) return work;
  const { name, ...rest } = work;
  const labelled: Named = rest;
  if (name !== undefined) labelled.labels = { ...checkPlain(work.labels, "labels"), [NAME_LABEL]: name };
  labelled.tasks &&= Object.fromEntries(
    Object.entries(checkPlain(labelled.tasks, "tasks")).map(([key, task]) => [key, withNameLabels(task)]),
  );
  return rest;
}
