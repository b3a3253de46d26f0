"""Runs long computations so that they do not delay a node on the same machine, but still finish if the machine is busy."""

from __future__ import annotations

import os
import time
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final, TypeVar

T = TypeVar("T")

# Work leaves the idle priority once it has had less than this share of a core for this long.
_SHARE_MIN: Final = 0.2
_WINDOW_S: Final = 0.25


def run_when_idle(steps: Generator[None, None, T]) -> T:
    """Run a generator, which must yield about twice a millisecond, and return its result.

    It starts at Linux's idle priority, where any other thread takes the core from it at once. On a busy machine it would starve there, so
    it then continues on the calling thread. Two threads are needed because an unprivileged one cannot raise its priority again.
    """
    results: list[T] = []

    def run_all() -> Generator[None, None, None]:
        results.append((yield from steps))

    remaining = run_all()
    with ThreadPoolExecutor(1) as thread:
        thread.submit(_run_until_starved, remaining).result()
    for _ in remaining:
        os.sched_yield()  # the kernel would otherwise let this thread finish its time slice while the node waits
    return results[0]


def _run_until_starved(steps: Generator[None, None, None]) -> None:
    if not hasattr(os, "SCHED_IDLE"):
        return
    began_s, began_cpu_s = time.monotonic(), time.thread_time()
    with suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    for _ in steps:
        os.sched_yield()
        if (elapsed_s := time.monotonic() - began_s) >= _WINDOW_S:
            if time.thread_time() - began_cpu_s < _SHARE_MIN * elapsed_s:
                return
            began_s, began_cpu_s = time.monotonic(), time.thread_time()
