"""The beat: instants of the wall clock at which a busy node does the work that can wait, so that it shares log entries and fsyncs.

A log entry costs every replica as much as several commands. If timers fall due all the time, each job would get one entry to fire it, one
to claim it and one to complete it. On the beat, one entry per group does all that for every job of the period. All leaders use the same
instants, so their followers share fsyncs too. Clock skew only reduces that sharing.

Only timers and the completions of callbacks wait. A client's or a worker's request never does, because its sender may be waiting for the
response before it sends the next.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

from wheelsched.core.beat import beat_at_or_after
from wheelsched.core.clock import Clock

# A node is busy while timers fell due in all but `EMPTY_MAX` of the last `WINDOW` periods.
WINDOW, EMPTY_MAX = 12, 3
# If no timer is due on a beat, waiting work goes ahead this much later.
_SWEEP_WAIT_MS: Final = 3


class NodeBeat:
    """Decides whether this node is busy, and releases waiting work on each beat. A `period_ms` of 0 turns the beat off."""

    def __init__(self, clock: Clock, period_ms: int) -> None:
        self._clock = clock
        self.period_ms = period_ms
        self._precise_counts: deque[int | None] = deque([None] * WINDOW, WINDOW)  # by period; None if no timer at all was due
        self._period_index = 0
        self._busy_until_ms: int | None = None  # monotonic
        self._usual_count = 0
        self._released = asyncio.Event()
        self._fallback: asyncio.TimerHandle | None = None

    @property
    def is_active(self) -> bool:
        return self._busy_until_ms is not None and self._clock.mono_ms() < self._busy_until_ms

    def usual_precise_count(self) -> int:
        """Return how many precise jobs the beat has lately gathered in one period, or 0 if it is not active."""
        return self._usual_count if self.is_active else 0

    def sweep_time_ms(self, due_ms: int) -> int:
        """Return the wall time at which to sweep a timer that is due at `due_ms`."""
        return beat_at_or_after(due_ms, self.period_ms) if self.is_active else due_ms

    def on_swept(self, now_ms: int, precise_count: int) -> None:
        """Count a sweep that found due timers, and let the waiting work join the log entries that it causes."""
        if not self.period_ms:
            return
        counts, index = self._precise_counts, now_ms // self.period_ms
        if passed := abs(index - self._period_index):
            self._period_index = index
            counts.extend([None] * min(passed - 1, WINDOW))
            counts.append(0)
            is_busy = counts.count(None) <= EMPTY_MAX
            self._busy_until_ms = self._clock.mono_ms() + (EMPTY_MAX + 1) * self.period_ms if is_busy else None
            self._usual_count = sorted([count or 0 for count in counts])[WINDOW // 2] if is_busy else 0
        counts[-1] = (counts[-1] or 0) + precise_count
        self._release()

    async def wait(self) -> None:
        """Wait for the next beat if the node is busy. A step of the wall clock does not prolong the wait."""
        if not self.is_active:
            return
        if self._fallback is None:
            now_ms = self._clock.wall_ms()
            wait_ms = beat_at_or_after(now_ms, self.period_ms) - now_ms + _SWEEP_WAIT_MS
            self._fallback = asyncio.get_running_loop().call_later(wait_ms / 1000, self._release)
        await self._released.wait()

    def _release(self) -> None:
        if self._fallback is not None:
            self._fallback.cancel()
            self._fallback = None
            self._released.set()
            self._released.clear()
