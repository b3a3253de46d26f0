"""Counts the work that code does, for tests of its cost. Unlike a time, a count is the same on a busy machine."""

import asyncio
import gc
import sys
from contextlib import contextmanager
from dataclasses import dataclass


@dataclass
class Work:
    lines: int = 0


@contextmanager
def counting_lines():
    """Count the lines of Python that this thread runs within the block, apart from those of the tests and of this context manager."""
    work = Work()

    def on_line(_frame, event, _argument):
        work.lines += event == "line"
        return on_line

    def on_call(frame, _event, _argument):
        return None if frame.f_globals.get("__name__", "").startswith(("tests.", "contextlib")) else on_line

    before, was_collecting = sys.gettrace(), gc.isenabled()
    gc.disable()  # The finalisers of earlier tests' objects would be counted.
    sys.settrace(on_call)
    try:
        yield work
    finally:
        sys.settrace(before)
        if was_collecting:
            gc.enable()


async def most_in_one_iteration(task, read_count):
    """Wait for a task, and return the most that `read_count()` grew in one iteration of the event loop."""
    most = 0
    while not task.done():
        before = read_count()
        await asyncio.sleep(0)
        most = max(most, read_count() - before)
    return most
