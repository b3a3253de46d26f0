"""The choice of the copy from which a group continues, the entries that promote it, and the nodes that are then shut out."""

from __future__ import annotations

import pytest

from wheelsched.cluster.promotion.plan import StandbyReplicaReport, plan_group, promotion_entries
from wheelsched.cluster.transport.handshake import HandshakeIdentity, PromotionPeerDenylist, make_hello
from wheelsched.core.errors import InvalidRequest
from wheelsched.model.commands import RaiseFormat, RecordForcedPromotion, decode_entry
from wheelsched.model.promotion import TERMS_PER_ERA, ForcedPromotionSeal
from wheelsched.raft import Configuration, decode_change, make_configuration

OLD_SIDE = {1: "n1", 2: "n2", 3: "n3"}
USUAL = make_configuration((1, 2, 3), learners=(4, 5, 6))
EMPTY = StandbyReplicaReport(0, 0, Configuration(), 0)


def copy(index: int, configuration: Configuration = USUAL, *, term: int = 2, **fields: bool) -> StandbyReplicaReport:
    return StandbyReplicaReport(index, term, configuration, 1_000 + index, **fields)


def seal_of(*nodes: int) -> ForcedPromotionSeal:
    return ForcedPromotionSeal(1, nodes, {node: f"s{node - 3}" for node in (4, 5, 6) if node not in nodes}, OLD_SIDE)


def test_the_longest_copy_continues_in_a_term_above_all_others() -> None:
    plan = plan_group(0, {4: copy(20, term=TERMS_PER_ERA + 7), 5: copy(22), 6: copy(21)}, seal_of(4, 5, 6))
    assert (plan.node, plan.index, plan.complete_until_ms, plan.term) == (5, 22, 1_022, TERMS_PER_ERA + 8)
    assert plan.configuration == make_configuration((4, 5, 6))


def test_equal_copies_share_the_groups_and_the_choice_does_not_depend_on_the_losers() -> None:
    copies = {node: copy(20) for node in (4, 5, 6)}
    chosen = {group: plan_group(group, copies, seal_of(4, 5, 6)).node for group in range(32)}
    assert set(chosen.values()) == {4, 5, 6}
    for group, node in chosen.items():
        nodes = sorted((node, 4 if node != 4 else 5))
        assert plan_group(group, {one: copies[one] for one in nodes}, seal_of(*nodes)).node == node


def test_a_copy_without_data_or_without_membership_becomes_a_learner() -> None:
    plan = plan_group(0, {4: copy(20), 5: copy(19), 6: EMPTY, 7: copy(12), 8: EMPTY}, seal_of(4, 5, 6, 7, 8))
    assert plan.configuration == make_configuration((4, 5), learners=(6, 7))


def test_a_promoted_copy_is_left_alone() -> None:
    promoted = copy(23, make_configuration((4, 5, 6)), is_promoted=True)
    assert plan_group(0, {4: copy(20), 5: promoted}, seal_of(4, 5)).is_promoted


@pytest.mark.parametrize(
    ("copies", "reason"),
    [
        ({4: copy(20)}, "only 1 of its 3 standby copies"),
        ({4: copy(20), 5: StandbyReplicaReport(0, 2, Configuration(), 0, has_left=True)}, "only 1 of its 3 standby copies"),
        ({4: copy(23, make_configuration((4, 5)), is_promoted=True), 6: EMPTY}, "only 1 of its 2 standby copies"),
        ({4: EMPTY, 5: EMPTY}, "no standby node at hand has a copy of group 0"),
    ],
)
def test_a_group_without_a_majority_of_its_copies_is_refused(copies: dict[int, StandbyReplicaReport], reason: str) -> None:
    with pytest.raises(InvalidRequest, match=reason):
        plan_group(0, copies, seal_of(*copies))


@pytest.mark.parametrize(
    "before",
    [USUAL, make_configuration((1, 2, 4), outgoing=(1, 2, 3), learners=(5, 6), learners_next=(3,), auto_leave=True)],
    ids=["plain", "joint"],
)
def test_the_entries_lead_to_the_planned_members(before: Configuration) -> None:
    after, command = make_configuration((5, 6), learners=(4,)), RecordForcedPromotion(1, 1_000)
    *changes, (_, last) = promotion_entries(before, after, command, group_format=1, stamp_ms=2_000)
    for _, payload in changes:
        before = before.apply(decode_change(payload))
    assert before == after
    assert decode_entry(last).commands == [RaiseFormat(2), command]


def test_a_seal_never_lets_a_node_back_in_or_drops_the_hold() -> None:
    everyone, fewer = seal_of(4, 5, 6), seal_of(4, 5)
    assert fewer.may_replace(everyone)
    assert not everyone.may_replace(fewer)
    assert not seal_of(4, 6).may_replace(fewer)
    assert not fewer.may_replace(ForcedPromotionSeal(1, fewer.nodes, fewer.left_out, OLD_SIDE, hold=True))
    assert ForcedPromotionSeal(2, (4, 5, 6), {}, {}).may_replace(fewer)


@pytest.mark.parametrize(
    ("raft_id", "era", "cluster_id", "is_final", "code"),
    [
        (1, 0, b"c", False, "sealed"),
        (1, 0, b"c", True, "removed"),
        (1, 1, b"c", True, "removed"),  # it was sealed, and then left out
        (9, 0, b"c", True, "removed"),  # it joined the old side at the last moment
        (9, 1, b"c", True, None),  # it joined the new side, which this node has not heard yet
        (1, 0, b"", True, None),  # it comes back empty
    ],
)
def test_only_the_excluded_and_the_unknown_of_earlier_eras_are_shut_out(
    raft_id: int, era: int, cluster_id: bytes, is_final: bool, code: str | None
) -> None:
    identity = HandshakeIdentity("prod", "n", raft_id, b"i", 4, 1_024, cluster_id, era=era)
    refusal = PromotionPeerDenylist(OLD_SIDE, is_final).refusal(1, make_hello(identity, expects=4, nonce=b"", bulk=False), is_peer=False)
    assert (refusal and refusal.code) == code
