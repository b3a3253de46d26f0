"""The two membership RPCs: a node's report on the groups that it leads, and a request to start one step of a group's change.

The reconciler runs on one node, but any node may lead a group. So it collects reports from all nodes and sends each step to the group's
leader. The leader responds as soon as the step has started, and the next report shows the result, so a lost response does no harm.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import StrEnum
from typing import Final

import msgspec
import structlog

from wheelsched.cluster.membership.node_health import NodeVitals
from wheelsched.cluster.replication.multi_raft import MultiRaft
from wheelsched.cluster.replication.settings_and_status import CopyProgress
from wheelsched.cluster.routing.rpc import BareRpc, Rpc, RpcServer
from wheelsched.cluster.transport.stats import TransportStatistics
from wheelsched.core.clock import Clock
from wheelsched.core.errors import InvalidRequest
from wheelsched.core.settings import NodeAddress, NodeSettings
from wheelsched.raft import MemberChange, MemberChangeKind

log = structlog.get_logger(__name__)

# In every release, a node that lacks disk space gives a reason for not being ready that starts with these words.
DISK_LOW: Final = "the disk is nearly full"
# Likewise, this is the reason of a node that has been told to stop.
SHUTTING_DOWN: Final = "the node is shutting down"


class ReplicaProgressReport(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The leader's view of one replica's progress.

    `state`: "probe", "replicate" or "snapshot".
    `match`: the index of the last entry that the replica is known to have.
    `is_heard`: the replica has responded recently.
    `copy`: how much of the group has been sent to the replica, while it travels as files.
    """

    node: int
    state: str
    match: int
    is_heard: bool
    copy: CopyProgress | None = None


