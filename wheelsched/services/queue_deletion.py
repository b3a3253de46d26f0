"""Deletes a queue that is not in use: it has no jobs, no schedule, no unfinished flow and no waiting worker, and it is not private.

The check and the deletion are not one atomic step, because the jobs and the settings are in different Raft groups. A job that arrives in
between is kept, and the queue then exists again with default settings, just as if the job had arrived after the deletion.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import aclosing
from typing import Final

from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.errors import NotFound, QueueInUse, Unavailable
from wheelsched.core.ids import format_job_id, group_of
from wheelsched.core.schemas.problem import refusal
from wheelsched.model import keys
from wheelsched.model.audit import AuditAuthor
from wheelsched.model.commands import DropQueue, PurgeQueueRemnants
from wheelsched.model.flows import decode_graph, is_flow, task_queues
from wheelsched.model.rate_limit_rows import last_start_key
from wheelsched.model.rows import decode_definition, is_final
from wheelsched.model.states import Status
from wheelsched.runtime.pacer import paced, paced_writes
from wheelsched.services.jobs.job_listing import SortKeyRange
from wheelsched.services.jobs.service import JobService
from wheelsched.services.queues import QueueService
from wheelsched.services.result_types import JobFilter, QueueView
from wheelsched.store import Store
from wheelsched.store.scanning import scan_rows

# The most `PurgeQueueRemnants` commands that one request proposes to each group.
_WIPES_MAX: Final = 20
_SCAN: Final = 100

# The most unfinished jobs that each leader examines in search of a flow, which takes about a second. Running flows come first.
JOBS_SCANNED_MAX = 200_000
# Marks a flow's id in the result of `QUEUE_USER`, which is otherwise a schedule's name. A name cannot contain a space.
_FLOW: Final = "flow "

QUEUE_USER: Final[Rpc[str]] = Rpc("queue_schedule", tuple[str, str, list[int]], str, is_safe=True)
QUEUE_SCHEDULE: Final[Rpc[str]] = Rpc("queue_led_schedule", tuple[str, str], str, is_safe=True)
QUEUE_LEFTOVERS: Final[Rpc[list[int]]] = Rpc("queue_leftovers", tuple[str, str, list[int]], list[int], is_safe=True)


class QueueDeleter:
    """Deletes an unused queue: its settings in the meta group, and the rows that its former jobs have left in the other groups."""

    def __init__(self, store: Store, queues: QueueService, jobs: JobService, leaders: LeaderRouter) -> None:
        self._store = store
        self._queues = queues
        self._jobs = jobs
        self._leaders = leaders
        leaders.serve(QUEUE_USER, self._find_user)
        leaders.serve(QUEUE_SCHEDULE, self._find_led_schedule)
        leaders.serve(QUEUE_LEFTOVERS, self._groups_with_leftovers)

    async def delete(self, tenant: str, queue: str, author: AuditAuthor, *, sees_all_queues: bool = True) -> None:
        """Delete a queue. Raise `NotFound` if it does not exist, and `QueueInUse` if something still uses it.

        The error names a schedule or a flow only if the caller `sees_all_queues`, because either may belong to another queue.
        """
        view = await self._view(tenant, queue)
        if any(map(any, view.depth.values())):
            # The jobs may be a schedule's runs, which would come back. The costly search for a flow is not needed for a refusal.
            _reject_users(queue, (await self._leaders.ask_everyone(QUEUE_SCHEDULE, tenant, queue)).values(), sees_all_queues)
        else:
            _reject_users(queue, await self._leaders.ask_all(QUEUE_USER, lambda groups: (tenant, queue, groups)), sees_all_queues)
        _check_unused(view)
        await self._wipe(tenant, queue)
        _check_unused(await self._view(tenant, queue))  # jobs, workers or settings may have arrived meanwhile
        reply = await self._leaders.propose_meta(DropQueue(tenant, queue, author))
        if reply.refusal:
            raise refusal(reply)

    async def _view(self, tenant: str, queue: str) -> QueueView:
        view = await self._queues.view(tenant, queue)
        if view is None:
            raise NotFound(f"queue {queue} not found")
        return view

    async def _find_led_schedule(self, tenant: str, queue: str) -> str:
        leaders = self._leaders
        led = [group for group in range(leaders.group_count) if leaders.leader_of(group) == leaders.own_id]
        return await self._find_schedule(tenant, queue, led)

    async def _find_user(self, tenant: str, queue: str, groups: Sequence[int]) -> str:
        return await self._find_schedule(tenant, queue, groups) or await self._find_flow(tenant, queue, groups)

    async def _find_flow(self, tenant: str, queue: str, groups: Sequence[int]) -> str:
        """Return `_FLOW` and the id of an unfinished flow in `groups` that has a task in the queue, or an empty string if none has."""
        wanted = JobFilter(tenant, statuses=frozenset({Status.SCHEDULED, Status.RUNNING}))
        scanned = 0
        async with aclosing(self._jobs.listing.walk(wanted, groups, SortKeyRange.of(wanted))) as batches:
            async for rows in batches:
                async for place, _ in paced(rows, tenant):
                    self._leaders.require(group_of(job_id := keys.parse_place(place)[2], self._leaders.group_count))
                    state = self._jobs.state_here(tenant, job_id)
                    if state is not None and is_flow(state) and not is_final(state):
                        record = self._jobs.record_of(state)
                        if record is not None and any(task.queue == queue for task in decode_graph(record.spec.graph).tasks):
                            return _FLOW + format_job_id(job_id)
                scanned += len(rows)
                if scanned >= JOBS_SCANNED_MAX:
                    break
        self._leaders.require(*groups)
        return ""

    async def _find_schedule(self, tenant: str, queue: str, groups: Sequence[int]) -> str:
        """Return the name of a schedule in `groups` that puts its job, or a task of its flow, in the queue. It is empty if none does."""
        self._leaders.require(*groups)
        prefixes = [keys.definition_key(group, tenant, "") for group in groups]
        rows = (row for prefix in prefixes for _, row in scan_rows(self._store, keys.SCHEDULES, prefix, size=_SCAN))
        async for row in paced(rows, tenant):
            definition = decode_definition(row)
            if queue in (definition.queue, *task_queues(definition.spec)):
                return definition.name
        self._leaders.require(*groups)
        return ""

    async def _wipe(self, tenant: str, queue: str) -> None:
        """Delete the rows that a queue's former jobs have left behind, such as their idempotency keys, in every group.

        The periodic purge of expired data visits only queues that exist, so it would never remove these rows once the queue is deleted.
        """
        for _ in range(_WIPES_MAX):
            parts = await self._leaders.ask_all(QUEUE_LEFTOVERS, lambda groups: (tenant, queue, groups))
            commands = [(group, PurgeQueueRemnants(tenant, queue)) for groups in parts for group in groups]
            if not commands:
                return
            for command in commands:
                async with paced_writes(tenant):
                    await self._leaders.propose([command])
        raise Unavailable(f"the idempotency keys of queue {queue} are still being deleted; retry to continue", retry_after_s=1)

    async def _groups_with_leftovers(self, tenant: str, queue: str, groups: Sequence[int]) -> list[int]:
        self._leaders.require(*groups)

        def has_rows(group: int) -> bool:
            prefix = keys.done_prefix(group, tenant, queue, Status.DISCARDED)
            has_tombstones = bool(self._store.scan(keys.DONE, prefix, keys.prefix_end(prefix), 1))
            return has_tombstones or self._store.get(keys.META, last_start_key(group, tenant, queue)) is not None

        return list(filter(has_rows, groups))


def _reject_users(queue: str, found: Iterable[str], sees_all_queues: bool) -> None:
    """Raise `QueueInUse` if any leader has found a schedule or a flow that uses the queue."""
    if names := [name for name in found if name]:
        if schedules := [name for name in names if not name.startswith(_FLOW)]:
            user = f"schedule {min(schedules)}" if sees_all_queues else "a schedule"
            raise QueueInUse(f"{user} creates jobs in queue {queue}; delete the schedule or change its queue first")
        user = min(names) if sees_all_queues else "a flow"
        raise QueueInUse(f"{user} has a task in queue {queue}; wait until the flow has finished, or cancel it first")


def _check_unused(view: QueueView) -> None:
    queue = view.name
    if jobs := [f"{sum(counts):,} {status.name}" for status, counts in view.depth.items() if any(counts)]:
        raise QueueInUse(f"queue {queue} still has jobs ({', '.join(jobs)}); cancel the unfinished ones, then discard all of them")
    if view.load.waiting_workers:
        raise QueueInUse(f"workers are polling queue {queue} and would create it again; stop them first")
    if view.settings.private:
        raise QueueInUse(
            f"queue {queue} is private, and deleting it would reveal the errors in its events and the payloads of flows with tasks "
            "in it; to delete it anyway, turn `private` off first"
        )
