"""Decides the steps of a change to a group's replicas, and which leaderships to transfer, as pure functions of the table and the reports.

`placement.py` chooses the changes. A group's change is recorded in the table before its first step and cleared after its last, and each
step follows from the report of the group's leader. A new leader of the meta group can therefore continue a change without any handover.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from wheelsched.cluster.membership.failure_domains import FailureDomainSpread
from wheelsched.cluster.membership.rpcs import DISK_LOW, GroupStatusReport, MembershipStep, MembershipStepKind, NodeStatusReport
from wheelsched.cluster.membership.standby import is_switching
from wheelsched.cluster.replication.conf_change_checks import CAUGHT_UP_ENTRIES
from wheelsched.cluster.routing.meta_gate import STALE
from wheelsched.model.cluster import GroupPlacementRow, MemberRow, MemberState, PendingReplicaChange
from wheelsched.model.keys import META_GROUP

CHANGES_MAX: Final = 4  # concurrent group changes; each node can send two snapshots and receive two at a time
# A group accepts no writes while the target of a leadership transfer catches up, so the target must be nearly up to date.
TRANSFER_LAG_ENTRIES_MAX: Final = 100
YOUNG_MS: Final = 60_000  # a node with less uptime is left out of leader balancing, because it may fail again


@dataclass(slots=True)
class MembershipPlanInput:
    """The input for planning replica moves and leadership transfers: the member table, and the status reports of the nodes that responded.

    `degraded`: the nodes that are too sick to lead (`node_health.py`).
    `long_absent`: the nodes that have been absent for `cluster.replace_after_s` (`absences.py`).
    `unsteady`: the nodes that failed or ran out of space too recently to be given replicas.
    `leaders`: maps each group to its leader and that leader's report on the group. If several nodes claim to lead, the highest term wins.
    `is_switching`: the standby and active nodes are swapping roles, so some voters are still on nodes that have become standby nodes.
    """

    members: Mapping[int, MemberRow]
    groups: Mapping[int, GroupPlacementRow]
    replication_factor: int
    reports: Mapping[int, NodeStatusReport]
    degraded: Collection[int] = ()
    long_absent: Collection[int] = ()
    unsteady: Collection[int] = ()
    leaders: dict[int, tuple[int, GroupStatusReport]] = field(default_factory=dict)
    spread: FailureDomainSpread = field(init=False)
    is_switching: bool = field(init=False)

    def __post_init__(self) -> None:
        # A new cluster can record its machines only once it has switched formats, and must not crowd one by rebalancing before that.
        reported = {node: report.machine for node, report in self.reports.items() if report.machine}
        self.spread = FailureDomainSpread(
            replace(row, machine=reported[node]) if node in reported else row for node, row in self.members.items()
        )
        self.is_switching = is_switching(self.members, self.groups)
        for node, report in sorted(self.reports.items()):
            for group in report.led:
                known = self.leaders.get(group.group)
                if known is None or known[1].term < group.term:
                    self.leaders[group.group] = (node, group)

    def leader(self, group: int) -> int:
        """Return the node that leads the group, or 0 if none reports doing so."""
        return self.leaders[group][0] if group in self.leaders else 0

    def is_standby(self, node: int) -> bool:
        row = self.members.get(node)
        return row is not None and row.standby

    def standby_copies(self, row: GroupPlacementRow) -> list[int]:
        """Return the group's learners that are on standby nodes."""
        return [node for node in row.learners if self.is_standby(node)]

    def is_active(self, node: int) -> bool:
        row = self.members.get(node)
        return row is not None and row.state == MemberState.ACTIVE and not row.leaves

    def must_leave(self, node: int) -> bool:
        """Return whether the node is draining, removed or unknown, so that no group should rely on it."""
        row = self.members.get(node)
        return row is None or row.state in (MemberState.DRAINING, MemberState.REMOVED)

    def may_lead(self, node: int) -> bool:
        """Return whether the node may be made a leader: it is not leaving, degraded, stale or a standby node, and its clock is right."""
        return self.can_lead(node) and node not in self.degraded

    def can_lead(self, node: int) -> bool:
        """Return whether the node may be made a leader as a last resort, which includes a degraded node."""
        report = self.reports.get(node)
        if report is not None and report.health is not None and STALE in report.health.reasons:
            return False
        return not self.must_leave(node) and not self.is_standby(node) and (report is None or not report.is_clock_off)

    def has_broken_link(self, node: int) -> bool:
        """Return whether `node` has no connection to some other node that is up.

        Such a node is a poor choice of leader, because the other node could not reach the groups that it leads.
        """
        health = self.reports[node].health
        return health is not None and any(peer in self.reports for peer in health.unreached)

    def is_dead(self, node: int, group: int) -> bool:
        """Return whether a node has been absent for long, and the group has a leader that does not hear from it either."""
        return node in self.long_absent and node not in self.reports and group in self.leaders and self.leaders[group][1].lag(node) is None

    def silent_replicas(self, group: int) -> set[int]:
        """Return the nodes whose replicas of the group do not respond to its leader."""
        return {replica.node for replica in self.leaders[group][1].replicas if not replica.is_heard} if group in self.leaders else set()

    def is_gone(self, node: int) -> bool:
        row = self.members.get(node)
        return row is None or row.is_gone

    def active(self, *, standby: bool = False) -> list[int]:
        """Return the nodes that have joined and are not draining: the standby nodes if `standby` is set, or else the others."""
        return [node for node in sorted(self.members) if self.is_active(node) and self.is_standby(node) == standby]

    def responding(self, *, standby: bool = False) -> list[int]:
        """Return those of the `active` nodes that have just reported."""
        return [node for node in self.active(standby=standby) if node in self.reports]

    def is_usable(self, node: int) -> bool:
        """Return whether a node is fit to take a replica: it is up, has stayed up, and has disk space. Every move uses this rule."""
        return node in self.reports and node not in self.unsteady and not self.lacks_space(node)

    def candidates(self, *, standby: bool = False) -> list[int]:
        """Return those of the `active` nodes that may be given replicas."""
        return list(filter(self.is_usable, self.active(standby=standby)))

    def lacks_space(self, node: int) -> bool:
        report = self.reports.get(node)
        return report is not None and report.health is not None and any(each.startswith(DISK_LOW) for each in report.health.reasons)

    def is_finishing_calls(self, node: int) -> bool:
        """Return whether removing the node now would cut off its callbacks. Nothing waits for a node that was declared lost."""
        report = self.reports.get(node)
        return report is not None and report.health is not None and report.health.is_finishing_calls and not self.is_gone(node)

    def lacks_majority(self, row: GroupPlacementRow) -> bool:
        """Return whether too many of a group's voters are down for any change to proceed. Such a group must not hold up the others."""
        return row.group not in self.leaders and 2 * sum(node in self.reports for node in row.voters) <= len(row.voters)

    def count_changes(self, rows: Iterable[GroupPlacementRow]) -> int:
        """Return how many of the `CHANGES_MAX` slots these groups' changes take."""
        return sum(row.change is not None and not self.lacks_majority(row) for row in rows)

    def expected(self) -> list[int]:
        """Return the nodes that can be expected to hold voters: all members except standby nodes and those that are being removed.

        This includes added nodes that have not joined yet, and drained nodes that an operator may reactivate.
        """
        return [node for node, row in self.members.items() if row.state != MemberState.REMOVED and not row.leaves and not row.standby]

    def expected_count(self) -> int:
        return len(self.expected())


