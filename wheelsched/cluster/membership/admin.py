"""The operator's view of the cluster and the operations that change it, for both multi-node and single-node deployments."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final, NoReturn

from wheelsched.cluster.membership import risks
from wheelsched.cluster.membership.member_table import MemberTable, MemberTableEditor, group_name, state_name
from wheelsched.cluster.membership.placement import plan_changes
from wheelsched.cluster.membership.placement_risks import find_risks, outgrown_groups, unnamed_places
from wheelsched.cluster.membership.planned_promotion import find_obstacles
from wheelsched.cluster.membership.planner import MembershipPlanInput, plan_members
from wheelsched.cluster.membership.reconciler import MembershipReconciler
from wheelsched.cluster.membership.replication_factor import new_replication_factor, replication_factor_warnings
from wheelsched.cluster.membership.rpcs import GroupStatusReport, MembershipStep, MembershipStepKind, NodeHealthReport, Risk
from wheelsched.cluster.membership.standby_lag import describe_stopped_groups
from wheelsched.cluster.membership.voter_faults import link_faults, voter_fault
from wheelsched.cluster.replication.multi_raft import MultiRaft
from wheelsched.cluster.replication.settings_and_status import CopyProgress
from wheelsched.core.clock import Clock
from wheelsched.core.errors import InvalidRequest, NotFound, Unavailable
from wheelsched.core.settings import Settings
from wheelsched.model.audit import NOBODY, AuditAuthor
from wheelsched.model.cluster import GroupPlacementRow, MemberRow
from wheelsched.model.formats import offered_format
from wheelsched.model.keys import META_GROUP

_REMEDY: Final = "this is a single node with no peer address; add it to cluster.nodes, restart it with its data, then add the other nodes"
# A planned promotion is checked this often before it is refused. One slow response or a recent election should not decide it.
_PROMOTION_CHECKS: Final = 3
_PROMOTION_PAUSE_S: Final = 0.3


@dataclass(frozen=True, slots=True)
class MemberView:
    """The status of one node, as shown to operators.

    `leaves`: the node is being removed.
    `is_gone`: an operator has declared the node permanently lost.
    `is_up`: the node responded when this view was built.
    `leads`, `holds`: the number of data groups that it leads, and that it has a replica of.
    `clock_offset_ms`: how far its clock is ahead of the node that built the view, or None if unknown.
    `fault`, `unreached`: why a majority must not depend on it, and the running nodes to which it has no usable link.
    """

    name: str
    raft_id: int
    state: str
    http: str
    peer: str
    leaves: bool
    is_gone: bool
    is_up: bool
    release: str
    uptime_ms: int | None
    leads: int
    holds: int
    clock_offset_ms: int | None
    is_clock_off: bool
    health: NodeHealthReport | None
    format_max: int | None
    zone: str
    machine: str
    is_standby: bool
    fault: str = ""
    unreached: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ReplicaStatusView:
    """The status of one replica. `role` is "voter" or "learner"; `lag` is the number of entries it lacks, or None if unknown."""

    name: str
    role: str
    state: str
    is_up: bool
    lag: int | None
    copy: CopyProgress | None = None


@dataclass(frozen=True, slots=True)
class MembershipChangeView:
    """A group's membership change in progress: the node being added, the node being removed, and the error blocking it, if any."""

    enter: str | None
    leave: str | None
    fault: str


@dataclass(frozen=True, slots=True)
class GroupStatusView:
    """The status of one Raft group.

    If no node reports being its leader, `leader` is None and the fields that only a leader can report are 0 or empty.

    `standby_lag_ms`: how far most of the group's replicas on standby nodes are behind. It is None without a leader or standby nodes.
    """

    name: str
    leader: str | None
    preferred: str | None
    term: int
    commit: int
    log_bytes: int
    replicas: tuple[ReplicaStatusView, ...]
    change: MembershipChangeView | None
    transfer_to: str | None
    format: int | None
    standby_lag_ms: int | None = None


@dataclass(frozen=True, slots=True)
class ClusterStatusReport:
    """The status of the whole cluster: all of its nodes and groups.

    `is_switching`: the standby and active nodes are swapping roles (a planned promotion).
    `is_settled`: no replica is being moved, and no move will start unless a node goes down or comes up.
    `risks`: what threatens the service or its data, and what else an operator must fix.
    """

    cluster_id: bytes
    version: int
    replication_factor: int
    members: tuple[MemberView, ...]
    groups: tuple[GroupStatusView, ...]
    era: int = 0
    is_switching: bool = False
    is_settled: bool = True
    risks: tuple[Risk, ...] = ()


