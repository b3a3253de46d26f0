"""The composition root: the only place that chooses a node's clock, store, sockets and source of randomness."""

from __future__ import annotations

import asyncio
import random
import secrets
from collections.abc import Callable, Collection, Coroutine
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final, NoReturn

import msgspec
import structlog

from wheelsched import __version__, format0
from wheelsched.cluster.membership.bootstrap import LISTEN_FIRST_MS, BootstrapHandler, bootstrap
from wheelsched.cluster.membership.identity import LocalIdentityStore, check_single_node
from wheelsched.cluster.membership.initial_placement import InitialCluster
from wheelsched.cluster.membership.member_table import MemberTable
from wheelsched.cluster.membership.service import MembershipService, use_members
from wheelsched.cluster.membership.standby import StandbyRoster
from wheelsched.cluster.promotion.coordinator import ForcedPromotionCoordinator
from wheelsched.cluster.promotion.participant import PromotionParticipant
from wheelsched.cluster.replication.multi_raft import MultiRaft
from wheelsched.cluster.replication.peer_outbox import NullPeerSender
from wheelsched.cluster.replication.settings_and_status import RaftReplicaSettings
from wheelsched.cluster.transport import Transport, TransportCallbacks, follow_tls, make_transport
from wheelsched.cluster.transport.own_address import warn_about_loopback
from wheelsched.cluster.transport.setup import follow_secrets
from wheelsched.core.clock import Clock, Rng
from wheelsched.core.instants import parse_instant
from wheelsched.core.invariants import InvariantBroken
from wheelsched.core.settings import Settings
from wheelsched.cron import ZoneData
from wheelsched.model import keys
from wheelsched.model.formats import OLDEST_SERVED, format_max_problem, offered_format
from wheelsched.node.canaries import CanaryRunner
from wheelsched.node.clock_skew_check import ClockSkewMonitor
from wheelsched.node.components import ArchiveLine, NodeComponents, PeerNetworkHooks
from wheelsched.node.gauges import GaugeCollector
from wheelsched.node.node import Node
from wheelsched.node.peer_handler import PeerMessageHandler
from wheelsched.node.risk_monitor import RiskMonitor
from wheelsched.node.virtual_time import CLOCK_KEY
from wheelsched.raft import make_configuration
from wheelsched.runtime.cache_sizes import FULL_SIZES, CacheSizes
from wheelsched.runtime.clock import JumpGuardedClock, OffsetClock, RealClock, VirtualClock
from wheelsched.runtime.metrics import Metrics
from wheelsched.services.blobs.storage_owner import obstacle_to_new_cluster
from wheelsched.store import DataDirectoryUnusable, Store, StoreCorrupt, damage
from wheelsched.store.data_directory import DB_NAME, DirectoryIdentity
from wheelsched.store.fail_stop import EXIT_STORAGE_FAILED, exit_now
from wheelsched.store.format import directory_format
from wheelsched.store.memory import MemoryStore
from wheelsched.store.raftlog import RaftLog
from wheelsched.store.rocks import RocksStore

# The Raft id of a node that runs without a cluster.
SINGLE_NODE_ID: Final = 1

log = structlog.get_logger()


async def open_node(
    settings: Settings, *, without: Collection[str] = (), archive_line: ArchiveLine | None = None, caches: CacheSizes = FULL_SIZES
) -> Node:
    """Build a node from its settings, replay its log and load the timers of its precise jobs. The result is ready for `run`.

    The node is a cluster member if `cluster.nodes` is set, and a single node otherwise.

    When a cluster starts for the first time, this waits for all its nodes except those named in `without`. By naming a node there, the
    operator asserts that it has never taken part in the cluster.

    `caches` gives the sizes of the job cache and of the logs' caches. Those of the store are in the settings.

    Raises:
        StoreError: The data directory is locked, is corrupt or belongs to another node, or it is empty although the storage
            locations are in use. `BootstrapRefused` is one such error.
        ValueError: A `cluster.tls` file is unusable.
        OSError: The peer address is in use.
    """
    try:
        return await _open_node(settings, without, archive_line, caches)
    except StoreCorrupt as error:
        if not settings.store.rebuild_damaged or not damage.set_aside(_data_dir(settings)):
            raise
        log.warning("node_rebuilds", error=str(error))
    return await _open_node(settings, without, archive_line, caches)


