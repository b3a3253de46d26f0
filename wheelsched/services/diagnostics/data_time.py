"""Notices that the stored data is ahead of the clock, because the clock is behind, or was ahead in a way that no node could verify.

Until the clock has caught up or the groups are rewound, their timestamps stand still, and their schedules are silent.
"""

from __future__ import annotations

from typing import Final

from wheelsched.cluster.replication import MultiRaft
from wheelsched.core.clock import Clock
from wheelsched.core.instants import format_instant
from wheelsched.core.limits import CLOCK_STEP_BACK_MS_MAX

DATA_AHEAD: Final = "data-ahead"


class DataTime:
    """The latest time that this node's replicas have recorded."""

    def __init__(self, replicas: MultiRaft, clock: Clock) -> None:
        self._replicas = replicas
        self._clock = clock

    def latest_ms(self) -> int:
        return max((replica.state.time_ms for replica in self._replicas.replicas.values()), default=0)

    def ahead_ms(self) -> int:
        """Return how far the data is ahead of the clock, or 0 if an ordinary correction of a clock explains that."""
        ahead_ms = self.latest_ms() - self._clock.wall_ms()
        return ahead_ms if ahead_ms > CLOCK_STEP_BACK_MS_MAX else 0

    def describe(self) -> str:
        """Return a sentence that names the effect and the remedies, or an empty string if the data is not ahead."""
        if not self.ahead_ms():
            return ""
        until = format_instant(self.latest_ms() // 1_000 * 1_000)
        remedy = "correct the clock if it is behind, or run `wheelsched cluster rewind` if it is right"
        return f"the data is dated {until}, and schedules may not run until then; {remedy}"
