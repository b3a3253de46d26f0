"""Registers, lists, configures and pauses queues. A queue exists from the first time that a job, claim, schedule or setting names it."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any, Final, TypeVar

from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.cluster.routing.settings_updates import SettingsUpdater
from wheelsched.core.clock import Clock
from wheelsched.core.errors import NotFound, QuotaExceeded
from wheelsched.core.ids import group_of
from wheelsched.core.schemas.enums import ReleaseReason
from wheelsched.model import keys
from wheelsched.model.audit import NOBODY, AuditAuthor
from wheelsched.model.commands import AnyCommand, Create, CreateFlow, PauseQueue, PutQueue
from wheelsched.model.effects import Effect, QueueChanged, QueueDropped
from wheelsched.model.flows import is_flow, task_queues
from wheelsched.model.rows import JobSpec, QueueSettings, decode_queue, encode_row, task_of
from wheelsched.model.states import Status
from wheelsched.runtime.pacer import paced
from wheelsched.scheduler.dispatcher import Dispatcher
from wheelsched.scheduler.ready.queue_stats import Quantiles
from wheelsched.scheduler.ready.queues import QueueState
from wheelsched.scheduler.reporting.blocked_keys import find_blocked_keys
from wheelsched.services.jobs.error_summary import cause_pattern
from wheelsched.services.jobs.service import JobService
from wheelsched.services.queue_problems import LIMIT_GRACE_MS, DetectedProblem, QueueBacklogReport, trouble_of
from wheelsched.services.result_types import QueueView
from wheelsched.store import Store

Result = TypeVar("Result")

# Every queue costs memory and clients choose the names, so the number of queues is limited.
QUEUES_MAX: Final = 100_000
QUEUES_OF_TENANT_MAX: Final = 10_000
# Average the start rate over at least this long, so that a few starts after a quiet minute do not look like a high rate.
_RATE_SPAN_MS_MIN: Final = 10_000
# The timeout of RPCs whose responses are optional.
BEST_EFFORT_TIMEOUT_MS: Final = 500

QUEUE_VIEWS: Rpc[list[QueueView]] = Rpc("queue_views", tuple[str, list[str]], list[QueueView], is_safe=True)
QUEUE_LOADS: Rpc[list[QueueBacklogReport]] = Rpc("queue_loads", tuple[str], list[QueueBacklogReport], is_safe=True)
QUEUE_NAMES: Rpc[list[str]] = Rpc("queue_names", tuple[str, str, str, int], list[str], is_safe=True)


class QueueService:
    """The operations on queues. Each leader holds part of a queue's jobs, so statistics are summed over the nodes."""

    def __init__(
        self, store: Store, dispatcher: Dispatcher, jobs: JobService, leaders: LeaderRouter, updater: SettingsUpdater, clock: Clock
    ) -> None:
        self._updater = updater
        self._store = store
        self._dispatcher = dispatcher
        self._jobs = jobs
        self._leaders = leaders
        self._clock = clock
        self._group_count = leaders.group_count
        self._recorded: defaultdict[str, set[str]] = defaultdict(set)  # names by tenant
        # By tenant, a counter that grows when a queue is made private or deleted. A response cached earlier may reveal private data.
        self.privacy_epochs: Counter[str] = Counter()
        leaders.serve(QUEUE_VIEWS, self._views_here)
        leaders.serve(QUEUE_LOADS, self.loads_here)
        leaders.serve(QUEUE_NAMES, self._names_here)

    # Registering queues.

    def cached_rows(self) -> list[Effect]:
        """Return an effect that names each queue that this node takes to be registered in the meta group.

        A queue can have jobs without being registered, if a crash lost the registration before the log was synced. The next job that is
        created in the queue registers it again.
        """
        return [QueueChanged(tenant, name) for tenant, names in self._recorded.items() for name in sorted(names)]

    def _on_changed(self, tenant: str, name: str) -> None:
        if self._store.get(keys.META, keys.queue_row_key(tenant, name)) is None:
            self._unregister(tenant, name)
            return
        self._recorded[tenant].add(name)
        if self.settings(tenant, name).private:
            self.privacy_epochs[tenant] += 1

    def _unregister(self, tenant: str, name: str) -> None:
        self.privacy_epochs[tenant] += 1
        self._recorded[tenant].discard(name)

    def on_effects(self, effects: Sequence[Effect]) -> None:
        """Apply the meta group's effects: queues that other nodes registered, and queues that were deleted."""
        for effect in effects:
            if isinstance(effect, QueueChanged):
                self._on_changed(effect.tenant, effect.queue)
            elif isinstance(effect, QueueDropped):
                self._unregister(effect.tenant, effect.queue)

    def note(self, tenant: str, name: str) -> None:
        """Register a queue in the meta group if it is new. Raise `QuotaExceeded` if there are too many queues."""
        names = self._recorded[tenant]
        if name not in names:
            if len(names) >= QUEUES_OF_TENANT_MAX:
                detail = f"the tenant has {QUEUES_OF_TENANT_MAX} queues, which is the limit; share a queue and tell jobs apart with labels"
                raise QuotaExceeded(detail, quota="queues", retry_after_s=60)
            if len(self._dispatcher.queues) >= QUEUES_MAX:
                raise QuotaExceeded(
                    f"the cluster has {QUEUES_MAX} queues, which is the limit; use an existing queue", quota="queues", retry_after_s=60
                )
            self._leaders.propose_later(keys.META_GROUP, PutQueue(tenant, name))
            names.add(name)
            self._dispatcher.queues.ensure(tenant, name)

    def note_all(self, commands: Sequence[AnyCommand]) -> None:
        """Register the queues of the jobs and flows that these commands create."""
        recorded = self._recorded
        for command in commands:
            if type(command) is Create:
                if command.queue not in recorded[command.tenant]:
                    self.note(command.tenant, command.queue)
            elif isinstance(command, CreateFlow):
                for name in (command.queue, *task_queues(command.spec)):
                    self.note(command.tenant, name)

    def claimed_from(self, tenant: str, names: Iterable[str]) -> list[QueueState]:
        """Record that a worker asked the named queues for jobs, and return the queues' states. Register any queue that is new."""
        found = []
        for name in dict.fromkeys(names):
            self.note(tenant, name)
            found.append(self._dispatcher.queues.ensure(tenant, name))
            found[-1].note_claim()
        return found

    def settings(self, tenant: str, name: str) -> QueueSettings:
        """Return this node's copy of a queue's settings, or the defaults if the queue is unknown."""
        queue = self._dispatcher.queues.get(tenant, name)
        return QueueSettings() if queue is None else queue.settings

    def is_private(self, tenant: str, name: str, spec: JobSpec | None = None) -> bool:
        """Return whether a job in the queue `name` is private, and so hidden from tokens without the `operate` scope."""
        return self._jobs.privacy.is_private(tenant, name, spec)

    # Trouble.

    def note_snooze(self, tenant: str, name: str, reason: ReleaseReason) -> None:
        """Record that a worker has snoozed a job of this queue because it could not run it."""
        if (queue := self._dispatcher.queues.get(tenant, name)) is not None:
            queue.activity.note_snooze(reason, self._clock.wall_ms())

    async def trouble(self, tenant: str) -> list[DetectedProblem]:
        """Return the problems of a tenant's queues, such as having no worker, worst first. Raise `Unavailable` if a group has no leader."""
        return sorted(await self.find_trouble(tenant, await self._ask_all(QUEUE_LOADS, tenant)), key=DetectedProblem.rank)

    async def find_trouble(self, tenant: str, parts: Sequence[list[QueueBacklogReport]], at_ms: int = 0) -> list[DetectedProblem]:
        """Diagnose a tenant's queues, and return their problems, such as having no worker, in no particular order.

        `parts` has one list per node, with each queue's backlog and worker activity on that node. The figures of all nodes are summed for
        each queue before it is diagnosed. If the figures are not current, `at_ms` says when they were read.
        """
        by_name = {load.name: load for load in parts[0]}
        async for load in paced([load for part in parts[1:] for load in part], tenant):
            if (first := by_name.setdefault(load.name, load)) is not load:
                first.add(load)
        found, now_ms = [], at_ms or self._clock.wall_ms()
        async for load in paced([load for load in by_name.values() if load.may_have_problems], tenant):
            found += trouble_of(load, self.settings(tenant, load.name), now_ms, is_held=self._dispatcher.on_hold)
        return found

    async def loads_here(self, tenant: str) -> list[QueueBacklogReport]:
        now_ms = self._clock.wall_ms()
        return [await self.load_here(queue, now_ms) async for queue in paced(list(self._dispatcher.queues.of_tenant(tenant)), tenant)]

    async def load_here(self, queue: QueueState, now_ms: int) -> QueueBacklogReport:
        activity = queue.activity
        load = QueueBacklogReport(
            queue.name, max(sum(queue.queued), 0), queue.running, len(queue.waiters), activity.last_claim_at_ms, activity.starts.last_at_ms
        )
        load.is_loading = self._dispatcher.is_loading(queue)
        if queue.settings.rate_per_s >= 0:
            load.starts_peak = activity.starts.peak(now_ms - LIMIT_GRACE_MS)
        if load.ready and queue.settings.strict_burst:
            load.last_start_at_ms = max(load.last_start_at_ms, queue.limits.last_start_ms())  # the last start may predate a restart
        if load.ready:
            load.no_capacity_at_ms = queue.limits.no_capacity_at_ms
            load.failing_host = self._dispatcher.callbacks.targets.failing_host(queue)
            load.is_at_tenant_cap = queue.tenant_cap is not None and queue in queue.tenant_cap.held_back
            for due_at_ms, lane, is_callback in await self._dispatcher.backlog.heads(queue):
                load.note_due(due_at_ms, is_task=not is_callback, is_precise=not lane)
        if load.ready and queue.settings.ordered_keys:
            dispatcher = self._dispatcher
            async for key in find_blocked_keys(queue, dispatcher.caps, dispatcher.key_reader, dispatcher.leases, now_ms):
                load.note_blocked(1, key.waiting_count, (key.since_ms, key.holder_id))
        if snoozes := activity.recent_snoozes("undecodable", now_ms):
            load.undecodable_snoozes, load.first_undecodable_at_ms = snoozes
        if snoozes := activity.recent_snoozes("payload-unavailable", now_ms):
            load.payload_snoozes, load.first_payload_snooze_at_ms = snoozes
        deaths, first_at_ms = activity.deaths.read(now_ms)
        if deaths:
            load.deaths, load.first_death_at_ms = deaths, first_at_ms
            load.last_death = activity.deaths.last_at_ms, self._last_error(queue) if activity.last_dead_id else activity.last_error
        return load

    def _last_error(self, queue: QueueState) -> str:
        """Return the task and error of the queue's latest dead job, with numbers and ids masked. It is read on first use and cached.

        Return an empty string if that job is a flow, because a flow's error quotes the error of a task whose queue may be private.
        """
        activity = queue.activity
        job_id, activity.last_dead_id = activity.last_dead_id, b""
        if group_of(job_id, self._group_count) in self._dispatcher.led:
            record = self._jobs.read_here(queue.tenant, job_id)
            parts = () if record is None or is_flow(record.state) else (task_of(record.spec), cause_pattern(record.error))
            activity.last_error = ": ".join(filter(None, parts))
        return activity.last_error

    async def _ask_all(self, call: Rpc[Result], *arguments: Any) -> list[Result]:
        """Send an RPC to every leader, which must respond, and best-effort to the other nodes, where workers may be polling."""
        found = await self._leaders.ask_all(call, lambda _: arguments)
        leading = set(map(self._leaders.leader_of, range(self._group_count)))
        return [*found, *(await self._leaders.ask_everyone(call, *arguments, but=leading, timeout_ms=BEST_EFFORT_TIMEOUT_MS)).values()]

    # Views.

    async def view(self, tenant: str, queue: str) -> QueueView | None:
        views = await self.views(tenant, [queue])
        return views[0] if views else None

    async def view_best_effort(self, tenant: str, queue: str) -> QueueView | None:
        """Return a queue's view from the nodes that respond promptly. This never fails, but the counts may be too low."""
        found = await self._leaders.ask_everyone(QUEUE_VIEWS, tenant, [queue], timeout_ms=BEST_EFFORT_TIMEOUT_MS)
        views = [view for views in found.values() for view in views]
        return _summed(views) if views else None

    async def names(self, tenant: str, *, prefix: str = "", after: str = "", limit: int = QUEUES_OF_TENANT_MAX) -> list[str]:
        """Return up to `limit` sorted queue names that start with `prefix` and sort after `after`."""
        found = await self._leaders.ask_all(QUEUE_NAMES, lambda _: (tenant, prefix, after, limit))
        return sorted(dict.fromkeys(name for names in found for name in names))[:limit]

    async def page(self, tenant: str, *, prefix: str = "", after: str, limit: int) -> tuple[list[QueueView], str | None]:
        """Return the views of one page of queues, and the name to continue after (None on the last page)."""
        names = await self.names(tenant, prefix=prefix, after=after, limit=limit + 1)
        return await self.views(tenant, names[:limit]), names[limit - 1] if len(names) > limit else None

    async def views(self, tenant: str, names: list[str]) -> list[QueueView]:
        """Return the views of the named queues, omitting those that do not exist."""
        by_name: dict[str, list[QueueView]] = {}
        for views in await self._ask_all(QUEUE_VIEWS, tenant, names):
            for view in views:
                by_name.setdefault(view.name, []).append(view)
        return [_summed(by_name[name]) async for name in paced(names, tenant) if name in by_name]

    async def _views_here(self, tenant: str, names: Sequence[str]) -> list[QueueView]:
        queues = [queue for name in names if (queue := self._dispatcher.queues.get(tenant, name)) is not None]
        return [await self._view(queue) async for queue in paced(queues, tenant)]

    async def _view(self, queue: QueueState) -> QueueView:
        now_ms = self._clock.wall_ms()
        starts, first_at_ms = queue.activity.starts.read(now_ms)
        return QueueView(
            queue.name,
            now_ms,
            queue.settings,
            self._dispatcher.depth(queue),
            await self.load_here(queue, now_ms),
            queue.activity.lateness.quantiles(now_ms),
            starts * 1000 / max(now_ms - first_at_ms, _RATE_SPAN_MS_MIN),
        )

    async def _names_here(self, tenant: str, prefix: str, after: str, limit: int) -> list[str]:
        names = (queue.name for queue in self._dispatcher.queues.of_tenant(tenant) if queue.name > after)
        return sorted(name for name in names if name.startswith(prefix))[:limit]

    # Changes, at the leader of the meta group.

    async def put(self, tenant: str, queue: str, settings: QueueSettings, *, author: AuditAuthor = NOBODY) -> QueueView:
        return await self._change(tenant, queue, PutQueue(tenant, queue, encode_row(settings), author))

    async def update(self, tenant: str, queue: str, change: Callable[[QueueSettings], QueueSettings], *, author: AuditAuthor) -> QueueView:
        """Store the settings that `change` returns for the current ones, with no other change in between."""

        def make_command(row: bytes | None) -> PutQueue:
            settings = change(QueueSettings() if row is None else decode_queue(row))
            self.note(tenant, queue)
            return PutQueue(tenant, queue, encode_row(settings), author)

        await self._updater.update(keys.queue_row_key(tenant, queue), make_command)
        return await self._changed_view(tenant, queue)

    async def pause(
        self, tenant: str, queue: str, paused: bool, *, author: AuditAuthor = NOBODY, note: str = "", for_ms: int = 0
    ) -> QueueView:
        return await self._change(tenant, queue, PauseQueue(tenant, queue, paused, author, note, for_ms))

    async def _change(self, tenant: str, queue: str, command: AnyCommand) -> QueueView:
        self.note(tenant, queue)
        await self._leaders.propose([(keys.META_GROUP, command)])
        return await self._changed_view(tenant, queue)

    async def _changed_view(self, tenant: str, queue: str) -> QueueView:
        row = self._store.get(keys.META, keys.queue_row_key(tenant, queue))
        # The change has already been applied, so do not fail the request just because some node cannot report its counts.
        view = await self.view_best_effort(tenant, queue)
        if row is None or view is None:
            raise NotFound(f"queue {queue} not found")
        # Other nodes may not have applied the change yet, so take the settings from this node's row.
        return replace(view, settings=decode_queue(row))


def worst_quantiles(parts: Iterable[Quantiles | None]) -> Quantiles | None:
    known = [part for part in parts if part is not None]
    return (max(p50 for p50, _ in known), max(p99 for _, p99 in known)) if known else None


def _summed(views: Sequence[QueueView]) -> QueueView:
    """Merge several nodes' views of one queue. Counts are summed, and the lateness quantiles are the worst of any node."""
    if len(views) == 1:
        return views[0]
    depth: dict[Status, tuple[int, int, int]] = {}
    for view in views:
        for status, counts in view.depth.items():
            before = depth.get(status, (0, 0, 0))
            depth[status] = (before[0] + counts[0], before[1] + counts[1], before[2] + counts[2])
    for view in views[1:]:
        views[0].load.add(view.load)
    lateness = worst_quantiles(view.lateness for view in views)
    return replace(views[0], depth=depth, lateness=lateness, starts_per_s=sum(view.starts_per_s for view in views))
