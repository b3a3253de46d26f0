"""Holds *parked* jobs: due jobs that a limit keeps from starting.

They wait outside their ready queues, so that claims do not examine them again and again.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from wheelsched.model.rows import TIMER, TIMER_BYTES
from wheelsched.scheduler.ready.queues import QueueState
from wheelsched.scheduler.structures import without_partitions

# Jobs are parked in order of their due times, except within one claim. So the newest is among this many that were parked last.
_UNORDERED_MAX: Final = 512


class ReadyQueueRef(NamedTuple):
    """Identifies one of a queue's ready queues.

    `lane` is precise or flexible. `ready_index` encodes the priority, and whether the jobs are HTTP callbacks. `is_untried` keeps
    parked callbacks that have never been claimed apart from the others.
    """

    queue: QueueState
    lane: int
    ready_index: int
    is_untried: bool = False


class LimitBlockedJobs(dict[ReadyQueueRef, bytearray]):
    """Due jobs that were taken out of their ready queues because a limit keeps them from starting.

    Each key is the ready queue that jobs came from. Its value has their packed records in the order in which they were added, and is never
    empty.
    """

    @property
    def count(self) -> int:
        return sum(map(len, self.values())) // TIMER_BYTES

    def add(self, ref: ReadyQueueRef, record: bytes) -> None:
        self.setdefault(ref, bytearray()).extend(record)

    def unpark(self, ref: ReadyQueueRef, count: int) -> int:
        """Move up to `count` records back to the ready queue `ref`, in the order in which they were added. Return how many were moved."""
        records = self[ref]
        taken = bytes(records[: count * TIMER_BYTES])
        del records[: len(taken)]
        if not records:
            del self[ref]
        ref.queue.requeue(ref.lane, ref.ready_index, taken)
        return len(taken) // TIMER_BYTES

    def unpark_newest(self, ref: ReadyQueueRef, count: int) -> int:
        """Move up to `count` records back to the ready queue `ref`, latest due time first. Return how many were moved."""
        records = self[ref]
        start = -(count + _UNORDERED_MAX) * TIMER_BYTES
        records[start:] = b"".join([TIMER.pack(*record) for record in sorted(TIMER.iter_unpack(records[start:]))])
        taken = bytes(records[-count * TIMER_BYTES :])
        del records[-len(taken) :]
        if not records:
            del self[ref]
        ref.queue.requeue(ref.lane, ref.ready_index, taken)
        return len(taken) // TIMER_BYTES

    def newest(self, ref: ReadyQueueRef) -> tuple[int, ...]:
        """Return the unpacked record with the latest due time, among those that came from the ready queue `ref`."""
        return max(TIMER.iter_unpack(self[ref][-_UNORDERED_MAX * TIMER_BYTES :]))

    def first(self, ref: ReadyQueueRef) -> tuple[int, int]:
        """Return (fire_at, serial) of the job that was set aside first, among those that came from the ready queue `ref`."""
        at_ms, serial, _, _ = TIMER.unpack_from(self[ref])
        return at_ms, serial

    def drop_first(self, ref: ReadyQueueRef) -> None:
        """Drop the job that was set aside first from the ready queue `ref`. Call this if that job is no longer QUEUED."""
        del self[ref][:TIMER_BYTES]
        if not self[ref]:
            del self[ref]

    def forget_partitions(self, first: int, last: int) -> None:
        """Drop the records in partitions `first` to `last`, whose group this node no longer leads."""
        for ref, records in list(self.items()):
            kept = without_partitions(bytes(records), first, last)
            if kept:
                self[ref] = bytearray(kept)
            else:
                del self[ref]
