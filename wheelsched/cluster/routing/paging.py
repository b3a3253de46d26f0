"""Builds pages of a listing that fit into one RPC response, and merges the pages of several nodes.

A page is limited in bytes, whatever the size of its records. A single node keeps the same limit, because a whole page is held in memory.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar

import msgspec

from wheelsched.cluster.transport.frames import BODY_BYTES_MAX
from wheelsched.core.limits import COMMAND_BYTES_MAX

Record = TypeVar("Record")

Position = TypeVar("Position", bytes, str)

# The most bytes of records in one response. The rest of the frame is for the page's cursor and a schedule's skipped occurrences.
ANSWER_BYTES_MAX: Final = 7 * 1024 * 1024 + 512 * 1024

assert 4 * COMMAND_BYTES_MAX < ANSWER_BYTES_MAX < BODY_BYTES_MAX, "one record fits always: a schedule has a payload, its last run two"

_encode = msgspec.msgpack.Encoder().encode


class PageByteBudget:
    """Counts the bytes that are still free in a response while its records are collected."""

    __slots__ = ("_left",)

    def __init__(self) -> None:
        self._left = ANSWER_BYTES_MAX

    def takes(self, record: Any) -> bool:
        """Count the record against the budget, and return whether it fits. The first record always fits."""
        self._left -= len(_encode(record))
        return self._left >= 0


def merged(
    pages: Sequence[tuple[Sequence[Record], Position | None]],
    position: Callable[[Record], Position],
    limit: int,
    *,
    descending: bool = False,
) -> tuple[list[Record], Position | None]:
    """Merge pages from different groups into one sorted page of at most `limit` records. Return it with the cursor for the next page.

    Each page is a list of records and the cursor at which its group stopped reading, or None if the group has no more. `position(record)`
    is the record's sort key. The result stops at the earliest of the cursors, because records beyond it may still be missing.
    """
    if len(pages) == 1:
        return list(pages[0][0]), pages[0][1]
    first = max if descending else min
    read_to = first((end for _, end in pages if end is not None), default=None)
    rows = sorted(((position(record), record) for records, _ in pages for record in records), key=lambda row: row[0], reverse=descending)
    complete = [row for row in rows if read_to is None or first(row[0], read_to) == row[0]]
    if len(complete) > limit:
        complete = complete[:limit]
        read_to = complete[-1][0]
    return [record for _, record in complete], read_to