class ClusterAdmin:
    """The cluster operations that the HTTP API calls on any node of a multi-node cluster.

    A change returns as soon as it is recorded in the member table. `view` shows the progress of the resulting replica moves.
    """

    def __init__(
        self,
        table: MemberTable,
        changes: MemberTableEditor,
        membership: MembershipReconciler,
        *,
        own_id: int,
        offset_ms: Callable[[int], int | None],
        emptied_nodes: Callable[[], Sequence[str]] = tuple,
        limits_standby_lag: Callable[[], bool] = bool,
    ) -> None:
        """Create the admin operations for the node with the raft id `own_id`.

        `offset_ms(node)`: returns how far a node's clock is ahead of this node's, or None if that is unknown.
        `emptied_nodes()`: returns the names of the members that have come back without their data.
        """
        self._table = table
        self._changes = changes
        self._membership = membership
        self._own_id = own_id
        self._offset_ms = offset_ms
        self._emptied_nodes = emptied_nodes
        self._limits_standby_lag = limits_standby_lag

    # ---- changes. These raise `NotFound`, `NameTaken` or `InvalidRequest`, and like any write, `Unavailable` or `OutcomeUnknown`.

    async def add(self, name: str, http: str, peer: str, *, standby: bool | None = None, author: AuditAuthor = NOBODY) -> MemberView:
        return self._member(await self._changes.add(name, http, peer, standby=standby, author=author), None)

    async def replace(self, name: str, http: str, peer: str, *, author: AuditAuthor = NOBODY) -> MemberView:
        return self._member(await self._changes.replace(name, http, peer, author=author), None)

    async def drain(self, name: str, *, author: AuditAuthor = NOBODY) -> MemberView:
        return self._member(await self._changes.drain(name, author=author), None)

    async def remove(self, name: str, *, force: bool = False, author: AuditAuthor = NOBODY) -> MemberView:
        return self._member(await self._changes.remove(name, force=force, author=author), None)

    async def transfer(self, group: str, name: str) -> None:
        """Start transferring a group's leadership to the named node. The transfer may still fail after this returns."""
        state = await self._plan_input()
        member = await self._changes.find(name)
        found = next((row for row in state.groups.values() if group_name(row.group) == group), None)
        if found is None:
            raise NotFound(f"group {group} not found; the groups are 0 to {len(state.groups) - 2}, and meta")
        if found.group not in state.leaders:
            raise Unavailable(f"group {group} has no leader right now; retry in a second", retry_after_s=1)
        leader, seen = state.leaders[found.group]
        if member.raft_id not in seen.voters:
            voters = ", ".join(self._table.name_of(node) for node in seen.voters)
            raise InvalidRequest(f"{name} is not a voter in group {group}; choose one of {voters}")
        if leader != member.raft_id:
            await self._membership.send(leader, MembershipStep(found.group, MembershipStepKind.TRANSFER, member.raft_id))

    async def promote_planned(self, *, author: AuditAuthor = NOBODY) -> int:
        """Start swapping the roles of the standby and active nodes, without losing data. Return this promotion's number (its *era*).

        Call this on a standby node. If the swap would be unsafe, raise `InvalidRequest` with the reason and change nothing. Repeating the
        call while the swap is under way returns the same era. `view` shows the progress.
        """
        table, obstacle = self._table, ""
        for check in range(_PROMOTION_CHECKS):
            await asyncio.sleep(_PROMOTION_PAUSE_S if check else 0)
            state = await self._plan_input()
            if state.is_switching and not state.is_standby(self._own_id):
                return table.era
            self._require_standby(state)
            obstacle = next(find_obstacles(state, round_trip_ms=self._membership.round_trip_ms), "")
            era = table.era + 1
            if not obstacle and await self._changes.swap_sides(if_version=table.version, era=era, author=author):
                return era
        if obstacle:
            raise InvalidRequest(f"the promotion was not started: {obstacle}")
        raise Unavailable("the promotion was not started, because the cluster's members are changing; retry shortly", retry_after_s=1)

    def _require_standby(self, state: MembershipPlanInput) -> None:
        if state.is_switching:
            raise InvalidRequest("a planned promotion is still moving groups away from this node's side; wait until it has finished")
        if not state.is_standby(self._own_id):
            standby = [f"{row.name} ({row.http})" for row in self._table.live() if row.standby]
            remedy = f"send the request to {' or '.join(standby)}" if standby else "add some with `wheelsched cluster add --standby`"
            raise InvalidRequest(f"only standby nodes can be promoted, and this node is active; {remedy}")

    # ---- the view

    async def view(self) -> ClusterStatusReport:
        """Collect a report from every node, waiting at most one second, and return the status of the cluster."""
        state = await self._plan_input()
        cluster = self._table.cluster
        assert cluster is not None
        faults = {group: fault for report in state.reports.values() for group, fault in report.faults}
        rows = sorted(state.groups.values(), key=lambda row: row.group)
        return ClusterStatusReport(
            cluster.cluster_id,
            cluster.version,
            cluster.replication_factor,
            tuple(self._member(row, state) for row in state.members.values() if state_name(row) != "removed"),
            tuple(self._group(row, state, faults.get(row.group, "")) for row in rows),
            cluster.era,
            state.is_switching,
            _is_settled(state),
            risks.merge(risks.cluster_risks(state, self._table.name_of), self._derived_risks(state)),
        )

    def _derived_risks(self, state: MembershipPlanInput) -> Iterator[Risk]:
        """Yield the risks that this node derives from the placement, the settings and the members' state."""
        name_of = self._table.name_of
        for placement in find_risks(state.members, state.groups, state.replication_factor):
            yield Risk(f"{placement.domain.name.lower()}-risk", placement.detail)
        yield from (Risk("replication-factor", detail) for detail in replication_factor_warnings(state))
        for node, report in state.reports.items():
            yield from risks.damage_risks(name_of(node), report.health)
        yield from (Risk("node-degraded", detail, name_of(node)) for node, detail in self._membership.describe_degraded().items())
        yield from risks.unusable_node_risks(state)
        for name in self._emptied_nodes():
            remedy = "restore a backup" if state.replication_factor == 1 else f"run `wheelsched cluster replace {name}`"
            yield Risk("data-lost", f"{name} has lost its data directory; put it back, or {remedy}", name)
        if count := sum(seen.waits_for_standby for _, seen in state.leaders.values()):
            yield Risk("waiting-for-standby", describe_stopped_groups(count))
        if self._limits_standby_lag() and not any(row.standby for row in self._table.live()):
            yield Risk("no-standby", "cluster.standby_lag_max_s has no effect, because the cluster has no standby nodes")
        yield from (Risk("zone-unset", detail) for detail in unnamed_places(state.members))
        yield from (Risk("too-few-groups", detail) for detail in outgrown_groups(state.members, len(state.groups) - 1))

    async def _plan_input(self) -> MembershipPlanInput:
        table = self._table
        table.refresh()
        if table.cluster is None:
            raise Unavailable("the cluster is still forming; retry in a second", retry_after_s=1)
        reports = await self._membership.reports()
        table.refresh()
        return self._membership.plan_input(reports)

    def _member(self, row: MemberRow, state: MembershipPlanInput | None) -> MemberView:
        report = state.reports.get(row.raft_id) if state is not None else None
        name, leads = row.name, 0
        if state is not None:
            name = self._table.name_of(row.raft_id)
            leads = sum(leader == row.raft_id and group_name(group) != "meta" for group, (leader, _) in state.leaders.items())
        return MemberView(
            name,
            row.raft_id,
            state_name(row),
            row.http,
            row.peer,
            row.leaves,
            row.is_gone,
            report is not None,
            report.release if report is not None else "",
            report.uptime_ms if report is not None else None,
            leads,
            sum(group_name(group) != "meta" for group in self._table.held(row.raft_id)),
            0 if row.raft_id == self._own_id else self._offset_ms(row.raft_id),
            report is not None and report.is_clock_off,
            report.health if report is not None else None,
            report.format_max if report is not None else None,
            row.zone if report is None else report.zone,
            row.machine if report is None else report.machine,
            row.standby,
            "" if report is None else voter_fault(report),
            tuple(sorted(map(self._table.name_of, link_faults(state, row.raft_id)))) if state and report else (),
        )

    def _group(self, row: GroupPlacementRow, state: MembershipPlanInput, fault: str) -> GroupStatusView:
        name_of = self._table.name_of
        leader, seen = state.leaders.get(row.group, (0, None))
        change = row.change
        return GroupStatusView(
            group_name(row.group),
            name_of(leader) if leader else None,
            name_of(row.preferred) if row.preferred else None,
            seen.term if seen is not None else 0,
            seen.commit if seen is not None else 0,
            seen.log_bytes if seen is not None else 0,
            self._replicas(row, seen, state),
            None
            if change is None
            else MembershipChangeView(
                name_of(change.enter) if change.enter else None, name_of(change.leave) if change.leave else None, fault
            ),
            name_of(seen.transferee) if seen is not None and seen.transferee else None,
            seen.format if seen is not None else None,
            seen.standby_lag_ms if seen is not None else None,
        )

    def _replicas(
        self, row: GroupPlacementRow, seen: GroupStatusReport | None, state: MembershipPlanInput
    ) -> tuple[ReplicaStatusView, ...]:
        """Return a group's replicas as its leader reports them, or as the table records them if there is no leader."""
        voters = {*seen.voters, *seen.outgoing} if seen is not None else set(row.voters)
        members = seen.members() if seen is not None else {*row.voters, *row.learners}
        states = {replica.node: replica.state for replica in seen.replicas} if seen is not None else {}
        copies = {replica.node: replica.copy for replica in seen.replicas} if seen is not None else {}
        views = [
            ReplicaStatusView(
                self._table.name_of(node),
                "voter" if node in voters else "learner",
                states.get(node, "unknown"),
                node in state.reports,
                seen.lag(node) if seen is not None else None,
                copies.get(node),
            )
            for node in members
        ]
        return tuple(sorted(views, key=lambda view: (view.role != "voter", view.name)))


