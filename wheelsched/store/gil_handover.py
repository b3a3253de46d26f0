"""Lets the store's threads take the GIL from a busy event loop.

CPython forces a switch only after a thread has waited 5 ms without being woken. A busy loop releases the GIL for a few microseconds in each
iteration, which wakes the thread, and takes it back before the thread runs. The wait then starts again. Any long task that yields with
`asyncio.sleep(0)`, such as a listing or a purge, could therefore hold up all fsyncs until it ends. A shorter `sys.setswitchinterval` helps
only if the loop's iterations are longer than that interval.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final

# Pauses cost CPU time, so they begin only after a stall: no wait has ended for this long, although the loop was busy.
_STALL_S: Final = 0.01
# Whatever caused the stall probably continues, so the pauses do too: this many times, or until the loop is no longer busy.
_PAUSES_MAX: Final = 100
_INTERVAL_S: Final = 0.002
# The loop is busy if it has used this share of the time between two checks.
_BUSY_SHARE: Final = 0.25
# Long enough for another thread to wake up. Linux adds about 50 µs.
_PAUSE_S: Final = 0.000_05


class GilHandover:
    """A context manager to put around each await of a thread. Once those waits stall, a busy loop pauses briefly every 2 ms."""

    def __init__(self) -> None:
        self._waiting_count = 0
        self._has_progressed = False  # a wait has ended since the last check
        self._checked_loop: asyncio.AbstractEventLoop | None = None  # the loop on which the next check is scheduled

    def __enter__(self) -> None:
        self._waiting_count += 1
        if asyncio.get_running_loop() is not self._checked_loop:
            self._schedule_check(_STALL_S, pauses_left=0)

    def __exit__(self, *_: object) -> None:
        self._waiting_count -= 1
        self._has_progressed = True

    def _schedule_check(self, delay_s: float, *, pauses_left: int) -> None:
        self._checked_loop, self._has_progressed = asyncio.get_running_loop(), False
        self._checked_loop.call_later(delay_s, self._check, time.thread_time() + _BUSY_SHARE * delay_s, pauses_left)

    def _check(self, busy_from_cpu_s: float, pauses_left: int) -> None:
        if not pauses_left and self._waiting_count and not self._has_progressed:
            pauses_left = _PAUSES_MAX
        if pauses_left and time.thread_time() >= busy_from_cpu_s:
            if self._waiting_count:
                time.sleep(_PAUSE_S)
            self._schedule_check(_INTERVAL_S if pauses_left > 1 else _STALL_S, pauses_left=pauses_left - 1)
        elif self._waiting_count:
            self._schedule_check(_STALL_S, pauses_left=0)
        else:
            self._checked_loop = None
