/**
 * Keeps requests idempotent although a codec may encode the same payload differently each time.
 *
 * The server compares bytes, and sending it a digest of the plain text would let anyone test guesses. So the client reads what is stored,
 * compares the decoded payloads, and sends the stored envelope in place of its own. The server then compares everything else, as usual.
 */

import { isDeepStrictEqual } from "node:util";
import { download } from "./blobs.js";
import { isEnvelope, sealWork, unseal, type Work } from "./envelopes.js";
import { CodecError } from "./errors.js";
import { ForbiddenError, IdempotencyKeyReusedError, NotFoundError } from "./generated/errors.js";
import type { Job } from "./job-types.js";
import { parse } from "./json.js";
import type { SiblingReads } from "./sibling-reads.js";
import { bodyOf, type Transport } from "./transport.js";

type Create = Work & {
  queue?: string;
  parent?: string;
  waitForChildren?: boolean;
  jobKey?: string;
  onConflict?: string;
  checkpoint?: unknown;
};

/** Sends an encoded create. If it repeats an earlier one, returns that job. */
export async function createOnce(
  transport: Transport,
  body: object,
  send: (body: object) => Promise<Job>,
  siblings?: SiblingReads,
): Promise<Job> {
  try {
    return await send(body);
  } catch (error) {
    const wanted: Create = body;
    const hasEncodedTasks = Object.values(wanted.tasks ?? {}).some((task) => isEnvelope(task.payload));
    if (!(error instanceof IdempotencyKeyReusedError && (hasEncodedTasks || isEnvelope(wanted.payload)))) throw error;
    const { jobId } = error;
    if (jobId === undefined) return keptJob(transport, wanted, error);
    let stored: Create;
    try {
      const { parent, queue, tasks } = wanted;
      const listed = parent && queue && !tasks ? await siblings?.find(parent, queue, jobId) : undefined; // A listing omits a flow's tasks.
      stored = (listed as Create | undefined) ?? (await read(transport, `/v1/jobs/${jobId}`));
    } catch (failure) {
      if (!(failure instanceof ForbiddenError)) throw failure instanceof NotFoundError ? error : failure;
      requireFanOut(error, wanted);
      return { jobId, queue: wanted.queue, status: "SCHEDULED", labels: {} } as Job;
    }
    const payload = await storedPayload(transport, stored);
    const isSamePayload = isSame(transport, payload, wanted.payload ?? null);
    if ((wanted.queue ?? stored.queue) !== stored.queue || isSamePayload === false) throw error;
    const namesOf = (work: Work) => new Set(Object.keys(work.tasks ?? {}));
    if (wanted.queue !== undefined && !isDeepStrictEqual(namesOf(wanted), namesOf(stored))) throw error;
    if (isSamePayload === undefined || hasEncodedTasks) requireFanOut(error, wanted);
    // The server does not show the payloads of a flow's tasks, and a payload from before the codec must not be sent again.
    return hasEncodedTasks || !isEnvelope(payload) ? transport.json("GET", `/v1/jobs/${jobId}`) : send(withPayloadOf(wanted, stored));
  }
}

/**
 * Throws unless a create whose payload cannot be compared counts as a repeat.
 *
 * Only a fan-out's parent or child does. Its handler repeats every key after a crash, and could never finish if that were an error.
 */
function requireFanOut(error: IdempotencyKeyReusedError, wanted: Create): void {
  if (error.sameQueue === false || error.sameTask === false) throw error;
  if (wanted.parent || wanted.waitForChildren) return;
  const reason = "the encoded payloads could not be compared, which needs the scope read and is impossible for a flow's tasks";
  error.message += `; ${reason}, so this may be a repeat of ${error.jobId}`;
  throw error;
}

/** Returns the newest job with the request's job key. The first request stored no payload, because it kept another job. */
async function keptJob(transport: Transport, { queue, jobKey, onConflict }: Create, error: Error): Promise<Job> {
  if (onConflict !== "keep") throw error;
  const found = await transport.json<{ jobs: Job[] }>("GET", "/v1/jobs:search", { query: { text: jobKey, queue } }).catch(ifUnreadable);
  const newest = found?.jobs.filter((job) => job.jobKey === jobKey).sort((a, b) => Date.parse(b.createdAt) - Date.parse(a.createdAt))[0];
  if (!newest) throw error;
  return Object.assign(await transport.json<Job>("GET", `/v1/jobs/${newest.jobId}`), { conflict: "kept" });
}

/** Encodes a schedule, and keeps the envelopes that are stored at `path` wherever they hold the same payloads. */
export async function sealSchedule(transport: Transport, path: string, definition: object): Promise<object> {
  const sealed: Work = sealWork(transport.codec, definition);
  const stored = transport.codec && (await read(transport, path).catch(ifUnreadable))?.jobTemplate;
  if (!stored || !sealed.jobTemplate) return sealed;
  const jobTemplate = await keepUnchanged(transport, sealed.jobTemplate, stored);
  const { tasks = {} } = jobTemplate;
  for (const [name, task] of Object.entries(tasks)) tasks[name] = await keepUnchanged(transport, task, stored.tasks?.[name] ?? {});
  return { ...sealed, jobTemplate };
}

/** Encodes a request that gives the job or schedule at `path` another payload. Only what is stored says whether it is a callback. */
export async function sealNewPayload(transport: Transport, path: string, body: object): Promise<object> {
  const wanted: Work = body;
  if (!transport.codec || (wanted.payload == null && !wanted.payloadRef)) return body;
  const stored = await read(transport, path);
  const { target, tasks } = stored.jobTemplate ?? stored;
  const { payload } = sealWork(transport.codec, { ...wanted, target, tasks });
  // A job would lose its checkpoint if the same payload arrived in another envelope. Any other job moves to the current key.
  if (stored.checkpoint == null) return { ...wanted, payload };
  return keepUnchanged(transport, { ...wanted, payload }, stored);
}

async function keepUnchanged(transport: Transport, wanted: Work, stored: Work): Promise<Work> {
  const payload = isEnvelope(wanted.payload) && (await storedPayload(transport, stored));
  return isEnvelope(payload) && isSame(transport, payload, wanted.payload) ? withPayloadOf(wanted, stored) : wanted;
}

/** Returns whether two payloads are equal once they are decoded, or `undefined` if that cannot be known. */
function isSame({ codec }: Transport, stored: unknown, wanted: unknown): boolean | undefined {
  try {
    return stored === undefined ? undefined : isDeepStrictEqual(unseal(codec, stored), unseal(codec, wanted));
  } catch (error) {
    return ifUnreadable(error);
  }
}

async function read(transport: Transport, path: string): Promise<Create> {
  return bodyOf(await transport.call("GET", path));
}

async function storedPayload(transport: Transport, { payload, payloadRef }: Work): Promise<unknown> {
  if (!payloadRef) return payload;
  const blob = await download(transport, payloadRef).catch(ifUnreadable);
  try {
    return blob && parse(blob.toString());
  } catch {
    return blob; // A blob can have any format.
  }
}

function withPayloadOf(wanted: Work, { payload, payloadRef }: Work): Work {
  return payloadRef ? { ...wanted, payload: undefined, payloadRef } : { ...wanted, payload };
}

function ifUnreadable(error: unknown): undefined {
  if (error instanceof ForbiddenError || error instanceof NotFoundError || error instanceof CodecError) return undefined;
  throw error;
}
