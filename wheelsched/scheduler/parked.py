"""Holds ready jobs that cannot start yet outside their ready queues, so that claims do not examine them again and again."""

from __future__ import annotations

from typing import NamedTuple

from wheelsched.model.rows import TIMER, TIMER_BYTES
from wheelsched.scheduler.queues import QueueState
from wheelsched.scheduler.structures import without_partitions


class ReadyQueueRef(NamedTuple):
    """Identifies one ready queue; see `QueueState.ready_queue`."""

    queue: QueueState
    lane: int
    ready_index: int


class Parked(dict[ReadyQueueRef, bytearray]):
    """The packed records of parked jobs, by the ready queue that they came from and in the order of parking. No value is ever empty."""

    @property
    def count(self) -> int:
        return sum(map(len, self.values())) // TIMER_BYTES

    def add(self, ref: ReadyQueueRef, record: bytes) -> None:
        self.setdefault(ref, bytearray()).extend(record)

    def unpark(self, ref: ReadyQueueRef, count: int) -> int:
        """Return up to `count` of the first records to their ready queue, and return how many there were."""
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
        """Drop the first record that was parked from a ready queue, because it is stale."""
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
