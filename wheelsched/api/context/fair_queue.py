"""Fair queueing of requests between tenants, by tenant weight and request size.

All requests share one event loop. Without a limit, a tenant that sends batches over a hundred connections would put another tenant's
single job behind all of them. So a node processes only a limited number of items at once. Further requests wait, and deficit round robin
over the tenants (Shreedhar and Varghese, 1995) picks the next one. Below the limit, nothing waits and admission is just a counter.

Admitted work is applied in order of arrival, so whatever exceeds the node's speed waits in front of every tenant's next log entry. While
the node is *saturated* in that way, the tenant with the most in flight for its weight is held back here, where it delays nobody else.

**Probes, heartbeats and completions never wait behind other work.** A late probe gets the node killed, and a late heartbeat or
completion makes a job run twice. Three measures ensure this, and `tests/integration/http/test_urgent_requests.py` checks them for every
route:

1. Each `RequestCategory` has its own `FairRequestQueue`. Outside `RequestCategory.WORK`, a small request needs no slot, and a
   batch waits only for batches of its own kind.
2. Slots ration the event loop, so a request that is only waiting gives up its slot: at once if it waits for a leader election, and
   otherwise after `HOLD_S_MAX`.
3. A node that is at `http.connections_max` still serves requests outside `RequestCategory.WORK` (`connection.py`).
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

# The most items in flight. It must be high enough for many jobs to share an fsync: halving it costs a tenth of the throughput, and a
# quarter of it costs up to half.
ITEMS_MAX: Final = 1_000
# A tenant that has been the only caller for this long may have twice as many items in flight. That fills the log entries, and raises
# throughput by an eighth.
ALONE_AFTER_S: Final = 1.0
# A saturated node holds back a tenant only from this many items in flight. That makes the log entries smaller, which costs the tenant up
# to a third of its throughput.
SATURATED_ITEMS: Final = 100
# The number of items that a tenant of weight 1 is credited in each round.
QUANTUM: Final = 100
# Receiving, replicating and storing this many bytes costs about as much as one small job.
BYTES_PER_ITEM: Final = 2_048
# A heartbeat or completion request with at most this many items needs no slot.
URGENT_ITEMS_MAX: Final = 10
# The longest that a slot is held while others wait. A full batch needs a few per cent of this, so a slower request must be waiting for
# something other than the event loop.
HOLD_S_MAX: Final = 2.0

_Waiting = tuple[int, asyncio.Future[None]]


class RequestCategory(IntEnum):
    """A category of requests: ordinary work, health probes, heartbeats or completions.

    Each category has its own fair queue, so that its requests never wait behind those of another.
    """

    WORK = 0
    PROBES = 1
    HEARTBEATS = 2
    COMPLETIONS = 3


class FairQueueSlot:
    """The capacity that one admitted request occupies in a fair queue.

    The slot is released at the end of its `with` block. It is released earlier if the request has to wait for a leader, or has held the
    slot for `HOLD_S_MAX` while others wait.
    """

    __slots__ = ("_queue", "began_s", "size", "tenant")

    def __init__(self, queue: FairRequestQueue, tenant: str, size: int, began_s: float) -> None:
        self._queue, self.tenant, self.size, self.began_s = queue, tenant, size, began_s

    def __enter__(self) -> None:
        ON_WAIT_FOR_LEADER.set(self.end)

    def __exit__(self, *_: object) -> None:
        self.end()
        ON_WAIT_FOR_LEADER.set(None)

    def end(self) -> None:
        self._queue.end(self)


class FairRequestQueue:
    """Limits how much work is handled at once, and admits waiting requests by deficit round robin over tenants.

    Work is measured in items, such as the jobs of a batch request. A large body counts as one item for each `BYTES_PER_ITEM`.

    Args:
        weight: Returns a tenant's relative share of the capacity while tenants compete.
        items_max: The most items in flight.
        free_items_max: Requests with at most this many items never wait.
        is_saturated: Returns whether `SATURATED_ITEMS` applies, because the node is receiving more work than it can apply.
        on_waited_s: Called with the time that a request spent waiting.
    """

    def __init__(
        self,
        weight: Callable[[str], int],
        *,
        items_max: int = ITEMS_MAX,
        free_items_max: int = 0,
        is_saturated: Callable[[], bool] = lambda: False,
        on_waited_s: Callable[[float], None] = lambda _: None,
    ) -> None:
        self._free_items_max = free_items_max
        self._held: dict[FairQueueSlot, None] = {}  # oldest first
        self._overdue_timer: asyncio.TimerHandle | None = None  # only set while requests wait
        self._weight = weight
        self._on_waited_s = on_waited_s
        self._items_max = items_max
        self._is_saturated = is_saturated
        self._in_flight = 0
        self._in_flight_of: dict[str, int] = {}  # by tenant
        self._last_tenant, self._alone_from_s = "", 0.0
        # The tenants that have waiting requests, in round-robin order. The first is being served.
        self._waiting: dict[str, deque[_Waiting]] = {}
        self._held_back: dict[str, deque[_Waiting]] = {}  # the tenants that wait for their own requests instead of a turn
        self._credit: dict[str, int] = {}  # items that each tenant may still start in this round

    @cached_property
    def _loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()

    def try_take(self, tenant: str, size: int) -> FairQueueSlot | None:
        """Return a slot for `size` items, or None if the request would have to wait."""
        if size <= self._free_items_max:
            return FairQueueSlot(self, tenant, 0, 0.0)
        return self._hold(tenant, size) if self.enter(tenant, size) else None

    async def take(self, tenant: str, size: int) -> FairQueueSlot:
        """Wait for a slot for `size` items, and return it."""
        slot = self.try_take(tenant, size)
        if slot is None:
            await self.wait(tenant, size)
            slot = self._hold(tenant, size)
        return slot

    def end(self, slot: FairQueueSlot) -> None:
        """Release a slot, unless it has been released already."""
        if slot in self._held:
            del self._held[slot]
            self.leave(slot.tenant, slot.size)

    def _hold(self, tenant: str, size: int) -> FairQueueSlot:
        slot = FairQueueSlot(self, tenant, size, self._loop.time())
        self._held[slot] = None
        return slot

    def _end_overdue(self) -> None:
        """Release the slots that have been held for `HOLD_S_MAX`. Repeat on a timer for as long as requests are waiting."""
        latest_s = self._loop.time() - HOLD_S_MAX
        for slot in [*takewhile(lambda held: held.began_s <= latest_s, self._held)]:
            self.end(slot)
        self._overdue_timer = self._loop.call_later(HOLD_S_MAX / 8, self._end_overdue) if self._waiting or self._held_back else None

    def enter(self, tenant: str, size: int) -> bool:
        """Try to admit a request of `size` items without waiting, and return whether it was admitted.

        After False, call `wait` to queue the request. However a request is admitted, it must call `leave` when it is done.
        """
        if tenant != self._last_tenant:
            self._last_tenant, self._alone_from_s = tenant, self._loop.time() + ALONE_AFTER_S
        if self._waiting or tenant in self._held_back or not self._has_capacity(size) or self._has_its_share(tenant):
            return False
        self._add(tenant, size)
        return True

    def _add(self, tenant: str, size: int) -> None:
        self._in_flight += size
        self._in_flight_of[tenant] = self._in_flight_of.get(tenant, 0) + size

    def _has_its_share(self, tenant: str) -> bool:
        """Return whether the node is saturated, and no other busy tenant has more in flight for its weight."""
        own = self._in_flight_of.get(tenant, 0)
        if own < SATURATED_ITEMS or not self._is_saturated():
            return False
        share = own / self._weight(tenant)
        return all(items <= URGENT_ITEMS_MAX or items / self._weight(other) <= share for other, items in self._in_flight_of.items())

    async def pass_through(self, tenant: str, size: int) -> None:
        """Wait for the tenant's turn in the queue, but keep no capacity afterwards.

        Use this for a request that may then wait for something else, such as a leader, and must not hold up other requests meanwhile.
        """
        if not self.enter(tenant, size):
            await self.wait(tenant, size)
        self.leave(tenant, size)

    def leave(self, tenant: str, size: int) -> None:
        """Release the capacity of an admitted request, and admit waiting requests that now fit."""
        self._in_flight -= size
        if left := self._in_flight_of.pop(tenant, 0) - size:
            self._in_flight_of[tenant] = left
        if tenant in self._held_back:
            self._waiting[tenant] = self._held_back.pop(tenant)
        if self._waiting:
            self._admit_waiting()

    @property
    def waiting_count(self) -> int:
        return sum(map(len, (*self._waiting.values(), *self._held_back.values())))

    def _has_capacity(self, size: int) -> bool:
        """Return whether `size` more items fit. A request that exceeds the whole limit fits when nothing else is in flight."""
        total = self._in_flight + size
        if not self._in_flight or total <= self._items_max:
            return True
        return total <= 2 * self._items_max and len(self._waiting) < 2 and self._loop.time() >= self._alone_from_s

    async def wait(self, tenant: str, size: int) -> None:
        """Queue a request of `size` items, and return once it has been admitted."""
        slot: asyncio.Future[None] = self._loop.create_future()
        self._credit.setdefault(tenant, 0)
        (self._held_back.get(tenant) or self._waiting.setdefault(tenant, deque())).append((size, slot))
        self._admit_waiting()
        since_s = time.monotonic()
        if self._overdue_timer is None:
            self._end_overdue()
        try:
            await slot
            self._on_waited_s(time.monotonic() - since_s)
        except asyncio.CancelledError:
            if slot.done() and not slot.cancelled():
                self.leave(tenant, size)  # the request was cancelled just after it was admitted
            self._admit_waiting()
            raise

    def _admit_waiting(self) -> None:
        """Admit waiting requests in round-robin order while there is capacity."""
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
                # Move the tenant to the back and add to its credit. Credit accumulates, so even its largest request is eventually admitted.
                self._waiting[tenant] = self._waiting.pop(tenant)
                self._credit[tenant] += QUANTUM * self._weight(tenant)
                continue
            if not self._has_capacity(size):
                return
            if len(self._waiting) == 1 and self._has_its_share(tenant):  # while several wait, their credit decides
                self._held_back[tenant] = self._waiting.pop(tenant)
                continue
            requests.popleft()
            self._credit[tenant] -= size
            self._add(tenant, size)
            slot.set_result(None)
