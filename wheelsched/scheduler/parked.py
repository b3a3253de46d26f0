"""Ready jobs that were looked at and may not start yet: put aside until what they wait for comes, so that nobody looks at them again and
again."""

from __future__ import annotations

from typing import NamedTuple

from wheelsched.model.rows import TIMER, TIMER_BYTES
from wheelsched.scheduler.queues import QueueState
from wheelsched.scheduler.structures import without_partitions


class Place(NamedTuple):
    """Where a ready record lies: see `QueueState.ready_queue`."""

    queue: QueueState
    lane: int
    shelf: int


class Parked(dict[Place, bytearray]):
    """Packed records by where they lay, in the order in which they were put aside; no place is kept empty."""

    @property
    def count(self) -> int:
        return sum(map(len, self.values())) // TIMER_BYTES

    def add(self, place: Place, record: bytes) -> None:
        self.setdefault(place, bytearray()).extend(record)

    def let_back(self, place: Place, count: int) -> int:
        """Let the first of a place return to it, `count` at most; how many that were."""
        records = self[place]
        taken = bytes(records[: count * TIMER_BYTES])
        del records[: len(taken)]
        if not records:
            del self[place]
        place.queue.let_back(place.lane, place.shelf, taken)
        return len(taken) // TIMER_BYTES

    def first(self, place: Place) -> tuple[int, int]:
        """(fire_at, serial) of the first of a place."""
        at_ms, serial, _, _ = TIMER.unpack_from(self[place])
        return at_ms, serial

    def drop_first(self, place: Place) -> None:
        """Its job has moved on."""
        del self[place][:TIMER_BYTES]
        if not self[place]:
            del self[place]

    def forget_partitions(self, first: int, last: int) -> None:
        """A group is led no more."""
        for place, records in list(self.items()):
            kept = without_partitions(bytes(records), first, last)
            if kept:
                self[place] = bytearray(kept)
            else:
                del self[place]
