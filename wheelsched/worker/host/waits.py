"""Finds the programs and executor calls that a thread or an asyncio task is waiting for at this moment.

It reads their stacks when a handler is stopped, so nothing has to be recorded while handlers run. Some of the names that it looks for are
private to the standard library. If one is missing, that wait is not found, and the handler is abandoned like any other that does not stop.
"""

from __future__ import annotations

import asyncio
import asyncio.subprocess
import concurrent.futures.thread
import multiprocessing.process
import subprocess
import sys
import threading
import traceback
from collections.abc import Iterator
from concurrent.futures import Future
from dataclasses import dataclass, field
from types import FrameType
from typing import Any, Final

from wheelsched.worker.host import system

PROGRAMS: Final = (subprocess.Popen, asyncio.subprocess.Process, multiprocessing.process.BaseProcess)

# Each waits until the program `self` has exited. Reading from a pipe does not count, because that program may serve many jobs.
_WAITS_FOR_EXIT: Final = frozenset(
    (function.__module__, function.__qualname__)
    for function in (
        subprocess.Popen.wait,
        subprocess.Popen.communicate,
        asyncio.subprocess.Process.wait,
        asyncio.subprocess.Process.communicate,
        multiprocessing.process.BaseProcess.join,
    )
)
_RUNS_PROGRAM: Final = frozenset({("subprocess", "run"), ("subprocess", "call")})
# Each cancels the tasks in the named variable when it is cancelled itself, or runs them to their end.
_RUNS_TASKS: Final = {
    ("asyncio.base_events", "BaseEventLoop.run_until_complete"): "future",
    ("asyncio.taskgroups", "TaskGroup.__aexit__"): "self",
}
_RUNS_CALL: Final = (concurrent.futures.thread.__name__, "_WorkItem.run")


@dataclass(slots=True)
class Waits:
    """What some code is waiting for. `is_starting_program` is true if it is about to wait for a program that it is still starting."""

    programs: list[Any] = field(default_factory=list)
    pids: list[int] = field(default_factory=list)
    calls: list[Future[Any]] = field(default_factory=list)
    is_starting_program: bool = False

    def add_thread(self, thread: threading.Thread) -> None:
        """Add what a thread is blocked on."""
        frames = _frames_of(thread.ident)
        count = len(self.programs)
        for frame in frames:
            self._add_frame(frame)
        if len(self.programs) == count and (pid := system.awaited_child(thread.native_id)) is not None:
            self.pids.append(pid)  # os.system has no Python frame.
        elif len(self.programs) == count and any(_name_of(frame) in _RUNS_PROGRAM for frame in frames):
            self.is_starting_program = True

    def add_future(self, future: object) -> None:
        """Add what a task or future is waiting for, as far as its cancellation would reach. That is not beyond `asyncio.shield`."""
        pending, seen = [future], set()
        while pending:
            if not asyncio.isfuture(future := pending.pop()) or future.done() or future in seen:
                continue
            seen.add(future)
            if isinstance(future, asyncio.Task):
                for frame in awaiting_frames(future):
                    self._add_frame(frame)
                pending.append(getattr(future, "_fut_waiter", None))
            else:
                pending += getattr(future, "_children", ())  # asyncio.gather
                self.calls += _calls_behind(future)

    def _add_frame(self, frame: FrameType) -> None:
        name = _name_of(frame)
        if name in _WAITS_FOR_EXIT:
            self.programs.append(frame.f_locals["self"])
        elif name in _RUNS_TASKS:
            awaited = frame.f_locals.get(_RUNS_TASKS[name])
            for task in list(getattr(awaited, "_tasks", None) or [awaited]):
                self.add_future(task)


def awaiting_frames(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    """Yield the frames of a suspended task, from the outermost to the one that is waiting."""
    awaited: Any = task.get_coro()
    while (frame := getattr(awaited, "cr_frame", None) or getattr(awaited, "gi_frame", None)) is not None:
        yield frame
        # A generator that drives a coroutine by hand, as `soft_timeout.py` does, keeps it in this variable.
        awaited = awaited.cr_await if hasattr(awaited, "cr_await") else awaited.gi_yieldfrom or frame.f_locals.get("coroutine")


def threads_by_call() -> dict[Future[Any], threading.Thread]:
    """Return the calls that the threads of any `ThreadPoolExecutor` are running now."""
    found = {}
    for thread in threading.enumerate():
        for frame in _frames_of(thread.ident) if is_executor_thread(thread) else ():
            if _name_of(frame) == _RUNS_CALL and (call := getattr(frame.f_locals.get("self"), "future", None)) is not None:
                found[call] = thread
    return found


def is_executor_thread(thread: threading.Thread) -> bool:
    """Return True for a thread of `concurrent.futures`. Python ends it at exit, as soon as it has no call to run."""
    module = getattr(getattr(thread, "_target", None) or type(thread), "__module__", None)  # A built-in method has None.
    return (module or "").startswith("concurrent.futures.")


def _frames_of(thread_id: int | None) -> list[FrameType]:
    frame = sys._current_frames().get(thread_id or 0)
    return [] if frame is None else [frame for frame, _line in traceback.walk_stack(frame)]


def _name_of(frame: FrameType) -> tuple[str, str]:
    return frame.f_globals.get("__name__", ""), frame.f_code.co_qualname


def _calls_behind(future: asyncio.Future[Any]) -> list[Future[Any]]:
    """Return the executor call that `future` stands for. Only the callback that would cancel the call refers to it."""
    return [
        cell.cell_contents
        for callback, _context in getattr(future, "_callbacks", None) or ()
        if getattr(callback, "__name__", "") == "_call_check_cancel"
        for cell in callback.__closure__
        if isinstance(cell.cell_contents, Future)
    ]
