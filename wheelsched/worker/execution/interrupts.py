"""Interrupts an `async def` handler that blocks the event loop although it should have stopped.

Cancellation needs a running loop, so one blocking call without a timeout would halt the whole worker for good. A thread notices that the
loop no longer turns and signals it, and the signal handler raises `Stopped` inside the blocking call.
"""

from __future__ import annotations

import asyncio
import signal
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Final

import structlog

from wheelsched.core.platforms import available_signals
from wheelsched.worker.attempt import scope
from wheelsched.worker.host import system
from wheelsched.worker.outcomes import Stopped

log = structlog.get_logger("wheelsched.worker")

# An exception at an arbitrary point is a last resort, so the loop must have been blocked for this long.
BLOCKED_S: Final = 5.0
_INTERVAL_S: Final = 0.5
# These are ignored by default, so they harm no child process. The first that has no handler is used. Go's runtime handles SIGURG.
_SIGNALS: Final = available_signals("SIGURG", "SIGWINCH")


@contextmanager
def watching(loop: asyncio.AbstractEventLoop, on_blocked: Callable[[], None]) -> Iterator[None]:
    """Watch `loop`, if it runs in the main thread, where Python handles signals. `on_blocked` is called in place of the loop's timers."""
    number = next(filter(system.has_default_handler, _SIGNALS), None)
    if threading.current_thread() is not threading.main_thread() or number is None:
        yield
        return
    loop_thread, ended = threading.get_ident(), threading.Event()
    asked_at_s: float | None = None

    def answer() -> None:
        nonlocal asked_at_s
        asked_at_s = None

    def is_blocked() -> bool:
        since_s = asked_at_s
        return since_s is not None and time.monotonic() - since_s >= BLOCKED_S

    def watch() -> None:
        nonlocal asked_at_s
        while not ended.wait(_INTERVAL_S):
            if asked_at_s is None:
                asked_at_s = time.monotonic()
                loop.call_soon_threadsafe(answer)
            elif is_blocked():
                signal.pthread_kill(loop_thread, number)

    def interrupt(_number: int, frame: FrameType | None) -> None:
        nonlocal asked_at_s
        if not is_blocked() or (blocking := scope.current()) is None or blocking.job is None:
            return
        on_blocked()
        if blocking.job._signs.tell_handler():
            asked_at_s = time.monotonic()  # Its cleanup gets as much time again.
            stack = "".join(traceback.format_stack(frame, limit=10))
            loop.call_soon_threadsafe(lambda: log.warning("blocking_handler_interrupted", stack=stack))
            raise Stopped

    signal.signal(number, interrupt)
    thread = threading.Thread(target=watch, name="wheelsched interrupts", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
        signal.signal(number, signal.SIG_DFL)
