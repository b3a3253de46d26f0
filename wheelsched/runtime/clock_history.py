"""Remembers the latest steps of the wall clock, so that a rewind can tell how far it was ahead at each time.

Errors are measured backwards from the present, with the node's uptime. A downtime therefore makes the errors before it seem smaller than
they were, which can only make a delay end late. But if the clock went back during a downtime, it may have shown its earlier times again.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Final

import msgspec

from wheelsched.core.limits import CLOCK_STEP_BACK_MS_MAX
from wheelsched.model.rewinds import WrongSpan

SPANS_MAX: Final = 16
_NOISE_MS: Final = 1_000  # A smaller step does not begin a new period.


class _Period(msgspec.Struct, array_like=True):
    """The time from one step of the wall clock to the next."""

    from_uptime_ms: int
    offset_ms: int  # the lowest difference between the wall time and the uptime


class ClockHistory(msgspec.Struct):
    """The current period of the wall clock, and up to `SPANS_MAX` before it."""

    periods: list[_Period] = []
    unseen_step_uptime_ms: int = 0  # the end of the latest downtime in which the clock went back

    def add(self, wall_ms: int, uptime_ms: int) -> bool:
        """Record a reading of the clocks, and return whether it begins a new period."""
        periods, offset_ms = self.periods, wall_ms - uptime_ms
        if periods and abs(offset_ms - periods[-1].offset_ms) <= _NOISE_MS:
            periods[-1].offset_ms = min(periods[-1].offset_ms, offset_ms)
            return False
        self.periods = [*periods[-SPANS_MAX:], _Period(uptime_ms, offset_ms)]
        return True

    def add_downtime(self, wall_ms: int, uptime_ms: int) -> None:
        """Record whether the clock went back while the node was down. Call this before `add`, with the first reading after a start."""
        if self.periods and wall_ms - uptime_ms < self.periods[-1].offset_ms - _NOISE_MS:
            self.unseen_step_uptime_ms = uptime_ms

    def forget(self) -> None:
        """Forget all periods but the current one."""
        del self.periods[:-1]

    def spans_ahead(self, wall_ms: int, uptime_ms: int, from_uptime_ms: int = 0) -> tuple[WrongSpan, ...]:
        """Return the periods in which the clock showed times that are yet to come, given that this reading is right."""
        spans = []
        for period, following in pairwise(period for period in self.periods if period.from_uptime_ms >= from_uptime_ms):
            from_ms, to_ms = period.from_uptime_ms + period.offset_ms, following.from_uptime_ms + period.offset_ms
            error_ms = period.offset_ms - (wall_ms - uptime_ms)
            if to_ms > wall_ms and error_ms > CLOCK_STEP_BACK_MS_MAX:
                spans.append(WrongSpan(from_ms, to_ms, error_ms))
        return tuple(spans)
