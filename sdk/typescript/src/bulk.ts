/** Sends the requests of a bulk action, and checks the conditions that select its jobs. */

import { encode } from "./codec.js";
import type * as api from "./generated/models.js";
import type { JobStatus } from "./job-types.js";
import type { Transport } from "./transport.js";

const IDS_AT_ONCE = 1000;

export type BulkVerb = "cancel" | "run" | "redrive" | "discard";

/** The conditions of a bulk action. One that is present must have a value: `undefined`, null and empty values are errors. */
export type BulkFilter = { [Name in Exclude<keyof api.BulkFilter, "status">]?: NonNullable<api.BulkFilter[Name]> } & {
  status?: JobStatus | readonly JobStatus[];
};

export interface BulkOptions {
  /** Count the matching jobs without changing them. */
  dryRun?: boolean | undefined;
  /** For a dry run of a filter, also describe the jobs. */
  preview?: boolean | undefined;
  /** For a discard, also delete SUCCEEDED, CANCELLED and SKIPPED jobs. */
  finished?: boolean | undefined;
  /** From the result of a dry run with the same filter. Only jobs that it covered are changed. */
  startCursor?: string | undefined;
}

/** The totals of a bulk action. If `isExact` is false, the counts are lower bounds. */
export interface BulkTotals extends Omit<api.BulkResult, "nextCursor" | "sortKeys"> {
  stopping: number;
  linked: number;
}

export async function changeMany(
  transport: Transport,
  verb: BulkVerb,
  selection: BulkFilter | readonly string[],
  { startCursor, ...options }: BulkOptions,
): Promise<BulkTotals> {
  if (!["cancel", "run", "redrive", "discard"].includes(verb)) throw new TypeError(`${JSON.stringify(verb)} is not a bulk action`);
  const ask: Ask = (body, repeat = "always") =>
    transport.json("POST", `/v1/jobs:${verb}`, { body: encode(body), repeat, timeoutS: transport.longTimeoutS });
  const total: BulkTotals = { matched: 0, isExact: true, changed: 0, stopping: 0, linked: 0, refused: {} };
  if (!isList(selection)) {
    const last = await sendPages(ask, { ...options, filter: checkedFilter(selection) }, startCursor, total);
    return { ...total, ...(last.startCursor && { startCursor: last.startCursor }), ...(last.preview && { preview: last.preview }) };
  }
  if (startCursor !== undefined || options.preview) throw new TypeError("startCursor and preview apply only to a filter");
  const mustSort = selection.length > IDS_AT_ONCE && verb !== "discard" && !options.dryRun;
  for (const jobIds of batches(mustSort ? await inBulkOrder(ask, verb, selection) : selection)) {
    await sendPages(ask, { ...options, jobIds }, undefined, total);
  }
  return total;
}

type Ask = (body: api.BulkDiscard, repeat?: "always" | "if-rejected") => Promise<api.BulkResult>;

const isList = (selection: BulkFilter | readonly string[]): selection is readonly string[] => Array.isArray(selection);

/** Throws for a condition that JSON would leave out, because the filter would then select more jobs. The node rejects empty ones. */
function checkedFilter(filter: BulkFilter): api.BulkFilter {
  if (typeof filter !== "object" || filter === null) throw new TypeError(`pass a filter or a list of job ids, not ${filter}`);
  const labels = Object.entries(filter.labels ?? {}).map(([name, value]) => [`labels.${name}`, value] as const);
  for (const [name, value] of [...Object.entries(filter), ...labels]) {
    if (value === null || ["undefined", "function", "symbol"].includes(typeof value)) {
      throw new TypeError(`${name} must be given a value, not ${String(value)}, which would not narrow the selection; no job was changed`);
    }
  }
  const { status } = filter;
  return { ...filter, status: typeof status === "string" ? [status] : status };
}

/** Sends a body until its last page, adds each page to `total`, and returns the last response. */
async function sendPages(ask: Ask, body: api.BulkDiscard, startCursor: string | undefined, total: BulkTotals): Promise<api.BulkResult> {
  // Applications cancel by key all the time, so that takes a single request, which throws `OutcomeUnknownError` if its response is lost.
  const isDirect = body.dryRun || body.filter?.jobKey !== undefined || body.filter?.jobKeys !== undefined;
  let cursor = startCursor ?? (isDirect ? undefined : (await ask({ ...body, limit: 0 })).nextCursor);
  for (;;) {
    const step = await ask({ ...body, cursor }, cursor || body.dryRun ? "always" : "if-rejected");
    for (const name of ["matched", "changed", "stopping", "linked"] as const) total[name] += step[name] ?? 0;
    for (const [code, count] of Object.entries(step.refused)) total.refused[code] = (total.refused[code] ?? 0) + count;
    total.isExact &&= step.isExact;
    cursor = step.nextCursor;
    if (!cursor) return step;
  }
}

/** Sorts ids that take several requests, so that no ordered key is reordered, and a cancellation starts none of its jobs. */
async function inBulkOrder(ask: Ask, verb: BulkVerb, ids: readonly string[]): Promise<string[]> {
  const keys: Record<string, string> = {};
  for (const jobIds of batches(ids)) Object.assign(keys, (await ask({ jobIds, dryRun: true })).sortKeys);
  const byKey = (one: string, other: string) =>
    Number((keys[one] ?? "") > (keys[other] ?? "")) - Number((keys[one] ?? "") < (keys[other] ?? ""));
  if (verb === "cancel") return [...ids].sort(byKey);
  const ordered = ids.filter((id) => id in keys).sort(byKey);
  let next = 0;
  return ids.map((id) => (id in keys ? (ordered[next++] as string) : id));
}

function batches(ids: readonly string[]): Array<readonly string[]> {
  return Array.from({ length: Math.ceil(ids.length / IDS_AT_ONCE) }, (_, index) =>
    ids.slice(index * IDS_AT_ONCE, (index + 1) * IDS_AT_ONCE),
  );
}
