"""Reads one queue's index rows from several groups as a single sequence, in the order in which its jobs are claimed.

The jobs of a batch lie together in one group, whereas jobs with the caller's own keys are scattered over all groups. So each group's first
read is a single row, and a group is read further only while its rows come next. Either way, few rows are read beyond those that are used.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

from wheelsched.model import keys
from wheelsched.store import Store

IndexRange = tuple[int, bytes, bytes]  # the group, and its keys: start <= key < end
IndexEntry = tuple[bytes, int, bytes]  # the job's sort key (`keys.place`), its group and its index row

# Scattered jobs are uneven. A second scan of a group costs more than reading this many rows beyond the group's share.
_SPARE_ROWS_MAX: Final = 8


def read_merged(store: Store, ranges: Sequence[IndexRange], count: int) -> list[IndexEntry]:
    """Return the first `count` entries of all these ranges together, in order of `fire_at` and creation."""
    share = count // max(len(ranges), 1) + min(count // 32 + 1, _SPARE_ROWS_MAX)
    return list(islice(heapq.merge(*[_read_range(store, *each, share, count) for each in ranges]), count))


def _read_range(store: Store, group: int, start: bytes, end: bytes, share: int, count: int) -> Iterator[IndexEntry]:
    """Yield up to `count` entries of one group. Read one row, then `share` rows, and then as many as have been read so far."""
    read_count, size = 0, 1
    while size > 0:
        rows = store.scan(keys.INDEX, start, end, size)
        yield from [(key[-keys.PLACE_BYTES :], group, row) for key, row in rows]
        if len(rows) < size:
            return
        start = rows[-1][0] + b"\0"
        read_count += size
        size = min(max(share, read_count), count - read_count)
