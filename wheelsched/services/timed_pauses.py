"""Resumes the queues that were paused with `for_s`. Every node knows these pauses, and the leader of the meta group ends them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final

from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.core.clock import Clock
from wheelsched.core.errors import WheelschedError
from wheelsched.model.commands import EndTimedPause
from wheelsched.model.effects import Effect, QueueChanged, QueueDropped
from wheelsched.model.keys import META_GROUP
from wheelsched.runtime.pacer import paced_writes
from wheelsched.runtime.wakeup import InterruptibleSleep
from wheelsched.scheduler.ready.queue_registry import QueueRegistry

_ENDED_AT_ONCE: Final = 500
# The least time between two passes. It also sets how soon a new leader, or a retry, ends an overdue pause.
_PASS_INTERVAL_S: Final = 0.02


class TimedPauseResumer:
    """Proposes `EndTimedPause` for each queue whose pause is over."""

    def __init__(self, queues: QueueRegistry, leaders: LeaderRouter, clock: Clock) -> None:
        self._queues = queues
        self._leaders = leaders
        self._clock = clock
        self._until_ms: dict[tuple[str, str], int] = {}  # by tenant and queue
        self._has_pauses = asyncio.Event()
        self._sleep = InterruptibleSleep(clock)

    def on_effects(self, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, QueueChanged | QueueDropped):
                self._refresh(effect.tenant, effect.queue)

    def _refresh(self, tenant: str, name: str) -> None:
        queue = self._queues.get(tenant, name)
        if queue is None or not queue.settings.paused_until_ms:
            self._until_ms.pop((tenant, name), None)
            return
        self._until_ms[tenant, name] = queue.settings.paused_until_ms
        self._has_pauses.set()
        self._sleep.wake()

    def stops(self, to_ms: int) -> Iterable[int]:
        """Return the times before `to_ms` at which a virtual clock must stop, so that a pause can end."""
        return [until_ms for until_ms in self._until_ms.values() if self._clock.wall_ms() < until_ms < to_ms]

    async def run(self) -> None:
        while True:
            await self._has_pauses.wait()
            await self.run_once()
            await asyncio.sleep(_PASS_INTERVAL_S)
            if self._until_ms:
                await self._sleep.wait_until(self._clock.mono_ms() + min(self._until_ms.values()) - self._clock.wall_ms())
            else:
                self._has_pauses.clear()

    async def run_once(self) -> None:
        """End the pauses that are over, if this node leads the meta group."""
        if self._leaders.leader_of(META_GROUP) != self._leaders.own_id:
            return
        now_ms = self._clock.wall_ms()
        over = iter([queue for queue, until_ms in self._until_ms.items() if until_ms <= now_ms])
        with suppress(WheelschedError):  # left to the next pass, or to the next leader
            while queues := list(islice(over, _ENDED_AT_ONCE)):
                async with paced_writes():
                    await self._leaders.propose([(META_GROUP, EndTimedPause(*queue)) for queue in queues])
