"""Lets a long scan share the event loop with other tasks, and the GIL with the store's threads.

`asyncio.sleep(0)` does only the former. CPython forces a switch once a thread has waited 5 ms without being woken. A loop that is never
idle releases the GIL for a few microseconds in each iteration, which wakes the thread, and takes it back before the thread runs. The wait
then starts again, so a scan could hold up every fsync until it ends.
"""

from __future__ import annotations

import asyncio
from typing import Final
from weakref import WeakKeyDictionary

# uvloop counts whole milliseconds, so this means two of them.
_WORK_S: Final = 0.0015
_PAUSE_S: Final = 0.001
# A scan may pass through a lock or a `gather` between two slices, which takes a few iterations without letting the loop rest.
_GAP_ITERATIONS_MAX: Final = 4


class _ScanPacer:
    """Makes all scans of one loop pause together, because each would otherwise fill the others' pauses."""

    def __init__(self) -> None:
        self._busy_since_s: float | None = None
        self._slice_count = 0
        self._pause: asyncio.Event | None = None

    async def between_slices(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._busy_since_s is None:
            self._busy_since_s = loop.time()
        elif self._pause is None and loop.time() - self._busy_since_s >= _WORK_S:
            self._pause = asyncio.Event()
            loop.call_soon(loop.call_later, _PAUSE_S, self._resume, self._pause)  # after the slices that are already scheduled
        self._slice_count += 1
        self._watch_for_gap(loop, self._slice_count, _GAP_ITERATIONS_MAX)
        await (asyncio.sleep(0) if self._pause is None else self._pause.wait())

    def _resume(self, pause: asyncio.Event) -> None:
        self._pause = self._busy_since_s = None
        pause.set()

    def _watch_for_gap(self, loop: asyncio.AbstractEventLoop, slice_count: int, iterations_left: int) -> None:
        if slice_count != self._slice_count:
            return
        if iterations_left:
            loop.call_soon(self._watch_for_gap, loop, slice_count, iterations_left - 1)
        else:
            self._busy_since_s = None


_pacers: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, _ScanPacer]] = WeakKeyDictionary()


def pause_long_scans() -> None:
    """Turn the pauses on for the running loop. A node in memory does without them: it has no threads, and its runs must be repeatable."""
    _pacers.setdefault(asyncio.get_running_loop(), _ScanPacer())


async def between_slices() -> None:
    """Yield to the event loop. After `pause_long_scans`, also pause for a millisecond whenever scans have kept the loop busy for two.

    This makes a long scan up to twice as slow, so work for which due jobs are waiting uses `asyncio.sleep(0)` instead.
    """
    loop = asyncio.get_running_loop()
    pacer = _pacers.get(loop)
    await (asyncio.sleep(0) if pacer is None else pacer.between_slices(loop))
