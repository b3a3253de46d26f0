"""Connects a node's membership components: the member table, the reconciler, the RPC handlers and the admin operations."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence

from wheelsched.cluster.membership.admin import ClusterAdmin
from wheelsched.cluster.membership.bootstrap import BootstrapHandler
from wheelsched.cluster.membership.health_records import HEALTH_RECORDS
from wheelsched.cluster.membership.identity import LocalIdentityStore
from wheelsched.cluster.membership.member_table import MemberTable, MemberTableEditor, Propose
from wheelsched.cluster.membership.placement_risks import PlacementRisk, find_risks
from wheelsched.cluster.membership.reconciler import MembershipReconciler
from wheelsched.cluster.membership.rpcs import LAST_BACKUP, LastBackup, MembershipRpcHandler, NodeHealthReport
from wheelsched.cluster.membership.standby import StandbyRoster
from wheelsched.cluster.membership.standby_lag import StandbyLagMonitor
from wheelsched.cluster.replication.multi_raft import MultiRaft
from wheelsched.cluster.routing.rpc import RpcServer
from wheelsched.cluster.transport.handshake import KnownMembers, PromotionPeerDenylist
from wheelsched.cluster.transport.transport import Transport
from wheelsched.core.clock import Clock
from wheelsched.core.settings import NodeAddress, NodeSettings, Settings, shared_settings
from wheelsched.model.cluster import MemberState
from wheelsched.model.keys import META_GROUP
from wheelsched.store import Store


class MembershipService:
    """The membership components of one node in a multi-node cluster.

    The HTTP API uses `admin`, and `local` handles the RPCs of other nodes.
    """

    def __init__(
        self,
        store: Store,
        identity: LocalIdentityStore,
        transport: Transport,
        replicas: MultiRaft,
        groups: Sequence[int],
        clock: Clock,
        propose: Propose,
        bootstrap: BootstrapHandler,
        *,
        catch_up: Callable[[], Awaitable[None]],
        release: str,
        nodes: Sequence[NodeAddress],
        health: Callable[[], NodeHealthReport],
        format_max: int,
        node: NodeSettings,
        roster: StandbyRoster,
        standby_lag_max_s: int = 0,
        replication_factor: int = 0,
        replace_after_s: int = 0,
        on_backup: Callable[[LastBackup], None] = lambda _backup: None,
    ) -> None:
        """Build the components, and set the transport's peers from the member table. From now on, new nodes can join through this node.

        `groups`: all groups, including the meta group.
        `propose`: commits a command to the meta group, whichever node leads it, and returns the reply.
        `catch_up()`: waits until this node has applied all acknowledged changes of the meta group.
        `nodes`: the nodes in the settings, including this one.
        `node`: this node's own settings.
        `roster`: this node's record of the standby nodes, which the service updates whenever the member table changes.
        """
        self._identity = identity
        self._on_backup = on_backup
        self._transport = transport
        self.table = MemberTable(store)
        self._nodes = nodes
        self._roster = roster
        self._replicas = replicas
        self.standby_lag_max_ms = standby_lag_max_s * 1_000
        self._replication_factor = replication_factor
        self._risks: tuple[int, list[PlacementRisk]] = (0, [])  # with the version of the table that they were found in
        self.standby_lag = StandbyLagMonitor(replicas, groups, roster, clock, transport.heard_at_mono_ms)
        self.local = MembershipRpcHandler(
            replicas,
            groups,
            clock,
            release=release,
            statistics=transport.statistics,
            address=next(listed for listed in nodes if listed.id == identity.name),
            health=health,
            format_max=format_max,
            node=node,
            standby_lag_ms=self.standby_lag.lag_ms,
            replication_factor=lambda: self._replication_factor,
        )
        self.changes = MemberTableEditor(self.table, propose, clock, is_connected=self._is_connected, catch_up=catch_up)
        self.reconciler = MembershipReconciler(
            self.table,
            identity,
            self.local,
            transport.request,
            propose,
            clock,
            leads_meta=lambda: replicas.leads(META_GROUP),
            on_members=self._on_members,
            removed_because=lambda: transport.removed_because,
            is_connected=self._is_connected,
            replace_after_ms=replace_after_s * 1_000,
            on_backup=on_backup,
        )
        offsets = transport.offsets
        self.admin = ClusterAdmin(
            self.table,
            self.changes,
            self.reconciler,
            own_id=identity.raft_id,
            emptied_nodes=self.emptied_nodes,
            limits_standby_lag=lambda: self.standby_lag_max_ms > 0,
            offset_ms=lambda node: offsets.offset_ms(node, wall_ms=clock.wall_ms(), mono_ms=clock.mono_ms()),
        )
        bootstrap.table = self.changes
        self._on_members(self.table)

    @property
    def cluster_id(self) -> bytes:
        return self._identity.cluster_id

    def register(self, server: RpcServer) -> None:
        self.local.register(server)
        server.serve(HEALTH_RECORDS, self.reconciler.health.update)
        server.serve(LAST_BACKUP, self._on_backup)

    def _is_connected(self, node: int) -> bool:
        return node == self._identity.raft_id or self._transport.is_connected(node)

    def degraded_nodes(self) -> Collection[int]:
        return self.reconciler.health.degraded()

    def nodes_unfit_to_lead(self) -> Collection[int]:
        """Return the degraded and the draining nodes."""
        return {*self.degraded_nodes(), *(row.raft_id for row in self.table.live() if row.state == MemberState.DRAINING)}

    def _on_members(self, table: MemberTable) -> None:
        use_members(self._transport, table, self._identity, self._nodes, self._roster)
        self._replicas.limit_standby_lag(self.standby_lag_max_ms, self._roster.other_side)

    def on_sealed(self) -> None:
        """Disconnect from the nodes that a forced promotion (a failover to the standby nodes) excludes, once this node has joined it."""
        self._on_members(self.table)

    def emptied_nodes(self) -> list[str]:
        """Return the names of the members that have come back without their data, and have not been replaced yet."""
        return [row.name for row in self.table.live() if row.raft_id in self._identity.emptied] if self._identity.emptied else []

    def awaits_copies(self) -> bool:
        """Return whether this node has joined without data, and lacks the member table or a replica of the node that it replaces."""
        table, identity = self.table, self._identity
        if table.cluster is None:
            return identity.founding is None
        lost = {row.raft_id for row in table.members.values() if row.is_gone and row.name == identity.name} - {identity.raft_id}
        return bool(lost) and any(not lost.isdisjoint(group.voters) for group in table.groups.values())

    def risks(self) -> list[PlacementRisk]:
        """Return the ways in which the cluster would not survive the loss of a zone or a machine, according to this node's table."""
        table = self.table
        if self._risks[0] != table.version:
            self._risks = table.version, find_risks(table.members, table.groups, table.replication_factor)
        return self._risks[1]

    def set_shared_settings(self, settings: Settings) -> None:
        """Apply the reloaded `cluster` settings, and update the settings that peers compare with their own during the handshake."""
        self._replication_factor = settings.cluster.replication_factor
        self.standby_lag_max_ms = settings.cluster.standby_lag_max_s * 1_000
        self._replicas.limit_standby_lag(self.standby_lag_max_ms, self._roster.other_side)
        self._transport.set_shared_settings(shared_settings(settings))

    async def run(self) -> None:
        """Run the reconciler until cancelled. Raise `NodeRemovedError` if this node is removed from the cluster."""
        await self.reconciler.run()


