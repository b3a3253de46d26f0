"""Whose call is next where a node has more to do than at once: tenants take turns, by weight and by what their calls cost.

The loop does one thing at a time. Without turns, a tenant that sends batches over a hundred connections has a hundred of them under way,
and the one job of somebody else waits behind all. So only so many items are under way in a node at a time. What comes beyond that waits,
and deficit round robin over the tenants (Shreedhar and Varghese, 1995) says whose call is next. While there is room nobody waits, and it
costs an addition.

**Probes, heartbeats and completions never wait behind other work.** A late probe gets the node killed, and a late heartbeat or completion
makes a job run twice. Three things keep the rule, and `tests/integration/http/test_urgent_requests.py` checks them for every route:

1. Each `RequestLane` has its own `FairQueue`. Outside `RequestLane.WORK` a small request takes no turn,
   and a batch waits only for batches of its own kind.
2. Turns ration the event loop, so a request that only waits gives its turn up: at once if it waits for a group to elect a leader, and
   after `HOLD_S_MAX` whatever it waits for.
3. A node that is at `http.connections_max` still answers requests outside `RequestLane.WORK` (`connection.py`).
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from enum import IntEnum
from functools import cached_property
from itertools import takewhile
from typing import Final

from wheelsched.cluster.routing.router import ON_WAIT_FOR_LEADER

# Enough that an fsync is shared by many jobs: half as many cost a tenth of the throughput, a quarter up to half.
ITEMS_MAX: Final = 1_000
# A tenant that has been the only caller for so long may have twice as many: entries are full then, which is an eighth more throughput.
ALONE_AFTER_S: Final = 1.0
# Items that a tenant of weight 1 may have done in its turn.
QUANTUM: Final = 100
# A heartbeat or completion request with at most this many items takes no turn.
URGENT_ITEMS_MAX: Final = 10
# A full batch needs a few hundredths of this. A request that takes longer is waiting for something other than the loop.
HOLD_S_MAX: Final = 2.0

_Waiting = tuple[int, asyncio.Future[None]]


class RequestLane(IntEnum):
    """The requests among which a route takes turns."""

    WORK = 0
    PROBES = 1
    HEARTBEATS = 2
    COMPLETIONS = 3


class FairQueueSlot:
    """A request's share of the loop. It ends with its `with` block, or earlier if the request only waits."""

    __slots__ = ("_queue", "began_s", "size")

    def __init__(self, queue: FairQueue, size: int, began_s: float) -> None:
        self._queue, self.size, self.began_s = queue, size, began_s

    def __enter__(self) -> None:
        ON_WAIT_FOR_LEADER.set(self.end)

    def __exit__(self, *_: object) -> None:
        self.end()
        ON_WAIT_FOR_LEADER.set(None)

    def end(self) -> None:
        self._queue.end(self)


