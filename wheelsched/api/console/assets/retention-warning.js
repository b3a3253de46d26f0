// Says what a queue's shorter retention deletes. `cli/retention_warning.py` follows the same rules.

import { dryRun, state } from "./api.js";
import { count, number, sum } from "./format.js";
import { durationWords } from "./inputs.js";
import { DEAD_RETENTION_S } from "./policy.js";

/** Returns the warning for a queue's new retention, or nothing if no finished job would be kept for less time. */
export async function retentionWarning({ name, depth, settings }, retention_s) {
  const keptFor = (status, seconds) => (status === "DEAD" ? Math.max(seconds, DEAD_RETENTION_S) : seconds);
  const storedCount = (status) => sum(Object.values(depth[status] ?? {}));
  const statuses = ["SUCCEEDED", "CANCELLED", "SKIPPED", "DEAD"].filter(
    (status) => storedCount(status) && keptFor(status, retention_s) < keptFor(status, settings.retention_s),
  );
  if (!statuses.length) return;

  // A filter has only the due time. A job that has run was due before it finished, but any other may have finished long before that.
  async function expiredAtMost(status) {
    if (status === "CANCELLED" || status === "SKIPPED") return storedCount(status);
    const to = new Date(state.now + 1000 - 1000 * keptFor(status, retention_s));
    const counted = await dryRun("jobs:discard", { filter: { queue: name, status: [status], to }, finished: true, dry_run: true });
    return counted.is_exact ? counted.matched : storedCount(status);
  }
  const bounds = await Promise.all(statuses.map((status) => expiredAtMost(status).catch(() => storedCount(status))));
  const jobs = count(sum(statuses.map(storedCount)), "finished job");
  const effect = sum(bounds)
    ? `This deletes up to ${number(sum(bounds))} of the queue's ${jobs} now, and cannot be undone.`
    : `That also applies to the queue's ${jobs}, of which none is that old yet.`;
  return `Finished jobs will be kept for ${durationWords(retention_s)} instead of ${durationWords(settings.retention_s)}. ${effect}`;
}
