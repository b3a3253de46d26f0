"""How many jobs a worker may take, which its application can change while it runs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

SLOTS_MAX: Final = 100_000


@dataclass(slots=True)
class Throttle:
    """What the application has last asked for. Any thread may write it, and the worker's loop applies it to the lanes.

    It has no lock, because a signal handler may write it too.
    """

    slots: int
    is_paused: bool = False


def check_slots(slots: object) -> None:
    """Raise TypeError or ValueError unless a worker can have this many slots."""
    if isinstance(slots, bool) or not isinstance(slots, int):
        raise TypeError(f"slots must be an integer, not {slots!r}")
    if not 1 <= slots <= SLOTS_MAX:
        remedy = "; to take no jobs, call app.pause()" if slots == 0 else ""
        raise ValueError(f"slots {slots} is not between 1 and {SLOTS_MAX}{remedy}")
