"""Diagnoses all tenants at once, for the cluster's operator. The API, the console, `top` and the problem metrics share one cached result.

Nothing is computed until one of them asks. Like a tenant's overview, this uses whichever nodes respond.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.core.clock import Clock
from wheelsched.core.errors import WheelschedError
from wheelsched.core.full_quota import describe_full_quota
from wheelsched.core.schemas.enums import TroubleCode
from wheelsched.model.tenants import SYSTEM, TenantRow
from wheelsched.runtime.pacer import paced, paced_sorted
from wheelsched.scheduler.ready.queue_stats import STEP_COUNT, STEP_MS
from wheelsched.services.diagnostics.overview import CONDITION, DEAD_QUEUES_MAX, TROUBLE_MAX, OverviewService, TenantOverview, sum_series
from wheelsched.services.diagnostics.shared_result import SharedResult
from wheelsched.services.diagnostics.tenant_reports import NodeReport, TenantReport, TenantReporter, decode_report
from wheelsched.services.queue_problems import NEVER, DetectedProblem
from wheelsched.services.queues import QueueService
from wheelsched.services.tenants.auth import AccessControl

TenantProblem = tuple[str, DetectedProblem]  # the tenant is empty for a problem of the cluster


class TenantDiagnosis(msgspec.Struct, frozen=True, gc=False):
    """A tenant's settings, its figures from all nodes, and its problems, worst first."""

    name: str
    settings: TenantRow
    report: TenantReport
    oldest_due_at_ms: int
    trouble: tuple[DetectedProblem, ...]

    @property
    def load(self) -> int:
        """The number of jobs created and attempts started in the last minute."""
        return self.report.created + self.report.started

    def rank(self) -> tuple[int, int, int]:
        """Return a sort key that puts errors before warnings, and then the longest wait and the highest load first."""
        return (self.trouble[0].rank()[0] if self.trouble else 2), self.oldest_due_at_ms, -self.load


@dataclass(frozen=True, slots=True)
class ClusterOverview:
    """The diagnosis of all tenants.

    `totals` has the sums, and no problems. `trouble` has up to `TROUBLE_MAX` of the `trouble_count` problems. `tenants` has all tenants in
    each of the orders "trouble" and "load". `is_complete` is False if a node that is up did not report.
    """

    totals: TenantOverview
    trouble: list[TenantProblem]
    trouble_count: int
    tenants: dict[str, list[TenantDiagnosis]]
    load: int
    is_complete: bool

    @property
    def gaps(self) -> list[TroubleCode]:
        """The cluster's problems that leave jobs out of every tenant's figures."""
        return [found.code for _, found in self.trouble if found.code in ("no-leader", "incomplete")]


class ClusterOverviewService:
    """Merges the nodes' reports, and applies the rules of `queue_problems.py` to every tenant."""

    def __init__(
        self,
        reporter: TenantReporter,
        overviews: OverviewService,
        queues: QueueService,
        access: AccessControl,
        leaders: LeaderRouter,
        clock: Clock,
        *,
        name_of: Callable[[int], str],
    ) -> None:
        self._reporter = reporter
        self._overviews = overviews
        self._queues = queues
        self._access = access
        self._leaders = leaders
        self._clock = clock
        self._name_of = name_of
        self._result = SharedResult(self._build, clock)
        self._since_ms: dict[tuple[str, str], int] = {}  # when this node first saw a problem of a whole tenant, by tenant and code

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._reporter.run(), name="tenant reports")
            await self._result.run()

    async def read(self) -> ClusterOverview:
        return await self._result.get(self._reporter.ttl_s)

    async def _build(self) -> ClusterOverview:
        # A large report can take seconds, so a quick request first finds the nodes that are worth waiting for.
        nodes, of_cluster = await asyncio.gather(self._leaders.ask_everyone(CONDITION), self._overviews.cluster_trouble())
        fetched = dict(zip(nodes, await asyncio.gather(*map(self._fetch, nodes)), strict=True))
        reports, now_ms = [report for report in fetched.values() if report is not None], self._clock.wall_ms()
        if silent := [self._name_of(node) for node, report in fetched.items() if report is None]:
            detail = f"the jobs and workers on {', '.join(silent)} are not counted, because they did not respond in time"
            of_cluster.append(DetectedProblem("incomplete", "", len(silent), now_ms, detail))

        total, tenants = TenantReport(), await self._diagnose_all(reports)
        async for tenant in paced(tenants):
            total.add_counts(tenant.report)
        step, history = _sum_histories(reports)
        history[0][-1], history[1][-1] = total.jobs[1:3]  # the last step has not been sampled yet
        oldest_ms, from_ms = min(tenant.oldest_due_at_ms for tenant in tenants), (step - STEP_COUNT + 1) * STEP_MS
        worst_first = await paced_sorted(tenants, TenantDiagnosis.rank)
        return ClusterOverview(
            TenantOverview(
                now_ms,
                oldest_ms,
                list(total.jobs),
                list(total.finished),
                list(total.lateness),
                [],
                from_ms,
                history,
                total.is_loading,
                await _select_dead_queues(tenants),
            ),
            await _select_problems(of_cluster, worst_first),
            len(of_cluster) + sum(len(tenant.trouble) for tenant in tenants),
            {"trouble": worst_first, "load": await paced_sorted(tenants, lambda tenant: -tenant.load)},
            total.created + total.started,
            not silent,
        )

    async def _fetch(self, node: int) -> NodeReport | None:
        with suppress(WheelschedError):
            return await self._reporter.fetch(node)
        return None

    async def _diagnose_all(self, reports: list[NodeReport]) -> list[TenantDiagnosis]:
        rows, parts = self._access.tenants(), [dict(report.tenants) async for report in paced(reports)]
        tenants, since_ms = [], {}
        async for name in paced(sorted(rows)):
            if name != SYSTEM and not rows[name].deleted_at_ms:
                tenant = await self._diagnose(name, rows[name], [decode_report(part[name]) for part in parts if name in part])
                tenants.append(tenant)
                since_ms.update({(name, str(found.code)): found.since_ms for found in tenant.trouble if not found.queue})
        self._since_ms = since_ms
        return tenants

    async def _diagnose(self, name: str, row: TenantRow, parts: list[TenantReport]) -> TenantDiagnosis:
        report, trouble, oldest_ms = parts[0] if parts else TenantReport(), [], NEVER
        if waiting := [load.due_at_ms for part in parts for load in part.loads if load.may_have_problems]:
            # The reports may be seconds old. Judged by the present time, a job that was about to start would look late.
            at_ms = min(part.at_ms for part in parts)
            trouble, oldest_ms = await self._queues.find_trouble(name, [list(part.loads) for part in parts], at_ms), min(waiting)
        for part in parts[1:]:
            report.add_counts(part)
            report.at_ms = min(report.at_ms, part.at_ms)
            report.failing_hosts += part.failing_hosts
            report.dead_queues += part.dead_queues
            report.rejected_by = report.rejected_by or part.rejected_by
        report.loads = ()
        for code, count, detail in _tenant_problems(row, report):
            trouble.append(DetectedProblem(code, "", count, self._since_ms.get((name, code), report.at_ms), detail))
        return TenantDiagnosis(name, row, report, oldest_ms, tuple(sorted(trouble, key=DetectedProblem.rank)))


