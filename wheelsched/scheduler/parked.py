"""Ready jobs that were looked at and may not start yet: put aside until what they wait for comes, so that nobody looks at them again and
again."""

from __future__ import annotations

from typing import NamedTuple

from wheelsched.model.rows import TIMER, TIMER_BYTES
from wheelsched.scheduler.queues import QueueState
from wheelsched.scheduler.structures import without_partitions


class ReadyQueueRef(NamedTuple):
    """Where a ready record lies: see `QueueState.ready_queue`."""

    queue: QueueState
    lane: int
    ready_index: int


class Parked(dict[ReadyQueueRef, bytearray]):
    """Packed records by where they lay, in the order in which they were put aside; no place is kept empty."""

    @property
    def count(self) -> int:
        return sum(map(len, self.values())) // TIMER_BYTES

    def add(self, ref: ReadyQueueRef, record: bytes) -> None:
        self.setdefault(ref, bytearray()).extend(record)

    def unpark(self, ref: ReadyQueueRef, count: int) -> int:
        """Let the first of a place return to it, `count` at most; how many that were."""
        records = self[ref]
        taken = bytes(records[: count * TIMER_BYTES])
        del records[: len(taken)]
        if not records:
            del self[ref]
        ref.queue.requeue(ref.lane, ref.ready_index, taken)
        return len(taken) // TIMER_BYTES

    def first(self, ref: ReadyQueueRef) -> tuple[int, int]:
        """(fire_at, serial) of the first of a place."""
        at_ms, serial, _, _ = TIMER.unpack_from(self[ref])
        return at_ms, serial

    def drop_first(self, ref: ReadyQueueRef) -> None:
        """Its job has moved on."""
        del self[ref][:TIMER_BYTES]
        if not self[ref]:
            del self[ref]

    def forget_partitions(self, first: int, last: int) -> None:
        """A group is led no more."""
        for ref, records in list(self.items()):
            kept = without_partitions(bytes(records), first, last)
            if kept:
                self[ref] = bytearray(kept)
            else:
                del self[ref]
