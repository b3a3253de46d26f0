"""Enforces tenants' quotas. For a tenant without any, a check is one dictionary lookup.

- `creates_per_s`: one token bucket on the meta group's leader. Each node keeps one RPC to it in flight and batches the requests that
  arrive meanwhile, so a request waits for a round trip but RPCs never pile up.
- `max_pending` and `max_stored_bytes`: a node that receives the tenant's creates fetches the totals from all leaders once a second.
- `max_due_per_minute`: each group counts for itself (`engine/quotas.py`), and every create command carries the group's share.
- `max_concurrency`: the dispatcher enforces it like a queue's limit (`scheduler/limits/queue_limits.py`).

A request is never rejected because another node is unreachable. This node's share of the rate and the last known totals apply instead.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.errors import QuotaExceeded, WheelschedError
from wheelsched.model.commands import Create, CreateInFanOut
from wheelsched.model.effects import Effect, TenantChanged
from wheelsched.model.keys import META_GROUP
from wheelsched.model.tenants import TenantRow
from wheelsched.scheduler.dispatcher import Dispatcher
from wheelsched.services.tenants.auth import AccessControl
from wheelsched.services.tenants.ttl_cache import TtlCache
from wheelsched.services.tenants.usage import TenantJobUsage, TenantUsageTracker

RPC_TIMEOUT_MS: Final = 100
# The wait for the bucket grows with the round trip to its node, up to twice the longest round trip that a cluster supports.
RPC_TIMEOUT_MS_MAX: Final = 700
COUNT_S: Final = 1.0  # how long a tenant's totals are cached
RETRY_AFTER_S: Final = 60  # used if the real wait cannot be predicted

TAKE_CREATES: Final[Rpc[list[float]]] = Rpc("take_creates", tuple[list[tuple[str, int]]], list[float], is_safe=True)


class _TokenBucket:
    """A token bucket that holds at most one second's worth of tokens. A negative level is a debt."""

    __slots__ = ("filled_at_s", "level")

    def __init__(self, rate: int, now_s: float) -> None:
        self.level = float(rate)
        self.filled_at_s = now_s

    def take(self, rate: int, count: int, now_s: float) -> float:
        """Take `count` tokens and return 0, or return the seconds to wait if the bucket is empty.

        The call succeeds for any `count` as long as one token is left. The level may then go negative, and later callers wait until the
        bucket has refilled.
        """
        self.level = min(float(rate), self.level + rate * (now_s - self.filled_at_s))
        self.filled_at_s = now_s
        if self.level < 1:
            return (1 - self.level) / rate
        self.level -= count
        return 0.0


class _RateLimitRequest:
    """A request to create `count` jobs that is waiting for the rate limiter on the meta group's leader.

    `wait_s` is the answer: 0 if the jobs are admitted, and otherwise the seconds to wait. It is None until the response arrives.
    """

    __slots__ = ("count", "tenant", "wait_s")

    def __init__(self, tenant: str, count: int) -> None:
        self.tenant = tenant
        self.count = count
        self.wait_s: float | None = None


class _CachedTotals:
    """A tenant's last known job totals. `asking` is the refresh in progress, if any, which started at `asked_at_s`."""

    __slots__ = ("asked_at_s", "asking", "totals")

    def __init__(self) -> None:
        self.asked_at_s = -COUNT_S
        self.asking: asyncio.Task[None] | None = None
        self.totals = TenantJobUsage()


