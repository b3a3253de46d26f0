"""Pages that are put together of what several nodes have, each small enough for a message.

All that nodes list for each other fits into one message, whatever its records are; and a node that is alone keeps to the same, for a page
is in memory whole.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, Final, TypeVar

import msgspec

from wheelsched.cluster.transport.frames import BODY_BYTES_MAX
from wheelsched.core.limits import COMMAND_BYTES_MAX

Record = TypeVar("Record")

SLICES_PAUSE_S: Final = 0.002
Position = TypeVar("Position", bytes, str)

# The rest of a message is for what goes beside the records of a page: its cursor, and what a schedule left out.
ANSWER_BYTES_MAX: Final = 7 * 1024 * 1024 + 512 * 1024

assert 4 * COMMAND_BYTES_MAX < ANSWER_BYTES_MAX < BODY_BYTES_MAX, "one record fits always: a schedule has a payload, its last run two"

_encode = msgspec.msgpack.Encoder().encode


class PageBudget:
    """What is left of an answer while its records are gathered."""

    __slots__ = ("_left",)

    def __init__(self) -> None:
        self._left = ANSWER_BYTES_MAX

    def takes(self, record: Any) -> bool:
        """Whether the record fits as well; the first one always does."""
        self._left -= len(_encode(record))
        return self._left >= 0


def merged(
    pages: Sequence[tuple[Sequence[Record], Position | None]],
    position: Callable[[Record], Position],
    limit: int,
    *,
    descending: bool = False,
) -> tuple[list[Record], Position | None]:
    """One page of several, each of other groups and with the position to go on after: in order, up to where every part has been read."""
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


async def in_slices(records: Sequence[Record], size: int) -> AsyncIterator[Sequence[Record]]:
    """So many at a time; between them others have their turn."""
    for start in range(0, len(records), size):
        if start:
            # Not one turn of the loop: a job takes a dozen from its instant to its worker, and would wait for a slice in each.
            await asyncio.sleep(SLICES_PAUSE_S)
        yield records[start : start + size]
