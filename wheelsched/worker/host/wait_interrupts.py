"""Makes a thread's wait for a program raise `Stopped`. Otherwise the thread would take the program's termination for its failure."""

from __future__ import annotations

import asyncio
import ctypes
import multiprocessing.process
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable, Iterable
from functools import cache
from typing import Any, Final

from wheelsched.worker.host.waits import Waits
from wheelsched.worker.outcomes import Stopped

_THREADS: Final = "_wheelsched_threads"


def interrupt_waits(get_threads: Callable[[], list[threading.Thread]], programs: Iterable[Any]) -> None:
    """Call this just before `programs` are terminated. A thread of the attempt that waits for one then raises `Stopped` as the wait ends.

    `get_threads` is a method that returns the attempt's threads. It is called again later, because other jobs reuse them.
    """
    for program in programs:
        popen = getattr(program, "_popen", None) if isinstance(program, multiprocessing.process.BaseProcess) else program
        if popen is not None and not isinstance(popen, asyncio.subprocess.Process) and _THREADS not in vars(popen):
            vars(popen)[_THREADS] = weakref.WeakMethod(get_threads)
            popen.__class__ = _raising_on_exit(popen.__class__)
    for thread in get_threads():
        found = Waits()
        found.add_thread(thread)
        # `os.system` and a thread's own event loop have no such object. Python raises this when the blocking call has returned.
        if found.pids or not all(isinstance(each, subprocess.Popen | multiprocessing.process.BaseProcess) for each in found.programs):
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident or 0), ctypes.py_object(Stopped))


@cache
def _raising_on_exit(kind: type) -> type:
    """Return a subclass of a `Popen` class. Every wait ends by reading `returncode`, so the program keeps its time to clean up."""
    return type(kind.__name__, (kind,), {"__slots__": (), "returncode": property(_read_exit_code, _write_exit_code)})


def _read_exit_code(popen: Any) -> int | None:
    code: int | None = vars(popen)["returncode"]
    if code is not None and (get_threads := vars(popen)[_THREADS]()) is not None and threading.current_thread() in get_threads():
        vars(popen)[_THREADS] = lambda: None
        if not isinstance(sys.exception(), Stopped | asyncio.CancelledError):  # A second exception would cut the cleanup short.
            raise Stopped
    return code


def _write_exit_code(popen: Any, code: int | None) -> None:
    vars(popen)["returncode"] = code