class FairQueue:
    """`weight(tenant)`: its part of what the node does while others wait, too. A request of at most `free_items_max` items never waits."""

    def __init__(
        self,
        weight: Callable[[str], int],
        *,
        items_max: int = ITEMS_MAX,
        free_items_max: int = 0,
        on_waited_s: Callable[[float], None] = lambda _: None,
    ) -> None:
        self._free_items_max = free_items_max
        self._held: dict[FairQueueSlot, None] = {}  # oldest first
        self._overdue_timer: asyncio.TimerHandle | None = None  # only set while requests wait
        self._weight = weight
        self._on_waited_s = on_waited_s
        self._items_max = items_max
        self._in_flight = 0
        self._last_tenant, self._alone_from_s = "", 0.0
        # In the order of their turns, which the first one has. A tenant is here while a call of it waits.
        self._waiting: dict[str, deque[_Waiting]] = {}
        self._credit: dict[str, int] = {}  # items that may be done before the next tenant's turn

    @cached_property
    def _loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()  # a system call before Python 3.12

    def try_take(self, tenant: str, size: int) -> FairQueueSlot | None:
        """Return a turn for `size` items, or None if the request would have to wait for it."""
        if size <= self._free_items_max:
            return FairQueueSlot(self, 0, 0.0)
        return self._hold(size) if self.enter(tenant, size) else None

    async def take(self, tenant: str, size: int) -> FairQueueSlot:
        """Wait for a turn for `size` items."""
        slot = self.try_take(tenant, size)
        if slot is None:
            await self.wait(tenant, size)
            slot = self._hold(size)
        return slot

    def end(self, slot: FairQueueSlot) -> None:
        """End a turn, unless it has ended already."""
        if slot in self._held:
            del self._held[slot]
            self.leave(slot.size)

    def _hold(self, size: int) -> FairQueueSlot:
        slot = FairQueueSlot(self, size, self._loop.time())
        self._held[slot] = None
        return slot

    def _end_overdue(self) -> None:
        """End the turns that have lasted `HOLD_S_MAX`, and look again for as long as requests wait."""
        latest_s = self._loop.time() - HOLD_S_MAX
        for slot in [*takewhile(lambda held: held.began_s <= latest_s, self._held)]:
            self.end(slot)
        self._overdue_timer = self._loop.call_later(HOLD_S_MAX / 8, self._end_overdue) if self._waiting else None

    def enter(self, tenant: str, size: int) -> bool:
        """Begin a call of `size` items; False where it has to `wait` first. Each call that began is to `leave`."""
        if tenant != self._last_tenant:
            self._last_tenant, self._alone_from_s = tenant, self._loop.time() + ALONE_AFTER_S
        if self._waiting or not self._has_capacity(size):
            return False
        self._in_flight += size
        return True

    async def pass_through(self, tenant: str, size: int) -> None:
        """Return in the call's turn, without holding it: for one that may go on to wait."""
        if not self.enter(tenant, size):
            await self.wait(tenant, size)
        self.leave(size)

    def leave(self, size: int) -> None:
        self._in_flight -= size
        if self._waiting:
            self._admit_waiting()

    @property
    def waiting_count(self) -> int:
        return sum(map(len, self._waiting.values()))

    def _has_capacity(self, size: int) -> bool:
        """One that is larger than all that may be under way goes when it is alone."""
        total = self._in_flight + size
        if not self._in_flight or total <= self._items_max:
            return True
        return total <= 2 * self._items_max and len(self._waiting) < 2 and self._loop.time() >= self._alone_from_s

    async def wait(self, tenant: str, size: int) -> None:
        """Return when it is the call's turn, and it has begun."""
        slot: asyncio.Future[None] = self._loop.create_future()
        if tenant not in self._waiting:
            self._waiting[tenant] = deque()
            self._credit[tenant] = 0
        self._waiting[tenant].append((size, slot))
        since_s = time.monotonic()
        if self._overdue_timer is None:
            self._end_overdue()
        try:
            await slot
            self._on_waited_s(time.monotonic() - since_s)
        except asyncio.CancelledError:
            if slot.done() and not slot.cancelled():
                self._in_flight -= size  # it was let in, and is gone
            self._admit_waiting()
            raise

    def _admit_waiting(self) -> None:
        """Let in whose turn it is, while there is room."""
        while self._waiting:
            tenant = next(iter(self._waiting))
            requests = self._waiting[tenant]
            while requests and requests[0][1].cancelled():
                requests.popleft()
            if not requests:
                del self._waiting[tenant], self._credit[tenant]
                continue
            size, slot = requests[0]
            if size > self._credit[tenant]:
                # Its turn is over. It comes again with more, until even its largest call has had enough.
                self._waiting[tenant] = self._waiting.pop(tenant)
                self._credit[tenant] += QUANTUM * self._weight(tenant)
                continue
            if not self._has_capacity(size):
                return
            requests.popleft()
            self._credit[tenant] -= size
            self._in_flight += size
            slot.set_result(None)
