"""Reads spilled jobs back from disk.

A ready queue holds a bounded number of records. Once it is full it *spills*: later jobs stay on disk only, until it runs low.
"""

from __future__ import annotations

import asyncio

from wheelsched.model.rows import CALLBACK_INDEX_BASE
from wheelsched.scheduler.claims import Claims
from wheelsched.scheduler.firing import FireLoop
from wheelsched.scheduler.key_limits import LargeKeys
from wheelsched.scheduler.leases import Lease
from wheelsched.scheduler.loader import TimerLoader
from wheelsched.scheduler.queue_registry import QueueRegistry
from wheelsched.scheduler.queues import QueueState
from wheelsched.scheduler.suspended_leases import SuspendedLeases

# One refill reads this many index rows and their states, which takes about 4 ms.
REFILL_ROWS = 512
REFILL_INTERVAL_S = 0.02


class Refiller:
    def __init__(
        self,
        queues: QueueRegistry,
        loader: TimerLoader,
        large_keys: LargeKeys,
        claims: Claims,
        firing: FireLoop,
        suspended: SuspendedLeases[Lease],
    ) -> None:
        self._queues = queues
        self._loader = loader
        self._large_keys = large_keys
        self._claims = claims
        self._firing = firing
        self._suspended = suspended

    async def run(self) -> None:
        """Read spilled jobs again before their ready queue runs dry, a slice a turn."""
        while True:
            self._suspended.tick()  # this loop wakes often enough, and a timer of its own would cost an idle node CPU
            if not await self.run_once():
                await asyncio.sleep(REFILL_INTERVAL_S)

    async def run_once(self) -> bool:
        """A slice for each ready queue that runs low; False where none does."""
        busy = False
        if (sorted_queue := self._large_keys.sort_slice()) is not None:
            unpark_keys(self._large_keys, self._claims)
            self._claims.serve(sorted_queue)
            busy = True
            await self._firing.yield_to_due_jobs()
            await asyncio.sleep(0)
        for queue in self._queues.spilled():
            for lane, ready_index, _ in list(queue.spilled()):
                if (
                    ready_index >= CALLBACK_INDEX_BASE or len(queue.ready_queue(lane, ready_index)) > 2 * REFILL_ROWS
                ):  # else workers would run dry
                    await self._firing.yield_to_due_jobs()
                self._refill_slice(queue, lane, ready_index)
                busy = True
                await asyncio.sleep(0)
        return busy

    def _refill_slice(self, queue: QueueState, lane: int, ready_index: int) -> None:
        mark = queue.ready_queue(lane, ready_index).spilled_from
        if mark is None:
            return  # read by the other caller meanwhile
        records, reached = self._loader.refill(queue, lane, ready_index, mark, REFILL_ROWS)
        queue.note_refill(lane, ready_index, reached, records)
        unpark_keys(self._large_keys, self._claims)
        self._claims.serve(queue)


def unpark_keys(large_keys: LargeKeys, claims: Claims) -> None:
    """Unpark jobs of the job keys that have changed, and serve their queues at the end of this loop iteration."""
    for queue in large_keys.unpark_changed():
        claims.serve_soon(queue)
