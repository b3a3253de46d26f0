"""Plans of membership, one decision at a time."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from wheelsched.cluster.membership.placement import plan_changes
from wheelsched.cluster.membership.planner import MembershipPlanInput, next_step, plan_handovers, plan_transfer
from wheelsched.cluster.membership.rpcs import (
    GroupStatusReport,
    MembershipStep,
    MembershipStepKind,
    NodeHealthReport,
    NodeStatusReport,
    ReplicaProgressReport,
)
from wheelsched.cluster.replication.conf_change_checks import check_change
from wheelsched.core.errors import Unavailable
from wheelsched.model.cluster import GroupPlacementRow, MemberRow, MemberState, PendingReplicaChange
from wheelsched.raft import Configuration, MemberChange, MemberChangeKind


def a_picture(
    groups: dict[int, GroupPlacementRow],
    leaders: dict[int, int],
    *,
    draining: tuple[int, ...] = (),
    off: tuple[int, ...] = (),
    nodes: int = 4,
) -> MembershipPlanInput:
    """`off`: nodes whose clock is."""
    members = {
        node: MemberRow(node, f"n{node}", f"n{node}:80", f"n{node}:70", MemberState.DRAINING if node in draining else MemberState.ACTIVE)
        for node in range(1, nodes + 1)
    }
    led: dict[int, list[GroupStatusReport]] = {node: [] for node in members}
    for group, leader in leaders.items():
        voters = groups[group].voters
        replicas = tuple(ReplicaProgressReport(node, "replicate", 100, True) for node in voters)
        led[leader].append(GroupStatusReport(group, 2, 100, 100, 100, 0, voters, (), groups[group].learners, 0, replicas))
    reports = {node: NodeStatusReport(node, "", 100_000, tuple(found), is_clock_off=node in off) for node, found in led.items()}
    return MembershipPlanInput(members, groups, 3, reports)


def a_row(group: int, *voters: int, **fields: Any) -> GroupPlacementRow:
    return GroupPlacementRow(group, voters, **fields)


def test_who_drains_and_who_leaves_a_group_do_not_hand_it_to_each_other() -> None:
    row = a_row(0, 1, 2, 3, change=PendingReplicaChange(0, 1), preferred=2)
    picture = a_picture({0: row}, {0: 1}, draining=(2,))
    assert next_step(picture, row) == MembershipStep(0, MembershipStepKind.TRANSFER, 3), "not to the preferred one, which drains"
    picture = a_picture({0: row}, {0: 2}, draining=(2,))
    assert plan_handovers(picture) == [MembershipStep(0, MembershipStepKind.TRANSFER, 3)]
    picture = a_picture({0: row}, {0: 2}, draining=(2, 3))
    assert plan_handovers(picture) == [], "only the one that leaves is not draining"


def test_no_group_is_moved_to_a_node_with_a_broken_link() -> None:
    groups = {group: a_row(group, 1, 2, 3) for group in range(4)}

    def taker(unreached: dict[int, tuple[int, ...]]) -> int | None:
        picture = a_picture(groups, dict.fromkeys(groups, 3), nodes=3)
        picture.reports = {
            node: replace(report, health=NodeHealthReport((), 0, 0, "", unreached.get(node, ())))
            for node, report in picture.reports.items()
        }
        return order.node if (order := plan_transfer(picture)) else None

    assert taker({1: (2,), 2: (1,)}) is None
    assert taker({1: (9,), 2: (9,), 3: (9,)}) == 1, "a node that is down is no broken link"


def test_a_node_gets_no_leadership_while_groups_are_copied_to_it() -> None:
    def new_leader(change: PendingReplicaChange | None) -> int | None:
        groups = {group: a_row(group, 1, 2, 3, preferred=3) for group in range(4)} | {4: a_row(4, 1, 2, change=change)}
        step = plan_transfer(a_picture(groups, dict.fromkeys(groups, 1), nodes=3))
        return step and step.node

    assert new_leader(None) == 3
    assert new_leader(PendingReplicaChange(enter=3)) == 2


def test_nobody_is_handed_what_it_would_hand_on() -> None:
    """A node whose clock is off does, and the two would go on for ever."""
    row = a_row(0, 1, 2, 3, change=PendingReplicaChange(0, 1), preferred=2)
    assert next_step(a_picture({0: row}, {0: 1}, off=(2,)), row) == MembershipStep(0, MembershipStepKind.TRANSFER, 3)
    assert plan_handovers(a_picture({0: a_row(0, 1, 2, 3, preferred=2)}, {0: 1}, draining=(1,), off=(2,))) == [
        MembershipStep(0, MembershipStepKind.TRANSFER, 3)
    ]
    groups = {group: a_row(group, 1, 2, preferred=2) for group in range(4)}
    assert plan_transfer(a_picture(groups, dict.fromkeys(groups, 1), nodes=2)) is not None
    assert plan_transfer(a_picture(groups, dict.fromkeys(groups, 1), nodes=2, off=(2,))) is None


def test_a_node_is_relieved_of_groups_that_it_does_not_lead() -> None:
    groups = {group: a_row(group, 1, 2, 3, preferred=2) for group in range(4)}
    picture = a_picture(groups, {0: 1, 1: 2, 2: 3, 3: 1}, nodes=4)
    planned = plan_changes(picture, slots=1)
    assert [(row.group, row.change) for row in planned] == [(1, PendingReplicaChange(4, 1))]


def test_who_is_gone_is_replaced_before_who_only_leaves() -> None:
    groups = {0: a_row(0, 1, 2, 3), 1: a_row(1, 1, 2, 3)}
    picture = a_picture(groups, {0: 1, 1: 1}, draining=(2, 3), nodes=5)
    members = dict(picture.members)
    members[3] = MemberRow(3, "n3", "", "", MemberState.DRAINING, leaves=True, is_gone=True)
    picture = MembershipPlanInput(members, groups, 3, picture.reports)
    assert [row.change and row.change.leave for row in plan_changes(picture, slots=4)] == [3, 3]


def test_a_newcomer_without_its_snapshot_gets_no_vote_however_short_the_log_is() -> None:
    """Ten thousand payloads of 64 KiB are a snapshot of minutes and few entries: the group would count on one that holds nothing."""
    row = a_row(0, 1, 2, 3, learners=(4,), change=PendingReplicaChange(4, 3))
    picture = a_picture({0: row}, {0: 1})
    (seen,) = picture.reports[1].led
    for match, state, step in ((0, "snapshot", None), (95, "replicate", MembershipStep(0, MembershipStepKind.PROMOTE, 4, instead=3))):
        learner = ReplicaProgressReport(4, state, match, True)
        picture.leaders[0] = (1, msgspec.structs.replace(seen, replicas=(*seen.replicas, learner)))
        assert next_step(picture, row) == step
    with pytest.raises(Unavailable, match="after its snapshot arrives"):
        check_change(
            Configuration((1, 2, 3), learners=(4,)),
            [MemberChange(MemberChangeKind.ADD_VOTER, 4)],
            matches={4: 0},
            last_index=100,
            voters_min=3,
            force=False,
        )


def test_only_so_many_groups_change_at_a_time() -> None:
    groups = {group: a_row(group, 1, 2, 3) for group in range(8)}
    picture = a_picture(groups, dict.fromkeys(groups, 1), draining=(2,))
    assert len(plan_changes(picture, slots=4)) == 4