# ---- advancing group changes


def next_step(state: MembershipPlanInput, row: GroupPlacementRow) -> MembershipStep | GroupPlacementRow | None:
    """Decide how to continue the membership change that is in progress in a group's `row`.

    Return the next step for the group's leader, or the updated row if the change is complete, or None if the change has to wait.
    """
    change = row.change
    assert change is not None
    if row.group not in state.leaders:
        return None
    leader, seen = state.leaders[row.group]
    if seen.outgoing or seen.transferee:
        return None
    enter, leave = change.enter, change.leave
    # In a planned promotion, a voter on the former active side stays in the group as a standby copy.
    demote = leave in row.voters and state.is_standby(leave) and not state.members[leave].leaves
    if enter and enter not in seen.voters:
        if enter not in seen.learners:
            return MembershipStep(row.group, MembershipStepKind.LEARN, enter)
        # A standby copy is awaited too. That limits the snapshots under way, and keeps the copy that it replaces until it is usable.
        if (not change.as_learner or row.group != META_GROUP) and not seen.is_caught_up(enter, CAUGHT_UP_ENTRIES):
            return None
        if not change.as_learner:
            instead = leave if leave in seen.voters else 0
            step = MembershipStep(row.group, MembershipStepKind.PROMOTE, enter, instead, demote=demote)
            return _hand_over(state, row, leader, seen, instead) or step
    if leave and leave in seen.voters:
        step = MembershipStep(row.group, MembershipStepKind.REMOVE, leave, force=change.force, demote=demote)
        return _hand_over(state, row, leader, seen, leave) or step
    if leave and leave in seen.learners and not demote:
        return MembershipStep(row.group, MembershipStepKind.REMOVE, leave)
    return settled_row(state, row, seen)