class SingleNodeAdmin:
    """The counterpart of `ClusterAdmin` for a single node with no peer address. It provides the view and rejects all changes."""

    def __init__(
        self,
        settings: Settings,
        replicas: MultiRaft,
        groups: Sequence[int],
        clock: Clock,
        *,
        release: str,
        health: Callable[[], NodeHealthReport],
    ) -> None:
        self._settings = settings
        self._replicas = replicas
        self._groups = groups
        self._clock = clock
        self._release = release
        self._health = health
        self._started_mono_ms = clock.mono_ms()

    async def view(self) -> ClusterStatusReport:
        name, http = self._settings.node.id, self._settings.http
        held = sum(group != META_GROUP for group in self._groups)
        health, uptime_ms = self._health(), self._clock.mono_ms() - self._started_mono_ms
        member = MemberView(
            name,
            self._replicas.node_id,
            "active",
            f"{http.host}:{http.port}",
            "",
            leaves=False,
            is_gone=False,
            is_up=True,
            release=self._release,
            uptime_ms=uptime_ms,
            leads=held,
            holds=held,
            clock_offset_ms=0,
            is_clock_off=False,
            health=health,
            format_max=offered_format(self._settings),
            zone=self._settings.node.zone,
            machine=self._settings.node.machine,
            is_standby=False,
        )
        groups = tuple(self._group(group, name) for group in sorted(self._groups))
        own = risks.node_risks(name, health, may_be_unready=uptime_ms < risks.STARTING_MS)
        found = (*risks.damage_risks(name, health), *own, *risks.old_backup_risks({name: health}))
        return ClusterStatusReport(b"", 1, 1, (member,), groups, risks=found)

    def _group(self, group: int, name: str) -> GroupStatusView:
        status = self._replicas.status(group)
        replica = ReplicaStatusView(name, "voter", "replicate", is_up=True, lag=0)
        return GroupStatusView(
            group_name(group),
            name,
            name,
            status.term,
            status.commit,
            status.log_bytes,
            (replica,),
            None,
            None,
            self._replicas.group_state(group).format,
        )

    async def add(self, name: str, http: str, peer: str, *, standby: bool | None = None, author: AuditAuthor = NOBODY) -> MemberView:
        self._reject()

    async def promote_planned(self, *, author: AuditAuthor = NOBODY) -> int:
        self._reject()

    async def replace(self, name: str, http: str, peer: str, *, author: AuditAuthor = NOBODY) -> MemberView:
        self._reject()

    async def drain(self, name: str, *, author: AuditAuthor = NOBODY) -> MemberView:
        self._reject()

    async def remove(self, name: str, *, force: bool = False, author: AuditAuthor = NOBODY) -> MemberView:
        self._reject()

    async def transfer(self, group: str, name: str) -> None:
        self._reject()

    @staticmethod
    def _reject() -> NoReturn:
        raise InvalidRequest(_REMEDY)


def _is_settled(state: MembershipPlanInput) -> bool:
    if any(row.change for row in state.groups.values()) or plan_members(state, {}) or new_replication_factor(state):
        return False
    if any(row.leaves and state.is_finishing_calls(node) for node, row in state.members.items()):
        return False
    # A node that is up becomes steady with time, so the moves that wait for it count too.
    return not plan_changes(replace(state, unsteady=()), slots=1)
