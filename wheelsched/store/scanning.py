"""Ranges of any length, read so many rows at a time."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from wheelsched.model.keys import prefix_end
from wheelsched.store import Rows, Store


def scan_slices(store: Store, family: str, start: bytes, end: bytes | None = None, *, size: int) -> Iterator[Rows]:
    """The rows with start <= key < end; without `end` those whose keys begin with `start`. Each slice is read when it is asked for, and
    nothing is kept open: the caller may wait between two."""
    end = prefix_end(start) if end is None else end
    while start < end or not end:
        if rows := store.scan(family, start, end, size):
            yield rows
        if len(rows) < size:
            return
        start = rows[-1][0] + b"\0"


def scan_rows(store: Store, family: str, start: bytes, end: bytes | None = None, *, size: int) -> Iterator[tuple[bytes, bytes]]:
    """The same, one by one."""
    return chain.from_iterable(scan_slices(store, family, start, end, size=size))