def _hand_over(
    state: MembershipPlanInput, row: GroupPlacementRow, leader: int, seen: GroupStatusReport, leave: int
) -> MembershipStep | None:
    """Return a step that transfers the leadership away from `leave`, the node being removed, so that no election timeout is needed.

    Return None if that node is not the leader, or no other voter can take over.
    """
    if leader != leave:
        return None
    others = [node for node in seen.voters if node != leave]
    to = most_caught_up([node for node in others if state.may_lead(node)], seen, first=row.preferred) or most_caught_up(others, seen)
    return MembershipStep(row.group, MembershipStepKind.TRANSFER, to) if to else None


def most_caught_up(nodes: Sequence[int], seen: GroupStatusReport, *, first: int = 0) -> int:
    """Choose the best of `nodes` to become a group's next leader, or return 0 if none qualifies.

    A node qualifies if `seen`, the current leader's report, shows that it is responding and nearly caught up. The node `first` is chosen if
    it qualifies, and otherwise the qualifying node with the least lag.
    """
    lags = [(node != first, seen.lag(node) or 0, node) for node in nodes if seen.is_caught_up(node, TRANSFER_LAG_ENTRIES_MAX)]
    return min(lags)[2] if lags else 0


def settled_row(state: MembershipPlanInput, row: GroupPlacementRow, seen: GroupStatusReport) -> GroupPlacementRow:
    """Return the group's row with its membership change cleared, and with the members listed in `seen`, the leader's report."""
    preferred = row.preferred
    if preferred not in seen.voters:
        led = dict.fromkeys(seen.voters, 0)
        for other in state.groups.values():
            if other.preferred in led:
                led[other.preferred] += 1
        preferred = min(led, key=lambda node: (led[node], node))
    return replace(row, voters=seen.voters, learners=seen.learners, preferred=preferred, change=None)


def give_up(state: MembershipPlanInput, row: GroupPlacementRow, *, unusable_too_long: bool) -> GroupPlacementRow | None:
    """Cancel a group's membership change if the node being added will never catch up. Return the updated row, or None to continue.

    The node is given up on if it is leaving or lost, has no space for the data that it still needs, or has been `unusable_too_long`. If it
    has already become a learner, the returned row has a new change that removes it from the group.
    """
    change = row.change
    assert change is not None
    if not change.enter or row.group not in state.leaders:
        return None
    seen = state.leaders[row.group][1]
    if change.enter in seen.voters or seen.outgoing:
        return None
    member = state.members.get(change.enter)
    is_staying = member is not None and not member.is_gone and not member.leaves
    # Every member holds the meta group, even if it is drained, and however little space it has.
    is_drained = state.must_leave(change.enter) and not (row.group == META_GROUP and change.as_learner)
    needs_space = row.group != META_GROUP and not seen.is_caught_up(change.enter, CAUGHT_UP_ENTRIES)
    if is_staying and not is_drained and not unusable_too_long and not (needs_space and state.lacks_space(change.enter)):
        return None
    if change.enter in seen.learners:
        return replace(row, change=PendingReplicaChange(0, change.enter))
    return settled_row(state, row, seen)


# ---- member states


def plan_members(state: MembershipPlanInput, incarnations: Mapping[int, bytes]) -> list[MemberRow]:
    """Return the member rows that need updating, because a node has finished joining or leaving, or reports a new address or zone.

    `incarnations` has the data directory ids seen in handshakes, by raft id. They are copied into the rows of the cluster's initial nodes.
    Other nodes record their id with their join request, but the initial nodes never send one.
    """
    changed: list[MemberRow] = []
    meta = state.groups.get(META_GROUP)
    for node, row in sorted(state.members.items()):
        now = row
        if not row.incarnation and row.state == MemberState.ACTIVE and incarnations.get(node):
            now = replace(now, incarnation=incarnations[node])
        if row.state == MemberState.JOINING and row.incarnation and meta is not None and node in (*meta.voters, *meta.learners):
            now = replace(now, state=int(MemberState.ACTIVE))
        if row.state == MemberState.DRAINING and row.leaves and not _is_held(state, node) and not state.is_finishing_calls(node):
            now = replace(now, state=int(MemberState.REMOVED))
        report = state.reports.get(node)
        if report is not None and report.peer and not row.is_gone:
            now = replace(now, http=report.http, peer=report.peer)
        if report is not None and not row.is_gone:
            now = replace(now, zone=report.zone, machine=report.machine)
        if now != row:
            changed.append(now)
    return changed


