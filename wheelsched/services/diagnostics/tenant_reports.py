"""Collects each node's part of every tenant's figures, from which `cluster_overview.py` diagnoses the whole cluster."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from operator import add, itemgetter
from typing import Final

import msgspec

from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc, encode
from wheelsched.core.clock import Clock
from wheelsched.model.states import Status
from wheelsched.model.tenants import SYSTEM
from wheelsched.runtime.pacer import paced
from wheelsched.scheduler.callbacks.circuit_breaker import BreakerState
from wheelsched.scheduler.dispatcher import Dispatcher
from wheelsched.scheduler.ready.queue_stats import STEP_MS, ActivityHistorySum, Quantiles
from wheelsched.scheduler.ready.queues import CELL_COUNT, QueueState
from wheelsched.services.diagnostics.shared_result import SharedResult
from wheelsched.services.queue_problems import QueueBacklogReport
from wheelsched.services.queues import QueueService, worst_quantiles
from wheelsched.services.tenants.auth import AccessControl
from wheelsched.services.tenants.usage import TenantJobUsage, TenantUsageTracker

PAGE_BYTES = 1024 * 1024
_HOSTS_MAX: Final = 100  # failing callback hosts of one tenant on one node
# A larger cluster is scanned less often, so that watching it takes the same few percent of a core.
_TTL_S_MIN, _TTL_S_PER_ITEM, _TTL_S_MAX = 2.0, 0.001, 60.0


class TenantReport(msgspec.Struct, array_like=True, gc=False):
    """A tenant's figures, on one node or summed over several. The first three fields are those of `TenantOverview`."""

    jobs: tuple[int, ...] = (0, 0, 0, 0, 0)
    finished: tuple[int, ...] = (0, 0, 0)
    lateness: tuple[Quantiles | None, ...] = (None, None)
    usage: TenantJobUsage = TenantJobUsage()
    created: int = 0  # jobs, in the last minute
    started: int = 0  # attempts, in the last minute
    rejected_by: str = ""  # a quota that rejected jobs in the last minute
    failing_hosts: tuple[tuple[str, int], ...] = ()  # each with the number of its waiting jobs
    loads: tuple[QueueBacklogReport, ...] = ()
    at_ms: int = 0  # when the figures were read
    is_loading: bool = False
    dead_queues: tuple[tuple[str, int], ...] = ()  # each with the number of its dead jobs, once for each node that has some

    def add_counts(self, part: TenantReport) -> None:
        """Merge in the numbers of another report. The lateness quantiles become the worse of the two."""
        self.jobs = tuple(map(add, self.jobs, part.jobs))
        self.finished = tuple(map(add, self.finished, part.finished))
        if any(part.lateness):
            self.lateness = tuple(map(worst_quantiles, zip(self.lateness, part.lateness, strict=True)))
        self.usage = TenantJobUsage(*map(add, self.usage, part.usage))
        self.created += part.created
        self.started += part.started
        self.is_loading |= part.is_loading


class NodeReport(msgspec.Struct, array_like=True):
    """One node's tenants in order of name, and the sum of their histories up to the ten-second step `step`.

    Each `TenantReport` is encoded separately, because thousands are too many for one iteration of the event loop.
    """

    tenants: list[tuple[str, bytes]]
    step: int
    history: list[list[int]]
    has_more: bool = False


TENANT_REPORTS: Final[Rpc[NodeReport]] = Rpc("tenant_reports", tuple[str], NodeReport, is_safe=True)
decode_report: Final = msgspec.msgpack.Decoder(TenantReport).decode


