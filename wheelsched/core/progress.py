"""Estimates how long a long operation still needs, and describes that for people."""

from __future__ import annotations

import math


def remaining_s(done: float, total: float, elapsed_s: float) -> float | None:
    """Return the seconds that the rest takes at the average rate so far, or None if there is no rate yet."""
    if done <= 0 or elapsed_s <= 0:
        return None
    return max(total - done, 0) * elapsed_s / done


def percent_done(done: float, total: float) -> int:
    """Return the progress of an unfinished operation. It stays below 100, because `total` may be an estimate."""
    return min(int(100 * done / total), 99) if total > 0 else 0


def describe_remaining(seconds: float) -> str:
    """Return a text such as "about 3 min left"."""
    if seconds < 90:
        return f"about {max(math.ceil(seconds), 1)} s left"
    return f"about {round(seconds / 60)} min left" if seconds < 5_400 else f"about {seconds / 3_600:.1f} h left"
