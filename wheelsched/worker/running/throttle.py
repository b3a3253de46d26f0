"""How many jobs a worker may take, which its application can change while it runs."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import Final

from wheelsched.worker.attempt.scope import POOL_JOB

SLOTS_MAX: Final = 100_000
_SLOTS_VARIABLE: Final = "_WHEELSCHED_INHERITED_SLOTS"


@dataclass(slots=True)
class Throttle:
    """What the application has last asked for. Any thread may write it, and the worker's loop applies it to the lanes.

    It has no lock, because a signal handler may write it too.
    """

    slots: int
    is_paused: bool = False
    inherited_slots: int = 0  # what the application had assigned in the process that this one has replaced, or 0
    _slots_at_start: int = 0

    def on_started(self) -> None:
        """Restore the inherited slots. The import and the start hooks have run again, but what they set is older."""
        self._slots_at_start, self.slots = self.slots, self.inherited_slots or self.slots

    def pass_on(self, environment: dict[str, str]) -> None:
        """Add the slots to the environment of the worker's next process, if they have changed since the start."""
        if self.slots != self._slots_at_start:
            environment[_SLOTS_VARIABLE] = str(self.slots)


def take_inherited_slots() -> int:
    """Return the slots that `Throttle.pass_on` has left, or 0. The programs that this process starts do not see them."""
    return int(os.environ.pop(_SLOTS_VARIABLE, 0))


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