class TenantReporter:
    """Reports this node's part of every tenant's figures, and fetches the parts of other nodes."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        queues: QueueService,
        usage: TenantUsageTracker,
        access: AccessControl,
        leaders: LeaderRouter,
        clock: Clock,
    ) -> None:
        self._dispatcher = dispatcher
        self._queues = queues
        self._usage = usage
        self._access = access
        self._leaders = leaders
        self._clock = clock
        self._first_step = clock.wall_ms() // STEP_MS
        self._own = SharedResult(self._scan, clock)
        self._tenant_count = 0  # at the last scan
        self._scanned_groups: set[int] = set()
        leaders.serve(TENANT_REPORTS, self._page_here)

    async def run(self) -> None:
        await self._own.run()

    @property
    def ttl_s(self) -> float:
        return min(max((len(self._dispatcher.queues) + self._tenant_count) * _TTL_S_PER_ITEM, _TTL_S_MIN), _TTL_S_MAX)

    async def fetch(self, node: int) -> NodeReport:
        """Return a node's whole report. Raise `WheelschedError` if it does not respond."""
        report = page = await self._leaders.ask_node(node, TENANT_REPORTS, "")
        while page.has_more:
            page = await self._leaders.ask_node(node, TENANT_REPORTS, page.tenants[-1][0])
            report.tenants += page.tenants
        return report

    async def _page_here(self, after: str) -> NodeReport:
        # After a leadership has moved, cached reports would count its jobs twice or not at all.
        whole = await self._own.get(self.ttl_s if self._scanned_groups == set(self._dispatcher.led) else 0)
        first = end = bisect_right(whole.tenants, after, key=itemgetter(0))
        size = 0
        while end < len(whole.tenants) and size < PAGE_BYTES:
            size += len(whole.tenants[end][1])
            end += 1
        return NodeReport(whole.tenants[first:end], whole.step, whole.history, end < len(whole.tenants))

    async def _scan(self) -> NodeReport:
        step = self._clock.wall_ms() // STEP_MS
        names = sorted(self._access.tenants().keys() - {SYSTEM})
        self._tenant_count, self._scanned_groups = len(names), set(self._dispatcher.led)
        hosts, created = await self._failing_hosts(), await self._usage.created_in_last_minute()
        tenants, history = [], ActivityHistorySum()
        async for name, usage in paced(zip(names, await self._usage.stocks_here(names), strict=True)):
            now_ms = self._clock.wall_ms()
            report = await self._sum_queues(name, now_ms)
            report.usage, report.created, report.rejected_by = usage, created[name], self._usage.rejected_by(name)
            report.failing_hosts = tuple(hosts.get(name, ())[:_HOSTS_MAX])
            if (hour := self._dispatcher.queues.hours.get(name)) is not None:
                report.lateness = tuple([lane.quantiles(now_ms) for lane in hour.lateness])
                history.add(hour, self._clock.wall_ms() // STEP_MS)
            tenants.append((name, encode(report)))
        known = max(step - self._first_step + 1, 1)
        return NodeReport(tenants, step, [values[-known:] for values in history.read(step)])

    async def _sum_queues(self, tenant: str, now_ms: int) -> TenantReport:
        report, cells, loads, dead_queues = TenantReport(at_ms=now_ms), [0] * CELL_COUNT, [], []
        async for queue in paced(list(self._dispatcher.queues.of_tenant(tenant))):
            sums = queue.sums()
            report.jobs = tuple(map(add, report.jobs, sums))
            if dead := sums[-1]:
                dead_queues.append((queue.name, dead))
            cells = list(map(add, cells, queue.cells))
            report.is_loading |= self._dispatcher.is_loading(queue)
            if _has_activity(queue):
                report.started += queue.activity.starts.read(now_ms)[0]
                loads.append(await self._queues.load_here(queue, now_ms))
        report.finished = tuple([sum(cells[3 * at : 3 * at + 3]) for at in (Status.SUCCEEDED, Status.CANCELLED, Status.SKIPPED)])
        report.loads, report.dead_queues = tuple(loads), tuple(dead_queues)
        return report

    async def _failing_hosts(self) -> dict[str, list[tuple[str, int]]]:
        found = defaultdict(list)
        async for (tenant, name), host in paced(self._dispatcher.callbacks.targets.all_hosts().items()):
            if host.worst_breaker.state is not BreakerState.CLOSED:
                found[tenant].append((name, sum(route.parked.count for route in host.routes.values())))
        return found


def _has_activity(queue: QueueState) -> bool:
    """Return whether this node knows anything that matters to the queue's diagnosis. Its workers may poll here for jobs elsewhere."""
    seen = queue.activity
    return any(
        (seen.last_claim_at_ms, seen.starts.last_at_ms, seen.deaths.last_at_ms, seen.snoozes, queue.waiters, queue.running, *queue.queued)
    )
