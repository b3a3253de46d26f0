"""Keeps the objects of a worker's own attempts from triggering Python's garbage collector.

A young collection starts once a number of container objects have been allocated and not yet freed. One claim of 100 jobs exceeds the
default several times, although reference counting frees all those objects moments later. The needless collections, and the full ones that
follow from them, took an eighth of a busy worker's CPU time.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_OBJECTS_PER_ATTEMPT: Final = 40
_THRESHOLD_MAX: Final = 20_000
_DEFAULT_THRESHOLD: Final = 2_000  # The interpreter's. Any other value is the application's choice.


@contextmanager
def raised_gc_threshold(slots: int) -> Iterator[None]:
    """Raise the collector's first threshold to fit `slots` attempts while the block runs, unless the application has set its own."""
    before, wanted = gc.get_threshold()[0], min(slots * _OBJECTS_PER_ATTEMPT, _THRESHOLD_MAX)
    if before != _DEFAULT_THRESHOLD or wanted <= before:
        yield
        return
    gc.set_threshold(wanted)
    try:
        yield
    finally:
        if gc.get_threshold()[0] == wanted:
            gc.set_threshold(before)