def _is_held(state: MembershipPlanInput, node: int) -> bool:
    return any(
        node in row.voters or node in row.learners or (row.change is not None and node in (row.change.enter, row.change.leave))
        for row in state.groups.values()
    )


# ---- leadership


def plan_handovers(state: MembershipPlanInput) -> list[MembershipStep]:
    """Return transfers that move all leaderships off draining nodes at once.

    The meta group is transferred last, because its leader runs this planner.
    """
    steps: list[MembershipStep] = []
    for group, (leader, seen) in sorted(state.leaders.items()):
        if state.must_leave(leader) and not seen.outgoing and not seen.transferee:
            candidates = [node for node in seen.voters if state.can_lead(node) and node != _leaving(state, group)]
            healthy = list(filter(state.may_lead, candidates))
            to = most_caught_up(healthy, seen, first=_preferred(state, group)) or most_caught_up(candidates, seen)
            if to:
                steps.append(MembershipStep(group, MembershipStepKind.TRANSFER, to))
    others = [step for step in steps if step.group != META_GROUP]
    return others or steps


def plan_evacuation(state: MembershipPlanInput) -> list[MembershipStep]:
    """Return transfers that spread the leaderships of degraded nodes over the others. A group with no better voter keeps its leader."""
    fit = {node for node in state.responding() if state.may_lead(node) and not state.has_broken_link(node)}
    led = Counter(leader for leader, _ in state.leaders.values())
    steps: list[MembershipStep] = []
    for group, (leader, seen) in sorted(state.leaders.items()):
        if leader in state.degraded and not seen.outgoing and not seen.transferee:
            targets = fit.intersection(seen.voters) - {_leaving(state, group)}
            if ready := [(led[node], node) for node in targets if seen.is_caught_up(node, TRANSFER_LAG_ENTRIES_MAX)]:
                _, to = min(ready)
                led[to] += 1
                steps.append(MembershipStep(group, MembershipStepKind.TRANSFER, to))
    return steps


def _leaving(state: MembershipPlanInput, group: int) -> int:
    """Return the node that is being removed from a group, or 0. If it got the leadership, it would only pass that back."""
    row = state.groups.get(group)
    return row.change.leave if row is not None and row.change is not None else 0


def is_uneven(state: MembershipPlanInput) -> bool:
    """Return whether some node leads at least two more groups than another, and a leadership can be moved between them now."""
    return plan_transfer(state) is not None


def plan_transfer(state: MembershipPlanInput) -> MembershipStep | None:
    """Return the transfer that best evens out the number of groups each node leads.

    Return None if the numbers are even, no suitable replica is caught up, or a transfer or joint configuration is in progress.
    A node gets no leadership while groups are being copied to it, because installing them delays its other work.
    """
    receiving = {row.change.enter for row in state.groups.values() if row.change is not None}
    led = {node: 0 for node in state.responding() if state.reports[node].uptime_ms >= YOUNG_MS and state.may_lead(node)}
    for group, (leader, seen) in state.leaders.items():
        if seen.transferee or seen.outgoing:
            return None  # one at a time
        if group != META_GROUP and leader in led:
            led[leader] += 1
    best: tuple[int, bool, int, int] | None = None
    for group, (leader, seen) in sorted(state.leaders.items()):
        row = state.groups.get(group)
        if group == META_GROUP or leader not in led or (row is not None and row.change is not None):
            continue
        for node in seen.voters:
            if node not in led or node in receiving or led[leader] - led[node] < 2 or state.has_broken_link(node):
                continue
            if seen.is_caught_up(node, TRANSFER_LAG_ENTRIES_MAX):
                candidate = (led[node] - led[leader], node != _preferred(state, group), group, node)
                best = candidate if best is None else min(best, candidate)
    return None if best is None else MembershipStep(best[2], MembershipStepKind.TRANSFER, best[3])


def _preferred(state: MembershipPlanInput, group: int) -> int:
    row = state.groups.get(group)
    return row.preferred if row is not None else 0
