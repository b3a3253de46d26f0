"""A timer that fires at the very start of a millisecond. The event loop's own timers can be up to a millisecond late."""

from __future__ import annotations

import asyncio
import ctypes
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

_MS_NS: Final = 1_000_000


@contextmanager
def alarm(ring: Callable[[], None]) -> Iterator[Callable[[int], None]]:
    """Yield a function `set_alarm(ms)` that schedules `ring()` for `ms` milliseconds after the start of the current millisecond.

    Each call replaces the previous alarm. The alarm uses `timerfd`. It never rings if the system lacks that, or on a loop other than
    uvloop, which may be running on virtual time. Callers must therefore set an ordinary loop timer as well.
    """
    loop = asyncio.get_running_loop()
    # `os.timerfd_settime_ns` releases the GIL, so beside a busy thread the loop would wait milliseconds to get it back. `PyDLL` keeps it.
    libc: Any = ctypes.PyDLL(None) if type(loop).__module__ == "uvloop" else None
    is_possible = hasattr(libc, "timerfd_create")
    file = libc.timerfd_create(time.CLOCK_MONOTONIC, os.O_NONBLOCK | os.O_CLOEXEC) if is_possible else -1
    if file < 0:
        yield lambda _ms: None
        return
    setting = (ctypes.c_long * 4)()  # struct itimerspec: an interval, then s and ns from now

    def set_alarm(ms: int) -> None:
        setting[2:] = list(divmod(max(ms * _MS_NS - time.time_ns() % _MS_NS, 0), 1_000 * _MS_NS))
        libc.timerfd_settime(file, 0, setting, None)

    def on_readable() -> None:
        with suppress(BlockingIOError):  # the alarm was reset after it became readable
            os.read(file, 8)
            ring()

    loop.add_reader(file, on_readable)
    try:
        yield set_alarm
    finally:
        loop.remove_reader(file)
        os.close(file)
