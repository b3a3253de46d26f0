"""Builds the overview: a tenant's job counts and their recent history, and the current problems of its queues and the cluster.

It uses whichever nodes respond within a second, because it is needed most when some are down.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from operator import add
from typing import Final

import msgspec

from wheelsched.cluster.membership.failure_domains import FailureDomain
from wheelsched.cluster.membership.service import MembershipService
from wheelsched.cluster.membership.standby_lag import BEHIND_MS, describe_stopped_groups
from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.clock import Clock
from wheelsched.core.schemas.enums import TroubleCode
from wheelsched.model.states import Status
from wheelsched.runtime.clock import VirtualClock
from wheelsched.runtime.pacer import paced
from wheelsched.scheduler.dispatcher import Dispatcher
from wheelsched.scheduler.ready.queue_stats import STEP_COUNT, STEP_MS, Quantiles, TenantActivityHistory
from wheelsched.scheduler.ready.queues import QueueState
from wheelsched.services.diagnostics.data_time import DATA_AHEAD
from wheelsched.services.queue_problems import NEVER, DetectedProblem, QueueBacklogReport
from wheelsched.services.queues import QueueService, worst_quantiles
from wheelsched.store import Store

TROUBLE_MAX: Final = 50
DEAD_QUEUES_MAX: Final = 5
DISPATCH_LATE_MS: Final = 1_000
HELD: Final = (
    "the restored cluster is held, so no jobs start; check the data, then run `wheelsched cluster release` (POST /v1/hold:release)"
)
# Check the cluster even without requests, so that the overview can say since when a node has been down.
_WATCH_S: Final = 10.0
_RISK_CODES: Final[dict[FailureDomain, TroubleCode]] = {FailureDomain.ZONE: "zone-risk", FailureDomain.MACHINE: "machine-risk"}


class _NodeOverview(msgspec.Struct, array_like=True, frozen=True):
    """One node's part of a tenant's overview. `history` goes back no further than the node's start."""

    jobs: list[int]
    lateness: list[Quantiles | None]
    history: list[list[int]]
    loads: list[QueueBacklogReport]
    finished: tuple[int, int, int] = (0, 0, 0)  # succeeded, cancelled and skipped jobs
    dead_by_queue: dict[str, int] = {}


class _NodeHealth(msgspec.Struct, array_like=True, frozen=True):
    led: list[int]
    is_disk_low: bool
    is_clock_off: bool
    lag_ms: int
    standby_lags_ms: list[int] = []  # of each group that the node leads
    stopped: list[int] = []  # the groups that the node would lead, but that `cluster.standby_lag_max_s` has stopped
    started_at_ms: int = 0


OVERVIEW: Final[Rpc[_NodeOverview]] = Rpc("overview", tuple[str, int], _NodeOverview, is_safe=True)
QUEUE_HISTORY: Final[Rpc[list[list[int]]]] = Rpc("queue_history", tuple[str, str, int], list[list[int]], is_safe=True)
CONDITION: Final[Rpc[_NodeHealth]] = Rpc("condition", tuple[()], _NodeHealth, is_safe=True)


@dataclass(frozen=True, slots=True)
class TenantOverview:
    """A tenant's job counts, lateness, problems (`trouble`) and recent history, merged from all nodes.

    `jobs` has the numbers of scheduled, queued, running, retrying and dead jobs, in that order.
    `finished` has the numbers of succeeded, cancelled and skipped jobs.
    `lateness` has the quantiles of how late jobs started: first for precise jobs, then for flexible ones.
    `history` has one time series for each name in `queue_stats.SERIES`, with a value every 10 seconds. A value is None if no node was
    running yet.
    `is_loading` means that some due jobs may still be counted as scheduled.
    `dead_queues` has (tenant, queue, dead jobs) for the queues that have the most. The tenant is empty unless this covers all tenants.
    """

    now_ms: int
    oldest_due_at_ms: int
    jobs: list[int]
    finished: list[int]
    lateness: list[Quantiles | None]
    trouble: list[DetectedProblem]
    history_from_ms: int
    history: list[list[int | None]]
    is_loading: bool
    dead_queues: list[tuple[str, str, int]]


