"""The Python ready queue. It is the specification of `native/ready.pyx`, its fallback, and the reference in its tests."""

from __future__ import annotations

import heapq

from wheelsched.model.rows import TIMER

Mark = tuple[int, int]  # at_ms, serial


def checked(records: bytes) -> bytes:
    """Return `records`, or raise `ValueError` if its length is not a whole number of records."""
    if len(records) % TIMER.size:
        raise ValueError(f"{len(records)} bytes of records are not a multiple of {TIMER.size}")
    return records


class ReadyQueue:
    """A bounded heap of jobs that are ready to be claimed, earliest first.

    It holds QUEUED jobs of a single tenant, queue, priority and lane (precise or flexible). Each job is a packed 24-byte record.

    It holds at most `bound` records. On overflow it *spills*: it drops the jobs that are due latest, which remain in the store, and
    `spilled_from` marks where they begin. A `bound` below 4 raises `ValueError`.
    """

    def __init__(self, bound: int) -> None:
        if bound < 4:
            raise ValueError(f"bound {bound} is below 4")
        self.bound = bound
        self.dropped = 0  # records dropped by a spill, or because they were at or after the spill mark
        self._heap: list[tuple[int, int, int, int]] = []
        self._mark: Mark | None = None

    @property
    def reserved_bytes(self) -> int:
        """The estimated memory use, at 200 bytes per record."""
        return 200 * len(self._heap)

    @property
    def spilled_from(self) -> Mark | None:
        """The (at_ms, serial) of the first job that is only in the store, or None if all jobs are in memory."""
        return self._mark

    def set_spilled_from(self, mark: Mark | None) -> None:
        """Set the (at_ms, serial) of the first job that is only in the store, or None if all jobs are in memory.

        Call this when jobs that were dropped in an overflow have been read back from the store.
        """
        self._mark = mark

    def __len__(self) -> int:
        return len(self._heap)

    def head(self) -> Mark | None:
        """Return the (at_ms, serial) of the next job, or None if the queue is empty. O(1)."""
        return self._heap[0][:2] if self._heap else None

    def push_batch(self, records: bytes) -> None:
        """Add jobs, given as packed records. Raise `ValueError` unless the length is a multiple of 24.

        If the queue overflows, it drops the quarter of its jobs that are due latest, and `spilled_from` marks where they begin. From then
        on, new jobs at or after that mark are dropped too. All dropped jobs are read back from the store later.

        Each record costs O(log n), and an overflow O(bound log bound).
        """
        for record in TIMER.iter_unpack(checked(records)):
            if self._mark is not None and record[:2] >= self._mark:
                self.dropped += 1
                continue
            heapq.heappush(self._heap, record)
            if len(self._heap) > self.bound:
                self._spill()

    def put_back(self, records: bytes) -> None:
        """Return records that were taken but not claimed. This is the same as `push_batch`."""
        self.push_batch(records)

    def take(self, n: int) -> bytes:
        """Remove and return up to `n` jobs as packed records, in order. Raise `ValueError` if `n` is negative. O(n log len)."""
        if n < 0:
            raise ValueError(f"n {n} is below 0")
        count = min(n, len(self._heap))
        return b"".join(TIMER.pack(*heapq.heappop(self._heap)) for _ in range(count))

    def clear(self) -> None:
        """Remove all records and reset `spilled_from`. The `dropped` counter is not reset."""
        self._heap.clear()
        self._mark = None

    def check(self) -> None:
        """Raise `AssertionError` unless the records form a heap, number at most `bound`, and all precede `spilled_from`. O(n)."""
        assert len(self._heap) <= self.bound
        for index, record in enumerate(self._heap):
            assert record >= self._heap[(index - 1) >> 1 if index else 0]
            assert self._mark is None or record[:2] < self._mark

    def _spill(self) -> None:
        """Drop the latest records until at most three quarters of `bound` remain, and set `spilled_from` to the first one dropped."""
        held = sorted(self._heap)
        # Every record in memory is before the previous mark, so the mark can only move earlier.
        self._mark = held[self.bound - self.bound // 4][:2]
        # Filter by key instead of slicing. Otherwise a duplicate of the first dropped record could stay here and also be reloaded.
        self._heap = [record for record in held if record[:2] < self._mark]  # sorted, hence a heap
        self.dropped += len(held) - len(self._heap)


def without_partitions(records: bytes, first: int, last: int) -> bytes:
    """Return, in order, the records whose partition (the low 10 bits of `serial`) is outside [first, last]. O(records)."""
    kept = [record for record in TIMER.iter_unpack(checked(records)) if not first <= record[1] & 1023 <= last]
    return b"".join(TIMER.pack(*record) for record in kept)


def split_by_queue(records: bytes) -> list[tuple[int, bytes]]:
    """Group packed records by queue number and priority (`word >> 3`), and return (key, records) pairs sorted by key.

    Records keep their order within a group. Raise `ValueError` unless the length is a multiple of 24. O(records + groups log groups).
    """
    parts: dict[int, bytearray] = {}
    for record in TIMER.iter_unpack(checked(records)):
        parts.setdefault(record[3] >> 3, bytearray()).extend(TIMER.pack(*record))
    return [(key, bytes(part)) for key, part in sorted(parts.items())]
