"""Where replicas end up, for tables whose planned changes are carried out at once."""

from __future__ import annotations

import random
from collections import Counter
from itertools import combinations
from zlib import crc32

import pytest
from msgspec.structs import astuple, replace

from tests.support.placement_table import PlacementTable
from wheelsched.cluster.membership.failure_domains import FailureDomain, FailureDomainSpread
from wheelsched.cluster.membership.placement import OPTIONAL_CHANGES_MAX, plan_changes
from wheelsched.cluster.membership.placement_risks import find_risks, unnamed_places
from wheelsched.cluster.membership.planner import CHANGES_MAX, MembershipPlanInput
from wheelsched.cluster.membership.rpcs import GroupStatusReport, NodeStatusReport
from wheelsched.model.cluster import GroupPlacementRow, MemberRow, MemberState, PendingReplicaChange
from wheelsched.model.keys import META_GROUP

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("founders", [9, 3])
def test_nine_nodes_in_three_zones_have_one_voter_per_zone_and_even_load(seed: int, founders: int) -> None:
    places = random.Random(seed).sample("aaabbbccc", 9)
    table = PlacementTable(places[:founders])
    for place in places[founders:]:
        table.settle()
        table.add(place)
    table.settle()
    assert {table.zones(row.voters) for row in table.data()} == {"abc"}
    assert sorted(Counter(table.zones(table.groups[META_GROUP].voters)).values()) == [1, 2, 2]
    assert set(Counter(node for row in table.data() for node in row.voters).values()) == {10, 11}
    assert table.risks() == {}


@pytest.mark.parametrize("seed", range(40))
def test_every_group_is_spread_as_well_as_any_choice_of_nodes_allows(seed: int) -> None:
    rng = random.Random(seed)
    places = [f"{rng.choice(['', *'abcd'][: 1 + seed % 5])}/{rng.choice(['', 'x', 'y', 'z'])}" for _ in range(rng.randint(5, 9))]
    table = PlacementTable(places, group_count=8, factor=rng.choice((3, 5)))
    table.settle()

    def shared_pairs(nodes: tuple[int, ...]) -> tuple[int, int]:
        pairs = list(combinations((table.members[node] for node in nodes), 2))
        zones = sum(one.zone == other.zone != "" for one, other in pairs)
        return zones, sum(one.machine == other.machine != "" and one.zone == other.zone for one, other in pairs)

    for row in table.groups.values():
        assert shared_pairs(row.voters) == min(map(shared_pairs, combinations(table.members, len(row.voters))))


def test_processes_of_one_machine_never_share_a_group_if_there_are_three_machines() -> None:
    table = PlacementTable([f"/{machine}" for machine in "xxxxyyyyzzzz"])
    assert table.risks() == {FailureDomain.MACHINE: 33}
    table.settle()
    assert all(len({table.members[node].machine for node in row.voters}) == 3 for row in table.data())
    assert table.risks() == {}


def test_the_meta_group_keeps_three_voters_if_five_would_depend_on_one_zone() -> None:
    table = PlacementTable(list("aaabc"))
    table.settle()
    assert table.zones(table.groups[META_GROUP].voters) == "abc" and table.risks() == {}
    table.add("b")
    table.settle()
    assert table.zones(table.groups[META_GROUP].voters) == "aabbc"


def test_a_zone_is_waited_for_until_it_is_given_up_and_its_replicas_move_back_later() -> None:
    table = PlacementTable(list("abcabc"))
    table.settle()
    table.down = {3, 6}
    assert table.plan() == []
    table.lose(3, 6)
    table.settle()
    assert {table.zones(row.voters) for row in table.data()} == {"aab", "abb"}
    assert table.risks() == {FailureDomain.ZONE: 33}
    table.add("c")
    table.settle()
    assert {table.zones(row.voters) for row in table.groups.values() if len(row.voters) == 3} == {"abc"}
    assert table.risks() == {}


def test_a_drained_node_is_replaced_within_its_zone_however_full_that_is() -> None:
    table = PlacementTable(list("aabbbccc"))
    table.settle()
    table.edit(1, state=MemberState.DRAINING)
    assert {(change.enter, change.leave) for change in table.settle()} == {(2, 1)}


def test_warnings_name_the_cause() -> None:
    def detail(table: PlacementTable) -> str:
        (risk,) = find_risks(table.members, table.groups, table.factor)
        return risk.detail

    assert PlacementTable(["", "", ""]).risks() == {}
    assert "33 of 33 groups" in detail(PlacementTable(list("aab"))) and "at least three zones" in detail(PlacementTable(list("aab")))
    assert "replication_factor is 1" in detail(PlacementTable(list("abc"), factor=1))
    assert "move by themselves" in detail(PlacementTable(list("aabbcc")))
    table = PlacementTable(list("abca"))
    table.settle()
    table.edit(3, state=MemberState.DRAINING)
    assert "once the draining nodes are empty" in detail(table)
    assert [*unnamed_places(table.members)] == []
    assert [*unnamed_places(PlacementTable(["a", "b", ""]).members)] == [
        "node.zone is not set on n3; each such node counts as a zone of its own"
    ]


def test_a_settled_cluster_with_unequal_zones_is_planned_without_trying_every_move(monkeypatch: pytest.MonkeyPatch) -> None:
    table = PlacementTable(list("abc" * 4 + "ab" * 4 + "a" * 12), group_count=128)
    table.settle()
    calls, sharing = Counter[None](), FailureDomainSpread.sharing
    monkeypatch.setattr(FailureDomainSpread, "sharing", lambda *arguments: calls.update([None]) or sharing(*arguments))
    assert table.plan() == []
    assert calls.total() < 32 * 128


