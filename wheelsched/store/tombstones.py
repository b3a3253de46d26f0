"""Keeps the cost of deleted rows from growing with uptime.

**The rule: what was deleted earlier is not paid for again, neither by a later deletion nor by a later read.**

History is deleted from its oldest end for as long as a node runs, and callers simply name everything "from the prefix up to here".
RocksDB charges for that twice. Range tombstones that overlap need memory and time in the square of their number at each flush and
recovery (6 GiB for 6,700 of them). And a seek steps over every tombstone before the first live row, until a compaction removes them.

So `RocksStore` applies three measures:

1. A range deletion in a history family starts at its first live row, and a short one becomes point deletions.
2. A span of keys that was slow to skip is remembered (`DeletedKeyRanges`), and later scans jump over it.
3. A memtable is flushed after `RANGES_PER_MEMTABLE` range deletions, whoever wrote them.

None of this changes what a reader sees. It lies below `Store` because the replicas' checksum covers the ranges that a command names.
`first_live_key_cache.py` does the same job for the queues of unfinished jobs, where the dispatcher knows about every write.
"""

from __future__ import annotations

import time
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable
from typing import Final

from wheelsched.model import keys
from wheelsched.store import Rows

# Finished jobs; the event feed and the audit log.
HISTORY_FAMILIES: Final = (keys.DONE, keys.META)
# The first read after a range deletion sorts all those in the memtable. If they all overlapped, a flush would take about 35 MiB.
RANGES_PER_MEMTABLE: Final = 500
# A range deletion costs about three point deletions and slows later reads.
RANGE_ROWS_MIN: Final = 8
# A scan takes about 10 µs, 1 µs more for each row and 0.2 µs more for each tombstone. RocksDB does not say how many tombstones it
# passed, so a scan counts as slow when it takes longer than this.
SLOW_SCAN_S, SLOW_ROW_S = 60e-6, 5e-6
SPANS_MAX: Final = 65_536
_ATTEMPT_VERSIONS_MAX: Final = 64
_ATTEMPT_KEY_BYTES: Final = len(keys.attempt_key(0, b"", 0))


class DeletedKeyRanges:
    """Remembers key ranges (*spans*) of one column family that hold no live row, so that scans can skip their deleted rows.

    Spans are disjoint and exclude their end. Every put must be reported to `note_puts`.
    """

    __slots__ = ("_ends", "_spans_max", "_starts")

    def __init__(self, spans_max: int = SPANS_MAX) -> None:
        self._spans_max = spans_max
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []

    def __len__(self) -> int:
        return len(self._starts)

    def scan(self, read: Callable[[bytes, bytes, int], Rows], start: bytes, end: bytes, limit: int) -> Rows:
        """Return the same rows as `read(start, end, limit)`, but skip the key ranges that are known to be empty.

        `read` is called for each gap between those ranges. If it finds no rows at the start or the end of a gap, that part is empty too.
        Such a part is remembered if the read was slow, or if it adjoins a known empty range.
        """
        rows: Rows = []
        while len(rows) < limit:
            index = bisect_right(self._starts, start)
            follows_span = index > 0 and start <= self._ends[index - 1]
            if follows_span:
                start = self._ends[index - 1]
            if start >= end:
                break
            precedes_span = index < len(self._starts) and self._starts[index] <= end
            stop = self._starts[index] if precedes_span else end
            began_s = time.perf_counter()
            found = read(start, stop, limit - len(rows))
            is_slow = time.perf_counter() - began_s >= SLOW_SCAN_S + SLOW_ROW_S * len(found)
            rows += found
            if is_slow or follows_span:
                self.add(start, found[0][0] if found else stop)
            if (is_slow or precedes_span) and len(rows) < limit:
                self.add(found[-1][0] + b"\0" if found else start, stop)
            start = stop
        return rows

    def add(self, start: bytes, end: bytes) -> None:
        """Record that [start, end) is empty, merging it with the spans that it touches."""
        if start >= end:
            return
        starts, ends = self._starts, self._ends
        low, high = bisect_left(ends, start), bisect_right(starts, end)
        if low < high:
            start, end = min(start, starts[low]), max(end, ends[high - 1])
        starts[low:high], ends[low:high] = [start], [end]
        if len(starts) > self._spans_max:
            # A forgotten span costs one slow seek, which records it again.
            del starts[::2], ends[::2]

    def note_puts(self, written: Iterable[bytes]) -> None:
        """Shorten each empty range that a `written` key falls into, so that the range ends just before that key."""
        starts, ends = self._starts, self._ends
        for key in written:
            index = bisect_right(starts, key) - 1
            if index >= 0 and key < ends[index]:
                ends[index] = key
                if key == starts[index]:
                    del starts[index], ends[index]


def attempt_keys_in(start: bytes, end: bytes) -> list[bytes] | None:
    """List every possible key in [start, end), if the range covers only a few rows of one job's history. Otherwise return None.

    The caller can then delete these keys one by one instead of as a range, which would leave a RocksDB range tombstone for every retried
    job that is purged. The keys are computed instead of looked up, because a lookup would be a random disk read.
    """
    size = _ATTEMPT_KEY_BYTES
    job = start[: size - 4]
    if len(start) != size or end[size:] != b"\0" or not end.startswith(job):
        return None
    versions = range(keys.attempt_version(start), keys.attempt_version(end) + 1)
    return [job + version.to_bytes(4, "big") for version in versions] if len(versions) <= _ATTEMPT_VERSIONS_MAX else None
