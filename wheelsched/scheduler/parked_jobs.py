"""Holds *parked* jobs: due jobs that a limit keeps from starting.

They wait outside their ready queues, so that claims do not examine them again and again.
"""

from __future__ import annotations

from typing import NamedTuple

from wheelsched.model.rows import TIMER, TIMER_BYTES
from wheelsched.scheduler.queues import QueueState
from wheelsched.scheduler.structures import without_partitions


class ReadyQueueRef(NamedTuple):
    """Identifies one of a queue's ready queues.

    `lane` is precise or flexible. `ready_index` encodes the priority, and whether the jobs are HTTP callbacks.
    """

    queue: QueueState
    lane: int
    ready_index: int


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

    def unpark_record(self, ref: ReadyQueueRef, record: bytes) -> bool:
        """Move one given record back to the ready queue `ref`. Return False if it is not here. The search begins with the latest."""
        records = self.get(ref, bytearray())
        start = records.rfind(record)
        if start < 0 or start % TIMER_BYTES:
            return False
        del records[start : start + TIMER_BYTES]
        if not records:
            del self[ref]
        ref.queue.requeue(ref.lane, ref.ready_index, record)
        return True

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
