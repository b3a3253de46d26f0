"""What should change next: who enters and leaves which group, and who should lead. Pure: rows and reports in, rows and orders out.

A change of a group is recorded before its first step and cleared after its last, and each step follows from what the group's leader
reports. So whoever leads the meta group goes on where another one stopped, without having been told.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from wheelsched.cluster.membership.placement import meta_voter_count
from wheelsched.cluster.membership.reports import GroupReport, GroupStep, GroupStepKind, NodeReport
from wheelsched.cluster.replication.conf_change import CAUGHT_UP_ENTRIES
from wheelsched.model.cluster import GroupChange, GroupRow, MemberRow, MemberState
from wheelsched.model.keys import META_GROUP

CHANGES_MAX: Final = 4  # groups under way at a time: two snapshots may come in and two leave at any node
# Who takes over is to need a moment, not a minute: while it catches up the group takes nothing.
TRANSFER_LAG_ENTRIES_MAX: Final = 100
YOUNG_MS: Final = 60_000  # one that just came may go again


@dataclass(slots=True)
class PlanInput:
    """Everything a plan is made from. `leaders`: by group, the report of the newest term."""

    members: Mapping[int, MemberRow]
    groups: Mapping[int, GroupRow]
    replication_factor: int
    reports: Mapping[int, NodeReport]
    leaders: dict[int, tuple[int, GroupReport]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        for node, report in sorted(self.reports.items()):
            for group in report.led:
                known = self.leaders.get(group.group)
                if known is None or known[1].term < group.term:
                    self.leaders[group.group] = (node, group)

    def is_active(self, node: int) -> bool:
        row = self.members.get(node)
        return row is not None and row.state == MemberState.ACTIVE and not row.leaves

    def must_leave(self, node: int) -> bool:
        """Whether no group should count on the node."""
        row = self.members.get(node)
        return row is None or row.state in (MemberState.DRAINING, MemberState.REMOVED)

    def may_lead(self, node: int) -> bool:
        """Whether the node would keep what it is handed: one whose clock is off hands it on."""
        report = self.reports.get(node)
        return not self.must_leave(node) and (report is None or not report.is_clock_off)

    def has_broken_link(self, node: int) -> bool:
        """Return whether the node cannot reach another node that is up. Groups that it led would be out of that node's reach."""
        health = self.reports[node].health
        return health is not None and any(peer in self.reports for peer in health.unreached)

    def is_gone(self, node: int) -> bool:
        row = self.members.get(node)
        return row is None or row.is_gone

    def active(self) -> list[int]:
        return [node for node in sorted(self.members) if self.is_active(node)]

    def candidates(self) -> list[int]:
        """Who may be given something: active, and heard just now."""
        return [node for node in self.active() if node in self.reports]

    def expected_count(self) -> int:
        """How many nodes there are to hold groups, with those that were added and have not come yet, and those that drain and may be taken
        back."""
        return sum(row.state != MemberState.REMOVED and not row.leaves for row in self.members.values())


def voters_after(row: GroupRow) -> set[int]:
    """Voters once the change under way is behind."""
    voters = set(row.voters)
    if row.change is not None:
        voters.discard(row.change.leave)
        if row.change.enter and not row.change.as_learner:
            voters.add(row.change.enter)
    return voters


def loads(state: PlanInput, rows: Iterable[GroupRow]) -> dict[int, int]:
    """Data groups that each node that may be given some holds, or will hold."""
    found = dict.fromkeys(state.candidates(), 0)
    for row in rows:
        if row.group != META_GROUP:
            for node in voters_after(row):
                if node in found:
                    found[node] += 1
    return found


# ---- which groups change


def plan_changes(state: PlanInput, *, slots: int) -> list[GroupRow]:
    """Rows with the changes to begin now, at most `slots`: what has to leave first, then what is short of replicas, then balance."""
    rows = dict(state.groups)
    planned: list[GroupRow] = []

    def begin(change: GroupChange | None, row: GroupRow) -> None:
        if change is not None:
            rows[row.group] = replace(row, change=change)
            planned.append(rows[row.group])

    for row in sorted(state.groups.values(), key=lambda row: (row.group != META_GROUP, row.group)):
        if len(planned) >= slots:
            return planned
        if row.change is None:
            begin(_meta_change(state, row) if row.group == META_GROUP else _needed_change(state, row, rows.values()), row)
    # Balance is a luxury: it waits until nothing else is under way.
    while len(planned) < slots and all(row.change is None or row in planned for row in rows.values()):
        better = _balancing_change(state, rows)
        if better is None:
            break
        begin(*better)
    return planned