def _tenant_problems(row: TenantRow, report: TenantReport) -> Iterator[tuple[TroubleCode, int, str]]:
    """Yield (code, jobs affected, message) for the problems that belong to none of a tenant's queues.

    A quota of 0 suspends a tenant on purpose, so it is a problem only while it rejects jobs.
    """
    _, pending, stored_bytes = report.usage
    full = describe_full_quota(
        pending=pending, max_pending=row.max_pending, stored_bytes=stored_bytes, max_stored_bytes=row.max_stored_bytes
    )
    if full:
        yield "at-quota", pending, full
    elif report.rejected_by:
        yield "at-quota", pending, f"{report.rejected_by} has rejected new jobs in the last minute"
    if report.failing_hosts:
        waiting: Counter[str] = Counter()
        for host, count in report.failing_hosts:
            waiting[host] += count
        hosts = ", ".join(host for host, _ in waiting.most_common(3)) + (" and others" if len(waiting) > 3 else "")
        yield "callback-failing", waiting.total(), f"callbacks to {hosts} are failing; {waiting.total():,} waiting"


async def _select_problems(of_cluster: list[DetectedProblem], worst_first: list[TenantDiagnosis]) -> list[TenantProblem]:
    """Return the problems to list. The codes take turns, and a tenant gets one place per code, so that no problem crowds out another."""
    by_code: defaultdict[str, list[TenantProblem]] = defaultdict(list)
    for found in of_cluster:
        by_code[found.code].append(("", found))
    async for tenant in paced(worst_first):
        for code, found in {found.code: found for found in reversed(tenant.trouble)}.items():
            by_code[code].append((tenant.name, found))
    turns = [(turn, name, found) for problems in by_code.values() for turn, (name, found) in enumerate(problems[:TROUBLE_MAX])]
    turns.sort(key=lambda item: (item[0], bool(item[1]), item[2].rank()))
    return [(name, found) for _, name, found in turns[:TROUBLE_MAX]]


async def _select_dead_queues(tenants: list[TenantDiagnosis]) -> list[tuple[str, str, int]]:
    """Return (tenant, queue, dead jobs) for the queues that have the most dead jobs."""
    largest = Counter[tuple[str, str]]()
    async for tenant in paced([tenant for tenant in tenants if tenant.report.dead_queues]):
        for queue, jobs in tenant.report.dead_queues:
            largest[tenant.name, queue] += jobs
        largest = Counter(dict(largest.most_common(DEAD_QUEUES_MAX)))
    return [(tenant, queue, jobs) for (tenant, queue), jobs in largest.most_common()]


def _sum_histories(reports: list[NodeReport]) -> tuple[int, list[list[int | None]]]:
    """Return the last step that all reports cover, and the sum of their histories up to that step."""
    step = min(report.step for report in reports)
    aligned = [[values[: step - report.step or None] for values in report.history] for report in reports]
    return step, [sum_series(series) for series in zip(*aligned, strict=True)]