async def _open_node(settings: Settings, without: Collection[str], archive_line: ArchiveLine | None, caches: CacheSizes) -> Node:
    try:
        if settings.cluster.nodes:
            return await open_member(settings, without=without, archive_line=archive_line, caches=caches)
        # Check before the database is created, so that the directory stays empty for a restore.
        if not any(_data_dir(settings).glob(f"{DB_NAME}*")) and (refusal := await _founding_refusal(settings)):
            raise DataDirectoryUnusable(refusal)
        return await open_alone(settings, archive_line=archive_line, caches=caches)
    except (msgspec.DecodeError, InvariantBroken) as error:
        raise StoreCorrupt(
            f"the data of {settings.node.id} is damaged and cannot be read: {error}; restore a backup or, in a cluster, replace this node"
        ) from error


async def _founding_refusal(settings: Settings) -> str:
    """Return why a node without data must not begin a new cluster, or an empty string. A store in memory begins afresh on purpose."""
    return await obstacle_to_new_cluster(settings) if settings.store.kind == "rocksdb" else ""


async def open_alone(
    settings: Settings,
    *,
    store: Store | None = None,
    clock: Clock | None = None,
    rng: Rng | None = None,
    read_zones: Callable[[], ZoneData] | None = None,
    archive_line: ArchiveLine | None = None,
    caches: CacheSizes = FULL_SIZES,
) -> Node:
    """Open a single node. Tests can pass their own store, clock, random generator and time-zone data."""
    metrics = Metrics(version=__version__)
    opened = store or open_store(settings, metrics)
    try:
        check_single_node(opened)
        _check_format(opened, settings)
        clock, rng = clock or _open_clock(settings, opened), rng or random.Random(secrets.randbits(256))
        groups = _groups(settings)

        def make_replicas(node: NodeComponents) -> MultiRaft:
            return MultiRaft(
                opened,
                RaftLog(opened, groups),
                clock,
                rng,
                NullPeerSender(),
                SINGLE_NODE_ID,
                groups,
                first_configuration=lambda _group: make_configuration((SINGLE_NODE_ID,)),
                on_effects=node.on_effects,
                on_lead=node.on_lead,
                on_follow=node.on_follow,
                on_replaced=node.on_replaced,
                on_commit_ms=lambda ms: metrics.commit_latency.observe(ms / 1000),
                commands_max=lambda group, inbox: node.dispatcher.entry_budget.commands_max(group, inbox),
                before_entries=node.on_entries_due,
                stamp=node.stamp,
                first_format=offered_format(settings),
                settings=_replica_settings(settings, caches, voters_min=1, processes=1),
            )

        node = Node(
            settings, opened, clock, rng, metrics, read_zones or (lambda: read_zone_data(settings)), make_replicas, None, archive_line
        )
        _add_monitoring(node)
        await node.start()
    except BaseException:
        opened.close()
        raise
    return node


