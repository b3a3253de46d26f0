"""A virtual clock is moved: all that is due on the way happens at its own instant, and has happened when the call returns."""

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

CLOCK_KEY: Final = b"C"  # raft_meta: last instant of a virtual clock
# Steps of a virtual clock without getting anywhere mean a bug, not a busy year.
STANDSTILL_STEPS_MAX: Final = 100_000


class TimedWork(NamedTuple):
    """Work beside the dispatcher's that is due by the node's clock. `turn()` does what it is time for, wherever the clock stops: at
    its goal, and at the instants before it that any `stops(to_ms)` names."""

    run_once: Callable[[], Awaitable[None]]
    stops: Callable[[int], Iterable[int]] = lambda _to_ms: ()


class VirtualTimeDriver:
    def __init__(self, clock: Clock, store: Store, dispatcher: Dispatcher, timed: Sequence[TimedWork]) -> None:
        self._clock = clock
        self._store = store
        self._dispatcher = dispatcher
        self._timed = timed
        self._advancing = asyncio.Lock()
        self.is_settled = not isinstance(clock, VirtualClock)  # what came due while the node was down is decided

    async def advance(self, to_ms: int) -> int:
        """Fire everything on the way, each at its instant; return the new now. Raises `NotFound` with a real clock."""
        clock = self._clock
        if not isinstance(clock, VirtualClock):
            raise NotFound("this node uses the real clock; start it with --clock virtual to control time")
        async with self._advancing:
            for at_ms in sorted({to_ms}.union(*(work.stops(to_ms) for work in self._timed))):
                await self._go_to(clock, at_ms)
            self._store.write({keys.RAFT_META: {CLOCK_KEY: clock.wall_ms().to_bytes(8, "big")}})
            await self._store.sync()
            return clock.wall_ms()

    async def settle(self) -> None:
        """On a virtual clock: let everything happen that is due at this very instant."""
        clock = self._clock
        assert isinstance(clock, VirtualClock)
        async with self._advancing:
            await self._go_to(clock, clock.wall_ms())

    async def _go_to(self, clock: VirtualClock, to_ms: int) -> None:
        """Each event on the way at its own instant."""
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
