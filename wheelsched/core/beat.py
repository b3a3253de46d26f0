"""The instants of the beat, which a node and its executors both compute. `scheduler/timers/beat.py` explains the beat."""

from __future__ import annotations


def beat_at_or_after(at_ms: int, period_ms: int) -> int:
    """Return the first beat that is not before the wall time `at_ms`. Every whole second is a beat, and the others count from it."""
    into_second_ms = at_ms % 1_000
    return at_ms + min(-into_second_ms % period_ms, 1_000 - into_second_ms)