async def open_member(
    settings: Settings, *, without: Collection[str] = (), archive_line: ArchiveLine | None = None, caches: CacheSizes = FULL_SIZES
) -> Node:
    """Open a cluster member: connect to its peers, bootstrap the cluster if it is new, check the clock, and start the node."""
    clock, rng = JumpGuardedClock(open_real_clock(settings)), random.SystemRandom()
    metrics = Metrics(version=__version__)
    store = open_store(settings, metrics)
    running: asyncio.Task[None] | None = None
    try:
        _check_format(store, settings)
        identity = LocalIdentityStore.open(store, settings, rng)
        if settings.store.kind == "rocksdb" and damage.has_set_aside(_data_dir(settings)):
            identity.may_found, identity.replaces_itself = False, settings.store.rebuild_damaged
        if identity.was_single_node:
            await identity.found(InitialCluster.of(settings, single_node=True))
            log.info("cluster_of_one", node=identity.name, advice="add the others with `wheelsched cluster add`, then start them")
        peer_handler = PeerMessageHandler(BootstrapHandler(identity, settings))
        handlers = TransportCallbacks(
            on_raft=peer_handler.on_raft,
            on_request=format0.answering_sources(store, peer_handler.on_request),
            on_snapshot_chunk=peer_handler.on_chunk,
            on_snapshot_lost=peer_handler.on_snapshot_lost,
            on_unreachable=peer_handler.on_unreachable,
            admit=identity.admit,
            on_superseded=partial(_on_superseded, identity, peer_handler),
        )
        transport = make_transport(
            settings,
            handlers,
            incarnation=identity.incarnation,
            cluster_id=identity.cluster_id,
            clock=clock,
            rng=rng,
            raft_id=identity.raft_id,
            formats=(_served_format(store), offered_format(settings)),
        )
        roster = StandbyRoster()
        if identity.cluster_id:
            # Load the member table before comparing clocks: a replaced node has a different id than the settings imply.
            use_members(transport, MemberTable(store), identity, settings.cluster.nodes, roster)
        obstacle = warn_about_loopback(settings) if identity.is_blank else ""
        # The other founders wait for this node's response, so none of them can have written to the locations yet.
        is_new = identity.is_blank and identity.may_found and identity.restored is None
        refusal = await _founding_refusal(settings) if is_new else ""
        await transport.listen()
        running = asyncio.create_task(transport.run(), name="transport")
        joining = bootstrap(
            identity,
            settings,
            transport,
            clock,
            without=without,
            listen_first_ms=LISTEN_FIRST_MS,
            obstacle=obstacle,
            founding_refusal=refusal,
        )
        await _unless_ended(running, joining)
        transport.require_format(_served_format(store))
        peers = {peer.node: peer.name for peer in transport.statistics().peers}
        await _unless_ended(running, format0.settle_sources(store, identity.raft_id, peers, transport.request, clock))
        guard = ClockSkewMonitor(clock, transport.offsets)
        await _unless_ended(running, guard.settle())
        # Every new job and every completion needs random bits. They are not secret, so avoid a system call for each.
        fast_rng = random.Random(rng.getrandbits(256))
        node = _build_member(settings, store, clock, fast_rng, metrics, identity, transport, running, guard, roster, archive_line, caches)
        if settings.cluster.tls.cert_file:
            follow_tls(transport, node.files, settings.cluster.tls)
            node.certificates.ports.append(lambda: transport.tls.certificates if transport.tls else ())
        if settings.cluster.secret_file:
            follow_secrets(transport, node.files, settings.cluster)
        await node.start()
        membership = MembershipService(
            store,
            identity,
            transport,
            node.replicas,
            _groups(settings),
            clock,
            node.leaders.propose_meta,
            peer_handler.bootstrap,
            catch_up=node.leaders.catch_up,
            release=__version__,
            nodes=settings.cluster.nodes,
            health=node.health,
            on_backup=node.backups.remember,
            format_max=offered_format(settings),
            node=settings.node,
            roster=roster,
            standby_lag_max_s=settings.cluster.standby_lag_max_s,
            replication_factor=settings.cluster.replication_factor,
            replace_after_s=settings.cluster.replace_after_s,
        )
        participant = PromotionParticipant(
            store,
            identity,
            membership.table,
            node.replicas,
            clock,
            doubt_ms=node.trusted_time.doubt_ms,
            on_sealed=membership.on_sealed,
            lag_max_ms=lambda: membership.standby_lag_max_ms,
        )
        node.join(
            membership,
            ForcedPromotionCoordinator(identity.raft_id, participant, membership.table, membership.changes, transport.request, clock),
        )
        identity.check_not_superseded()
        peer_handler.node = node
        return node
    except BaseException:
        if running is not None:
            running.cancel()
            await asyncio.wait({running})
        store.close()
        raise


async def _on_superseded(identity: LocalIdentityStore, peer_handler: PeerMessageHandler, reason: str) -> None:
    """Stop this node, because the standby nodes have been promoted and have taken over the cluster without it.

    `reason` is first recorded in the node's stored identity. If the node is still starting, raise `DataDirectoryUnusable` instead of
    stopping it.
    """
    await identity.record_superseded(reason)
    if peer_handler.node is None:
        raise DataDirectoryUnusable(reason)
    peer_handler.node.leave(reason, hands_over=False)


def _build_member(
    settings: Settings,
    store: Store,
    clock: Clock,
    rng: Rng,
    metrics: Metrics,
    identity: LocalIdentityStore,
    transport: Transport,
    running: asyncio.Task[None],
    guard: ClockSkewMonitor,
    roster: StandbyRoster,
    archive_line: ArchiveLine | None,
    caches: CacheSizes,
) -> Node:
    groups = _groups(settings)

    def make_replicas(node: NodeComponents) -> MultiRaft:
        return MultiRaft(
            store,
            RaftLog(store, groups, joining=identity.joining(groups)),
            clock,
            rng,
            transport,
            identity.raft_id,
            groups,
            first_configuration=identity.first_configuration,
            on_effects=node.on_effects,
            on_lead=node.on_lead,
            on_follow=node.on_follow,
            on_replaced=node.on_replaced,
            on_commit_ms=lambda ms: metrics.commit_latency.observe(ms / 1000),
            commands_max=lambda group, inbox: node.dispatcher.entry_budget.commands_max(group, inbox),
            before_entries=node.on_entries_due,
            accepts_vote=guard.accepts_vote,
            stamp=node.stamp,
            first_format=_served_format(store),
            settings=_replica_settings(
                settings, caches, voters_min=settings.cluster.replication_factor, processes=settings.cluster.processes
            ),
        )

    def peers() -> list[int]:
        return roster.serving(transport.peer_ids())

    network = PeerNetworkHooks(
        transport.request, peers, running, guard, lambda: transport.statistics().peers, transport.require_format, roster
    )
    node = Node(settings, store, clock, rng, metrics, lambda: read_zone_data(settings), make_replicas, network, archive_line)
    _add_monitoring(node)
    return node


