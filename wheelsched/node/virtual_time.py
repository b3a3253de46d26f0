"""Advances a virtual clock, running everything that falls due on the way at its exact time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final, NamedTuple

from wheelsched.core.clock import Clock
from wheelsched.core.errors import NotFound
from wheelsched.core.invariants import invariant
from wheelsched.model import keys
from wheelsched.runtime.clock import VirtualClock
from wheelsched.scheduler.dispatcher import Dispatcher
from wheelsched.store import Store

CLOCK_KEY: Final = b"C"  # key in raft_meta that stores the virtual clock's last time
# This many steps in a row without the clock moving indicate a bug, not a heavy load.
STANDSTILL_STEPS_MAX: Final = 100_000


class VirtualClockTask(NamedTuple):
    """A periodic background task that must also run when a virtual clock is advanced.

    Timers and leases need no such task, because the scheduler's `Dispatcher` is driven separately.

    Args:
        run_once: Does whatever is due. It is called at the time to which the clock is advanced, and at every stop on the way.
        stops: Given that target time, returns the earlier times at which the clock must stop so that this task can run.
    """

    run_once: Callable[[], Awaitable[object]]
    stops: Callable[[int], Iterable[int]] = lambda _to_ms: ()


class VirtualTimeDriver:
    """Moves a node's virtual clock forward on request, and returns only when all work that fell due is done."""

    def __init__(self, clock: Clock, store: Store, dispatcher: Dispatcher, timed: Sequence[VirtualClockTask]) -> None:
        self._clock = clock
        self._store = store
        self._dispatcher = dispatcher
        self._timed = timed
        self._advancing = asyncio.Lock()
        self.is_settled = not isinstance(clock, VirtualClock)  # whether the work that fell due during downtime is done

    async def advance(self, to_ms: int) -> int:
        """Advance the clock to `to_ms` and return the new time. Raise `NotFound` if the node uses the real clock."""
        clock = self._clock
        if not isinstance(clock, VirtualClock):
            raise NotFound("this node uses the real clock; start it with --clock virtual to control time")
        async with self._advancing:
            for at_ms in sorted({to_ms}.union(*(work.stops(to_ms) for work in self._timed))):
                await self._go_to(clock, at_ms)
            await self._save(clock)
            return clock.wall_ms()

    async def _save(self, clock: VirtualClock) -> None:
        self._store.write({keys.RAFT_META: {CLOCK_KEY: clock.wall_ms().to_bytes(8, "big")}})
        await self._store.sync()

    async def settle(self) -> None:
        """Run everything that is due at the virtual clock's current time."""
        clock = self._clock
        assert isinstance(clock, VirtualClock)
        async with self._advancing:
            await self._go_to(clock, clock.wall_ms())
            await self._save(clock)  # `clock.start` may lie in the future

    async def _go_to(self, clock: VirtualClock, to_ms: int) -> None:
        """Advance the clock to `to_ms`, stopping to run the scheduler at each time at which it has work due.

        Afterwards, run each periodic background task (`VirtualClockTask`) once.
        """
        await self._dispatcher.run_once()
        steps = 0
        while (next_ms := self._dispatcher.next_event_ms()) is not None and next_ms <= to_ms:
            steps = 0 if next_ms > clock.wall_ms() else steps + 1
            invariant(steps < STANDSTILL_STEPS_MAX, "clock_moves", at_ms=next_ms)
            clock.advance_to(next_ms)
            await self._dispatcher.run_once()
        if to_ms > clock.wall_ms():
            clock.advance_to(to_ms)
            await self._dispatcher.run_once()
        self.is_settled = True
        for work in self._timed:
            await work.run_once()
