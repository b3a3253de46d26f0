"""Claims a job in the same log entry that fires it, if a worker or the executor is already waiting. This saves one of two entries.

Just before the `Fire` is proposed, the worker is served a *copy* of the job's record. The original takes the usual path, and is dropped
only if the job has changed by then. So no job is lost or started early if the copy fails, for example because the worker disconnects, the
clock is set back, or the claim precedes its `Fire` and is rejected.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from wheelsched.engine import JobCache
from wheelsched.model.rows import QUEUE_NUMBER_MAX, TIMER, TIMER_BYTES, JobState, ready_index_of
from wheelsched.model.states import TimingLane
from wheelsched.scheduler.limits.queue_limits import UNLIMITED
from wheelsched.scheduler.ready.queue_registry import QueueRegistry
from wheelsched.scheduler.ready.queues import QueueState
from wheelsched.scheduler.timers.wheels import DueTimers

# Early claims handle records one by one, so they are skipped for larger batches, for which the second wait is a minor part of the delay.
_BYTES_MAX: Final = 128 * TIMER_BYTES


def enqueue_copies(
    swept: Sequence[DueTimers], job_cache: JobCache, queues: QueueRegistry, wants_callback: Callable[[str], bool]
) -> list[QueueState]:
    """Add due jobs to their ready queues before their `Fire` is proposed, so that one log entry can both fire and claim them.

    The ready queues get copies of the jobs' timers, and the originals still wait for the `Fire`. A queue is skipped if it has a limit in
    force, or if its waiting workers cannot take all its due jobs. Callbacks are added only if they are precise, and `wants_callback`
    is true of their tenant.

    Return the queues that received jobs. The caller must pass each of them to `ClaimBroker.serve` at once.
    """
    if sum([len(due.records) for due in swept]) > _BYTES_MAX:
        return []
    by_queue: dict[QueueState, list[tuple[JobState, bytes]]] = {}
    skipped: set[QueueState | None] = set()
    for due in swept:
        for record in TIMER.iter_unpack(due.records):
            cached = job_cache.by_serial.get(record[1])
            if cached is None or cached.state.run is not None:
                # A cap may apply to this job, and the others of its queue must not overtake it.
                skipped.add(queues.by_number(record[3] >> 5 & QUEUE_NUMBER_MAX))
            elif not cached.state.callback or (not due.lane and wants_callback(cached.state.tenant)):
                by_queue.setdefault(queues.ensure(cached.state.tenant, cached.state.queue), []).append((cached.state, TIMER.pack(*record)))
    free = [queue for queue, jobs in by_queue.items() if queue not in skipped and _can_start_all(queue, jobs)]
    for queue in free:
        for state, copy in by_queue[queue]:
            queue.requeue(state.lane, ready_index_of(state), copy)
    return free


def _can_start_all(queue: QueueState, jobs: list[tuple[JobState, bytes]]) -> bool:
    task_count = [state.callback for state, _ in jobs].count(False)
    if task_count < len(jobs) and queue.has_callbacks and any(queue.callbacks_in(TimingLane.PRECISE)):
        return False  # the copies would wait behind these
    return (not task_count or task_count <= queue.wanted_jobs) and queue.may_take() == UNLIMITED


def may_have_copies(records: bytes) -> bool:
    """Return whether `enqueue_copies` may have handled the timers that one sweep took from one wheel."""
    return len(records) <= _BYTES_MAX


def still_waiting(records: bytes, job_cache: JobCache) -> bytes:
    """Return the packed timers in `records` whose jobs have not changed since the timers were set.

    Call this on the timers that a `Fire` has just fired, because the same log entry may already have claimed some of the jobs.
    """
    by_serial = job_cache.by_serial
    return b"".join(
        [
            TIMER.pack(*record)
            for record in TIMER.iter_unpack(records)
            if record[1] not in by_serial or by_serial[record[1]].state.version == record[2]
        ]
    )
