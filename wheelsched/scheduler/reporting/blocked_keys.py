"""Finds the job keys of an ordered queue whose due jobs have waited behind one job, the key's holder, for `late_after_s`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from itertools import islice
from typing import Final, NamedTuple

from wheelsched.model.rows import JobState
from wheelsched.runtime.pacer import paced
from wheelsched.scheduler.parking.concurrency_caps import ConcurrencyLimitRegistry
from wheelsched.scheduler.parking.job_key_concurrency import JobKeyConcurrencyLimit, JobKeyIndexReader
from wheelsched.scheduler.ready.queues import QueueState
from wheelsched.scheduler.running.leases import LeaseTracker

# One report reads at most this many held keys, beginning with those that have had a backlog for longest.
KEYS_READ_MAX: Final = 1_000


class BlockedKey(NamedTuple):
    since_ms: int
    holder_id: bytes
    waiting_count: int  # the key's other unfinished jobs


async def find_blocked_keys(
    queue: QueueState, caps: ConcurrencyLimitRegistry, reader: JobKeyIndexReader, leases: LeaseTracker, now_ms: int
) -> AsyncIterator[BlockedKey]:
    """Yield the queue's blocked keys in the groups that this node leads."""
    until_ms = now_ms - queue.settings.late_after_ms
    held = (cap for cap in caps.of_keys(queue) if isinstance(cap, JobKeyConcurrencyLimit) and cap.was_held and cap.has_parked)
    running: dict[str, JobState] | None = None
    async for cap in paced(list(islice(held, KEYS_READ_MAX)), queue.tenant):
        if cap.group not in reader.led:
            continue
        row = cap.read_row()
        if (due_at_ms := cap.first_due_behind_holder_ms(row)) is None or due_at_ms > until_ms:
            continue
        if row.leased:
            if running is None:
                running = {job.job_key: job for job in leases.states() if job.queue == queue.name and job.tenant == queue.tenant}
            holder = running.get(cap.name[-1])
        else:
            holder = reader.state(row.waiting_holder) if row.waiting_holder else None
        if holder is not None and (since_ms := max(due_at_ms, _held_since_ms(holder))) <= until_ms:
            yield BlockedKey(since_ms, holder.job_id, row.job_count - 1)


def _held_since_ms(holder: JobState) -> int:
    """Return when a job took its key. A redriven job keeps the time of its very first start, and a released one has none."""
    if holder.attempt_base and holder.attempt == holder.attempt_base + 1:
        return holder.started_at_ms
    return max(holder.first_started_at_ms or holder.updated_at_ms, holder.fire_at_ms)
