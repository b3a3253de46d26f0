"""Decides what time it is for deleting things by age. Everything that expires asks this clock.

A deletion cannot be undone and is never urgent, so it does not follow a large step of the wall clock until that step has lasted.
"""

from __future__ import annotations

from typing import Final

import structlog

from wheelsched.core.clock import Clock

STEP_MS_MAX: Final = 600_000  # Smaller steps are followed at once.
DOUBT_MS: Final = 3_600_000  # This gives NTP or an operator time to undo a step.

log = structlog.get_logger()


class ExpiryClock:
    """The wall time, or for `DOUBT_MS` after a large step, the earlier of that and what it would have been without the step.

    A step shows as a change of the *offset*, which is the wall time minus the monotonic time. Sleep does not change that.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._trusted_offset_ms = self._offset_ms = clock.wall_ms() - clock.mono_ms()
        self._stepped_at_mono_ms = 0

    def continue_from(self, stored_ms: int) -> None:
        """Treat the time since the latest one in the stored data as a step, because a long downtime looks like a clock that is ahead."""
        self._trusted_offset_ms = self._offset_ms = min(stored_ms - self._clock.mono_ms(), self._offset_ms)
        self.now_ms()

    def now_ms(self, *, is_disk_low: bool = False) -> int:
        """Return the time by which to judge ages. If deleting frees a disk that is nearly full, that is the wall time."""
        wall_ms, mono_ms = self._clock.wall_ms(), self._clock.mono_ms()
        earlier_offset_ms, self._offset_ms = self._offset_ms, wall_ms - mono_ms
        if abs(self._offset_ms - earlier_offset_ms) > STEP_MS_MAX:
            self._stepped_at_mono_ms = mono_ms
            if (ahead_ms := self._offset_ms - self._trusted_offset_ms) > STEP_MS_MAX:
                log.info("expiry_postponed", clock_ahead_s=ahead_ms // 1_000, for_s=DOUBT_MS // 1_000)
        if abs(self._offset_ms - self._trusted_offset_ms) <= STEP_MS_MAX or mono_ms - self._stepped_at_mono_ms >= DOUBT_MS:
            self._trusted_offset_ms = self._offset_ms
        return wall_ms if is_disk_low else min(wall_ms, mono_ms + self._trusted_offset_ms)
