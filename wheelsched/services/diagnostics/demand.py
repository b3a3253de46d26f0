"""Counts the jobs that workers could be running now, for an autoscaler. More workers would not help the jobs that a limit holds back."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from typing import Final

from wheelsched.cluster.routing.router import CALL_MS, LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.runtime.pacer import paced
from wheelsched.scheduler.dispatcher import Dispatcher
from wheelsched.scheduler.ready.queues import QueueState
from wheelsched.services.backlog_loading import CHECK_INTERVAL_MS, CHECKS_MAX, still_loading
from wheelsched.services.queues import QueueService
from wheelsched.services.result_types import QueueView
from wheelsched.services.tenants.usage import TenantUsageTracker

# For one request, a node reads the keys of at most this many ready jobs. It assumes that the others can start.
_KEYS_READ_MAX: Final = 2_000

BLOCKED_JOBS: Final[Rpc[list[int]]] = Rpc("blocked_jobs", tuple[str, list[str]], list[int], is_safe=True)


class WorkerDemandCounter:
    """Applies pauses and the concurrency limits of tenants, queues, job keys and schedules to the number of QUEUED jobs."""

    def __init__(self, dispatcher: Dispatcher, queues: QueueService, usage: TenantUsageTracker, leaders: LeaderRouter) -> None:
        self._dispatcher = dispatcher
        self._queues = queues
        self._usage = usage
        self._leaders = leaders
        leaders.serve(BLOCKED_JOBS, self._blocked_here)

    async def count(self, tenant: str, names: list[str]) -> tuple[int, int]:
        """Return how many jobs of the named queues could start now, and how many are running. Raise `Unavailable` during a load."""
        views = await self._loaded_views(tenant, names)
        due = 0
        if waiting := [view for view in views if view.startable]:
            leading = {node for node in map(self._leaders.leader_of, range(self._leaders.group_count)) if node is not None}
            # If a node does not respond, all its jobs count.
            blocked = await self._leaders.ask_everyone(
                BLOCKED_JOBS, tenant, [view.name for view in waiting], nodes=sorted(leading), timeout_ms=CALL_MS
            )
            for view, *parts in zip(waiting, *blocked.values(), strict=True):
                due += min(view.startable, max(view.load.ready - sum(parts), 0))
        if due and (cap := self._dispatcher.queues.limits(tenant)) is not None:
            (usage,) = await self._usage.stocks([tenant])
            due = min(due, max(cap.max_concurrency - usage.running, 0))
        return due, sum(view.running for view in views)

    async def _loaded_views(self, tenant: str, names: list[str]) -> list[QueueView]:
        for _ in range(CHECKS_MAX):
            views = await self._queues.views(tenant, names)
            if not any(view.load.is_loading and not view.settings.paused for view in views):
                return views
            await asyncio.sleep(CHECK_INTERVAL_MS / 1000)
        raise still_loading()

    async def _blocked_here(self, tenant: str, names: Sequence[str]) -> list[int]:
        queues = [self._dispatcher.queues.get(tenant, name) for name in names]
        reads_max = _KEYS_READ_MAX // max(sum(queue is not None and queue.settings.limits_keys for queue in queues), 1)
        return [0 if queue is None else await self._count_blocked(queue, reads_max) async for queue in paced(queues, tenant)]

    async def _count_blocked(self, queue: QueueState, reads_max: int) -> int:
        """Count the QUEUED jobs that are parked, or that their key's limit would park as soon as a worker asked for them."""
        settings, reader = queue.settings, self._dispatcher.key_reader
        queued = sum(queue.queued)
        # The backlog of a key stays on disk under `fair_keys`, and also after the key's limit has been removed.
        is_partly_on_disk = queue.is_spilled or (
            not settings.limits_keys and (settings.fair_keys or any(cap.has_parked for cap in self._dispatcher.caps.of_keys(queue)))
        )
        startable = queued if is_partly_on_disk else queue.wanting_count + queue.reserved
        if settings.limits_keys:
            taken: Counter[str] = Counter()
            async for state in paced(self._dispatcher.backlog.first_jobs(queue, reads_max), queue.tenant):
                if state is None:
                    startable -= 1
                elif state.job_key:
                    row, ahead = reader.row_of(state), taken[state.job_key]
                    if settings.ordered_keys and row.waiting_holder not in (b"", state.job_id):
                        startable -= 1
                        continue
                    taken[state.job_key] += 1
                    is_too_soon = settings.key_interval_ms and (ahead or reader.rates.next_start_ms(row, settings.key_interval_ms))
                    startable -= bool(is_too_soon or 0 <= settings.leases_per_key_max <= row.leased + ahead)
        return max(queued - startable, 0)
