/** Warns of HTTP callbacks that the server accepts but cannot send as they are written. */

import { warnOnce } from "./warnings.js";

interface Work {
  target?: { url?: unknown; headers?: object };
  jobTemplate?: Work;
  tasks?: Record<string, Work>;
}

/** Emits a process warning if a job, a schedule or a flow's task has such a target. */
export function warnOfUnsendable(work: Work | undefined): void {
  if (!work) return;
  warnOfUnsendable(work.jobTemplate);
  for (const task of work.tasks ? Object.values(work.tasks) : []) warnOfUnsendable(task);
  if (!work.target) return;
  const { url, headers } = work.target;
  if (headers && /^http:/i.test(String(url)) && Object.values(headers).some((value) => typeof value === "object")) {
    warnOnce("a secret header is sent only over https, so every attempt to call this http URL will fail; use an https URL");
  }
}
