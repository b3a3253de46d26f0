"""Lists a tenant's tasks with their recent attempts, summed over the nodes that respond."""

from __future__ import annotations

from operator import itemgetter
from typing import Final

import msgspec

from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.clock import Clock
from wheelsched.model.tenants import covers
from wheelsched.runtime.pacer import paced
from wheelsched.scheduler.reporting.task_stats import TaskStatistics, TaskTotals

Position = tuple[str, str]  # (queue, task)


class TaskActivity(msgspec.Struct, array_like=True):
    """A task's running jobs and its attempts in the last hour, on one node or in the whole cluster."""

    queue: str
    task: str
    running: int
    totals: TaskTotals


LIST_TASKS: Final[Rpc[list[TaskActivity]]] = Rpc(
    "list_tasks", tuple[str, tuple[str, ...] | None, Position, int], list[TaskActivity], is_safe=True
)


class TaskLister:
    """Merges the nodes' `TaskStatistics`. A node's history is in its memory, so it is missing while that node is down."""

    def __init__(self, statistics: TaskStatistics, leaders: LeaderRouter, clock: Clock) -> None:
        self._statistics = statistics
        self._leaders = leaders
        self._clock = clock
        leaders.serve(LIST_TASKS, self._page_here)

    async def page(self, tenant: str, queues: tuple[str, ...] | None, *, after: Position, limit: int) -> tuple[list[TaskActivity], bool]:
        """Return up to `limit` tasks that sort after `after`, and whether there are more.

        `queues` has the names or name patterns of the queues to include, or is None for all.
        """
        pages = await self._leaders.ask_everyone(LIST_TASKS, tenant, queues, after, limit + 1, timeout_ms=2_000)
        tasks: dict[Position, TaskActivity] = {}
        async for part in paced([part for page in pages.values() for part in page], tenant):
            if (first := tasks.setdefault((part.queue, part.task), part)) is not part:
                first.running += part.running
                first.totals.add(part.totals)
        return [tasks[position] for position in sorted(tasks)[:limit]], len(tasks) > limit

    async def _page_here(self, tenant: str, queues: tuple[str, ...] | None, after: Position, limit: int) -> list[TaskActivity]:
        now_ms = self._clock.wall_ms()
        found = [
            (queue, task, history)
            for queue, task, history in self._statistics.of_tenant(tenant)
            if (queue, task) > after and covers(queues, queue) and not history.is_idle(now_ms)
        ]
        return [
            TaskActivity(queue, task, history.running, history.totals(now_ms))
            async for queue, task, history in paced(sorted(found, key=itemgetter(0, 1))[:limit], tenant)
        ]