def use_members(
    transport: Transport, table: MemberTable, identity: LocalIdentityStore, nodes: Sequence[NodeAddress], roster: StandbyRoster
) -> None:
    """Update the transport's peers, and the list of standby nodes in `roster`, from the member table.

    `nodes` are the nodes listed in the settings. Until the member table exists, the transport keeps those as its peers, even though some of
    them may have been replaced since.
    """
    excluded = {} if identity.seal is None else identity.seal.excluded()
    transport.set_fence(identity.era, PromotionPeerDenylist(excluded, is_final=table.era >= identity.era))
    if table.cluster is not None:
        transport.tombstones = table.removed()
        is_member = any(row.raft_id == identity.raft_id for row in table.live())
        transport.known_members = KnownMembers(table.version, table.members.keys(), is_member)
        identity.listed_incarnations = {row.raft_id: row.incarnation for row in table.live() if row.incarnation}
        peers = table.peers(identity.raft_id, {node.id: node.peer for node in nodes})
        transport.set_peers({node: address for node, address in peers.items() if node not in excluded})
        transport.set_awaited([row.raft_id for row in table.live() if row.state == MemberState.JOINING and not row.incarnation])
        roster.update(table.members, table.groups, identity.raft_id)
        transport.offsets.left_out = roster.left_out.intersection(row.raft_id for row in table.live())
    elif identity.founding is not None and len(identity.founding.nodes) == 1:
        transport.set_peers({})  # the other nodes in the settings have not been added yet
    elif excluded:
        transport.drop_peers(excluded)
