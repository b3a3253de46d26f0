"""Which nodes count as absent, dead or usable, and how that limits the moves of replicas."""

import dataclasses

import pytest
from msgspec.structs import replace

from tests.unit.cluster.test_planner import a_picture, a_row
from wheelsched.cluster.membership.absences import AbsenceTracker
from wheelsched.cluster.membership.placement import plan_changes
from wheelsched.cluster.membership.planner import CHANGES_MAX, give_up
from wheelsched.cluster.membership.rpcs import NodeHealthReport, ReplicaProgressReport
from wheelsched.model.cluster import PendingReplicaChange
from wheelsched.model.keys import META_GROUP

GROUPS = {group: a_row(group, 1, 2, 3) for group in range(16)}


def led_by_1(groups=GROUPS, **options):
    return a_picture(groups, dict.fromkeys(groups, 1), **options)


def fill(state, node):
    health = NodeHealthReport(("the disk is nearly full, so new jobs are rejected",), 0, 0, "")
    state.reports[node] = replace(state.reports[node], health=health)


def with_absent_node_3(*, is_long=True, reports=False, is_heard=False):
    state = led_by_1()
    state.long_absent = {3} if is_long else set()
    if not reports:
        del state.reports[3]
    for group, (leader, seen) in state.leaders.items():
        state.leaders[group] = leader, replace(seen, replicas=(*seen.replicas[:2], replace(seen.replicas[2], is_heard=is_heard)))
    return state


def with_crowded_zone():
    state = led_by_1()
    return dataclasses.replace(state, members={node: replace(row, zone="aabc"[node - 1]) for node, row in state.members.items()})


@pytest.mark.parametrize("sign_of_life", [{"is_long": False}, {"reports": True}, {"is_heard": True}], ids=str)
def test_a_node_with_any_sign_of_life_is_not_dead(sign_of_life):
    assert with_absent_node_3().is_dead(3, 0)
    assert not with_absent_node_3(**sign_of_life).is_dead(3, 0)


@pytest.mark.parametrize("fault", ["full", "unsteady", "down"])
@pytest.mark.parametrize(
    ("make_state", "slot_count"),
    [
        pytest.param(with_absent_node_3, CHANGES_MAX, id="replacing"),
        pytest.param(lambda: led_by_1(draining=(3,)), CHANGES_MAX, id="draining"),
        pytest.param(lambda: led_by_1({0: a_row(0, 1, 2)}, draining=(3,)), 1, id="adding a voter"),
        pytest.param(with_crowded_zone, CHANGES_MAX - 1, id="spreading"),
        pytest.param(led_by_1, CHANGES_MAX - 1, id="balancing"),
    ],
)
def test_moves_go_only_to_usable_nodes_and_only_repairs_take_every_slot(make_state, slot_count, fault):
    state = make_state()
    assert [row.change.enter for row in plan_changes(state, slots=CHANGES_MAX)] == [4] * slot_count
    if fault == "full":
        fill(state, 4)
    elif fault == "unsteady":
        state.unsteady = {4}
    else:
        del state.reports[4]
    assert plan_changes(state, slots=CHANGES_MAX) == []


@pytest.mark.parametrize(("group", "match", "is_cancelled"), [(0, 0, True), (0, 100, False), (META_GROUP, 0, False)])
def test_a_move_to_a_full_disk_is_cancelled_if_it_still_needs_space(group, match, is_cancelled):
    row = a_row(group, 1, 2, 3, learners=(4,), change=PendingReplicaChange(4, 3))
    state = led_by_1({group: row})
    state.leaders[group] = 1, replace(state.leaders[group][1], replicas=(ReplicaProgressReport(4, "probe", match, True),))
    assert give_up(state, row, unusable_too_long=False) is None
    fill(state, 4)
    assert give_up(state, row, unusable_too_long=False) == (replace(row, change=PendingReplicaChange(0, 4)) if is_cancelled else None)


def test_a_group_without_a_majority_takes_no_slot():
    groups = {0: a_row(0, 3, 8, 9, change=PendingReplicaChange(4, 3)), 1: a_row(1, 3, 8, 9), 2: a_row(2, 1, 2, 3)}
    state = a_picture(groups, {2: 1}, draining=(3,))
    assert state.count_changes(groups.values()) == 0
    assert [row.group for row in plan_changes(state, slots=1)] == [2]


@pytest.mark.parametrize(
    ("history", "is_unsteady", "is_long"),
    [
        ("+--+", False, False),
        ("-+-+-+", False, False),
        ("+-+-+-+", True, False),
        ("+-+-+-+++", False, False),
        ("+-----------", True, True),
        ("+-----------++", True, True),
        ("+-----------+++", False, False),
        ("+---+---+---+", True, True),
        ("+-----+++-----", False, False),
    ],
)
def test_an_absence_lasts_until_the_node_has_stayed_connected(history, is_unsteady, is_long):
    """Each character is ten seconds in which the node is connected (+) or not (-)."""
    tracker = AbsenceTracker(replace_after_ms=100_000)
    for index, sign in enumerate(history):
        tracker.update({1: sign == "+"}, index * 10_000)
    assert (1 in tracker.unsteady(), 1 in tracker.long_absent()) == (is_unsteady, is_long)
