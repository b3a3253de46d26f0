"""Exports the queues that have a problem as metrics, however many healthy queues there are.

The diagnosis covers the whole cluster, so only the leader of the meta group exports it.
"""

from __future__ import annotations

import asyncio
from typing import Final

from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.model.keys import META_GROUP
from wheelsched.runtime.metrics import OTHER, Samples
from wheelsched.runtime.pacer import paced, paced_sorted
from wheelsched.services.diagnostics.cluster_overview import ClusterOverview, ClusterOverviewService

NAMED_PROBLEMS_MAX = 5_000
_SCRAPE_WAIT_S: Final = 2.0

_Series = dict[tuple[str, str, str], tuple[float, int]]  # (seconds, jobs) by tenant, queue and code


class QueueProblemMetrics:
    """A source of samples for `Metrics`. Call `refresh` before each scrape."""

    def __init__(self, overview: ClusterOverviewService, leaders: LeaderRouter) -> None:
        self._overview = overview
        self._leaders = leaders
        self._series: _Series = {}

    async def refresh(self) -> None:
        """Update the samples. If that takes too long for this scrape, it continues in the background for the next one."""
        if self._leaders.leader_of(META_GROUP) != self._leaders.own_id:
            self._series = {}
            return
        try:
            async with asyncio.timeout(_SCRAPE_WAIT_S):
                view = await self._overview.read()
        except TimeoutError:
            return
        self._series = await _select_series(view)

    def samples(self) -> Samples:
        for labels, (age_s, jobs) in self._series.items():
            yield "queue_problem_seconds", labels, age_s
            yield "queue_problem_jobs", labels, jobs


async def _select_series(view: ClusterOverview) -> _Series:
    """Name errors before warnings, with the tenants taking turns. The problems beyond the limit are merged as `OTHER`."""
    problems = [
        (found.rank()[0], turn, tenant.name, found)
        async for tenant in paced(view.tenants["trouble"])
        for turn, found in enumerate(tenant.trouble)
        # A queue's workers may be polling the node that did not report.
        if found.queue and (view.is_complete or found.code != "no-worker")
    ]
    series: _Series = {}
    async for index, (_, _, name, found) in paced(enumerate(await paced_sorted(problems, lambda item: item[:2]))):
        labels = (name, found.queue, found.code) if index < NAMED_PROBLEMS_MAX else (*OTHER, found.code)
        age_s, jobs = series.get(labels, (0, 0))
        series[labels] = max(age_s, (view.totals.now_ms - found.since_ms) / 1000), jobs + found.count
    return series
