"""The stored form of a rewind, which sets a group's time back after a clock was ahead. Since format 8.

`engine/rewind/` has the rules, and `services/rewind/` decides when to begin one and proposes its steps.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from wheelsched.core.limits import CLOCK_STEP_BACK_MS_MAX

# The stages of a rewind, in order. Schedules come first, because they are silent until then.
SCHEDULES, JOBS, OTHER_ROWS = range(3)
# A schedule's run that started at least this early runs again at its true time.
RUN_AGAIN_IF_EARLY_MS: Final = 86_400_000
REWINDS_REMEMBERED: Final = 8
# A span also explains the times this close to it, because nodes notice a step at different moments, and a crash loses a span's end.
_SPAN_SLACK_MS: Final = 60_000


class WrongSpan(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A period in which a clock ran from `from_ms` to `to_ms` without a step, and was at least `error_ms` ahead."""

    from_ms: int
    to_ms: int
    error_ms: int


class Rewinding(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A rewind that has set its group's time back, and has rows left to correct."""

    from_ms: int  # the group's time before
    to_ms: int  # the group's time after
    leap_ms: int  # the true time at which the clock went wrong, or `to_ms` if that is unknown
    watermark_ms: int  # the watermark before; jobs up to it may have started
    order: int  # the creation order of the newest job before
    written_ms: int  # the trusted time of the last entry before, or 0 if that is unknown
    spans: tuple[WrongSpan, ...]  # empty if the clock's errors are unknown
    stage: int = SCHEDULES
    cursor: bytes = b""  # the last key that this stage has dealt with, without the group, which a restore may change
    interrupted: tuple[Rewinding, ...] = ()  # the unfinished rewinds that this one has taken over, oldest first

    def true_ms(self, wrong_ms: int) -> int:
        """Return the latest true time at which the group's time can have been `wrong_ms`. This keeps the order of any two times."""
        if not self.spans:
            return self.to_ms
        # Another node's clock may have stayed wrong for a little longer, so the highest span has no end.
        highest_ms = max(span.to_ms for span in self.spans)
        reached_ms = (
            (wrong_ms if span.to_ms == highest_ms else min(wrong_ms, span.to_ms)) - span.error_ms
            for span in self.spans
            if span.from_ms <= wrong_ms
        )
        true_ms = max(reached_ms, default=_first_true_ms(self.spans))
        if wrong_ms >= self.from_ms:
            # The group's time stood still for any write after the correction. A trusted time that lags cannot rule one out.
            is_lagging = self.written_ms < true_ms - CLOCK_STEP_BACK_MS_MAX
            true_ms = self.to_ms if is_lagging else max(true_ms, self.written_ms)
        return self._bounded(true_ms)

    def shown_at_ms(self, wrong_ms: int) -> int:
        """Return the latest true time at which the clock can have shown `wrong_ms`.

        Without a record of that, this is the time of the rewind. A delay then begins anew, so that it cannot end early.
        """
        near = [span for span in self.spans if span.from_ms - _SPAN_SLACK_MS <= wrong_ms <= span.to_ms + _SPAN_SLACK_MS]
        if not near:
            return self.to_ms
        return self._bounded(max((wrong_ms - span.error_ms for span in near if span.from_ms <= wrong_ms), default=_first_true_ms(near)))

    def _bounded(self, true_ms: int) -> int:
        return min(max(true_ms, self.leap_ms), self.to_ms)


def _first_true_ms(spans: Sequence[WrongSpan]) -> int:
    """Return the true time at which the clock showed the lowest time of these spans."""
    lowest = min(spans, key=lambda span: span.from_ms)
    return lowest.from_ms - lowest.error_ms