class QuotaEnforcer:
    """Checks new jobs, schedules and stored data against their tenant's limits."""

    def __init__(self, leaders: LeaderRouter, access: AccessControl, dispatcher: Dispatcher, blob_bytes: Callable[[str], int]) -> None:
        self.usage = TenantUsageTracker(dispatcher.queues, leaders, blob_bytes)
        self._leaders = leaders
        self._access = access
        self._limits_of = access.settings_of
        self._dispatcher = dispatcher
        self._group_count = leaders.group_count
        self._buckets: dict[str, _TokenBucket] = {}
        # The local buckets of tenants that have just passed their other limits.
        self._recently_admitted: TtlCache[_TokenBucket | None] = TtlCache()
        self._counts: dict[str, _CachedTotals] = {}
        self._asked: list[_RateLimitRequest] = []
        self._asking = asyncio.Lock()
        self._rpc_timeout_ms = RPC_TIMEOUT_MS
        self._tasks: asyncio.TaskGroup | None = None
        leaders.serve(TAKE_CREATES, self._take_here)

    async def run(self) -> None:
        """Host the background tasks that refresh tenants' job totals, until cancelled.

        A refresh runs in this method's task group because it can outlive the request that starts it.
        """
        async with asyncio.TaskGroup() as self._tasks:
            try:
                await asyncio.Event().wait()
            finally:
                self._tasks = None

    # Following tenant settings. `AccessControl` must be updated first, because they are read from it.

    def on_effects(self, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, TenantChanged):
                self._on_changed(effect.tenant)

    def _on_changed(self, tenant: str) -> None:
        row = self._limits_of(tenant) or TenantRow()
        self._counts.pop(tenant, None)
        self.usage.forget_rejection(tenant)
        self._recently_admitted.clear()
        if row.creates_per_s <= 0:
            self._buckets.pop(tenant, None)
        for queue in self._dispatcher.queues.cap_tenant(tenant, row.max_concurrency):
            self._dispatcher.claims.serve(queue)

    async def forget_counts(self) -> None:
        """Drop all tenants' cached job totals. Call this after advancing a virtual clock, because the cache expires only in real time."""
        self._counts.clear()
        self._recently_admitted.clear()

    # New jobs.

    def has_limits(self, tenant: str) -> bool:
        """Return whether the tenant has a quota that `admit` enforces: `creates_per_s`, `max_pending` or `max_stored_bytes`."""
        row = self._limits_of(tenant)
        return row is not None and max(row.creates_per_s, row.max_pending, row.max_stored_bytes) >= 0

    async def admit(self, tenant: str, count: int) -> None:
        """Admit `count` new jobs of a tenant, or raise `QuotaExceeded` and admit none."""
        bucket = self._recently_admitted.get(tenant)
        if bucket is not None and bucket.level >= 1:
            bucket.level -= count
        elif (row := self._limits_of(tenant)) is not None:
            try:
                await self._check(tenant, row, count)
            except QuotaExceeded as error:
                self.usage.note_rejection(tenant, error.quota or "a quota")
                raise
        self.usage.note_creates(tenant, count)

    async def _check(self, tenant: str, row: TenantRow, count: int) -> None:
        if row.max_pending >= 0 or row.max_stored_bytes >= 0:
            _check_totals(tenant, row, await self._totals(tenant))
        if row.creates_per_s == 0:
            detail = f"tenant {tenant} is not allowed to create jobs (creates_per_s is 0)"
            raise QuotaExceeded(detail, quota="creates_per_s", retry_after_s=RETRY_AFTER_S)
        if row.creates_per_s > 0 and (wait_s := await self._take(tenant, count)):
            used = row.creates_per_s - 1 + math.ceil(round(wait_s * row.creates_per_s, 6))
            detail = (
                f"tenant {tenant} is limited to {row.creates_per_s} jobs per second (creates_per_s) and has just created {used}; retry "
                "later"
            )
            raise QuotaExceeded(detail, quota="creates_per_s", retry_after_s=wait_s)

    async def check_stored(self, tenant: str) -> None:
        """Raise `QuotaExceeded` if the tenant has reached `max_stored_bytes`. Use this for requests that store data but create no job."""
        if (row := self._limits_of(tenant)) is not None and row.max_stored_bytes >= 0:
            _check_totals(tenant, replace(row, max_pending=-1), await self._totals(tenant))

    async def check_new_schedule(self, tenant: str) -> None:
        """Raise `QuotaExceeded` if the tenant may not create a schedule: its storage is full, or `creates_per_s` or `max_pending` is 0."""
        row = self._limits_of(tenant)
        if row is not None and 0 in (row.creates_per_s, row.max_pending):
            quota = "creates_per_s" if row.creates_per_s == 0 else "max_pending"
            raise QuotaExceeded(f"tenant {tenant} cannot create schedules while {quota} is 0", quota=quota, retry_after_s=RETRY_AFTER_S)
        await self.check_stored(tenant)

    def minute_max(self, tenant: str) -> int:
        """Return how many of a tenant's jobs may be due in the same minute in one group, or 0 if there is no limit.

        This is the tenant's `max_due_per_minute` divided by the number of groups, plus 10%. The margin is needed because jobs are spread
        over the groups at random, so some groups get more than others.
        """
        row = self._limits_of(tenant)
        return 0 if row is None or row.max_due_per_minute < 0 else math.ceil(row.max_due_per_minute * 11 / (10 * self._group_count))

    def children_minute_max(self, tenant: str) -> int:
        """Return `minute_max` for children. They get the whole limit, because they all share their parent's group."""
        row = self._limits_of(tenant)
        return 0 if row is None else max(row.max_due_per_minute, 0)

    def with_minute_max(self, tenant: str, creates: list[Create]) -> list[Create]:
        if not (share := self.minute_max(tenant)):
            return creates
        whole = self.children_minute_max(tenant)
        return [replace(each, minute_max=whole if isinstance(each, CreateInFanOut) and each.parent else share) for each in creates]

    def minute_is_full(self, tenant: str, minute: str) -> QuotaExceeded:
        """Return the error for a job that was rejected because the tenant already has `max_due_per_minute` jobs due in `minute`.

        The error has no retry time, because waiting does not help.
        """
        self.usage.note_rejection(tenant, "max_due_per_minute")
        most = (self._limits_of(tenant) or TenantRow()).max_due_per_minute
        return QuotaExceeded(
            f"tenant {tenant} has reached its limit of about {most} jobs due in the minute starting {minute} (max_due_per_minute); "
            "spread the jobs with a flexible timing (window_s) or a batch's spread_s",
            quota="max_due_per_minute",
        )

    async def _totals(self, tenant: str) -> TenantJobUsage:
        count = self._counts.get(tenant)
        if count is None:
            count = self._counts[tenant] = _CachedTotals()
        now_s = _now_s()
        if count.asking is None and now_s >= count.asked_at_s + COUNT_S and self._tasks is not None:
            count.asked_at_s, count.asking = now_s, self._tasks.create_task(self._count(tenant, count), name="count a tenant's jobs")
        # Wait only briefly, but still store a late response: under heavy load, when the limit matters, every response may be slow.
        if count.asking is not None and (left_s := count.asked_at_s + RPC_TIMEOUT_MS / 1_000 - now_s) > 0:
            await asyncio.wait({count.asking}, timeout=left_s)
        return count.totals

    async def _count(self, tenant: str, count: _CachedTotals) -> None:
        with suppress(WheelschedError):
            (count.totals,) = await self.usage.stocks([tenant])
        count.asking = None

    async def _take(self, tenant: str, count: int) -> float:
        leader = self._leaders.leader_of(META_GROUP)
        if leader is None:
            return self._take_share(tenant, count)
        if leader == self._leaders.own_id:
            wait_s = self._take_from(tenant, count)
            self._recently_admitted.keep(tenant, self._buckets.get(tenant))
            return wait_s
        asked = _RateLimitRequest(tenant, count)
        self._asked.append(asked)
        async with self._asking:
            if asked.wait_s is None:
                # Include every request that queued up meanwhile. If this call is cancelled, the next waiter sends them again.
                together = list(self._asked)
                for each, wait_s in zip(together, await self._take_at(leader, together), strict=True):
                    each.wait_s = wait_s
                del self._asked[: len(together)]
        assert asked.wait_s is not None
        return asked.wait_s

    async def _take_at(self, leader: int, asked: list[_RateLimitRequest]) -> list[float]:
        creates = [(each.tenant, each.count) for each in asked]
        began_s = _now_s()
        try:
            waits_s = await self._leaders.ask_node(leader, TAKE_CREATES, creates, timeout_ms=self._rpc_timeout_ms)
        except WheelschedError:
            waits_s = [self._take_share(tenant, count) for tenant, count in creates]
        # After a timeout this makes the next wait longer, so a distant leader is heard on the second or third try.
        self._rpc_timeout_ms = min(RPC_TIMEOUT_MS + round(2_000 * (_now_s() - began_s)), RPC_TIMEOUT_MS_MAX)
        return waits_s

    def _take_share(self, tenant: str, count: int) -> float:
        """Apply the tenant's `creates_per_s` limit on this node alone, without asking the cluster-wide rate limiter.

        Return 0 if `count` jobs are admitted, or else the seconds to wait. In a cluster of N nodes, each job costs N tokens here, so that
        this node admits only 1/N of the rate.
        """
        return self._take_from(tenant, count * (len(self._leaders.peers()) + 1))

    async def _take_here(self, creates: list[tuple[str, int]]) -> list[float]:
        return [self._take_from(tenant, count) for tenant, count in creates]

    def _take_from(self, tenant: str, count: int) -> float:
        row = self._limits_of(tenant)
        if row is None or row.creates_per_s <= 0:
            return 0.0  # the requesting node and this one have not applied the same settings yet
        bucket = self._buckets.get(tenant)
        if bucket is None:
            bucket = self._buckets[tenant] = _TokenBucket(row.creates_per_s, _now_s())
        return bucket.take(row.creates_per_s, count, _now_s())


def _check_totals(tenant: str, row: TenantRow, totals: TenantJobUsage) -> None:
    for quota, most, used, what in (
        ("max_pending", row.max_pending, totals.pending, "unfinished jobs"),
        ("max_stored_bytes", row.max_stored_bytes, totals.stored_bytes, "bytes of job data, including finished jobs"),
    ):
        if 0 <= most <= used:
            raise QuotaExceeded(
                f"tenant {tenant} has {used} {what}, and its limit is {most} ({quota}); retry later, or raise the limit",
                quota=quota,
                retry_after_s=RETRY_AFTER_S,
            )


def _now_s() -> float:
    """Return real monotonic time, even if the node's clock is virtual, because these limits apply to real requests."""
    return asyncio.get_running_loop().time()
