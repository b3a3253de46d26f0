"""Creates and connects all components of a node, lists their background tasks, and routes Raft events to them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from wheelsched.cluster.membership.service import MembershipService
from wheelsched.cluster.membership.standby import StandbyRoster
from wheelsched.cluster.replication import MultiRaft
from wheelsched.cluster.routing.meta_gate import MetaGate
from wheelsched.cluster.routing.router import LeaderRouter, Request, nobody
from wheelsched.cluster.routing.settings_updates import SettingsUpdater
from wheelsched.cluster.transport.stats import PeerStatistics
from wheelsched.core.clock import Clock, Rng
from wheelsched.core.settings import Settings
from wheelsched.cron import ZoneData
from wheelsched.model import keys
from wheelsched.model.effects import Effect, RewindChanged
from wheelsched.model.formats import offered_format
from wheelsched.model.rows import JobState
from wheelsched.node.clock_skew_check import ClockSkewMonitor
from wheelsched.node.format_upgrade import FormatUpgrader
from wheelsched.node.meta_effects import effects_of_rows
from wheelsched.node.time_keeping import keep_trusted_time, open_trusted_time
from wheelsched.node.virtual_time import VirtualClockTask, VirtualTimeDriver
from wheelsched.runtime.clock import VirtualClock
from wheelsched.runtime.file_watcher import FileWatcher
from wheelsched.runtime.loop_lag import LoopLagMonitor
from wheelsched.runtime.metrics import Metrics
from wheelsched.scheduler.claims.claim_on_create import Inboxes
from wheelsched.scheduler.dispatcher import Dispatcher
from wheelsched.scheduler.remote.claims import RemoteClaims
from wheelsched.scheduler.shares.limit_shares import LimitShareClient
from wheelsched.services.attempts import AttemptService
from wheelsched.services.backlog_loading import BacklogLoading
from wheelsched.services.backup.backup_requests import BackupService, read_at_leaders
from wheelsched.services.backup.blob_copies import BlobSources
from wheelsched.services.backup.continuous.service import ContinuousBackupService
from wheelsched.services.backup.detached import DetachedBackups
from wheelsched.services.blob_access import BlobAccess
from wheelsched.services.blobs.freed_results import FreedResultDeleter
from wheelsched.services.blobs.job_archive import ArchivingPurger
from wheelsched.services.blobs.service import BlobService
from wheelsched.services.blobs.storage_owner import DataIdentity
from wheelsched.services.broadcasts.service import BroadcastService
from wheelsched.services.callbacks.signing import SigningKeyService
from wheelsched.services.callbacks.target_health import TargetHealthService
from wheelsched.services.claim_receipts import ABANDON_CLAIM, ClaimReceipts
from wheelsched.services.claims import ClaimService
from wheelsched.services.diagnostics.cluster_overview import ClusterOverviewService
from wheelsched.services.diagnostics.data_time import DataTime
from wheelsched.services.diagnostics.dead_letters import DeadLetterGrouper
from wheelsched.services.diagnostics.demand import WorkerDemandCounter
from wheelsched.services.diagnostics.job_search import JobSearchService
from wheelsched.services.diagnostics.overview import OverviewService
from wheelsched.services.diagnostics.problem_metrics import QueueProblemMetrics
from wheelsched.services.diagnostics.recent_jobs import RecentJobLister
from wheelsched.services.diagnostics.tasks import TaskLister
from wheelsched.services.diagnostics.tenant_reports import TenantReporter
from wheelsched.services.diagnostics.wait_reasons import WaitExplainer
from wheelsched.services.events.alerts import QueueProblemMonitor
from wheelsched.services.events.maintenance import EventFeedMaintenance
from wheelsched.services.events.reader import EventFeedReader
from wheelsched.services.events.sinks import SinkService
from wheelsched.services.events.watcher import EventFeedWatcher
from wheelsched.services.forecast import ForecastService
from wheelsched.services.jobs.bulk_selection import BulkJobSelector
from wheelsched.services.jobs.bulk_tallies import BulkTallies
from wheelsched.services.jobs.fan_out import ChildLister
from wheelsched.services.jobs.lease_access import LeaseAccess
from wheelsched.services.jobs.linked_jobs import LinkedJobs
from wheelsched.services.jobs.result_waiter import ResultWaiter
from wheelsched.services.jobs.service import JobService
from wheelsched.services.queue_deletion import QueueDeleter
from wheelsched.services.queues import QueueService
from wheelsched.services.rewind.service import RewindService
from wheelsched.services.schedules import ScheduleService
from wheelsched.services.tenants.audit import AuditLog
from wheelsched.services.tenants.auth import AccessControl
from wheelsched.services.tenants.quotas import QuotaEnforcer
from wheelsched.services.tenants.service import TenantService
from wheelsched.services.time_zones import TimeZoneUpdateService
from wheelsched.services.timed_pauses import TimedPauseResumer
from wheelsched.services.workers import WorkerRegistry
from wheelsched.store import Store
from wheelsched.store.first_live_key_cache import FirstLiveKeyCache

# Renders a finished job as a line of the archive. The API defines that format, so the caller passes it down.
ArchiveLine = Callable[[JobService, JobState], bytes]


@dataclass(frozen=True, slots=True)
class PeerNetworkHooks:
    """A cluster member's connection to the other nodes.

    Args:
        request: Sends an RPC, as `Transport.request(node, method, body, timeout_ms)` does.
        peers: Returns the ids of the other nodes that serve callers, which leaves out standby nodes.
        transport: The task that runs the transport. If either it or the node ends, so does the other.
        clock_guard: Compares this node's clock with those of its peers.
        statistics: Returns the per-peer figures for `/status`.
        on_format: Called when the cluster's data format rises, so that peers that do not support it are rejected.
        roster: Says which nodes are standby nodes.
    """

    request: Request
    peers: Callable[[], Sequence[int]]
    transport: asyncio.Task[None] | None = None
    clock_guard: ClockSkewMonitor | None = None
    statistics: Callable[[], Sequence[PeerStatistics]] = tuple
    on_format: Callable[[int], None] = lambda _format: None
    roster: StandbyRoster = field(default_factory=StandbyRoster)


@dataclass(eq=False, repr=False)
class NodeComponents:
    """All components of a node, built in dependency order. The subclass `Node` adds starting and stopping.

    To add a component, create it in `__post_init__`. Then register it in each of these places that applies:

    - `background_tasks`, if it has a task of its own.
    - `timed`, if a virtual clock must drive it.
    - The `on_` methods, if it reacts to applied log entries or leadership changes.

    Args:
        read_zones: Loads the time-zone data that is currently installed.
        make_replicas: Builds the Raft groups, which call this object's `on_` methods. It runs before the other components exist.
        network: The connection to the other nodes, or None for a single node.
        archive_line: Renders a finished job for the archive. If an archive is configured and this is None, no job is purged.
    """

    settings: Settings
    store: Store
    clock: Clock
    rng: Rng
    metrics: Metrics
    read_zones: Callable[[], ZoneData]
    make_replicas: Callable[[NodeComponents], MultiRaft]
    network: PeerNetworkHooks | None = None
    archive_line: ArchiveLine | None = None

    def __post_init__(self) -> None:
        settings, store, clock, rng, metrics, network = self.settings, self.store, self.clock, self.rng, self.metrics, self.network
        self.clock_is_virtual = isinstance(clock, VirtualClock)
        self.group_count = settings.cluster.group_count
        self.heads = FirstLiveKeyCache(store)
        self.files = FileWatcher()
        self.lag = LoopLagMonitor()
        self.membership: MembershipService | None = None  # set by `Node.join` before a cluster member runs
        self.roster = StandbyRoster() if network is None else network.roster
        self._started = False
        self.stepped_down_mono_ms = 0  # when this node last stopped leading a data group

        # Replication, the scheduler, and routing to other nodes.
        replicas = self.replicas = self.make_replicas(self)
        trusted_time = self.trusted_time = open_trusted_time(store, replicas, clock)
        self.data_time = DataTime(replicas, clock)
        self.blobs: BlobService
        archive_line = self.archive_line
        line_of = None if archive_line is None else lambda state: archive_line(self.jobs, state)
        dispatcher = self.dispatcher = Dispatcher(
            store,
            self.heads,
            replicas,
            clock,
            rng,
            settings.scheduler,
            metrics,
            self.read_zones(),
            group_count=self.group_count,
            trusted_time=trusted_time,
            callback_slots=settings.executor.max_concurrency,
            executor_count=settings.executor.processes,
            weight_of=self._weight_of,
            is_contended=self.is_contended,
            make_purger=partial(ArchivingPurger, settings, store, replicas, clock, trusted_time, rng, line_of, lambda: self.blobs)
            if settings.archive.url
            else None,
        )
        request, peers = (network.request, network.peers) if network is not None else (nobody, tuple)
        self.meta_gate: MetaGate | None = None  # a single node always has the latest settings
        if network is not None:
            self.meta_gate = MetaGate(replicas, clock, self._on_gate_changed)
            dispatcher.claims.withhold()
        leaders = self.leaders = LeaderRouter(
            replicas,
            clock,
            self.group_count,
            lambda: dispatcher.led,
            request,
            peers,
            lambda: self.roster.is_standby,
            self.meta_gate,
            dispatcher.is_loading_any_queue,
        )
        on_format = network.on_format if network is not None else lambda _format: None
        self.upgrade = FormatUpgrader(offered_format(settings), store, replicas, leaders, on_format)

        # Jobs, queues and schedules.
        self.jobs: JobService
        jobs = self.jobs = JobService(store, self.heads, replicas, dispatcher, leaders, clock)
        updater = SettingsUpdater(store, replicas, leaders)
        queues = self.queues = QueueService(store, dispatcher, jobs, leaders, updater, clock)
        self.schedules = ScheduleService(
            store, replicas, dispatcher, leaders, clock, rng, record_queue=queues.note, complete=jobs.record_of
        )
        loading = BacklogLoading(dispatcher, leaders)
        self.timed_pauses = TimedPauseResumer(dispatcher.queues, leaders, clock)
        self.queue_deleter = QueueDeleter(store, queues, jobs, leaders)
        self.children = ChildLister(store, replicas, jobs, leaders)
        self.lease_access = LeaseAccess(replicas, jobs, leaders)
        self.linked_jobs = LinkedJobs(store, jobs, leaders)
        self.blob_access = BlobAccess(store, replicas, jobs, leaders)
        self.results = ResultWaiter(jobs, leaders)
        self.workers = WorkerRegistry(dispatcher.leases, leaders, clock)
        self.task_lister = TaskLister(dispatcher.tasks, leaders, clock)
        self.forecasts = ForecastService(store, dispatcher.timetable, leaders)
        self.zones = TimeZoneUpdateService(store, dispatcher, leaders, self.read_zones, interval_s=settings.scheduler.zone_check_interval_s)
        self.rewinds = RewindService(store, replicas, leaders, dispatcher.timetable, clock, trusted_time, self._is_clock_confirmed)
        attempts = AttemptService(store, replicas, dispatcher, queues, leaders, rng, metrics)
        self.give_back = attempts.give_back
        self.find_ended_wait = attempts.find_ended_wait
        self.claim_receipts = ClaimReceipts(clock, attempts.give_back)
        leaders.serve(ABANDON_CLAIM, self.claim_receipts.abandon)
        self.heartbeat_many = attempts.heartbeat_many
        self.complete_many = attempts.complete_many

        # Callbacks, blobs and backups.
        self.targets = TargetHealthService(dispatcher.callbacks, leaders, clock, settings.node.id)
        self.signing = SigningKeyService(store, clock, leaders.propose_meta, leaders.catch_up)
        self.feed = EventFeedReader(store, replicas, leaders, clock)
        data_identity = DataIdentity(settings.cluster.name, store, replicas, leaders, self.feed.identity)
        self.blobs = BlobService(settings, store, replicas, leaders, clock, trusted_time, rng, lambda: dispatcher.on_hold, data_identity)
        self.archive = dispatcher.purger if isinstance(dispatcher.purger, ArchivingPurger) else None
        self.backups = BackupService(
            settings,
            store,
            clock,
            rng,
            read_at_leaders(store, leaders),
            cluster_id=self._cluster_id,
            blobs=lambda: BlobSources(self.blobs.local_stores, self.blobs.replicated),
            identity=data_identity,
        )
        self.detached_backups = DetachedBackups(self.backups, leaders)
        self.freed_results = FreedResultDeleter(self.blobs, replicas, self._may_delete_results)

        # Tenants.
        propose_meta_later = partial(leaders.propose_later, keys.META_GROUP)
        self.access = AccessControl(
            store,
            clock,
            trusted_time,
            settings,
            self.files,
            catch_up=leaders.catch_up,
            propose_later=propose_meta_later,
            on_tenant_gone=self._forget_tenant,
        )
        self.tenants = TenantService(store, self.access, leaders, updater, self.sweep_blobs, clock, trusted_time)
        self.audit = AuditLog(store, leaders)
        self.quotas = QuotaEnforcer(leaders, self.access, dispatcher, partial(self.blobs.replicated.stored_bytes, dispatcher.led))

        # Bulk selection and diagnostics.
        self.bulk_tallies = BulkTallies(store, jobs, leaders)
        self.selections = BulkJobSelector(store, replicas, jobs, dispatcher.timetable, leaders)
        self.recent_jobs = RecentJobLister(store, jobs, leaders)
        self.job_search = JobSearchService(store, dispatcher.queues, jobs, leaders)
        self.waits = WaitExplainer(dispatcher, jobs, queues, leaders, clock, self.data_time, settings.node.id)
        self.dead_letters = DeadLetterGrouper(dispatcher, jobs, queues, leaders)
        self.overviews = OverviewService(
            store,
            dispatcher,
            queues,
            leaders,
            clock,
            name_of=self._name_of,
            is_clock_off=self._is_clock_off,
            describe_data_ahead=self.describe_data_ahead,
            membership=lambda: self.membership,
            backup_trouble=lambda: self.continuous_backups.trouble(),
        )
        reporter = TenantReporter(dispatcher, queues, self.quotas.usage, self.access, leaders, clock)
        self.cluster_overview = ClusterOverviewService(reporter, self.overviews, queues, self.access, leaders, clock, name_of=self._name_of)
        self.problem_metrics = QueueProblemMetrics(self.cluster_overview, leaders)
        metrics.sources.append(self.problem_metrics.samples)
        self.demand = WorkerDemandCounter(dispatcher, queues, self.quotas.usage, leaders)

        # Events.
        self.feed_watcher = EventFeedWatcher(self.feed, replicas, leaders)
        self.sinks = SinkService(store, self.feed, dispatcher, leaders, self.signing, rng, cluster=settings.cluster.name)
        self.broadcasts = BroadcastService(leaders, clock, rng)
        alerts = QueueProblemMonitor(store, dispatcher, leaders, self.sinks, clock, queues.trouble)
        feed_retention = EventFeedMaintenance(store, dispatcher, leaders, self.feed, self.sinks, alerts, clock, keep_s=settings.feed.keep_s)

        self.continuous_backups = ContinuousBackupService(
            settings,
            store,
            replicas,
            leaders,
            clock,
            trusted_time,
            rng,
            self.blobs,
            data_identity,
            feed_id=self.feed.identity,
            is_held=lambda: dispatcher.on_hold,
            is_standby=lambda: self.roster.is_standby,
        )

        timed = (
            VirtualClockTask(self.blobs.run_once),
            VirtualClockTask(self.freed_results.run_once),
            VirtualClockTask(feed_retention.run_once, feed_retention.stops),
            VirtualClockTask(self.quotas.forget_counts),
            VirtualClockTask(self.timed_pauses.run_once, self.timed_pauses.stops),
        )
        self.time_travel = VirtualTimeDriver(clock, store, dispatcher, timed)
        # Each entry runs as a named task for as long as the node does. If one raises, the node stops.
        self.background_tasks: dict[str, Callable[[], Coroutine[Any, Any, None]]] = {
            "dispatcher": dispatcher.run,
            "overview": self.overviews.run,
            "cluster overview": self.cluster_overview.run,
            "lag": self.lag.run,
            "time zones": self.zones.run,
            "rewinds": self.rewinds.run,
            "blobs": self.blobs.run,
            "freed results": self.freed_results.run,
            "backups": self.continuous_backups.run,
            "requested backups": self.detached_backups.run,
            "sinks": self.sinks.run,
            "feed readers": self.feed_watcher.run,
            "broadcasts": self.broadcasts.run,
            "files": self.files.run,
            "access": self.access.run,
            "quotas": self.quotas.run,
            "deleted tenants": self.tenants.run,
        }
        if not self.clock_is_virtual:
            self.background_tasks["trusted time"] = partial(keep_trusted_time, trusted_time, replicas)
            self.background_tasks["feed"] = feed_retention.run
            self.background_tasks["timed pauses"] = self.timed_pauses.run

        # Claims and queue limits across nodes.
        self.remote_claims: RemoteClaims | None = None
        self.allowances: LimitShareClient | None = None
        if network is not None:
            claims = self.remote_claims = RemoteClaims(dispatcher, attempts.claim, request, peers, clock, rng, attempts.release_later)
            claims.register(leaders)
            self.allowances = LimitShareClient(dispatcher, replicas, leaders, request, clock, rng)
            self.background_tasks["format upgrade"] = self.upgrade.run
            self.background_tasks |= {"leaders": leaders.run, "remote claims": claims.run, "allowances of queues": self.allowances.run}
        self.claims = ClaimService(attempts, queues, dispatcher, leaders, self.remote_claims, loading)
        self.claim = self.claims.take

    def _name_of(self, node: int) -> str:
        if self.network is None or node == self.leaders.own_id:
            return self.settings.node.id
        return next((peer.name for peer in self.network.statistics() if peer.node == node), str(node))

    def stamp(self) -> tuple[int, int]:
        return self.trusted_time.stamp()

    def is_contended(self) -> bool:
        """Return whether this node is saturated, and has tenants who could delay each other."""
        return self.replicas.is_saturated() and self.access.has_several_tenants

    def _weight_of(self, tenant: str) -> int:
        return self.access.weight_of(tenant)

    async def sweep_blobs(self, tenant: str, before_ms: int) -> bool:
        """Delete a deleted tenant's blobs from before `before_ms`. Return False if some may be left."""
        # A restore to just before a tenant's deletion needs its newest blobs too.
        return await self.continuous_backups.copy_blobs() and await self.blobs.sweep(tenant, before_ms)

    async def _may_delete_results(self) -> bool:
        """Return whether no backup still needs the results of the jobs that have gone. A one-off backup copies blobs after their jobs."""
        return await self.continuous_backups.copy_blobs() and not await self.detached_backups.is_any_running()

    def _cluster_id(self) -> bytes:
        return b"" if self.membership is None else self.membership.cluster_id

    def _is_clock_off(self) -> bool:
        return (guard := self.clock_guard) is not None and (guard.is_off or bool(guard.lasting_leap_ms))

    def _is_clock_confirmed(self) -> bool:
        return self.clock_guard is None or self.clock_guard.is_confirmed()

    @property
    def clock_guard(self) -> ClockSkewMonitor | None:
        return None if self.network is None else self.network.clock_guard

    def describe_data_ahead(self) -> str:
        """Describe data that is ahead of the clock, unless the other nodes show that only this node's clock is wrong."""
        return "" if self.clock_guard is not None and self.clock_guard.is_off else self.data_time.describe()

    def _on_gate_changed(self, is_open: bool) -> None:
        if is_open:
            self.dispatcher.claims.admit(self.dispatcher.queues)
        else:
            self.dispatcher.claims.withhold()

    # Callbacks from the Raft groups.

    def on_entries_due(self, inboxes: Inboxes, stamp_ms: int) -> None:
        self.rewinds.before_entries(stamp_ms)
        self.dispatcher.claim_on_create.before_entries(inboxes, stamp_ms)

    def on_effects(self, group: int, effects: Sequence[Effect]) -> None:
        # Effects are ignored during log replay: no requests are served yet, and in-memory state is loaded from the rows afterwards.
        if self._started:
            self.dispatcher.on_effects(group, effects)
            self.sinks.on_effects(group, effects)
            self.freed_results.on_effects(group, effects)
            if effects and type(effects[0]) is RewindChanged:
                self.rewinds.wake()
            if self.feed_watcher.activity:
                self.feed_watcher.on_effects(group, effects)
            if self.results.waiters:
                self.results.on_effects(effects)
            if group == keys.META_GROUP:
                self.access.on_effects(effects)
                self.quotas.on_effects(effects)
                self.queues.on_effects(effects)
                self.timed_pauses.on_effects(effects)
                self.upgrade.on_effects(effects)

    def _forget_tenant(self, tenant: str) -> None:
        """Drop what this node remembers of a deleted tenant, so that another tenant with the same name cannot see it."""
        self.dispatcher.forget_tenant(tenant)
        self.workers.forget_tenant(tenant)
        self.broadcasts.forget_tenant(tenant)

    def on_lead(self, group: int) -> None:
        self.metrics.elections += 1
        if group != keys.META_GROUP:
            self.dispatcher.lead(group)
            self.zones.on_lead(group)
            self.sinks.on_lead(group)
        self.upgrade.wake()
        self.rewinds.on_lead(group)
        self._on_leadership_changed()

    def on_follow(self, group: int) -> None:
        if group != keys.META_GROUP:
            self.stepped_down_mono_ms = self.clock.mono_ms()
            self.dispatcher.unlead(group)
            self.zones.on_follow(group)
            self.sinks.on_follow(group)
            self.feed_watcher.on_follow(group)
            self.results.on_follow(group)
            self.broadcasts.on_follow(group)
        self._on_leadership_changed()

    def _on_leadership_changed(self) -> None:
        if self.allowances is not None:
            self.allowances.on_leadership_changed()
        self.leaders.on_changed()

    def on_replaced(self, group: int) -> None:
        """Refresh cached state after a snapshot has replaced all rows of a group."""
        self.heads.forget(keys.group_prefix(group))
        if group == keys.META_GROUP and self._started:
            self._load_meta_rows()
            self.upgrade.wake()

    def _load_meta_rows(self) -> None:
        """Update the caches of the meta group's rows when no log entries announce the changes: at start-up, and after a snapshot."""
        cached = [*self.access.cached_rows(), *self.queues.cached_rows(), *self.sinks.cached_rows()]
        for effects in effects_of_rows(self.store, cached):
            self.on_effects(keys.META_GROUP, effects)
