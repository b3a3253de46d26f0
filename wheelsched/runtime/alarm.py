"""A wake-up at the very beginning of a millisecond. The loop's own timers count whole ones from now, and come up to one late."""

from __future__ import annotations

import asyncio
import ctypes
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

_MS_NS: Final = 1_000_000


@contextmanager
def alarm(ring: Callable[[], None]) -> Iterator[Callable[[int], None]]:
    """Gives `set(ms)`: `ring()` once the wall clock has gone on to its next millisecond so many times, instead of when it was to before.

    By `timerfd`. Where there is none, and on other loops than a node's own, which may not follow real time, it never rings: whoever sets
    it waits by the loop as well."""
    loop = asyncio.get_running_loop()
    libc = ctypes.PyDLL(None)  # `os` has these calls from Python 3.13 on
    is_possible = type(loop).__module__ == "uvloop" and hasattr(libc, "timerfd_create")
    file = libc.timerfd_create(time.CLOCK_MONOTONIC, os.O_NONBLOCK | os.O_CLOEXEC) if is_possible else -1
    if file < 0:
        yield lambda _ms: None
        return
    setting = (ctypes.c_long * 4)()  # struct itimerspec: an interval, then s and ns from now

    def set_alarm(ms: int) -> None:
        setting[2:] = list(divmod(max(ms * _MS_NS - time.time_ns() % _MS_NS, 0), 1_000 * _MS_NS))
        libc.timerfd_settime(file, 0, setting, None)

    def on_readable() -> None:
        with suppress(BlockingIOError):  # it was set anew meanwhile
            os.read(file, 8)
            ring()

    loop.add_reader(file, on_readable)
    try:
        yield set_alarm
    finally:
        loop.remove_reader(file)
        os.close(file)