# Standby nodes.


def with_standby(places: str, *, active: str = "abc") -> PlacementTable:
    table = PlacementTable(list(active))
    table.settle()
    table.add(*places, standby=True)
    return table


@pytest.mark.parametrize(("places", "copies"), [("x", "x"), ("xy", "xy"), ("xyz", "xyz"), ("xxyyzz", "xyz")])
def test_standby_nodes_get_learners_by_the_rule_for_voters_and_no_votes(places: str, copies: str) -> None:
    table = with_standby(places)
    table.settle()
    assert {row.voters for row in table.groups.values()} == {(1, 2, 3)}
    assert {table.zones(row.learners) for row in table.data()} == {copies}
    assert len(set(Counter(node for row in table.data() for node in row.learners).values())) == 1
    assert table.zones(table.groups[META_GROUP].learners) == places


def test_copies_for_the_standby_leave_room_for_a_repair() -> None:
    table = with_standby("xyz", active="abca")
    table.groups |= {row.group: row for row in table.plan() + table.plan()}
    table.groups |= {row.group: row for row in table.plan()}
    assert sum(row.change is not None for row in table.groups.values()) == OPTIONAL_CHANGES_MAX < CHANGES_MAX


def test_a_lost_standby_node_is_replaced_or_dropped() -> None:
    table = with_standby("xyzz")
    table.settle()
    table.lose(7)
    table.settle()
    assert {row.learners for row in table.groups.values()} == {(4, 5, 6)}
    table.lose(6)
    table.settle()
    assert {row.learners for row in table.groups.values()} == {(4, 5)}


@pytest.mark.parametrize(("active", "standby"), [("abc", "xyz"), ("aabbcc", "xyz"), ("abc", "xxyyzz")])
def test_after_a_swap_of_sides_each_copy_becomes_a_voter_and_each_voter_a_copy(active: str, standby: str) -> None:
    table = with_standby(standby, active=active)
    table.settle()
    before = table.data()
    for node, row in table.members.items():
        table.edit(node, standby=not row.standby)
    assert len(table.settle()) == 3 * 32
    assert [(row.voters, row.learners) for row in table.data()] == [(row.learners, row.voters) for row in before]
    assert set(table.zones(table.groups[META_GROUP].voters)) == set("xyz")
    assert len(table.groups[META_GROUP].voters) == (5 if len(standby) > 3 else 3)


# Clusters that name no zones.


def random_input(rng: random.Random) -> MembershipPlanInput:
    """Return a table with nodes in every state, replicas anywhere, leftover learners and changes in progress."""
    nodes, factor = rng.sample(range(1, 100), rng.randint(1, 10)), rng.choice((1, 3, 3, 5))
    members, calm = {}, rng.random() < 0.5
    for node in nodes:
        state = MemberState.ACTIVE if calm or node == nodes[0] or rng.random() < 0.7 else rng.choice(list(MemberState))
        leaves = state >= MemberState.DRAINING and rng.random() < 0.7
        members[node] = MemberRow(node, f"n{node}", "", "", state, b"i", leaves=leaves, is_gone=leaves and rng.random() < 0.5)
    groups, led = {}, {node: [] for node in nodes}
    for group in (*range(rng.choice((1, 4, 8))), META_GROUP):
        order = rng.sample(nodes, len(nodes))
        count = rng.randint(1, 6) if group == META_GROUP else factor if calm else rng.randint(1, factor)
        voters, others = tuple(sorted(order[:count])), order[count:]
        learners = tuple(sorted(others if group == META_GROUP and calm else others[: rng.random() < 0.1]))
        change = PendingReplicaChange(others[0], voters[0]) if others and rng.random() < 0.05 else None
        groups[group] = GroupPlacementRow(group, voters, learners, rng.choice(voters), change)
        led[rng.choice(voters)].append(GroupStatusReport(group, 2, 9, 9, 9, 0, voters, (), learners, 0, ()))
    reports = {node: NodeStatusReport(node, "", 0, tuple(led[node])) for node in nodes if calm or rng.random() < 0.9}
    return MembershipPlanInput(members, groups, factor, reports)


def test_without_zones_the_plans_are_those_of_the_planner_that_knew_no_zones(monkeypatch: pytest.MonkeyPatch) -> None:
    """The figures were recorded with the planner of commit 489d8e74, which matched that of 697a4b2. It let any move take any slot.

    It also left drained nodes out of the meta group, so those get no incarnation here, which keeps them out today too.
    """
    monkeypatch.setattr(MembershipPlanInput, "count_changes", lambda *_: 0)
    monkeypatch.setattr(MembershipPlanInput, "lacks_majority", lambda *_: False)
    rng = random.Random(1)
    plans = []
    for _ in range(2_000):
        state = random_input(rng)
        holders = {*state.groups[META_GROUP].voters, *state.groups[META_GROUP].learners}
        for node in set(filter(state.must_leave, state.members)) - holders:
            state.members[node] = replace(state.members[node], incarnation=b"")
        plans.append([(row.group, astuple(row.change)) for row in plan_changes(state, slots=rng.randint(1, 4))])
    assert (sum(map(len, plans)), crc32(repr(plans).encode())) == (2775, 4026482693)


def test_surplus_voters_are_removed_starting_with_one_that_is_down() -> None:
    table = PlacementTable(list("abcab"), group_count=8, factor=5)
    table.settle()
    table.factor, table.down = 3, {1}
    table.settle()
    assert all(table.zones(row.voters) == "abc" and 1 not in row.voters for row in table.data())
