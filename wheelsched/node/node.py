"""A running node, alone or one of several: its parts, its own life from start to drain, and what it tells of itself."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import structlog
from msgspec.structs import replace

from wheelsched import __version__
from wheelsched.backup import Slice, Views
from wheelsched.backup.backups import Backups
from wheelsched.blobs.archive import Archive
from wheelsched.blobs.blobs import Blobs
from wheelsched.callbacks.signing import Signing
from wheelsched.callbacks.targets import TargetAdmin
from wheelsched.core.clock import Clock, Rng
from wheelsched.core.errors import NotFound, OutcomeUnknown, StaleLease, Unavailable, WheelschedError
from wheelsched.core.ids import format_job_id, group_of, new_job_id
from wheelsched.core.invariants import invariant
from wheelsched.core.settings import LimitSettings, Settings
from wheelsched.cron import ZoneData
from wheelsched.dispatch import Dispatcher
from wheelsched.dispatch.found import ClaimedJob
from wheelsched.dispatch.leases import Beat, HeartbeatReply, Lease
from wheelsched.feed.alerts import Alerts
from wheelsched.feed.reading import Feed
from wheelsched.feed.sinks import Sinks
from wheelsched.feed.upkeep import FeedUpkeep
from wheelsched.insight.bulk import Selections
from wheelsched.insight.dead_letters import DeadLetterGroups
from wheelsched.insight.overview import HELD, Overviews
from wheelsched.insight.waiting import Waits
from wheelsched.leaders.calls import Call
from wheelsched.leaders.leaders import AGAIN, LOOK_AGAIN_S, NO_LEADER, Leaders, Request, nobody
from wheelsched.members.admin import ClusterAdmin
from wheelsched.members.alone import ClusterOfOne
from wheelsched.members.membership import Removed
from wheelsched.members.parts import MembershipParts
from wheelsched.members.reports import Health
from wheelsched.model import keys
from wheelsched.model.audit import NOBODY, Author
from wheelsched.model.commands import AnyCommand, Backfill, Complete, Extend, PutSchedule, Release, ReleaseHold, Reply, StartRun
from wheelsched.model.effects import Effect
from wheelsched.node.clock_guard import ClockGuard
from wheelsched.peers.transport import PeerStatistics
from wheelsched.replica import RaftReplicas, propose_each
from wheelsched.runtime.clock import VirtualClock
from wheelsched.runtime.files import Files
from wheelsched.runtime.lag import LoopLag
from wheelsched.runtime.metrics import Metrics
from wheelsched.sharing.allowances import Allowances
from wheelsched.sharing.offers import CLAIM_NOW
from wheelsched.sharing.remote_claims import RemoteClaims
from wheelsched.store import Store
from wheelsched.store.failure import exit_now
from wheelsched.store.heads import RangeHeads
from wheelsched.tenancy.access import Access
from wheelsched.tenancy.audit import AuditLog
from wheelsched.tenancy.quotas import Quotas
from wheelsched.tenancy.tenants import Tenants
from wheelsched.work.forecast import Forecasts
from wheelsched.work.jobs import Jobs
from wheelsched.work.queues import QueueAdmin
from wheelsched.work.schedules import Schedules
from wheelsched.work.views import Readiness, ZonesReloaded
from wheelsched.work.zones import Zones

UPKEEP_INTERVAL_S: Final = 0.25
# Heads looked up a time, about 2 ms each; a prefix comes due after some 10,000 ends.
TRIM_PREFIXES: Final = 2
# A dispatcher that has not swept its wheels for this long is stuck, whatever the API can still answer.
STUCK_MS: Final = 5_000
# A node that can talk but not write is worse than none: whoever waits for it would wait for ever.
SYNC_STALL_MS: Final = 30_000
# Steps of a virtual clock without getting anywhere mean a bug, not a busy year.
STANDSTILL_STEPS_MAX: Final = 100_000
FITNESS_LOOK_S: Final = 0.1
# What is led waits for the disk of its leader as well. One that is slow for a moment has its chance again.
SLOW_SYNC_MS: Final = 250
SLOW_AGAIN_MS: Final = 10_000
HAND_OVER_AGAIN_S: Final = 2.0
# A follower hears of what was committed with the next heartbeat.
CATCH_UP_MS: Final = 2_000
# How long a node that stops waits for what it began for other nodes: several round trips, and little of a restart.
SETTLE_S: Final = 0.5

HEARTBEAT: Final[Call[list[HeartbeatReply]]] = Call("heartbeat", tuple[list[Beat], str], list[HeartbeatReply], is_safe=True)
READ_BACKUP: Final[Call[Slice]] = Call("read_backup", tuple[int, bytes, int], Slice)
RELOAD_ZONES: Final[Call[ZonesReloaded]] = Call("reload_zones", tuple[()], ZonesReloaded, is_safe=True)

META_INDEX: Final[Call[int]] = Call("meta_index", tuple[()], int, is_safe=True)

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class Network:
    """The way to the other nodes. `request(node, method, body, timeout_ms)` as of `peers.Transport`; `peers()`: their ids; `transport`: it
    at work, which ends with the node, and the node with it; `statistics()`: what `/status` tells of the others."""

    request: Request
    peers: Callable[[], Sequence[int]]
    transport: asyncio.Task[None] | None = None
    clock_guard: ClockGuard | None = None
    statistics: Callable[[], Sequence[PeerStatistics]] = tuple


class Node:
    """`jobs`, `queues`, `schedules`, `forecasts`, `backups` and `cluster` are its parts for `api`. What concerns one job or schedule is
    done by the node that leads its group (`leaders`), all else by any.

    Milliseconds and bytes in and out. What changes state raises `Unavailable` before anything was accepted, or `OutcomeUnknown` after;
    refusals come back in `Reply.refusal`."""

    CLOCK_KEY = b"C"  # raft_meta: last instant of a virtual clock

    def __init__(
        self,
        settings: Settings,
        store: Store,
        clock: Clock,
        rng: Rng,
        metrics: Metrics,
        read_zones: Callable[[], ZoneData],
        make_replicas: Callable[[Node], RaftReplicas],
        network: Network | None = None,
    ) -> None:
        """`make_replicas(node)` gives the groups; they tell the node by `on_effects`, `on_lead`, `on_follow` and `on_replaced`. `network`
        None: the node is alone."""
        self.settings = settings
        self.clock = clock
        self.rng = rng
        self.metrics = metrics
        self._store = store
        self._network = network
        self._group_count = settings.cluster.group_count
        self._heads = RangeHeads(store)
        self.replicas = make_replicas(self)
        self.replicas.on_commit_ms = lambda ms: metrics.commit_latency.observe(ms / 1000)
        self.dispatcher = Dispatcher(
            store, self._heads, self.replicas, clock, rng, settings.scheduler, metrics, read_zones(), group_count=self._group_count,
            places=settings.executor.max_concurrency, weight_of=self._weight_of,
        )  # fmt: skip
        request, peers = (network.request, network.peers) if network is not None else (nobody, tuple)
        self.leaders = Leaders(self.replicas, self._group_count, lambda: self.dispatcher.led, request, peers)
        self.jobs = Jobs(store, self._heads, self.replicas, self.dispatcher, self.leaders, clock, group_count=self._group_count)
        self.queues = QueueAdmin(store, self.dispatcher, self.jobs, self.leaders, clock, group_count=self._group_count)
        self.selections = Selections(store, self.replicas, self.jobs, self.leaders, group_count=self._group_count)
        self.waits = Waits(self.dispatcher, self.jobs, self.queues, self.leaders, clock, group_count=self._group_count)
        self.dead_letters = DeadLetterGroups(self.dispatcher, self.jobs, self.queues, self.leaders)
        guard = None if network is None else network.clock_guard
        self.overviews = Overviews(
            store, self.dispatcher, self.queues, self.leaders, clock, group_count=self._group_count, name_of=self._name_of,
            is_clock_off=lambda: guard is not None and guard.is_off,
        )  # fmt: skip
        self.schedules = Schedules(
            store,
            self.replicas,
            self.dispatcher,
            self.leaders,
            clock,
            rng,
            self._propose_to,
            group_count=self._group_count,
            record_queue=self.queues.note,
            complete=self.jobs.record_of,
        )
        self.targets = TargetAdmin(self.dispatcher.callbacks, self.leaders, clock)
        self.signing = Signing(store, clock, self.propose_meta, self._catch_up)
        self.feed = Feed(store, self.replicas, self.leaders, clock, self._catch_up, group_count=self._group_count)
        self.sinks = Sinks(store, self.feed, self.dispatcher, self.leaders, self.signing, rng, cluster=settings.cluster.name)
        alerts = Alerts(store, self.dispatcher, self.leaders, self.sinks, clock, self.queues.trouble)
        self._feed_upkeep = FeedUpkeep(store, self.dispatcher, self.leaders, alerts, clock, keep_s=settings.feed.keep_s)
        self.executor_restarts: Callable[[], int] = lambda: 0
        self.forecasts = Forecasts(store, self.dispatcher.timetable, self.leaders)
        self.zones = Zones(store, self.dispatcher, self._propose_to, read_zones, interval_s=settings.scheduler.zone_check_interval_s)
        self.views = Views(store)
        self.membership: MembershipParts | None = None  # of one that is not alone: set before `run`
        self._alone = ClusterOfOne(
            settings, self.replicas, (*range(self._group_count), keys.META_GROUP), clock, release=__version__, health=self.health
        )
        self.backups = Backups(
            settings,
            store,
            clock,
            rng,
            self._read_backup,
            cluster_id=lambda: b"" if self.membership is None else self.membership.cluster_id,
        )
        self.blobs = Blobs(settings, store, self.replicas, self.leaders, clock, rng, lambda: self.dispatcher.on_hold)
        self.archive = Archive(settings, self.dispatcher, store, self.replicas, clock, rng) if settings.archive.url else None
        self.dispatcher.purging = self.archive or self.dispatcher.purging
        self.files = Files()
        self.access = Access(store, clock, settings, self.files, catch_up=self._catch_up, tell=self._tell_meta)
        self.tenants = Tenants(store, self.access, self.leaders, self.blobs.sweep, clock, group_count=self._group_count)
        self.audit = AuditLog(store, self.leaders, self.propose_meta)
        self.quotas = Quotas(self.leaders, self.access, self.dispatcher, group_count=self._group_count)
        self.leaders.serve(HEARTBEAT, self._beat_all)
        self.leaders.serve(READ_BACKUP, self._read_backup_here)
        self.leaders.serve(RELOAD_ZONES, self.zones.reload)
        self.leaders.serve(META_INDEX, self._meta_index)
        # How the jobs of all nodes come to the workers of any, and how their queues keep caps and rates together.
        self.remote_claims: RemoteClaims | None = None
        self.allowances: Allowances | None = None
        if network is not None:
            self._share(request, peers)
        self.lag = LoopLag()
        self._started = False
        self._draining = False
        self._stop = asyncio.Event()
        self.removed = ""  # why the node is no member any more, and ended by itself
        self._advancing = asyncio.Lock()
        self._is_settled = not self.clock_is_virtual  # what came due while the node was down is decided
        self._started_at = time.time()
        self.services: dict[str, Callable[[], Coroutine[Any, Any, None]]] = {}  # what else runs as long as the node: set before `run`

    def _share(self, request: Request, peers: Callable[[], Sequence[int]]) -> None:
        clock, rng = self.clock, self.rng
        claims = self.remote_claims = RemoteClaims(
            self.dispatcher, self._claim_here, request, peers, clock, rng, lambda jobs: self._release_later(jobs)
        )
        self.allowances = Allowances(self.dispatcher, self.replicas, request, peers, clock, rng, group_count=self._group_count)
        self.leaders.serve(CLAIM_NOW, claims.claim_now)
        self.leaders.serve_raw(claims.METHODS, claims.answer)
        self.leaders.serve_raw(self.allowances.METHODS, self.allowances.answer)

    def _name_of(self, node: int) -> str:
        if self._network is None or node == self.leaders.own_id:
            return self.settings.node.id
        return next((peer.name for peer in self._network.statistics() if peer.node == node), str(node))

    def _weight_of(self, tenant: str) -> int:
        return self.access.weight_of(tenant)

    def join(self, membership: MembershipParts) -> None:
        """Who else belongs to the cluster; before `run`."""
        self.membership = membership
        self.leaders.serve_raw(membership.METHODS, lambda _sender, method, body: membership.answer(method, body))

    @property
    def cluster(self) -> ClusterAdmin | ClusterOfOne:
        """Members, groups and their changes."""
        return self._alone if self.membership is None else self.membership.admin

    # Life.

    async def start(self) -> None:
        """Replay the log, load what is due and near. Call once, before `run`."""
        entries = self.replicas.recover()
        self._started = True
        self._read_settings()
        await self.replicas.lead_alone()
        await self.dispatcher.load()
        self.queues.load()
        log.info("node_loaded", entries_replayed=entries, timers=len(self.dispatcher.timers))

    async def run(self, *, settles: bool = True) -> None:
        """Serve until `stop`; then hand over what is led, apply what is in the log, flush and close the store. Raises what stopped it
        otherwise.

        On a virtual clock nothing happens by itself but what is due at the start; `settles` False leaves that to `settle`, too.
        """
        transport = None if self._network is None else self._network.transport
        try:
            async with asyncio.TaskGroup() as tasks:
                replicas = tasks.create_task(self.replicas.run(), name="replicas")
                others = [tasks.create_task(work, name=name) for name, work in self._work(settles=settles)]
                watching = tasks.create_task(_end_with(transport), name="transport")
                await self._stop.wait()
                await self._hand_over()
                # Dispatch ends first: a timer that fires or a lease that runs out meanwhile could not be proposed any more.
                for task in others:
                    task.cancel()
                await asyncio.wait(others)
                self.replicas.stop()
                await replicas
                watching.cancel()
        finally:
            if transport is not None:
                transport.cancel()
                await asyncio.wait({transport})
            self.replicas.abort()
            self._store.close()

    def _work(self, *, settles: bool) -> Iterable[tuple[str, Coroutine[Any, Any, None]]]:
        """What goes on until the node stops."""
        yield "dispatcher", self.dispatcher.run()
        yield "overview", self.overviews.run()
        yield "lag", self.lag.run()
        yield "upkeep", self._upkeep()
        yield "time zones", self.zones.run()
        yield "blobs", self.blobs.run()
        yield "sinks", self.sinks.run()
        if not self.clock_is_virtual:
            yield "feed", self._feed_upkeep.run()
        yield "files", self.files.run()
        yield "access", self.access.run()
        yield "quotas", self.quotas.run()
        yield "deleted tenants", self.tenants.run()
        yield from ((name, run()) for name, run in self.services.items())
        if settles and self.clock_is_virtual:
            yield "settling", self.settle()
        if self.remote_claims is not None and self.allowances is not None:
            yield "leaders", self.leaders.run()
            yield "remote claims", self.remote_claims.run()
            yield "allowances of queues", self.allowances.run()
            yield "fitness", self._stay_fit()
            yield "membership", self._keep_members()

    def drain(self) -> None:
        """Refuse new work and answer every long poll; what is under way goes on."""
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

    async def _hand_over(self) -> None:
        """So that nobody waits for an election."""
        claims = self.remote_claims
        if claims is None:
            return
        # What was leased for a worker of another node is to reach it, else it waits for the end of its lease.
        await claims.settle(SETTLE_S)
        left = await self.replicas.hand_over()
        claims.offers.is_closed = True  # of groups that nobody took over: it would be leased and not delivered
        log.info("leaderships_handed_over", left=left)
        await claims.settle(SETTLE_S)
        until_ms = self.clock.mono_ms() + int(SETTLE_S * 1000)
        while self.leaders.has_waiting and self.clock.mono_ms() < until_ms:  # noqa: ASYNC110
            await asyncio.sleep(LOOK_AGAIN_S)

    async def _stay_fit(self) -> None:
        """A node whose clock is wrong hands over what it leads, again whenever it was elected nevertheless; and so does one whose disk
        hangs or whose link is slow: the others need it for nothing. Where all are slow, that comes once in ten seconds."""
        assert self._network is not None
        guard, again_ms = self._network.clock_guard, 0
        while True:
            if guard is not None:
                guard.look()
            now_ms, pending_ms = self.clock.mono_ms(), int(self._store.sync_pending_ms())
            is_slow = False
            if now_ms >= again_ms and self.replicas.is_answered_late:
                is_slow = True
                log.warning("peers_slow", remedy="look at this node's network and load; it hands over what it leads")
            elif now_ms >= again_ms and pending_ms >= SLOW_SYNC_MS and self.dispatcher.led:
                is_slow = True
                log.warning("disk_slow", fsync_takes_ms=pending_ms, groups_handed_over=len(self.dispatcher.led))
            if is_slow:
                again_ms = now_ms + SLOW_AGAIN_MS
            if (is_slow or (guard is not None and guard.is_off and self.dispatcher.led)) and await self.replicas.hand_over():
                # A group takes nothing while it is being handed over, and behind a slow link that may fail again and again.
                await asyncio.sleep(HAND_OVER_AGAIN_S)
            await asyncio.sleep(FITNESS_LOOK_S)

    async def _keep_members(self) -> None:
        if self.membership is not None:
            try:
                await self.membership.run()
            except Removed as removed:
                log.error("node_removed", reason=str(removed))
                self.removed = str(removed)
                self.leaders.is_left = True
                self.stop()

    async def _upkeep(self) -> None:
        """Disk space, and the heads of ranges that lost rows."""
        while True:
            self._store.check_disk()
            if self._store.sync_pending_ms() > SYNC_STALL_MS:
                exit_now(f"wheelsched: the disk has not answered an fsync for {SYNC_STALL_MS // 1000} s; the node stops, nothing was lost")
            ranges = self._heads.trim(TRIM_PREFIXES)
            if ranges:
                self._store.write({}, ranges)
            if self._store.must_stop:
                log.error("disk_nearly_full", remedy="free space in the data directory, then start the node again")
                self.stop()
                return
            await asyncio.sleep(UPKEEP_INTERVAL_S)

    def on_effects(self, group: int, effects: Sequence[Effect]) -> None:
        # While the log is replayed nobody is served yet: memory is made from the rows afterwards.
        if self._started:
            self.dispatcher.on_effects(group, effects)
            self.sinks.on_effects(group, effects)
            if group == keys.META_GROUP:
                self.access.on_effects(effects)
                self.quotas.on_effects(effects)
                self.queues.on_effects(effects)

    def on_lead(self, group: int) -> None:
        self.metrics.elections += 1
        if group != keys.META_GROUP:
            self.dispatcher.lead(group)
            self.zones.on_lead(group)
            self.sinks.on_lead(group)
        self._on_leadership_changed()

    def on_follow(self, group: int) -> None:
        if group != keys.META_GROUP:
            self.dispatcher.unlead(group)
            self.zones.on_follow(group)
            self.sinks.on_follow(group)
        self._on_leadership_changed()

    def _on_leadership_changed(self) -> None:
        if self.allowances is not None:
            self.allowances.on_leadership_changed()
        self.leaders.on_changed()

    def on_replaced(self, group: int) -> None:
        """A snapshot took the place of all rows of a group."""
        self._heads.forget(keys.group_prefix(group))
        if group == keys.META_GROUP and self._started:
            self._read_settings()

    def _read_settings(self) -> None:
        self.dispatcher.read_settings()
        self.access.read()
        self.quotas.read()
        self.sinks.read()

    # Admission and commands.

    def new_job_id(self) -> bytes:
        return new_job_id(self.clock.wall_ms(), self.rng)

    def check_admission(self, *, new_jobs: bool = True) -> None:
        """Raise `Unavailable` where a call cannot be taken now: draining, not ready, loop lagging. The disk being low refuses only what
        makes `new_jobs`: claiming and ending the jobs there are is what frees it."""
        if self._draining:
            raise Unavailable("the node is shutting down; try again in a moment", retry_after_s=1)
        if new_jobs and not self._store.writable:
            raise Unavailable(
                "the disk is nearly full: new jobs are refused, jobs already taken go on; free space in the data directory",
                retry_after_s=10,
            )
        if self.lag.lag_ms > self.settings.scheduler.loop_lag_max_ms:
            raise Unavailable("the node is overloaded; try again in a moment", retry_after_s=1)

    async def propose(self, command: AnyCommand) -> Reply:
        """Through the log of the job's group, wherever that is led; returns when it is applied, and so durable. Not for commands that may
        take a schedule's next occurrence away: see `Schedules.change_job`."""
        return (await self.propose_many((command,)))[0]

    async def propose_many(self, commands: Sequence[AnyCommand]) -> list[Reply]:
        """The same for many, in order, with one wait."""
        self.queues.note_all(commands)
        group_count = self._group_count
        return await self.leaders.propose([(group_of(command.job_id, group_count), command) for command in commands])  # type: ignore[union-attr]  # of one job

    async def propose_meta(self, command: AnyCommand) -> Reply:
        """The same for what concerns the cluster as a whole."""
        return (await self.leaders.propose([(keys.META_GROUP, command)]))[0]

    def _tell_meta(self, command: AnyCommand) -> None:
        self.leaders.propose_later(keys.META_GROUP, command)

    async def _catch_up(self) -> None:
        """Return when the meta group's rows here hold all that was acknowledged before. Raises `Unavailable` where nobody can tell."""
        index = await self.leaders.ask(keys.META_GROUP, META_INDEX)
        until_ms = self.clock.mono_ms() + CATCH_UP_MS
        while self.replicas.applied_index(keys.META_GROUP) < index:
            if self.clock.mono_ms() >= until_ms:
                raise Unavailable("this node is behind the others; ask another one, or again in a moment", retry_after_s=1)
            await asyncio.sleep(LOOK_AGAIN_S)

    async def _meta_index(self) -> int:
        await self.replicas.read_barrier(keys.META_GROUP)
        return self.replicas.applied_index(keys.META_GROUP)

    async def _propose_to(self, group: int, command: AnyCommand) -> Reply:
        """To a group that is led here."""
        urgent = not isinstance(command, (PutSchedule, StartRun, Backfill))
        return (await asyncio.shield(self.replicas.propose(group, command, urgent=urgent).future))[0]

    # Claims and attempts.

    async def claim(
        self, tenant: str, queues: Sequence[str], *, jobs_max: int, lease_ms: int | None, wait_ms: int, worker: str
    ) -> list[ClaimedJob]:
        """Lease up to `jobs_max` ready jobs; with none ready wait up to `wait_ms` (real time) for the first. Cancelling the call while it
        waits or claims gives back whatever was claimed for it, uncounted."""
        claim = self._claim_here if self.remote_claims is None else self.remote_claims.claim
        return await claim(tenant, queues, jobs_max=jobs_max, lease_ms=lease_ms, wait_ms=wait_ms, worker=worker)

    async def _claim_here(
        self, tenant: str, queues: Sequence[str], *, jobs_max: int, lease_ms: int | None, wait_ms: int, worker: str
    ) -> list[ClaimedJob]:
        """Of the jobs of the groups that are led here."""
        memories = self.queues.claimed_from(tenant, queues)
        started = time.monotonic()
        handed = await self.dispatcher.claims.claim(memories, jobs_max=jobs_max, lease_ms=lease_ms, wait_ms=wait_ms, worker=worker)
        if handed:
            self.metrics.claim_wait.observe(time.monotonic() - started)
        return handed

    def give_back(self, jobs: Sequence[ClaimedJob]) -> None:
        """The answer with these jobs did not reach the worker: release them, uncounted, in the background."""
        self.dispatcher.claims.give_back(jobs)

    def _release_later(self, jobs: Sequence[ClaimedJob]) -> None:
        for job in jobs:
            state = job.state
            group = group_of(state.job_id, self._group_count)
            self.leaders.propose_later(group, Release(state.job_id, state.attempt, state.fencing, undelivered=True))

    async def heartbeat_many(self, beats: Sequence[Beat], *, tenant: str = "") -> list[HeartbeatReply]:
        """In order, with one wait. `tenant`: whose caller has the tokens, here and below; empty: this node or another."""

        async def ask(node: int | None, places: list[int]) -> list[HeartbeatReply]:
            if node is None:
                return [HeartbeatReply(Unavailable.code, NO_LEADER)] * len(places)
            try:
                return await self.leaders.ask_node(node, HEARTBEAT, [beats[place] for place in places], tenant)
            except (Unavailable, OutcomeUnknown) as error:
                return [HeartbeatReply(error.code, error.detail)] * len(places)

        groups = [group_of(beat[0], self._group_count) for beat in beats]
        return await self.leaders.ask_each(groups, ask, lambda reply: reply.refusal in AGAIN)

    async def _beat_all(self, beats: Sequence[Beat], tenant: str) -> list[HeartbeatReply]:
        """Of leases in groups that are led here."""
        longer: list[tuple[int, AnyCommand]] = []
        places: list[int] = []
        for place, (job_id, attempt, fencing, lease_ms, _) in enumerate(beats):
            lease = None if lease_ms is None else self._live_lease(job_id, attempt, fencing, tenant)
            if lease is not None and lease_ms is not None and lease_ms > lease.lease_ms:
                longer.append((group_of(job_id, self._group_count), Extend(job_id, attempt, fencing, lease_ms, tenant)))
                places.append(place)
        # All at once: the log may keep those waiting that go through it.
        replies = [self._beat(tenant, *beat) for beat in beats]
        # A longer one than the log knows has to outlive this node.
        extended = await propose_each(self.replicas, longer, urgent=True) if longer else []
        for place, answer in zip(places, extended, strict=True):
            if isinstance(answer, WheelschedError):
                replies[place] = HeartbeatReply(answer.code, answer.detail)
            elif isinstance(answer, Exception):
                raise answer
            else:
                replies[place] = self._beat(tenant, *beats[place])
        return replies

    def _beat(self, tenant: str, job_id: bytes, attempt: int, fencing: int, lease_ms: int | None, progress: bytes | None) -> HeartbeatReply:
        group = group_of(job_id, self._group_count)
        if not self.replicas.leads(group):
            # Its leases are known elsewhere: who holds one must not be told here that it is over.
            return HeartbeatReply(Unavailable.code, f"group {group} is led by another node")
        lease = self._live_lease(job_id, attempt, fencing, tenant)
        if lease is None:
            return HeartbeatReply(StaleLease.code, f"attempt {attempt} of {format_job_id(job_id)} is not the current one; claim again")
        expires_at_ms = self.dispatcher.leases.heartbeat(lease, lease.claim_ms if lease_ms is None else lease_ms, progress)
        return HeartbeatReply("", "", expires_at_ms, lease.cancel_requested)

    def _live_lease(self, job_id: bytes, attempt: int, fencing: int, tenant: str) -> Lease | None:
        lease = self.dispatcher.find_lease(job_id)
        if lease is None or lease.attempt != attempt or lease.fencing != fencing or lease.ending:
            return None
        return lease if tenant in ("", lease.state.tenant) else None

    async def complete_many(
        self, completions: Sequence[tuple[bytes, int, int, int, bytes, bytes, int]], *, tenant: str = ""
    ) -> list[Reply]:
        """End attempts, each (job id, attempt, fencing, outcome, error, result, retry_after_ms)."""
        draw, group_count = self.rng.getrandbits, self._group_count
        replies = await self.leaders.propose(
            [
                (
                    group_of(job_id, group_count),
                    Complete(job_id, attempt, fencing, outcome, draw(32), error, result, retry_after_ms, tenant),
                )
                for job_id, attempt, fencing, outcome, error, result, retry_after_ms in completions
            ]
        )
        self.metrics.stale_completions += [reply.refusal for reply in replies].count(StaleLease.code)
        return replies

    # All nodes.

    async def reload_zones(self) -> ZonesReloaded:
        """Let every node read its time-zone data again and move the waiting occurrences of zones that changed."""
        nodes = [self.leaders.own_id, *self.leaders.peers()]
        found = await asyncio.gather(*(self.leaders.ask_node(node, RELOAD_ZONES) for node in nodes))
        zones = sorted({zone for each in found for zone in each.zones})
        return ZonesReloaded(found[0].version, tuple(zones), sum(each.moved for each in found))

    async def _read_backup(self, group: int, reader: bytes, sequence: int) -> Slice:
        return await self.leaders.ask(group, READ_BACKUP, group, reader, sequence)

    async def _read_backup_here(self, group: int, reader: bytes, sequence: int) -> Slice:
        self.leaders.require(group)
        return await self.views.read(group, reader, sequence)

    async def release_hold(self, author: Author = NOBODY) -> bool:
        """Let a cluster that was restored on hold dispatch from now on; False where it was not on hold."""
        return not (await self.propose_meta(ReleaseHold(author))).replayed

    def use_limits(self, limits: LimitSettings) -> None:
        """For calls from now on."""
        self.settings = replace(self.settings, limits=limits)
        if self.membership is not None:
            self.membership.tell_settings(self.settings)

    # The virtual clock.

    @property
    def clock_is_virtual(self) -> bool:
        return isinstance(self.clock, VirtualClock)

    async def advance_clock(self, to_ms: int) -> int:
        """Fire everything on the way, each at its instant; return the new now. Raises `NotFound` with a real clock."""
        clock = self.clock
        if not isinstance(clock, VirtualClock):
            raise NotFound("the clock of this node is real; start it with --clock virtual to move time")
        async with self._advancing:
            for at_ms in self._feed_upkeep.stops(to_ms):
                await self._go_to(clock, at_ms)
                await self._feed_upkeep.turn()
            self.quotas.forget_counts()
            self._store.write({keys.RAFT_META: {self.CLOCK_KEY: clock.wall_ms().to_bytes(8, "big")}})
            await self._store.sync()
            return clock.wall_ms()

    async def settle(self) -> None:
        """On a virtual clock: let everything happen that is due at this very instant."""
        clock = self.clock
        assert isinstance(clock, VirtualClock)
        async with self._advancing:
            await self._go_to(clock, clock.wall_ms())

    async def _go_to(self, clock: VirtualClock, to_ms: int) -> None:
        """Each event on the way at its own instant."""
        await self.dispatcher.turn()
        steps = 0
        while (next_ms := self.dispatcher.next_event_ms()) is not None and next_ms <= to_ms:
            steps = 0 if next_ms > clock.wall_ms() else steps + 1
            invariant(steps < STANDSTILL_STEPS_MAX, "clock_moves", at_ms=next_ms)
            clock.advance_to(next_ms)
            await self.dispatcher.turn()
        if to_ms > clock.wall_ms():
            clock.advance_to(to_ms)
            await self.dispatcher.turn()
        self._is_settled = True
        await self.blobs.turn()

    # What operators see.

    @property
    def is_stuck(self) -> bool:
        return not self.clock_is_virtual and self.clock.mono_ms() - self.dispatcher.firing.swept_at_mono_ms > STUCK_MS

    def readiness(self) -> Readiness:
        reasons = []
        if self._draining:
            reasons.append("the node is shutting down")
        if not self._store.writable:
            reasons.append("the disk is nearly full: new jobs are refused")
        if self.is_stuck:
            reasons.append("the dispatcher has not looked at its timers for 5 s")
        if not self._is_settled:
            reasons.append("what came due while the node was down is being decided")
        if self.dispatcher.on_hold:
            reasons.append(HELD)
        if self._network is not None and self._network.clock_guard is not None:
            reasons += self._network.clock_guard.reasons()
        if missing := [group for group in (keys.META_GROUP, *range(self._group_count)) if self.leaders.leader_of(group) is None]:
            reasons.append(f"{len(missing)} groups have no leader that this node knows of")
        return Readiness(not reasons, tuple(reasons))

    def health(self) -> Health:
        """What any node shows of this one."""
        free_bytes = self._store.statistics().disk_free_bytes
        return Health(self.readiness().reasons, free_bytes, self.dispatcher.firing.lag_ms(), self.zones.version)

    def status(self) -> dict[str, Any]:
        """The JSON of `/status`."""
        dispatch = self.dispatcher.statistics()
        store = self._store.statistics()
        readiness = self.readiness()
        return {
            "version": __version__,
            "node": self.settings.node.id,
            "cluster": self.settings.cluster.name,
            "groups": self._group_count,
            "ready": readiness.ready,
            "reasons": list(readiness.reasons),
            "uptime_s": round(time.time() - self._started_at, 3),
            "clock": "virtual" if self.clock_is_virtual else "real",
            "loaded": self.dispatcher.is_loaded,
            "held": self.dispatcher.on_hold,
            "queues": len(self.dispatcher.queues),
            "time_zone_data": self.zones.version,
            "timers": {"count": dispatch.timers, "bytes": dispatch.timer_bytes},
            "ready_jobs": {"count": dispatch.ready, "bytes": dispatch.ready_bytes},
            "in_flight": dispatch.in_flight,
            "waiters": dispatch.waiters,
            "dispatch_lag_ms": self.dispatcher.firing.lag_ms(),
            "loop_lag_ms": round(self.lag.lag_ms, 3),
            "audit": {"sweeps": self.dispatcher.audit.sweep_count, "repairs": dispatch.audit_repairs},
            "log": {"turns": self.replicas.turn_count, "entries": self.replicas.entry_count, "inbox": self.replicas.inbox_count},
            "store": {
                "writable": store.writable,
                "disk_free_bytes": store.disk_free_bytes,
                "disk_bytes": store.disk_bytes,
                "memory_bytes": store.memory_bytes,
                "syncs": store.sync_count,
            },
            "led": list(self.dispatcher.led),
            "peers": [] if self._network is None else [_peer_status(peer) for peer in self._network.statistics()],
        }


async def _end_with(transport: asyncio.Task[None] | None) -> None:
    """Raise what broke the transport, if it does."""
    if transport is not None:
        await asyncio.wait({transport})
        transport.result()


def _peer_status(peer: PeerStatistics) -> dict[str, Any]:
    """Messages and bytes count from the start of this process; `dropped_messages`: for want of a connection or of room. `settings_differ`:
    a sentence for each setting that all nodes should share and these two do not."""
    return {
        "node": peer.name, "connected": peer.connected, "accepted": peer.accepted, "connects": peer.connects,
        "sent_messages": peer.sent_messages, "sent_bytes": peer.sent_bytes, "received_messages": peer.received_messages,
        "received_bytes": peer.received_bytes, "dropped_messages": peer.dropped_messages, "queued_bytes": peer.queued_bytes,
        "round_trip_ms": peer.round_trip_ms, "clock_offset_ms": peer.clock_offset_ms, "last_refusal": peer.last_refusal,
        "settings_differ": list(peer.settings_differ),
    }  # fmt: skip
