"""Reads from the ready queues how long a queue's jobs have been waiting, and how many jobs are ahead of a given one."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from wheelsched.core.ids import group_of_serial
from wheelsched.model import keys
from wheelsched.model.rows import CALLBACK_INDEX_BASE, JobState, decode_state, due_at_ms, ready_index_of, status_of
from wheelsched.model.states import Status
from wheelsched.runtime.pacer import pace
from wheelsched.scheduler.callbacks.callback_targets import CallbackTargetLimiter
from wheelsched.scheduler.ready.fair_keys import FairReadyQueue, marks_of
from wheelsched.scheduler.ready.queues import QueueState
from wheelsched.store import Store

_READS_AT_ONCE: Final = 100
_RETRIES: Final = slice(3 * Status.RETRYING, 3 * Status.RETRYING + 3)

Head = tuple[int, int, bool]  # (due time, lane, whether it is a callback)


class QueueWaitInspector:
    """Answers how long a queue's QUEUED jobs have been waiting, and how many are ahead of a given job.

    Ready queues may contain stale records, whose jobs have since changed. This class drops those that it meets, and then calls `on_stale`.
    """

    def __init__(
        self,
        store: Store,
        targets: CallbackTargetLimiter,
        watermark_ms: Callable[[int], int],
        on_stale: Callable[[], None],
        *,
        group_count: int,
    ) -> None:
        self._on_stale = on_stale
        self._store = store
        self._targets = targets
        self._watermark_ms = watermark_ms
        self._group_count = group_count

    def oldest_ms(self, queue: QueueState) -> int | None:
        """Return when the queue's longest-waiting job became due, or None if none is found.

        The search gives up after `_READS_AT_ONCE` records of jobs that are no longer QUEUED.
        """
        return min((due_ms for due_ms, _, _ in self._read_heads(queue)[0]), default=None)

    async def heads(self, queue: QueueState) -> list[Head]:
        """Return (due time, lane, whether it is a callback) for the job at the front of each of a queue's ready queues.

        A queue has a separate ready queue for each lane (precise or flexible), priority and kind of job. The oldest callback that is
        waiting for its endpoint is included too.

        Entries whose jobs are no longer QUEUED are dropped on the way. A bulk cancel can leave thousands of those, so this yields to the
        event loop between batches.
        """
        while True:
            heads, dropped = self._read_heads(queue)
            if dropped:
                await pace(queue.tenant)
            if dropped < _READS_AT_ONCE:
                return heads

    def _read_heads(self, queue: QueueState) -> tuple[list[Head], int]:
        """Find the job at the front of each of a queue's ready queues, dropping the entries whose jobs are no longer QUEUED.

        Return the jobs that were found and the number of entries dropped. The search stops early after dropping `_READS_AT_ONCE` entries.
        """
        heads: list[Head] = []
        dropped = 0
        if not any(queue.queued):
            return heads, dropped
        if queue.has_callbacks and (parked := self._targets.oldest_parked(queue, self._due_at_ms)) is not None:
            heads.append((*parked, True))
        # The record alone gives the due time, unless it may be stale or a retry. A retry's record has the job's original `fire_at`, which
        # is earlier than the time at which the retry became due.
        is_plain = _has_no_stale(queue) and queue.cells[_RETRIES] == queue.retrying
        for lane, ready_index, ready in queue.ready_queues():
            while dropped < _READS_AT_ONCE and (head := ready.oldest() if isinstance(ready, FairReadyQueue) else ready.head()) is not None:
                if (due_ms := head[0] if is_plain else self._due_at_ms(lane, head)) is not None:
                    heads.append((due_ms, lane, ready_index >= CALLBACK_INDEX_BASE))
                    break
                if isinstance(ready, FairReadyQueue):
                    ready.drop_oldest()
                else:
                    ready.take(1)
                dropped += 1
        if dropped:
            self._on_stale()
        return heads, dropped

    async def count_ahead(self, queue: QueueState, job: JobState, most: int) -> int:
        """Count the jobs that are ahead of a QUEUED job in its queue, stopping at about `most`.

        Jobs are ordered by lane (precise before flexible), priority and `fire_at`. Jobs for workers and HTTP callbacks are counted
        separately.
        """
        own = (job.lane, ready_index_of(job), job.fire_at_ms, job.serial)
        ahead: list[tuple[int, tuple[int, int]]] = []
        for lane, ready_index, ready in queue.ready_queues():
            if (ready_index >= CALLBACK_INDEX_BASE) == job.callback and len(ahead) < 2 * most:  # some may be stale
                if isinstance(ready, FairReadyQueue) and (lane, ready_index) == own[:2]:
                    ahead += [(lane, mark) for mark in ready.ahead_of(job, 2 * most)]
                else:
                    ahead += [(lane, mark) for mark in marks_of(ready, 2 * most) if (lane, ready_index, *mark) < own]
        if _has_no_stale(queue):
            return len(ahead)
        count = 0
        for start in range(0, len(ahead), _READS_AT_ONCE):
            await pace(queue.tenant)
            count += sum(self._due_at_ms(*each) is not None for each in ahead[start : start + _READS_AT_ONCE])
            if count >= most:
                break
        return count

    def first_jobs(self, queue: QueueState, most: int) -> Iterator[JobState | None]:
        """Read the jobs of up to `most` records at the front of a queue's ready queues. Yield None for a stale record."""
        found: list[tuple[int, tuple[int, int]]] = []
        for lane, _, ready in queue.ready_queues():
            if len(found) < most:
                found += [(lane, mark) for mark in marks_of(ready, most - len(found))]
        return (self._queued_job(*each) for each in found)

    def _due_at_ms(self, lane: int, sort_key: tuple[int, int]) -> int | None:
        """Read when the job with this (fire_at, serial) became due. Return None if it is not QUEUED."""
        state = self._queued_job(lane, sort_key)
        return None if state is None else due_at_ms(state)

    def _queued_job(self, lane: int, sort_key: tuple[int, int]) -> JobState | None:
        group = group_of_serial(sort_key[1], self._group_count)
        for key, _ in self._store.find(keys.JOBS, [keys.job_seek(group, lane, *sort_key)]):
            row = self._store.get(keys.STATE, keys.state_key(group, keys.parse_job_key(key)[4]))
            if row is not None and status_of(state := decode_state(row), self._watermark_ms(group)) is Status.QUEUED:
                return state
        return None


def _has_no_stale(queue: QueueState) -> bool:
    """Return whether every record in the queue's ready queues stands for a job that is still QUEUED, so that no row need be read.

    This is assumed if the queue has no callbacks, and has exactly as many records as QUEUED jobs.
    """
    return not queue.has_callbacks and queue.ready_count == sum(queue.queued)