class OverviewService:
    """Builds a tenant's overview: its job counts, their recent history, and the current problems of its queues and the cluster.

    In the background, the service samples the job counts for that history and checks the cluster for problems.
    `last_start_ms` is the latest start of any node, as of the last check. Figures that nodes keep in memory are complete only since then.
    """

    def __init__(
        self,
        store: Store,
        dispatcher: Dispatcher,
        queues: QueueService,
        leaders: LeaderRouter,
        clock: Clock,
        *,
        name_of: Callable[[int], str],
        is_clock_off: Callable[[], bool],
        describe_data_ahead: Callable[[], str],
        membership: Callable[[], MembershipService | None],
        backup_trouble: Callable[[], Iterator[tuple[TroubleCode, int, str]]],
    ) -> None:
        self._store = store
        self._dispatcher = dispatcher
        self._queues = queues
        self._leaders = leaders
        self._clock = clock
        self._group_count = leaders.group_count
        self._name_of = name_of
        self._is_clock_off = is_clock_off
        self._describe_data_ahead = describe_data_ahead
        self._membership = membership
        self._backup_trouble = backup_trouble
        self.last_start_ms = self._started_at_ms = clock.wall_ms()
        self._first_step = self._started_at_ms // STEP_MS
        self._since_ms: dict[tuple[str, int], int] = {}  # by code and node
        leaders.serve(OVERVIEW, self._overview_here)
        leaders.serve(QUEUE_HISTORY, self._queue_history_here)
        leaders.serve(CONDITION, self._condition)

    async def read(self, tenant: str) -> TenantOverview:
        step = self._clock.wall_ms() // STEP_MS
        responses, trouble = await asyncio.gather(self._leaders.ask_everyone(OVERVIEW, tenant, step), self.cluster_trouble())
        parts = list(responses.values())
        trouble += await self._queues.find_trouble(tenant, [part.loads for part in parts])
        dead = sum((Counter(part.dead_by_queue) for part in parts), Counter[str]())
        return TenantOverview(
            self._clock.wall_ms(),
            min((load.due_at_ms for part in parts for load in part.loads), default=NEVER),
            [sum(counts) for counts in zip(*(part.jobs for part in parts), strict=True)],
            [sum(counts) for counts in zip(*(part.finished for part in parts), strict=True)],
            [worst_quantiles(of_lane) for of_lane in zip(*(part.lateness for part in parts), strict=True)],
            sorted(trouble, key=DetectedProblem.rank)[:TROUBLE_MAX],
            (step - STEP_COUNT + 1) * STEP_MS,
            [sum_series(series) for series in zip(*(part.history for part in parts), strict=True)],
            any(load.is_loading for part in parts for load in part.loads),
            [("", queue, jobs) for queue, jobs in dead.most_common(DEAD_QUEUES_MAX)],
        )

    async def queue_history(self, tenant: str, queue: str) -> tuple[int, list[list[int | None]]] | None:
        """Return a queue's statistics for the last hour as (start time, time series), or None if no node knows the queue.

        There is one series for each name in `queue_stats.SERIES`, with a value every 10 seconds. A value is None if no node was running
        yet.
        """
        step = self._clock.wall_ms() // STEP_MS
        parts = [part for part in (await self._leaders.ask_everyone(QUEUE_HISTORY, tenant, queue, step)).values() if part]
        return ((step - STEP_COUNT + 1) * STEP_MS, [sum_series(series) for series in zip(*parts, strict=True)]) if parts else None

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._keep_history(), name="history")
            while True:
                await asyncio.sleep(_WATCH_S)
                await self.cluster_trouble()

    # Jobs.

    async def _overview_here(self, tenant: str, step: int) -> _NodeOverview:
        now_ms = self._clock.wall_ms()
        jobs = await self._record_totals(tenant, now_ms // STEP_MS)
        hour = self._dispatcher.queues.hours.get(tenant) or TenantActivityHistory()
        history = self._since_start(hour.read(now_ms // STEP_MS), step)
        lateness = [lane.quantiles(now_ms) for lane in hour.lateness]
        queues = list(self._dispatcher.queues.of_tenant(tenant))
        dead = {queue.name: count async for queue in paced(queues, tenant) if (count := queue.sums()[-1])}
        return _NodeOverview(jobs, lateness, history, await self._queues.loads_here(tenant), await self._count_finished(tenant), dead)

    async def _count_finished(self, tenant: str) -> tuple[int, int, int]:
        """Return a tenant's numbers of succeeded, cancelled and skipped jobs."""
        cells = [0] * 3 * Status.DISCARDED
        async for queue in paced(list(self._dispatcher.queues.of_tenant(tenant)), tenant):
            cells = list(map(add, cells, queue.cells))
        succeeded, cancelled, skipped = (sum(cells[3 * at : 3 * at + 3]) for at in (Status.SUCCEEDED, Status.CANCELLED, Status.SKIPPED))
        return succeeded, cancelled, skipped

    async def _queue_history_here(self, tenant: str, name: str, step: int) -> list[list[int]]:
        if (queue := self._dispatcher.queues.get(tenant, name)) is None:
            return []
        own_step = self._clock.wall_ms() // STEP_MS
        _sample(queue, own_step)
        return self._since_start(queue.activity.history.read(own_step), step)

    def _since_start(self, history: list[list[int]], step: int) -> list[list[int]]:
        """Trim each time series in `history` to the values since this node started.

        A series has one value per 10-second step, and `step` is the number of the last one.
        """
        known = max(step - self._first_step + 1, 1)
        return [values[-known:] for values in history]

    async def _keep_history(self) -> None:
        clock = self._clock
        while True:
            step, within_ms = divmod(clock.wall_ms(), STEP_MS)
            await clock.sleep_until(clock.mono_ms() + STEP_MS - within_ms)
            queues = self._dispatcher.queues
            async for tenant in paced(list(queues.hours)):
                # A step without a sample reads as zero, so idle tenants need none.
                if not all([_is_idle(queue) async for queue in paced(list(queues.of_tenant(tenant)))]):
                    await self._record_totals(tenant, step)

    async def _record_totals(self, tenant: str, from_step: int) -> list[int]:
        """Return a tenant's numbers of scheduled, queued, running, retrying and dead jobs.

        This also records the queued and running counts in the tenant's history, which has one value per 10-second step. Every step from
        `from_step` to now gets these counts. A virtual clock may have jumped over several steps, and nothing changed during the jump.
        """
        sums = [0] * 5
        async for queue in paced(list(self._dispatcher.queues.of_tenant(tenant)), tenant):
            sums = list(map(add, sums, _sample(queue, from_step)))
        if (hour := self._dispatcher.queues.hours.get(tenant)) is not None:
            step = self._clock.wall_ms() // STEP_MS
            hour.fill("ready", from_step, step, max(sums[1], 0))
            hour.fill("running", from_step, step, max(sums[2], 0))
        return sums

    # The cluster.

    async def _condition(self) -> _NodeHealth:
        lag_ms = 0 if isinstance(self._clock, VirtualClock) else self._dispatcher.firing.lag_ms()
        membership = self._membership()
        standby_lags_ms = [] if membership is None else list(membership.standby_lag.lags_ms().values())
        stopped = [] if membership is None else membership.standby_lag.stopped_groups()
        led, is_disk_low = list(self._dispatcher.led), not self._store.writable
        return _NodeHealth(led, is_disk_low, self._is_clock_off(), lag_ms, standby_lags_ms, stopped, self._started_at_ms)

    async def cluster_trouble(self) -> list[DetectedProblem]:
        """Return the cluster's current problems, such as a node that is down. Each is dated from when this node first saw it."""
        now_ms = self._clock.wall_ms()
        conditions = await self._leaders.ask_everyone(CONDITION)
        self.last_start_ms = max([self._started_at_ms, *(condition.started_at_ms for condition in conditions.values())])
        found = list(self._faults(conditions))
        self._since_ms = {(code, node): self._since_ms.get((code, node), now_ms) for code, node, _, _ in found}
        return [DetectedProblem(code, "", count, self._since_ms[code, node], detail) for code, node, count, detail in found]

    def _faults(self, conditions: dict[int, _NodeHealth]) -> Iterator[tuple[TroubleCode, int, int, str]]:
        """Yield (problem code, node id or 0, count affected, message) for each problem of the cluster.

        `conditions` has the health report of each node that responded, by node id.
        """
        for node in self._leaders.peers():
            if node not in conditions:
                yield "node-down", node, 1, f"node {self._name_of(node)} is not responding"
        led = {group for condition in conditions.values() for group in condition.led}
        if unled := self._group_count - len(led):
            stopped = len({group for condition in conditions.values() for group in condition.stopped} - led)
            causes = [describe_stopped_groups(stopped)] if stopped else []
            if unled > stopped:
                causes.append(
                    f"{unled - stopped} of {self._group_count} groups have no leader; their jobs cannot start and are not counted"
                )
            yield "no-leader", 0, unled, "; ".join(causes)
        if self._dispatcher.on_hold:
            yield "held", 0, self._group_count, HELD
        if detail := self._describe_data_ahead():
            yield DATA_AHEAD, 0, self._group_count, detail
        for node, condition in conditions.items():
            if condition.is_disk_low:
                yield "disk-low", node, 1, f"the disk of node {self._name_of(node)} is nearly full; it is rejecting new jobs"
            if condition.is_clock_off:
                yield "clock-off", node, 1, f"the clock of node {self._name_of(node)} differs from the majority's; check NTP"
            if condition.lag_ms >= DISPATCH_LATE_MS:
                yield "dispatch-late", node, 1, f"node {self._name_of(node)} is firing timers {condition.lag_ms / 1000:.1f} s late"
        if (membership := self._membership()) is not None:
            for node, detail in membership.reconciler.describe_degraded().items():
                if node in conditions:
                    yield "node-degraded", node, 1, detail
            for risk in membership.risks():
                yield _RISK_CODES[risk.domain], 0, risk.group_count, risk.detail
        if behind := [lag_ms for condition in conditions.values() for lag_ms in condition.standby_lags_ms if lag_ms >= BEHIND_MS]:
            detail = f"the standby copies of {len(behind)} groups are up to {max(behind) // 1_000} s behind; a forced promotion loses that"
            yield "standby-behind", 0, len(behind), detail
        for code, count, detail in self._backup_trouble():
            yield code, 0, count, detail


def _is_idle(queue: QueueState) -> bool:
    return queue.activity.history.is_quiet and not (any(queue.queued) or queue.running or queue.flows)


def _sample(queue: QueueState, step: int) -> tuple[int, int, int, int, int]:
    """Record a queue's current job counts in its history. Return its numbers of scheduled, queued, running, retrying and dead jobs."""
    sums = queue.sums()
    queue.activity.history.sample(step, max(sums[1], 0), max(sums[2], 0))
    return sums


def sum_series(parts: tuple[list[int], ...]) -> list[int | None]:
    """Add up the nodes' time series point by point, aligned at their ends. Points from before any node started are None.

    The series differ in length, because all end now but each begins when its node started.
    """
    known = max(map(len, parts))
    padded = [[0] * (known - len(part)) + part for part in parts]
    return [*[None] * (STEP_COUNT - known), *map(sum, zip(*padded, strict=True))]
