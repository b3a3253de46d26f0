"""Decides when a job key under `rate_per_key_per_s` may start its next job, and wakes the key's parked jobs at that time."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable
from itertools import count
from typing import Final

from wheelsched.core.clock import Clock
from wheelsched.model.job_keys import JobKeySummary
from wheelsched.runtime.wakeup import InterruptibleSleep
from wheelsched.scheduler.parking.concurrency_caps import JobConcurrencyLimit

# Waking a key reads its index, so this many take a few milliseconds.
_WOKEN_AT_ONCE: Final = 64
# A start that lies further in the future was recorded by a wrong clock. Honouring it could block its key for years.
_CLOCK_SKEW_MAX_MS: Final = 60_000


class JobKeyRateTimers:
    """Holds one timer for each job key whose jobs wait for its rate. `unpark(cap)` is called when the key may start another job."""

    def __init__(self, clock: Clock, unpark: Callable[[JobConcurrencyLimit], None]) -> None:
        self._clock = clock
        self._unpark = unpark
        self._timers: list[tuple[int, int, JobConcurrencyLimit]] = []  # a heap of (wall time, tie-breaker, cap)
        self._wake_at_ms: dict[JobConcurrencyLimit, int] = {}  # a timer with another time is outdated
        self._numbers = count()
        self._has_timers = asyncio.Event()
        self._sleep = InterruptibleSleep(clock)

    def next_start_ms(self, row: JobKeySummary, interval_ms: int) -> int | None:
        """Return when the key with this row may start its next job, or None if it may now."""
        if row.last_start is None:
            return None
        started_at_ms = row.last_start[1]
        is_too_soon = -_CLOCK_SKEW_MAX_MS <= self._clock.wall_ms() - started_at_ms < interval_ms
        return started_at_ms + interval_ms if is_too_soon else None

    def wake_at(self, cap: JobConcurrencyLimit, at_ms: int) -> None:
        """Set a key's timer, in place of any earlier one."""
        if self._wake_at_ms.get(cap) != at_ms:
            self._wake_at_ms[cap] = at_ms
            heapq.heappush(self._timers, (at_ms, next(self._numbers), cap))
            if self._timers[0][2] is cap:
                self._has_timers.set()
                self._sleep.wake()

    def next_wake_ms(self) -> int | None:
        return self._timers[0][0] if self._timers else None

    async def run(self) -> None:
        while True:
            await self._has_timers.wait()
            self.run_once()
            if (next_ms := self.next_wake_ms()) is None:
                self._has_timers.clear()
            else:
                await self._sleep.wait_until(self._clock.mono_ms() + next_ms - self._clock.wall_ms())
                await asyncio.sleep(0)  # a wait that was woken in advance does not yield

    def run_once(self) -> bool:
        """Wake one batch of the keys whose time has come. Return whether more may be due."""
        timers, now_ms = self._timers, self._clock.wall_ms()
        for _ in range(_WOKEN_AT_ONCE):
            if not timers or timers[0][0] > now_ms:
                return False
            at_ms, _, cap = heapq.heappop(timers)
            if self._wake_at_ms.get(cap) == at_ms:
                del self._wake_at_ms[cap]
                self._unpark(cap)
        return True
