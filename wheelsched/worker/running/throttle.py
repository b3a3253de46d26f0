"""How many jobs a worker may take, which its application can change while it runs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from wheelsched.worker.attempt.scope import POOL_JOB

SLOTS_MAX: Final = 100_000


@dataclass(slots=True)
class Throttle:
    """What the application has last asked for. Any thread may write it, and the worker's loop applies it to the lanes.

    It has no lock, because a signal handler may write it too.
    """

    slots: int
    is_paused: bool = False


def check_outside_pool() -> None:
    """Raise RuntimeError in a handler of the process pool, whose copy of the app controls no worker."""
    if POOL_JOB.get() is not None:
        raise RuntimeError("a handler in the process pool cannot pause its worker or change its slots; give its task processes=False")


def check_slots(slots: object) -> None:
    """Raise TypeError or ValueError unless a worker can have this many slots."""
    if isinstance(slots, bool) or not isinstance(slots, int):
        raise TypeError(f"slots must be an integer, not {slots!r}")
    if not 1 <= slots <= SLOTS_MAX:
        remedy = "; to take no jobs, call app.pause()" if slots == 0 else ""
        raise ValueError(f"slots {slots} is not between 1 and {SLOTS_MAX}{remedy}")