class GroupStatusReport(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A group's status as its leader reports it. `outgoing` lists the old voters during a joint configuration, and is otherwise empty.

    `standby_lag_ms`: how far the group's standby copies are behind (`standby_lag.py`), or None if the cluster has no standby nodes.
    `waits_for_standby`: the group has stopped because of `cluster.standby_lag_max_s`.
    """

    group: int
    term: int
    commit: int
    applied: int
    last_index: int
    log_bytes: int
    voters: tuple[int, ...]
    outgoing: tuple[int, ...]
    learners: tuple[int, ...]
    transferee: int
    replicas: tuple[ReplicaProgressReport, ...]
    format: int = 1
    standby_lag_ms: int | None = None
    waits_for_standby: bool = False

    def members(self) -> set[int]:
        return {*self.voters, *self.outgoing, *self.learners}

    def lag(self, node: int) -> int | None:
        """Return the number of entries that a replica lacks, or None if it is not responding."""
        for replica in self.replicas:
            if replica.node == node:
                return max(0, self.last_index - replica.match) if replica.is_heard else None
        return None

    def is_caught_up(self, node: int, entries_max: int) -> bool:
        """Return whether a replica is responding and lacks at most `entries_max` entries.

        An empty replica never counts as caught up, however short the log is, because it is waiting for a snapshot.
        """
        lag = self.lag(node)
        return lag is not None and lag <= entries_max and any(replica.node == node and replica.match for replica in self.replicas)


class Risk(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A warning in the cluster's status. `risks.py` lists the codes.

    `node`: the name of the node that it concerns, or empty for the whole cluster.
    `subject`: what tells it from other risks with the same code and node, such as a file.
    """

    code: str
    detail: str
    node: str = ""
    subject: str = ""


class LastBackup(msgspec.Struct, array_like=True, frozen=True, order=True, gc=False):
    """When the cluster's latest backup ended, or 0 if none is known, and the name of the node that took it."""

    at_ms: int = 0
    node: str = ""


class NodeHealthReport(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A node's own assessment of its health.

    `reasons`: why the node is not ready; empty if it is ready.
    `unreached`: the peers that it has no connection to.
    `damage`: what its background check found wrong with its stored data, or empty.
    `vitals`: what it is compared with its peers by.
    `is_finishing_calls`: it has callbacks in flight, and gave up a leadership less than a shutdown's grace period ago.
    `risks`: those that only the node itself can see.
    `recent_fsync_ms`: how long its fsyncs took when it last wrote.
    `backup_age_ms`: the age of the last backup that it took, or None if it has taken none or backs up continuously.
    `last_backup`: the latest backup of any node that it knows of.
    `last_backup_age_ms`: like `backup_age_ms`, for that backup.
    """

    reasons: tuple[str, ...]
    disk_free_bytes: int
    dispatch_lag_ms: int
    time_zone_data: str
    unreached: tuple[int, ...] = ()
    damage: str = ""
    vitals: NodeVitals | None = None
    is_finishing_calls: bool = False
    risks: tuple[Risk, ...] = ()
    recent_fsync_ms: int = 0
    backup_age_ms: int | None = None
    last_backup: LastBackup | None = None
    last_backup_age_ms: int | None = None


class NodeStatusReport(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A node's status, as collected by the reconciler and for the cluster view.

    `led`: the groups that the node leads.
    `offsets`: pairs of a peer and how far its clock is ahead, or None if unknown.
    `faults`: pairs of a group and the error that blocks its membership change. Only the meta group's leader has any.
    `http`, `peer`: the node's addresses according to its own settings.
    `zone`, `machine`: where the node runs according to its own settings, or empty.
    `replication_factor`: the value in its own settings.
    `round_trips_ms`: the round trip to each connected peer.
    """

    node: int
    release: str
    uptime_ms: int
    led: tuple[GroupStatusReport, ...]
    offsets: tuple[tuple[int, int | None], ...] = ()
    is_clock_off: bool = False
    snapshots_out: int = 0
    snapshots_in: int = 0
    faults: tuple[tuple[int, str], ...] = ()
    http: str = ""
    peer: str = ""
    health: NodeHealthReport | None = None
    format_max: int = 1  # the newest format that the node offers
    zone: str = ""
    machine: str = ""
    replication_factor: int = 0
    round_trips_ms: dict[int, int] | None = None


class MembershipStepKind(StrEnum):
    """The operation that a `MembershipStep` performs."""

    LEARN = "learn"  # `node` becomes a learner
    PROMOTE = "promote"  # learner `node` becomes a voter, `instead` leaves
    REMOVE = "remove"
    TRANSFER = "transfer"  # `node` becomes the leader


class MembershipStep(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One configuration change or leadership transfer, for a group's leader to perform.

    `demote`: if the step removes a voter, keep that node in the group as a learner.
    """

    group: int
    kind: MembershipStepKind
    node: int
    instead: int = 0
    force: bool = False
    demote: bool = False

    def changes(self) -> list[MemberChange]:
        """Return the changes that this step makes to the group's Raft configuration. A transfer makes none."""
        leaving = MemberChangeKind.ADD_LEARNER if self.demote else MemberChangeKind.REMOVE
        match self.kind:
            case MembershipStepKind.LEARN:
                return [MemberChange(MemberChangeKind.ADD_LEARNER, self.node)]
            case MembershipStepKind.PROMOTE:
                return [
                    MemberChange(MemberChangeKind.ADD_VOTER, self.node),
                    *([MemberChange(leaving, self.instead)] if self.instead else []),
                ]
            case MembershipStepKind.REMOVE:
                return [MemberChange(leaving, self.node)]
            case MembershipStepKind.TRANSFER:
                return []


REPORT: Final[Rpc[NodeStatusReport]] = BareRpc("member-report", None, NodeStatusReport)
ORDER: Final[Rpc[None]] = BareRpc("member-change", MembershipStep, None)
LAST_BACKUP: Final[Rpc[None]] = BareRpc("last-backup", LastBackup, None)


class MembershipRpcHandler:
    """Serves the membership RPCs: reports on the groups that this node leads, and starts their configuration changes and transfers."""

    def __init__(
        self,
        replicas: MultiRaft,
        groups: Sequence[int],
        clock: Clock,
        *,
        release: str,
        statistics: Callable[[], TransportStatistics],
        address: NodeAddress,
        health: Callable[[], NodeHealthReport],
        format_max: int,
        node: NodeSettings,
        standby_lag_ms: Callable[[int], int | None],
        replication_factor: Callable[[], int],
    ) -> None:
        self._replication_factor = replication_factor
        self._node = node
        self._standby_lag_ms = standby_lag_ms
        self._replicas = replicas
        self._groups = groups
        self._clock = clock
        self._release = release
        self._address = address
        self._health = health
        self._format_max = format_max
        self._statistics = statistics
        self._started_mono_ms = clock.mono_ms()
        self.faults: dict[int, str] = {}  # group -> the error that blocks its change; written by the reconciler

    def register(self, server: RpcServer) -> None:
        server.serve(REPORT, self.report)
        server.serve(ORDER, self.start_step)

    def report(self) -> NodeStatusReport:
        replicas, network = self._replicas, self._statistics()
        led = tuple(self._report_of(group) for group in self._groups if replicas.leader_of(group) == replicas.node_id)
        return NodeStatusReport(
            replicas.node_id,
            self._release,
            self._clock.mono_ms() - self._started_mono_ms,
            led,
            tuple((peer.node, peer.clock_offset_ms) for peer in network.peers),
            network.is_clock_off,
            network.snapshots_sending,
            network.snapshots_receiving,
            tuple(sorted(self.faults.items())),
            self._address.http,
            self._address.peer,
            self._health(),
            self._format_max,
            self._node.zone,
            self._node.machine,
            self._replication_factor(),
            {peer.node: peer.sustained_round_trip_ms for peer in network.peers if peer.connected},
        )

    def _report_of(self, group: int) -> GroupStatusReport:
        status = self._replicas.status(group)
        conf = status.configuration
        peers = tuple(
            ReplicaProgressReport(node, peer.state.value, peer.match, peer.is_heard or node == self._replicas.node_id, peer.copy)
            for node, peer in sorted(status.peers.items())
        )
        return GroupStatusReport(
            group,
            status.term,
            status.commit,
            status.applied,
            status.last_index,
            status.log_bytes,
            conf.voters,
            conf.outgoing,
            tuple(sorted({*conf.learners, *conf.learners_next})),
            status.transferee,
            peers,
            self._replicas.group_state(group).format,
            self._standby_lag_ms(group),
            self._replicas.waits_for_standby(group),
        )

    def start_step(self, step: MembershipStep) -> None:
        """Start a configuration change or leadership transfer in a group that this node leads.

        If this raises `NotLeader`, `Unavailable` or `InvalidRequest`, nothing was started.
        """
        replicas = self._replicas
        if step.group not in self._groups:
            raise InvalidRequest(f"there is no group {step.group}")
        if step.kind is MembershipStepKind.TRANSFER:
            replicas.transfer(step.group, step.node)
        else:
            replicas.change_members(step.group, step.changes(), force=step.force)
        log.info("group_ordered", group=step.group, order=step.kind.value, node=step.node, instead=step.instead)