def _replica_settings(settings: Settings, caches: CacheSizes, *, voters_min: int, processes: int) -> RaftReplicaSettings:
    replica_settings = RaftReplicaSettings(voters_min=voters_min, log_bytes_max=settings.store.log_bytes_max, processes=processes)
    return replace(
        replica_settings,
        raft=replace(replica_settings.raft, cache_bytes=caches.log_cache_kib * 1_024),
        job_cache_scale=caches.job_cache_mib / FULL_SIZES.job_cache_mib,
    )


def _add_monitoring(node: Node) -> None:
    """Add the canaries, the risk monitor and the gauges, which observe the whole node and so are built after it."""
    canaries = CanaryRunner(node)
    node.background_tasks["canaries"] = canaries.run
    node.background_tasks["risks"] = RiskMonitor(node, canaries).run
    node.metrics.sources += (GaugeCollector(node).samples, canaries.samples, node.sinks.samples)


async def _unless_ended(running: asyncio.Task[None], work: Coroutine[Any, Any, None]) -> None:
    """Await `work` while watching `running`, the task that runs the transport.

    If the transport fails before `work` is done, cancel `work` and raise the transport's exception.
    """
    task = asyncio.ensure_future(work)
    try:
        await asyncio.wait({running, task}, return_when=asyncio.FIRST_COMPLETED)
        if not task.done():
            running.result()
        await task
    finally:
        task.cancel()


def _served_format(store: Store) -> int:
    """Return the oldest format in which a member can serve this data. A founder has recorded its cluster's first format there."""
    return max(directory_format(store), OLDEST_SERVED)


def _check_format(store: Store, settings: Settings) -> None:
    if problem := format_max_problem(settings):  # the settings of a test node have not been through `load_settings`
        raise ValueError(problem)
    if (found := directory_format(store)) > offered_format(settings):
        raise DataDirectoryUnusable(
            f"the data of {settings.node.id} already has format {found}, but cluster.format_max is {settings.cluster.format_max}; "
            "remove that setting, or restore a backup taken before the upgrade"
        )


def _groups(settings: Settings) -> tuple[int, ...]:
    return (*range(settings.cluster.group_count), keys.META_GROUP)


def open_store(settings: Settings, metrics: Metrics) -> Store:
    if settings.store.kind == "memory":
        return MemoryStore()
    data_dir = _data_dir(settings)
    cluster = settings.cluster
    identity = DirectoryIdentity(cluster_name=cluster.name, group_count=cluster.group_count, node_id=settings.node.id)
    format0.finish_conversion(data_dir)
    open_rocks = partial(
        RocksStore,
        data_dir,
        settings.store,
        identity=identity,
        fatal=partial(_exit_on_store_error, settings),
        on_sync_s=metrics.fsync.observe,
    )
    store = open_rocks()
    if format0.has_format_0(store):
        format0.convert_directory(store, data_dir, settings.store)
        store = open_rocks()
    return store


def _data_dir(settings: Settings) -> Path:
    return Path(settings.node.data_dir.replace("{id}", settings.node.id))


def _exit_on_store_error(settings: Settings, message: str) -> NoReturn:
    """Exit with the code that tells a service manager not to restart the node, unless a restart will rebuild it."""
    will_rebuild = settings.store.rebuild_damaged and damage.is_marked_damaged(_data_dir(settings) / DB_NAME)
    exit_now(message, 1 if will_rebuild else EXIT_STORAGE_FAILED)


def read_zone_data(settings: Settings) -> ZoneData:
    folder = settings.scheduler.time_zone_dir
    return ZoneData.of_folder(Path(folder)) if folder else ZoneData.of_package()


def _open_clock(settings: Settings, store: Store) -> Clock:
    if settings.clock.kind == "real":
        return open_real_clock(settings)
    start_ms = parse_instant(settings.clock.start) if settings.clock.start else RealClock().wall_ms()
    last = store.get(keys.RAFT_META, CLOCK_KEY)
    return VirtualClock(max(start_ms, int.from_bytes(last, "big") if last else 0))


def open_real_clock(settings: Settings) -> RealClock:
    return OffsetClock(Path(settings.clock.offset_file)) if settings.clock.offset_file else RealClock()
