"""The first ready jobs of one job key, in order."""

from __future__ import annotations

from bisect import bisect_left

from wheelsched.model.rows import TIMER, TIMER_BYTES

Mark = tuple[int, int]  # (fire_at ms, serial)


class KeyLine:
    """A short, sorted list of packed records without duplicates. `serial` is that of any job of the key, and so gives its partition.

    Like a `ReadyQueue`, it can spill. The key's jobs from `spilled_from` on are then only on disk.
    """

    __slots__ = ("records", "serial", "spilled_from")

    def __init__(self, serial: int = 0) -> None:
        self.records = bytearray()
        self.serial = serial
        self.spilled_from: Mark | None = None

    def __len__(self) -> int:
        return len(self.records) // TIMER_BYTES

    def head(self) -> Mark | None:
        return self._mark_at(0) if self.records else None

    def _mark_at(self, index: int) -> Mark:
        return TIMER.unpack_from(self.records, index * TIMER_BYTES)[:2]

    def _slice_of(self, mark: Mark) -> slice:
        """Return where a job's record is. If there is none, the slice is empty and lies where the record belongs."""
        count = len(self.records) // TIMER_BYTES
        if not count or self._mark_at(count - 1) < mark:
            return slice(count * TIMER_BYTES, None)
        index = 0 if mark <= self._mark_at(0) else bisect_left(range(count), mark, key=self._mark_at)
        return slice(index * TIMER_BYTES, (index + (self._mark_at(index) == mark)) * TIMER_BYTES)

    def add(self, mark: Mark, record: bytes) -> None:
        """Insert a job's record, unless the line has one for the same or a later version."""
        where = self._slice_of(mark)
        if not (known := self.records[where]) or TIMER.unpack(known)[2] < TIMER.unpack(record)[2]:
            self.records[where] = record

    def remove(self, mark: Mark, version: int) -> None:
        """Remove a job's record, unless it is for a later version."""
        where = self._slice_of(mark)
        if (known := self.records[where]) and TIMER.unpack(known)[2] <= version:
            del self.records[where]

    def take(self, count: int) -> bytes:
        taken = bytes(self.records[: count * TIMER_BYTES])
        del self.records[: len(taken)]
        return taken

    def spill(self, mark: Mark) -> None:
        """Leave the jobs from `mark` on to be read from disk."""
        self.spilled_from = mark
        del self.records[self._slice_of(mark).start :]

    def keep_first(self, count: int) -> None:
        self.spill(self._mark_at(count))
