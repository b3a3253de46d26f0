"""Holds *parked* jobs: due jobs that a limit keeps from starting.

They wait outside their ready queues, so that claims do not examine them again and again.
"""

from __future__ import annotations

from typing import NamedTuple

from wheelsched.model.rows import TIMER, TIMER_BYTES
from wheelsched.scheduler.queues import QueueState
from wheelsched.scheduler.structures import without_partitions


class ReadyQueueRef(NamedTuple):
    """Identifies one ready queue by its queue, its lane (precise or flexible) and its index, which encodes priority and kind of job."""

    queue: QueueState
    lane: int
    ready_index: int


class ParkedJobs(dict[ReadyQueueRef, bytearray]):
    """The packed records of due jobs that are waiting for a limit, keyed by the ready queue that they were taken from.

    Each value has its records in the order in which they were added, and is never empty.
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

    def first(self, ref: ReadyQueueRef) -> tuple[int, int]:
        """Return (fire_at, serial) of the first record that was parked from a ready queue."""
        at_ms, serial, _, _ = TIMER.unpack_from(self[ref])
        return at_ms, serial

    def drop_first(self, ref: ReadyQueueRef) -> None:
        """Drop the first record that was taken from the ready queue `ref`, because its job is no longer QUEUED."""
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
