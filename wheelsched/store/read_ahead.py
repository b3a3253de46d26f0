"""Brings rows into the caches on threads, so that the event loop does not wait for the disk when it reads them.

In rocksdict only a lookup of several keys releases the GIL; an iterator does not. But looking up a key loads the blocks in which it would
lie, whether or not it exists. So a scan is prepared by looking up its first key, and a long one by looking up keys spread over the range
that it will probably cover next (`keys_beyond`). Reading ahead is only a hint, and never changes what a reader sees.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Final

from wheelsched.store import Rows

THREADS: Final = 4
_KEYS_PER_CALL: Final = 64
# One key is looked up for this many bytes of rows. A block has 16 KiB, and rows are not spread evenly.
_BYTES_PER_KEY: Final = 4 * 1024


class ReadAheadPool:
    """The threads that look up keys in RocksDB for `Store.read_ahead`."""

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(THREADS, "store read-ahead")

    async def look_up(self, column: Any, keys: Sequence[bytes]) -> None:
        loop, ordered = asyncio.get_running_loop(), sorted(keys)
        parts = (ordered[start : start + _KEYS_PER_CALL] for start in range(0, len(ordered), _KEYS_PER_CALL))
        await asyncio.gather(*(loop.run_in_executor(self._threads, _look_up, column, part) for part in parts))

    def close(self) -> None:
        """Wait for the pending lookups, which would keep the database open."""
        self._threads.shutdown()


def _look_up(column: Any, keys: list[bytes]) -> None:
    with suppress(Exception):  # the read that needs the row reports the error
        column.get(keys)


def keys_beyond(rows: Rows, count: int) -> list[bytes]:
    """Guess keys that are spread over the `count` rows that follow `rows` in a scan, which may run in either direction.

    The guess assumes that the following keys, taken as numbers, are as far apart as those in `rows`.
    """
    if len(rows) < 2 or len(rows[0][0]) != len(rows[-1][0]):
        return []
    size, first, last = len(rows[0][0]), int.from_bytes(rows[0][0]), int.from_bytes(rows[-1][0])
    row_bytes = sum([size + len(value) for _, value in rows]) // len(rows)
    step = max(_BYTES_PER_KEY // row_bytes, 1)
    guesses = (last + (last - first) * distance // (len(rows) - 1) for distance in range(step, count * 5 // 4 + step, step))
    return [guess.to_bytes(size) for guess in guesses if 0 <= guess < 1 << 8 * size]
