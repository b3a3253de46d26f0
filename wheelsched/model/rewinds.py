"""The stored form of a rewind, which sets a group's time back after a clock was ahead. Since format 8.

`engine/rewind/` has the rules, and `services/rewinds.py` decides when to begin one and proposes its steps.
"""

from __future__ import annotations

from typing import Final

import msgspec

from wheelsched.core.limits import CLOCK_STEP_BACK_MS_MAX

# The stages of a rewind, in order. Schedules come first, because they are silent until then.
SCHEDULES, JOBS, OTHER_ROWS = range(3)
# A schedule's run that started at least this early runs again at its true time.
RUN_AGAIN_IF_EARLY_MS: Final = 86_400_000
REWINDS_REMEMBERED: Final = 8


class Rewinding(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A rewind that has set its group's time back, and has rows left to correct."""

    from_ms: int  # the group's time before
    to_ms: int  # the group's time after
    leap_ms: int  # the true time at which the clock went wrong, or `to_ms` if that is unknown
    watermark_ms: int  # the watermark before; jobs up to it may have started
    order: int  # the creation order of the newest job before
    stage: int = SCHEDULES
    cursor: bytes = b""  # the last key that this stage has dealt with, without the group, which a restore may change

    def true_ms(self, wrong_ms: int) -> int:
        """Return the true time at which the wrong clock showed `wrong_ms`. This keeps the order of any two times."""
        return min(max(wrong_ms - self.from_ms + self.to_ms, self.leap_ms), self.to_ms)

    def error_ms(self, wrong_ms: int) -> int:
        """Return how far to move back a delay that counts from `wrong_ms`.

        If the clock has leapt again since then, the true time is unknown. The delay then begins anew, so that it cannot end early.
        """
        has_leapt_again = wrong_ms - self.from_ms + self.to_ms < self.leap_ms - CLOCK_STEP_BACK_MS_MAX
        return wrong_ms - (self.to_ms if has_leapt_again else self.true_ms(wrong_ms))
