"""The lifecycle of a node (start, run, drain, stop), its admission control and its readiness."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from typing import Final

import structlog
from msgspec.structs import replace

from wheelsched import __version__
from wheelsched.cluster.membership.admin import ClusterAdmin, SingleNodeAdmin
from wheelsched.cluster.membership.reconciler import NodeRemovedError
from wheelsched.cluster.membership.rpcs import DISK_LOW, SHUTTING_DOWN, NodeHealthReport, Risk
from wheelsched.cluster.membership.service import MembershipService
from wheelsched.cluster.membership.standby import STANDBY
from wheelsched.cluster.promotion.coordinator import ForcedPromotionCoordinator
from wheelsched.cluster.replication.fast_path import with_groups
from wheelsched.cluster.routing.places import NewJobPartitionPicker
from wheelsched.cluster.routing.router import LOOK_AGAIN_S
from wheelsched.core.errors import Unavailable
from wheelsched.core.ids import StickyJobIdGenerator, new_job_id
from wheelsched.core.settings import LimitSettings
from wheelsched.model import keys
from wheelsched.model.audit import NOBODY, AuditAuthor
from wheelsched.model.commands import AnyCommand, Reply, ResumeDispatchAfterRestore
from wheelsched.node.certificate_watch import CertificateWatch
from wheelsched.node.cluster_compaction import ClusterCompactor
from wheelsched.node.components import NodeComponents
from wheelsched.node.damage_check import DamageChecker
from wheelsched.node.health_checks import hand_over_leaderships, release_workers, watch_disk, watch_leader_health
from wheelsched.node.last_resort import LastResort
from wheelsched.node.local_compaction import LocalCompactor
from wheelsched.node.time_keeping import record_virtual_run
from wheelsched.node.vitals import VitalsSampler
from wheelsched.runtime.memory_use import MemoryUse
from wheelsched.runtime.pacer import pacing
from wheelsched.scheduler.firing.due_row_reader import DueRowReader
from wheelsched.services.diagnostics.overview import HELD
from wheelsched.services.result_types import Readiness

# A dispatcher that has not checked its timers for this long is stuck, even if the API still responds.
STUCK_MS: Final = 5_000
# How long a stopping node waits for work that it began for other nodes: several round trips, yet a small part of a restart.
SETTLE_S: Final = 0.5


log = structlog.get_logger()


class Node(NodeComponents):
    """A running scheduler node. The API's handlers call its components.

    A request about one job or schedule must be handled by the leader of its group, which the `leaders` attribute finds. Any node can handle
    any other request. Times are in milliseconds and payloads are bytes.

    An operation that changes state can fail in three ways:

    - It raises `Unavailable` if nothing was accepted.
    - It raises `OutcomeUnknown` if the change may have taken effect.
    - It returns a reply with `Reply.refusal` set if the state machine rejected the change.
    """

    def __post_init__(self) -> None:
        super().__post_init__()
        self._single_node_admin = SingleNodeAdmin(
            self.settings, self.replicas, (*range(self.group_count), keys.META_GROUP), self.clock, release=__version__, health=self.health
        )
        self._draining = False
        self._partition_picker = StickyJobIdGenerator(self.rng)
        self._places = NewJobPartitionPicker(
            self.replicas, self.dispatcher.led, self.group_count, self.clock, self.rng, processes=self.settings.cluster.processes
        )
        self._stop = asyncio.Event()
        self.removed = ""  # if the node stopped because it was removed from the cluster, the reason
        self.failure = ""  # if the node stopped itself because of its disk, the message for the operator
        self.checker = DamageChecker(self, lambda: self.cluster.view(), self._fail)  # `join` replaces `cluster`
        self.vitals = VitalsSampler(self)
        self.last_resort = LastResort(self.clock, lambda: self.cluster.view())
        self.compactions = ClusterCompactor(self, lambda: self.cluster.view())
        self._hands_over = True
        self.promotion: ForcedPromotionCoordinator | None = None  # set by `join`
        self.certificates = CertificateWatch(self.settings.executor.secrets_dir)
        self.risks: tuple[Risk, ...] = ()  # kept up to date by `RiskMonitor`
        self.memory = MemoryUse()  # kept up to date by `MemoryMonitor`
        self.started_at_s = time.time()
        self.background_tasks["disk"] = partial(watch_disk, self, self.stop)
        self.background_tasks |= {"damage check": self.checker.run, "rebuild": self.checker.delete_damaged_database}
        self.background_tasks |= {"vitals": self.vitals.run, "certificates": self.certificates.run}
        self.background_tasks |= {"cluster compaction": self.compactions.run, "compaction": LocalCompactor(self).run}
        if self.settings.store.kind == "rocksdb":
            reader = DueRowReader(self.store, self.clock, self._held_groups, horizon_ms=round(self.settings.scheduler.horizon_s * 1_000))
            self.background_tasks["read ahead"] = reader.run
        if self.network is not None:
            self.background_tasks |= {
                "fitness": partial(watch_leader_health, self),
                "unreachable hosts": self.targets.compare_reachability,
                "polls": partial(release_workers, self),
                "membership": self._run_membership,
            }

    def join(self, membership: MembershipService, promotion: ForcedPromotionCoordinator | None = None) -> None:
        """Attach the cluster's membership and promotion services, and serve their RPCs. Call this before `run`."""
        self.membership = membership
        self.background_tasks["standby lag"] = membership.standby_lag.run
        membership.register(self.leaders)
        self.promotion = promotion
        if promotion is not None:
            self.background_tasks["standby saves"] = promotion.local.run
            promotion.local.register(self.leaders)

    @property
    def cluster(self) -> ClusterAdmin | SingleNodeAdmin:
        """Return the interface for inspecting and changing the cluster's members and groups."""
        return self._single_node_admin if self.membership is None else self.membership.admin

    # Lifecycle.

    async def start(self) -> None:
        """Replay the log and load the jobs that are due now or soon. Call this once, before `run`."""
        entries = self.replicas.recover()
        self._started = True
        if not self.clock_is_virtual:
            record_virtual_run(self.trusted_time, self.store, self.clock)
        self._load_meta_rows()
        await self.replicas.lead_alone()
        if self.network is None:
            self.upgrade.propose_single_node()
            await self.replicas.apply_alone()
            await self.rewinds.begin_at_start()
        await self.dispatcher.load()
        log.info("node_loaded", entries_replayed=entries, timers=len(self.dispatcher.timers))

    async def run(self, *, settles: bool = True) -> None:
        """Serve until `stop` is called, then transfer leaderships, apply the rest of the log, and flush and close the store.

        If a background task fails, the node stops and the exception propagates.

        `settles` matters only with a virtual clock. If it is True, work that is already due at start-up runs at once. All other work waits
        until the clock is advanced through `time_travel`.
        """
        with pacing(self.dispatcher.firing.background_share) if self.store.files.kind == "rocksdb" else nullcontext():
            await self._run(settles=settles)

    async def _run(self, *, settles: bool) -> None:
        if settles and self.clock_is_virtual:
            self.background_tasks["settling"] = self.time_travel.settle
        transport = None if self.network is None else self.network.transport
        try:
            async with asyncio.TaskGroup() as tasks:
                replicas = tasks.create_task(self.replicas.run(), name="replicas")
                others = [tasks.create_task(run_task(), name=name) for name, run_task in self.background_tasks.items()]
                watching = tasks.create_task(_watch_transport(transport), name="transport")
                await self._stop.wait()
                async with self.continuous_backups.flushing():
                    await self._hand_over()
                # Stop dispatching before replication: a timer that fired or a lease that expired afterwards could not be proposed.
                for task in others:
                    task.cancel()
                await asyncio.wait(others)
                self.trusted_time.save()
                self.replicas.stop()
                await replicas
                watching.cancel()
        finally:
            if transport is not None:
                transport.cancel()
                await asyncio.wait({transport})
            self.replicas.abort()
            self.store.close()

    def drain(self) -> None:
        """Start rejecting new work and respond to every long poll. Requests in progress continue."""
        if not self._draining:
            self._draining = True
            self.backups.drain()
            log.info("node_draining", waiters=self.dispatcher.claims.waiter_count)
            self.dispatcher.claims.drain(list(self.dispatcher.queues))
            if self.remote_claims is not None:
                self.remote_claims.drain()

    def stop(self) -> None:
        """Make `run` return once leaderships are handed over and everything proposed has been applied."""
        self.drain()
        self._stop.set()

    def _fail(self, message: str) -> None:
        self.failure = message
        self.stop()

    async def _hand_over(self) -> None:
        """Transfer this node's leaderships before it stops, so that no group has to wait for an election."""
        claims = self.remote_claims
        if claims is None or not self._hands_over:
            return
        # Deliver the jobs already leased to other nodes' workers first, or they would be stuck until their leases expire.
        await claims.settle(SETTLE_S)
        left = await hand_over_leaderships(self)
        claims.offers.is_closed = True  # jobs of the groups that nobody took over would be leased but never delivered
        log.info("leaderships_handed_over", left=left)
        await claims.settle(SETTLE_S)
        until_ms = self.clock.mono_ms() + int(SETTLE_S * 1000)
        while self.leaders.has_waiting and self.clock.mono_ms() < until_ms:  # noqa: ASYNC110
            await asyncio.sleep(LOOK_AGAIN_S)

    async def _run_membership(self) -> None:
        if self.membership is not None:
            try:
                await self.membership.run()
            except NodeRemovedError as removed:
                self.leave(str(removed))

    def leave(self, reason: str, *, hands_over: bool = True) -> None:
        """Stop this node because it is no longer a member of the cluster, and log `reason`.

        The node first transfers its leaderships to its peers, unless `hands_over` is False.
        """
        if not self.removed:
            log.error("node_removed", reason=reason)
            self.removed, self._hands_over = reason, hands_over
            self.leaders.is_removed = True
            self.stop()

    # Admission and commands.

    def new_job_id(self) -> bytes:
        return new_job_id(self.clock.wall_ms(), self.rng)

    def new_job_ids(self, tenant: str, count: int) -> list[bytes]:
        """Return `count` new ids for jobs that have no idempotency keys. A job's id determines its Raft group.

        On a single node, the ids normally all belong to one group. They are spread over random groups in two cases:

        - In a cluster, so that every node gets its share of a batch.
        - If the tenant has a `max_due_per_minute` quota, because each group enforces an equal part of that quota.
        """
        now_ms = self.clock.wall_ms()
        if self.replicas.groups_share_fate and not self.quotas.minute_max(tenant):
            return self._partition_picker.take(count, now_ms, self.replicas.entry_count)
        return [new_job_id(now_ms, self.rng) for _ in range(count)]

    def place_headers(self, tenant: str, job_count: int) -> tuple[bytes, ...]:
        """Return the `Wheelsched-Place` header line for the response to a create of `job_count` jobs.

        The header suggests a partition for the client's next jobs. The client includes that partition in their idempotency keys ("placed
        keys"), which puts those jobs in the same Raft group.

        Return an empty tuple if the tenant has a `max_due_per_minute` quota. Each group enforces an equal part of it, so the jobs must be
        spread evenly.
        """
        if self.quotas.minute_max(tenant):
            return ()
        return (self._places.header_after(job_count),)

    def _held_groups(self) -> list[int]:
        return [group for group in range(self.group_count) if self.replicas.applied_index(group)]

    def check_admission(self, *, new_jobs: bool = True) -> None:
        """Raise `Unavailable` if the node is draining, its event loop keeps lagging, or its disk is low or congested.

        Lag and the disk reject only requests that create jobs (`new_jobs`). Claiming and finishing jobs is what ends an overload and
        frees space, and a rejected long poll would only come back and cost as much again.
        """
        if self._draining:
            raise Unavailable("the node is shutting down; retry shortly", retry_after_s=1)
        if new_jobs and not self.store.writable:
            raise Unavailable(
                "the disk is nearly full, so new jobs are rejected while existing jobs continue; free space in the data directory",
                retry_after_s=10,
            )
        if new_jobs and self.store.is_congested:
            raise Unavailable("the disk cannot keep up with the writes, so new jobs are rejected for now; retry shortly", retry_after_s=1)
        if new_jobs and self.lag.persists_above(self.settings.scheduler.loop_lag_max_ms):
            raise Unavailable("the node is overloaded; retry shortly", retry_after_s=1)

    async def propose(self, command: AnyCommand) -> Reply:
        """Propose a command to the leader of its job's group, and return the reply once the command is durable and applied.

        Use `JobService.change` instead for commands that may remove a schedule's next occurrence.
        """
        return (await self.propose_many((command,)))[0]

    async def propose_many(self, commands: Sequence[AnyCommand]) -> list[Reply]:
        """Propose several commands at once, as `propose` does, and return their replies in order."""
        self.queues.note_all(commands)
        return await self.leaders.propose(with_groups(commands, self.group_count))

    async def release_hold(self, author: AuditAuthor = NOBODY) -> bool:
        """Let jobs start in a cluster that was put on hold when it was restored from a backup. Return False if it was not on hold.

        The hold gives an operator time to check the data. `author` identifies the caller in the audit log.
        """
        return not (await self.leaders.propose_meta(ResumeDispatchAfterRestore(author))).replayed

    def use_limits(self, limits: LimitSettings) -> None:
        """Apply new limits to all later requests."""
        self.settings = replace(self.settings, limits=limits)
        if self.membership is not None:
            self.membership.set_shared_settings(self.settings)

    def use_standby_lag_max(self, lag_max_s: int) -> None:
        """Apply a new value of `cluster.standby_lag_max_s`."""
        self.settings = replace(self.settings, cluster=replace(self.settings.cluster, standby_lag_max_s=lag_max_s))
        if self.membership is not None:
            self.membership.set_shared_settings(self.settings)

    def use_replication_factor(self, factor: int) -> None:
        """Apply a new value of `cluster.replication_factor`. The cluster follows once all its nodes have it."""
        self.settings = replace(self.settings, cluster=replace(self.settings.cluster, replication_factor=factor))
        if self.membership is not None:
            self.membership.set_shared_settings(self.settings)

    # Health.

    @property
    def is_stuck(self) -> bool:
        return not self.clock_is_virtual and self.clock.mono_ms() - self.dispatcher.firing.swept_at_mono_ms > STUCK_MS

    def readiness(self) -> Readiness:
        """Return whether clients should send requests to this node and, if not, the reasons.

        A group that has no leader anywhere does not make the node unready, because no other node could serve that group either.
        """
        reasons = [STANDBY] if self.roster.is_standby else []
        if self._draining:
            reasons.append(SHUTTING_DOWN)
        if not self.store.writable:
            reasons.append(f"{DISK_LOW}, so new jobs are rejected")
        if self.is_stuck:
            reasons.append("the dispatcher has not checked its timers for 5 s")
        if not self.time_travel.is_settled:
            reasons.append("the node is still handling schedule occurrences that were missed while it was down")
        if self.dispatcher.on_hold:
            reasons.append(HELD)
        if self.network is not None and self.network.clock_guard is not None:
            reasons += self.network.clock_guard.reasons()
        if self.meta_gate is not None and not self.roster.is_standby:
            reasons += filter(None, (self.leaders.reach.reason(), self.meta_gate.reason()))
        if self.membership is not None and not self.roster.is_standby and self.membership.awaits_copies():
            # Its groups are a replica short until then, so a rollout or a disruption budget must not count it.
            reasons.append("the node is still copying its groups")
        if self.membership is not None and self.settings.cluster.processes > 1 and self.settings.cluster.replication_factor == 1:
            # No other machine has these groups, and the process that lost them cannot answer the probe itself.
            reasons += [f"{name} has lost its data directory, with the only copy of its groups" for name in self.membership.emptied_nodes()]
        return Readiness(not reasons, tuple(reasons))

    def health(self) -> NodeHealthReport:
        """Return the summary of this node's health that appears in the cluster status on every node."""
        free_bytes = self.store.statistics().disk_free_bytes
        lag_ms = self.dispatcher.firing.lag_ms()
        grace_ms = 1_000 * max(self.settings.executor.grace_s, self.settings.http.drain_s)
        last_backup = self.backups.last_known()
        return NodeHealthReport(
            self.readiness().reasons,
            free_bytes,
            lag_ms,
            self.zones.version,
            self.leaders.reach.unreached,
            self.checker.damage,
            self.vitals.latest,
            self.dispatcher.callbacks.targets.in_flight > 0 and self.clock.mono_ms() - self.stepped_down_mono_ms < grace_ms,
            self.risks,
            self.vitals.recent_fsync_ms(),
            self._backup_age_ms(self.backups.done_at_ms),
            last_backup,
            self._backup_age_ms(last_backup.at_ms),
        )

    def _backup_age_ms(self, done_at_ms: int) -> int | None:
        return self.clock.wall_ms() - done_at_ms if done_at_ms and not self.continuous_backups.is_on else None


async def _watch_transport(transport: asyncio.Task[None] | None) -> None:
    """Wait for the transport's task to end, and raise its exception if it failed."""
    if transport is not None:
        await asyncio.wait({transport})
        transport.result()
