"""Proposes the steps that cancel, discard or redrive children together with their parent.

Each group has at most one step in flight, however many parents were cancelled, so other commands never wait behind more than one.
"""

from __future__ import annotations

import asyncio
from typing import Final

from wheelsched.cluster.replication import MultiRaft
from wheelsched.cluster.replication.inflight_proposals import InflightProposals
from wheelsched.core.clock import Clock
from wheelsched.core.limits import CHILDREN_CANCELLED_AT_ONCE
from wheelsched.model import keys
from wheelsched.model.commands import CancelChildren
from wheelsched.model.fan_out import cancellations_prefix
from wheelsched.runtime.pacer import WRITE_PATIENCE_S, paced_writes
from wheelsched.runtime.wakeup import InterruptibleSleep
from wheelsched.store import Store

_IDLE_MS: Final = 1_000


class ChildCancellationLoop:
    """The loop that works through the pending cancellations of children, in the groups that this node leads."""

    def __init__(self, store: Store, replicas: MultiRaft, clock: Clock) -> None:
        self._store = store
        self._clock = clock
        self._cursors: dict[int, bytes] = {}  # for each group that may have work, where its next step begins
        self._lock = asyncio.Lock()
        self._wakeup = InterruptibleSleep(clock)
        self._inflight: InflightProposals[None] = InflightProposals(replicas, on_late=self._wakeup.wake)

    def begin(self, group: int) -> None:
        """Look for work in a group, because this node has begun to lead it or one of its parents was cancelled."""
        if group not in self._cursors and self._has_work(group):
            self._cursors[group] = b""
            self._wakeup.wake()

    def end(self, group: int) -> None:
        """Forget a group that this node no longer leads. Its next leader continues from the stored rows."""
        self._cursors.pop(group, None)
        self._inflight.forget(group)

    def _has_work(self, group: int) -> bool:
        prefix = cancellations_prefix(group)
        return bool(self._store.scan(keys.SCHEDULES, prefix, keys.prefix_end(prefix), 1))

    async def run_once(self, *, patience_s: float | None = None) -> bool:
        """Propose one step in each group that has work, and wait up to `patience_s`. Return whether any step was applied."""
        if not self._cursors:
            return False
        async with self._lock:
            for group in [group for group in self._cursors if group not in self._inflight]:
                async with paced_writes():
                    if group in self._cursors and self._has_work(group):
                        self._inflight.propose(group, [CancelChildren(self._cursors[group], CHILDREN_CANCELLED_AT_ONCE)], None)
                        await self._inflight.wait(patience_s)
                    else:
                        self._cursors.pop(group, None)
            await self._inflight.wait(patience_s)
            applied = {
                group: replies[0].cursor for group, _, replies in self._inflight.take_completed() if not isinstance(replies, Exception)
            }
            self._cursors.update(applied)
            return bool(applied)

    async def run(self) -> None:
        while True:
            if not await self.run_once(patience_s=WRITE_PATIENCE_S):
                await self._wakeup.wait_until(self._clock.mono_ms() + _IDLE_MS)
