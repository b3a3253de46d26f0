"""Measures tenants' usage across the cluster. Leaders count jobs and bytes, and the node that admits new jobs counts the create rate."""

from __future__ import annotations

import asyncio
import math
from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.model.states import Status
from wheelsched.runtime.pacer import paced
from wheelsched.scheduler.ready.queue_registry import QueueRegistry
from wheelsched.scheduler.ready.queues import PRIORITY_COUNT

_RECENT_S: Final = 60
_UNFINISHED_CELLS: Final = Status.SUCCEEDED * PRIORITY_COUNT


class TenantJobUsage(NamedTuple):
    """A tenant's running jobs, unfinished jobs, and stored bytes of its replicated blobs and of all jobs that have not been purged."""

    running: int = 0
    pending: int = 0
    stored_bytes: int = 0


STOCKS: Final[Rpc[list[TenantJobUsage]]] = Rpc("tenant_stocks", tuple[list[str]], list[TenantJobUsage], is_safe=True)
CREATE_RATES: Final[Rpc[list[float]]] = Rpc("create_rates", tuple[list[str]], list[float], is_safe=True)


class TenantUsageTracker:
    """Counts this node's share of each tenant's usage, and sums the shares of all nodes on request."""

    def __init__(self, queues: QueueRegistry, leaders: LeaderRouter, blob_bytes: Callable[[str], int]) -> None:
        self._blob_bytes = blob_bytes
        self._queues = queues
        self._leaders = leaders
        self._loop = asyncio.get_running_loop()
        self._second = 0
        self._created: Counter[str] = Counter()  # by tenant, in that second
        self._created_before: Counter[str] = Counter()
        self._recent: deque[tuple[int, Counter[str]]] = deque(maxlen=_RECENT_S)  # earlier values of `_second` and `_created`
        self._rejections: dict[str, tuple[float, str]] = {}  # by tenant: when a quota last rejected jobs, and which
        leaders.serve(STOCKS, self.stocks_here)
        leaders.serve(CREATE_RATES, self._rates_here)

    async def stocks(self, tenants: Sequence[str]) -> list[TenantJobUsage]:
        """Return the cluster-wide job totals of each tenant. Raise `Unavailable` if any group has no leader."""
        found = await self._leaders.ask_all(STOCKS, lambda _: (tenants,))
        return [TenantJobUsage(*map(sum, zip(*parts, strict=True))) for parts in zip(*found, strict=True)]

    async def stocks_here(self, tenants: Sequence[str]) -> list[TenantJobUsage]:
        stocks = []
        async for tenant in paced(tenants):
            running, pending, stored_bytes = 0, 0, self._blob_bytes(tenant)
            async for queue in paced(list(self._queues.of_tenant(tenant)), tenant):
                running += queue.running
                pending += sum(queue.cells[:_UNFINISHED_CELLS])
                stored_bytes += queue.stored_bytes
            stocks.append(TenantJobUsage(running, pending, stored_bytes))
        return stocks

    def note_creates(self, tenant: str, count: int) -> None:
        self._move_on()
        self._created[tenant] += count

    async def created_in_last_minute(self) -> Counter[str]:
        """Return how many jobs each tenant has created through this node."""
        self._move_on()
        total = self._created.copy()
        async for counts in paced([counts for second, counts in self._recent if second > self._second - _RECENT_S]):
            total.update(counts)
        return total

    def note_rejection(self, tenant: str, quota: str) -> None:
        self._rejections[tenant] = self._loop.time(), quota

    def forget_rejection(self, tenant: str) -> None:
        self._rejections.pop(tenant, None)

    def rejected_by(self, tenant: str) -> str:
        """Return the quota that has rejected the tenant's jobs on this node in the last minute, or an empty string."""
        at_s, quota = self._rejections.get(tenant, (0.0, ""))
        return quota if self._loop.time() - at_s < _RECENT_S else ""

    async def create_rates(self, tenants: Sequence[str]) -> list[int]:
        """Return how many jobs each tenant created in the last second, summed over the nodes that respond."""
        found = await self._leaders.ask_everyone(CREATE_RATES, tenants)
        return [math.ceil(sum(parts)) for parts in zip(*found.values(), strict=True)]

    async def _rates_here(self, tenants: Sequence[str]) -> list[float]:
        """Estimate how many jobs each tenant created through this node in the last second.

        Jobs are counted per whole second, so this adds the current second's count to a proportional part of the previous second's.
        """
        missing = 1 - self._move_on()
        return [self._created[tenant] + self._created_before[tenant] * missing for tenant in tenants]

    def _move_on(self) -> float:
        """Rotate the counters if a new second has begun, and return the elapsed fraction of it. This always uses real time."""
        now_s = self._loop.time()
        if (second := int(now_s)) != self._second:
            self._recent.append((self._second, self._created))
            self._created_before = self._created if second == self._second + 1 else Counter()
            self._second, self._created = second, Counter()
        return now_s - second
