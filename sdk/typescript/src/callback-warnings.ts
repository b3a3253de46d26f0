/** Warns of HTTP callbacks that the server accepts but cannot send as they are written. */

import { warnOnce } from "./warnings.js";

interface Work {
  payload?: unknown;
  payloadRef?: unknown;
  target?: { url?: unknown; method?: unknown; headers?: object };
  jobTemplate?: Work;
  tasks?: Record<string, Work>;
}

/** Emits a process warning if a job, a schedule or a flow's task has such a target. */
export function warnOfUnsendable(work: Work | undefined): void {
  if (!work) return;
  warnOfUnsendable(work.jobTemplate);
  for (const task of work.tasks ? Object.values(work.tasks) : []) {
    warnOfUnsendable({ payload: work.payload, payloadRef: work.payloadRef, ...task });
  }
  if (!work.target) return;
  const { url, method, headers } = work.target;
  if ((method === "GET" || method === "DELETE") && (work.payload ?? work.payloadRef ?? null) !== null) {
    warnOnce(`a ${method} callback has no body, so its payload will not be sent; put the data in the URL, or use POST, PUT or PATCH`);
  }
  if (headers && /^http:/i.test(String(url)) && Object.values(headers).some((value) => typeof value === "object")) {
    warnOnce("a secret header is sent only over https, so every attempt to call this http URL will fail; use an https URL");
  }
}
