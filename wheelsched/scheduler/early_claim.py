"""A job that falls due while its worker waits is claimed in the very entry that fires it: one wait for the log instead of two.

The worker is served a *copy* of the job's record, just before the `Fire` is proposed. The record itself takes the usual way, and is left
out only where the job has moved on by then. So a copy may come to nothing in any way (the worker hangs up, the clock is set back, the
claim is ahead of its `Fire` and the log refuses it) without a job being lost or early.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from wheelsched.engine import JobCache
from wheelsched.model.rows import TIMER, TIMER_BYTES, JobState, ready_index_of
from wheelsched.scheduler.queue_registry import QueueRegistry
from wheelsched.scheduler.queues import UNLIMITED, QueueState
from wheelsched.scheduler.timers import DueTimers

# Records are looked at one by one here. Where more are due at once, the second wait is the least of what they wait for.
_BYTES_MAX: Final = 16 * TIMER_BYTES


def enqueue_copies(swept: Sequence[DueTimers], job_cache: JobCache, queues: QueueRegistry) -> list[QueueState]:
    """Put copies into those ready queues whose waiters take them all; returns these, to be served at once."""
    if sum([len(due.records) for due in swept]) > _BYTES_MAX:
        return []
    by_queue: dict[QueueState, list[tuple[JobState, bytes]]] = {}
    for due in swept:
        for record in TIMER.iter_unpack(due.records):
            cached = job_cache.by_serial.get(record[1])
            if cached is None or cached.state.run is not None:
                return []  # its schedule or key may have a cap; and the others must not overtake it
            if not cached.state.callback:
                by_queue.setdefault(queues.ensure(cached.state.tenant, cached.state.queue), []).append((cached.state, TIMER.pack(*record)))
    free = [queue for queue, jobs in by_queue.items() if len(jobs) <= queue.wanted_jobs and queue.may_take() == UNLIMITED]
    for queue in free:
        for state, copy in by_queue[queue]:
            queue.requeue(state.lane, ready_index_of(state), copy)
    return free


def still_waiting(records: bytes, job_cache: JobCache) -> bytes:
    """Records that were fired, without those of jobs that had their head start."""
    if len(records) > _BYTES_MAX:
        return records
    by_serial = job_cache.by_serial
    return b"".join(
        [
            TIMER.pack(*record)
            for record in TIMER.iter_unpack(records)
            if record[1] not in by_serial or by_serial[record[1]].state.version == record[2]
        ]
    )