def _needed_change(state: PlanInput, row: GroupRow, rows: Iterable[GroupRow]) -> GroupChange | None:
    wanted = min(state.replication_factor, max(1, len(state.active())))
    free = _least_loaded(state, rows, but=row.voters)
    # Those that will never be heard again first: with each of them one less may fail.
    for node in sorted(row.voters, key=lambda node: (not state.is_gone(node), node)):
        if not state.must_leave(node):
            continue
        if free:
            return GroupChange(free, node)
        # Both take `force`: a node that was given up, and the last node but one leaving.
        is_last_but_one = state.expected_count() == 1 and node in state.members and state.members[node].leaves
        is_last_resort = (state.is_gone(node) or is_last_but_one) and state.expected_count() < state.replication_factor
        if len(row.voters) > 1 and (len(row.voters) > state.replication_factor or is_last_resort):
            return GroupChange(0, node, force=is_last_resort)
    if len(row.voters) < wanted and free:
        return GroupChange(free)
    for node in row.learners:
        return GroupChange(0, node)  # left behind by a change that was given up
    return None


def _least_loaded(state: PlanInput, rows: Iterable[GroupRow], *, but: Collection[int]) -> int:
    candidates = [(load, node) for node, load in loads(state, rows).items() if node not in but]
    return min(candidates)[1] if candidates else 0


def _meta_change(state: PlanInput, row: GroupRow) -> GroupChange | None:
    """All nodes hold the meta group; some of them vote."""
    candidates = state.candidates()
    spare = [node for node in row.learners if node in candidates]
    for node in sorted((*row.voters, *row.learners), key=lambda node: (not state.is_gone(node), node)):
        member = state.members.get(node)
        if member is not None and not member.leaves and not member.is_gone:
            continue
        if not state.is_gone(node) and any(node in other.voters for other in state.groups.values() if other.group != META_GROUP):
            continue  # it gives up its other groups first, and needs to know the members for that
        if node in row.learners:
            return GroupChange(0, node)
        if spare:
            return GroupChange(spare[0], node)
        if len(row.voters) > 1 and state.expected_count() < len(row.voters):
            return GroupChange(0, node, force=True)
    for node, member in sorted(state.members.items()):
        is_here = member.state in (MemberState.JOINING, MemberState.ACTIVE) and member.incarnation and node in state.reports
        if is_here and not member.leaves and node not in row.voters and node not in row.learners:
            return GroupChange(node, as_learner=True)
    if len(row.voters) < meta_voter_count(len(state.active())) and spare:
        return GroupChange(spare[0])
    if len(row.voters) > meta_voter_count(state.expected_count()):
        # Four ask for one more answer than three and survive no more. It comes back as a learner.
        leader = _leader(state, row.group)
        return GroupChange(0, max(node for node in row.voters if node != leader), force=True)
    return None


def _balancing_change(state: PlanInput, rows: Mapping[int, GroupRow]) -> tuple[GroupChange, GroupRow] | None:
    held = loads(state, rows.values())
    if len(held) < 2 or any(state.is_active(node) and node not in held for node in state.members):
        return None  # while one is away nobody knows for how long
    for fullest in sorted(held, key=lambda node: (-held[node], node)):
        for emptiest in sorted(held, key=lambda node: (held[node], node)):
            if held[fullest] - held[emptiest] < 2:
                break
            movable = [
                row
                for row in rows.values()
                if row.group != META_GROUP and row.change is None and fullest in row.voters and emptiest not in row.voters
            ]
            if movable:
                # A group that it does not lead moves without anybody noticing.
                row = min(movable, key=lambda row: (_leader(state, row.group) == fullest, row.preferred == fullest, row.group))
                return GroupChange(emptiest, fullest), row
    return None


def _leader(state: PlanInput, group: int) -> int:
    return state.leaders[group][0] if group in state.leaders else 0


# ---- how a change goes on


def next_step(state: PlanInput, row: GroupRow) -> GroupStep | GroupRow | None:
    """The order that brings a group's change on; its row, where the change is behind; None: wait."""
    change = row.change
    assert change is not None
    if row.group not in state.leaders:
        return None
    leader, seen = state.leaders[row.group]
    if seen.outgoing or seen.transferee:
        return None
    enter, leave = change.enter, change.leave
    if enter and enter not in seen.voters:
        if enter not in seen.learners:
            return GroupStep(row.group, GroupStepKind.LEARN, enter)
        if not change.as_learner:
            if not seen.is_caught_up(enter, CAUGHT_UP_ENTRIES):
                return None
            instead = leave if leave in seen.voters else 0
            return _hand_over(state, row, leader, seen, instead) or GroupStep(row.group, GroupStepKind.PROMOTE, enter, instead)
    if leave and leave in seen.voters:
        return _hand_over(state, row, leader, seen, leave) or GroupStep(row.group, GroupStepKind.REMOVE, leave, force=change.force)
    if leave and leave in seen.learners:
        return GroupStep(row.group, GroupStepKind.REMOVE, leave)
    return settled_row(state, row, seen)


def _hand_over(state: PlanInput, row: GroupRow, leader: int, seen: GroupReport, leave: int) -> GroupStep | None:
    """A leader that is to leave hands over first: nobody has to wait for an election."""
    if leader != leave:
        return None
    others = [node for node in seen.voters if node != leave]
    to = most_caught_up([node for node in others if state.may_lead(node)], seen, first=row.preferred) or most_caught_up(others, seen)
    return GroupStep(row.group, GroupStepKind.TRANSFER, to) if to else None


