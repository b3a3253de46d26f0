"""Implementations of `Clock`: the system clock, a wrapper that ignores sudden forward leaps, and two clocks for tests."""

from __future__ import annotations

import asyncio
import heapq
import time
from contextlib import suppress
from itertools import count
from pathlib import Path

from wheelsched.core.clock import Clock

# CLOCK_BOOTTIME keeps counting during suspend, so a lease does not outlive a suspended machine. macOS lacks it, but its CLOCK_MONOTONIC
# counts suspend anyway. Windows has neither.
_MONO_CLOCK: int | None = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
_MS_NS = 1_000_000
# The event loop's timers follow CLOCK_MONOTONIC, which stops during suspend. Sleeping at most a second at a time limits how late a sleeper
# wakes after the machine resumes.
_SLICE_MS = 1_000


class RealClock:
    """The system's wall clock, and a monotonic clock that includes time spent suspended."""

    def wall_ms(self) -> int:
        return time.time_ns() // _MS_NS

    def mono_ms(self) -> int:
        if _MONO_CLOCK is None:
            return time.monotonic_ns() // _MS_NS
        return time.clock_gettime_ns(_MONO_CLOCK) // _MS_NS

    async def sleep_until(self, mono_ms: int) -> None:
        """Sleep until the monotonic clock reaches `mono_ms`. This never returns early, and on an idle loop at most about 1 ms late.

        A step of the wall clock does not affect the sleep. A caller that waits for a wall-clock time must check it after waking.
        """
        # uvloop may wake early, so check again and sleep for the remainder. It rounds a delay to whole milliseconds, so the remainder is
        # rounded up here. Otherwise this loop would spin through the last half millisecond.
        while (left_ms := mono_ms - self.mono_ms()) > 0:  # noqa: ASYNC110 - time passes, nobody signals it
            await asyncio.sleep(min(left_ms, _SLICE_MS) / 1e3)


class OffsetClock(RealClock):
    """The system clock, with an offset added to its wall time. Tests use it to step one node's clock without changing the machine's.

    The offset is a number of milliseconds in a file, which is reread up to ten times a second.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        self._offset_ms = 0
        self._next_read_ms = 0

    def wall_ms(self) -> int:
        mono_ms = self.mono_ms()
        if mono_ms >= self._next_read_ms:
            self._next_read_ms = mono_ms + 100
            with suppress(OSError, ValueError):  # keep the old offset if the file is missing or half written
                self._offset_ms = int(self._file.read_text())
        return super().wall_ms() + self._offset_ms


class JumpGuardedClock:
    """A clock that ignores a sudden forward leap of the wall time until other nodes confirm it.

    After a leap, its wall time continues at the pace of the monotonic clock until `believe` is called. Cluster nodes use it because a job
    that fires an hour early cannot be taken back. Backward steps, which fire nothing early, and NTP's gradual corrections apply at once.
    """

    LEAP_MS = 250

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._ahead_ms = clock.wall_ms() - clock.mono_ms()
        self.mono_ms, self.sleep_until = clock.mono_ms, clock.sleep_until

    def wall_ms(self) -> int:
        mono_ms = self._clock.mono_ms()
        ahead_ms = self._clock.wall_ms() - mono_ms
        if ahead_ms - self._ahead_ms <= self.LEAP_MS:
            self._ahead_ms = ahead_ms
        return mono_ms + self._ahead_ms

    @property
    def doubted_ms(self) -> int:
        """The size of the unconfirmed leap: how far the system's wall time is ahead of this clock. It is 0 if there is none."""
        doubted_ms = self._clock.wall_ms() - self.wall_ms()
        return doubted_ms if doubted_ms > self.LEAP_MS else 0

    def machine_wall_ms(self) -> int:
        """Return the system's wall time, including any unconfirmed leap."""
        return self._clock.wall_ms()

    def believe(self) -> None:
        """Accept the system's wall time from now on. Call this once other nodes have confirmed the leap."""
        self._ahead_ms = self._clock.wall_ms() - self._clock.mono_ms()

    def follow(self, ahead_ms: int) -> None:
        """Set this clock back to match the other nodes' clocks.

        `ahead_ms` is the other nodes' time minus this clock's time, so it must be negative.
        """
        assert ahead_ms < 0
        self._ahead_ms += ahead_ms


def machine_wall_ms(clock: Clock) -> int:
    """Return the system's wall time, including any forward leap that `clock` is still ignoring. This is the time to report to peers.

    A `JumpGuardedClock` ignores a leap until its peers report the new time too. Suppose that NTP steps every node's clock forward. If each
    node reported the time without the leap, none would ever see it confirmed.
    """
    return clock.machine_wall_ms() if isinstance(clock, JumpGuardedClock) else clock.wall_ms()


class VirtualClock:
    """A clock that moves only when told to, for tests and `wheelsched dev --clock virtual`.

    Wall time and monotonic time move together. Use it from one event loop only.
    """

    def __init__(self, start_ms: int) -> None:
        assert start_ms >= 0
        self._start_ms = start_ms
        self._now_ms = start_ms
        self._sleepers: list[tuple[int, int, asyncio.Future[None]]] = []
        self._numbers = count()

    def wall_ms(self) -> int:
        return self._now_ms

    def mono_ms(self) -> int:
        return self._now_ms - self._start_ms

    async def sleep_until(self, mono_ms: int) -> None:
        wall_ms = self._start_ms + mono_ms
        if wall_ms <= self._now_ms:
            return
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._sleepers, (wall_ms, next(self._numbers), woken))
        # A cancelled sleeper stays in the heap, and is skipped when it reaches the top because its future is done.
        await woken

    def advance_to(self, ms: int) -> None:
        """Move the clock to the wall time `ms`, and wake every task whose sleep ends by then. An `ms` in the past does not move it back.

        The tasks wake in the order of their wake times, and in the order in which they began to sleep if those are equal. They run when the
        caller next awaits, and all see the time `ms`. To let each see its own wake time, advance in steps, to each `next_wake_ms` in turn.

        Waking a task costs O(log n), where n is the number of sleeping tasks.
        """
        self._now_ms = max(self._now_ms, ms)
        while self._sleepers and self._sleepers[0][0] <= self._now_ms:
            woken = heapq.heappop(self._sleepers)[2]
            if not woken.done():
                woken.set_result(None)

    def advance(self, *, ms: int) -> None:
        """Move the clock forward by `ms` milliseconds."""
        self.advance_to(self._now_ms + ms)

    def next_wake_ms(self) -> int | None:
        """Return the wall time at which the next sleeper wakes, or None if nothing is sleeping."""
        while self._sleepers and self._sleepers[0][2].done():
            heapq.heappop(self._sleepers)
        return self._sleepers[0][0] if self._sleepers else None
