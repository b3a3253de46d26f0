"""Runs at a fixed interval: the instants `anchor_ms + k * every_ms` for k = 0, 1, 2, ..., regardless of DST. Each function is O(1)."""

from __future__ import annotations


def next_every(every_ms: int, anchor_ms: int, after_ms: int) -> int:
    """Return the first run strictly after `after_ms`."""
    assert every_ms > 0
    if after_ms < anchor_ms:
        return anchor_ms
    return after_ms + every_ms - (after_ms - anchor_ms) % every_ms


def last_every(every_ms: int, anchor_ms: int, before_ms: int) -> int | None:
    """Return the last run strictly before `before_ms`, or None if there is none. The first run is at `anchor_ms`."""
    assert every_ms > 0
    if before_ms <= anchor_ms:
        return None
    return before_ms - 1 - (before_ms - 1 - anchor_ms) % every_ms


def count_every(every_ms: int, anchor_ms: int, from_ms: int, to_ms: int) -> int:
    """Count the runs with `from_ms <= run < to_ms`."""
    assert every_ms > 0
    from_ms = max(from_ms, anchor_ms)
    if to_ms <= from_ms:
        return 0
    return (to_ms - 1 - anchor_ms) // every_ms - (from_ms - 1 - anchor_ms) // every_ms
