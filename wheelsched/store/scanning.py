"""Reads key ranges of any length in slices of a bounded size."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from wheelsched.model.keys import prefix_end
from wheelsched.store import Rows, Store


def scan_slices(store: Store, family: str, start: bytes, end: bytes | None = None, *, size: int) -> Iterator[Rows]:
    """Yield the rows with start <= key < end in lists of up to `size`. Without `end`, yield the rows whose keys begin with `start`.

    Each slice is read on demand and no iterator stays open, so the caller may await between slices.
    """
    end = prefix_end(start) if end is None else end
    while start < end or not end:
        if rows := store.scan(family, start, end, size):
            yield rows
        if len(rows) < size:
            return
        start = rows[-1][0] + b"\0"


def scan_rows(store: Store, family: str, start: bytes, end: bytes | None = None, *, size: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield the rows with start <= key < end, reading `size` at a time. Without `end`, yield the rows whose keys begin with `start`."""
    return chain.from_iterable(scan_slices(store, family, start, end, size=size))