def most_caught_up(nodes: Sequence[int], seen: GroupReport, *, first: int = 0) -> int:
    """Of those that are heard and nearly level, `first` if it is one of them, else the one that holds most; 0: none."""
    lags = [(node != first, seen.lag(node) or 0, node) for node in nodes if seen.is_caught_up(node, TRANSFER_LAG_ENTRIES_MAX)]
    return min(lags)[2] if lags else 0


def settled_row(state: PlanInput, row: GroupRow, seen: GroupReport) -> GroupRow:
    """The row of a group that is in the middle of nothing."""
    preferred = row.preferred
    if preferred not in seen.voters:
        led = dict.fromkeys(seen.voters, 0)
        for other in state.groups.values():
            if other.preferred in led:
                led[other.preferred] += 1
        preferred = min(led, key=lambda node: (led[node], node))
    return replace(row, voters=seen.voters, learners=seen.learners, preferred=preferred, change=None)


def give_up(state: PlanInput, row: GroupRow, *, silent_too_long: bool) -> GroupRow | None:
    """The row without a change whose newcomer will not come to be; it leaves again if it is a learner by now. None: go on."""
    change = row.change
    assert change is not None
    if not change.enter or row.group not in state.leaders:
        return None
    seen = state.leaders[row.group][1]
    if change.enter in seen.voters or seen.outgoing:
        return None
    member = state.members.get(change.enter)
    if member is not None and not member.is_gone and not member.leaves and member.state != MemberState.DRAINING and not silent_too_long:
        return None
    if change.enter in seen.learners:
        return replace(row, change=GroupChange(0, change.enter))
    return settled_row(state, row, seen)


# ---- which members become what


def plan_members(state: PlanInput, incarnations: Mapping[int, bytes]) -> list[MemberRow]:
    """Rows of members whose state follows from what they hold, and of those that moved: a node knows best where it is itself.
    `incarnations`: of founders, which are bound by having been met."""
    changed: list[MemberRow] = []
    meta = state.groups.get(META_GROUP)
    for node, row in sorted(state.members.items()):
        now = row
        if not row.incarnation and row.state == MemberState.ACTIVE and incarnations.get(node):
            now = replace(now, incarnation=incarnations[node])
        if row.state == MemberState.JOINING and row.incarnation and meta is not None and node in (*meta.voters, *meta.learners):
            now = replace(now, state=int(MemberState.ACTIVE))
        if row.state == MemberState.DRAINING and row.leaves and not _is_held(state, node):
            now = replace(now, state=int(MemberState.REMOVED))
        report = state.reports.get(node)
        if report is not None and report.peer and not row.is_gone:
            now = replace(now, http=report.http, peer=report.peer)
        if now != row:
            changed.append(now)
    return changed


def _is_held(state: PlanInput, node: int) -> bool:
    return any(
        node in row.voters or node in row.learners or (row.change is not None and node in (row.change.enter, row.change.leave))
        for row in state.groups.values()
    )


# ---- who leads


def plan_handovers(state: PlanInput) -> list[GroupStep]:
    """Transfers away from nodes that drain, of all their groups at once; of the meta group last, for its leader is who plans."""
    steps: list[GroupStep] = []
    for group, (leader, seen) in sorted(state.leaders.items()):
        if state.must_leave(leader) and not seen.outgoing and not seen.transferee:
            row = state.groups.get(group)
            # Not to one that leaves this very group: the two would hand it to each other for ever.
            leaves = row.change.leave if row is not None and row.change is not None else 0
            candidates = [node for node in seen.voters if state.may_lead(node) and node != leaves]
            to = most_caught_up(candidates, seen, first=_preferred(state, group))
            if to:
                steps.append(GroupStep(group, GroupStepKind.TRANSFER, to))
    others = [step for step in steps if step.group != META_GROUP]
    return others or steps


def is_uneven(state: PlanInput) -> bool:
    """Whether led counts differ by more than one, among those that may lead more."""
    return plan_transfer(state) is not None


def plan_transfer(state: PlanInput) -> GroupStep | None:
    """The transfer that evens the counts of led groups most; None where they are even, or somebody is not level."""
    led = {node: 0 for node in state.candidates() if state.reports[node].uptime_ms >= YOUNG_MS and state.may_lead(node)}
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
            if node not in led or led[leader] - led[node] < 2 or state.has_broken_link(node):
                continue
            if seen.is_caught_up(node, TRANSFER_LAG_ENTRIES_MAX):
                candidate = (led[node] - led[leader], node != _preferred(state, group), group, node)
                best = candidate if best is None else min(best, candidate)
    return None if best is None else GroupStep(best[2], GroupStepKind.TRANSFER, best[3])


def _preferred(state: PlanInput, group: int) -> int:
    row = state.groups.get(group)
    return row.preferred if row is not None else 0
