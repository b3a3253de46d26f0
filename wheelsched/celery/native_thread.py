"""An operating system thread even under gevent or eventlet, where a task that never yields would stop a green thread."""

from __future__ import annotations

import _thread
import os
import sys
from collections.abc import Callable
from typing import Any, Final

_STOP_S: Final = 10.0


class NativeThread:
    """Runs `target`, which must return once `sleep` has returned False."""

    def __init__(self, target: Callable[[], None]) -> None:
        self._target = target
        self._pid = os.getpid()
        self._may_run, self._running = _original("allocate_lock")(), _original("allocate_lock")()

    def start(self) -> None:
        self._may_run.acquire()
        self._running.acquire()
        _original("start_new_thread")(self._run, ())

    def _run(self) -> None:
        try:
            self._target()
        finally:
            self._running.release()

    def sleep(self, seconds: float) -> bool:
        """Wait in the thread, and return whether it may go on."""
        return not self._may_run.acquire(timeout=seconds)

    def stop(self) -> None:
        """End the thread, and wait for its current request. Call this once, before the interpreter exits.

        Under eventlet, a thread that is still waiting in its own hub at that point corrupts the heap.
        """
        if self._pid == os.getpid():
            self._may_run.release()
            self._running.acquire(timeout=_STOP_S)


def _original(name: str) -> Any:
    """Return a function of `_thread` as it was before any monkey patch."""
    if (monkey := sys.modules.get("gevent.monkey")) is not None and monkey.is_module_patched("threading"):
        return monkey.get_original("_thread", name)
    if (patcher := sys.modules.get("eventlet.patcher")) is not None and patcher.is_monkey_patched("thread"):
        return getattr(patcher.original("_thread"), name)
    return getattr(_thread, name)
