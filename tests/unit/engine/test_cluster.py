"""Rows of members and groups: what apply lets in, whoever proposes it."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from tests.support.builders import EngineGroup
from wheelsched.model import cluster, keys
from wheelsched.model.audit import AuditAuthor
from wheelsched.model.cluster import ClusterIdentityRow, GroupPlacementRow, MemberRow, MemberState, PendingReplicaChange
from wheelsched.model.commands import ChangeMembers, EntryPayload, Reply, decode_entry, encode_entry

CLUSTER_ID = b"c" * 16


def a_member(number: int, **fields: Any) -> MemberRow:
    row = MemberRow(number, f"n{number}", f"h{number}:80", f"h{number}:70", MemberState.ACTIVE, bytes([number]) * 16)
    return msgspec.structs.replace(row, **fields)


@pytest.fixture
def meta() -> EngineGroup:
    group = EngineGroup(group=keys.META_GROUP)
    groups = [GroupPlacementRow(0, (1, 2, 3), preferred=1), GroupPlacementRow(keys.META_GROUP, (1, 2, 3))]
    [reply] = group.apply(ChangeMembers(0, [a_member(number) for number in (1, 2, 3)], groups, CLUSTER_ID, 3))
    assert not reply.refusal
    return group


def change(meta: EngineGroup, *rows: MemberRow, groups: tuple[GroupPlacementRow, ...] = ()) -> Reply:
    [reply] = meta.apply(ChangeMembers(cluster_of(meta).version, list(rows), list(groups)))
    return reply


def cluster_of(meta: EngineGroup) -> ClusterIdentityRow:
    return cluster.decode_cluster(meta.reader.families[keys.META][cluster.CLUSTER_KEY])


def member_of(meta: EngineGroup, number: int) -> MemberRow:
    return cluster.decode_member(meta.reader.families[keys.META][cluster.member_key(number)])


def test_the_first_rows_are_written_once(meta: EngineGroup) -> None:
    """Each of the first leaders of a new cluster proposes them."""
    [reply] = meta.apply(ChangeMembers(0, [a_member(1, name="other")], [], CLUSTER_ID, 5))
    assert reply.replayed
    assert cluster_of(meta) == ClusterIdentityRow(1, CLUSTER_ID, 3)
    assert member_of(meta, 1) == a_member(1)


def test_a_change_that_was_decided_on_older_rows_changes_nothing(meta: EngineGroup) -> None:
    assert change(meta, a_member(4, state=MemberState.JOINING)).count == 2
    before = dict(meta.reader.families[keys.META])
    [reply] = meta.apply(ChangeMembers(1, [a_member(5)]))
    assert reply.refusal == "version-mismatch" and "version 2" in reply.detail
    assert meta.reader.families[keys.META] == before


def test_two_changes_of_one_entry_see_each_other(meta: EngineGroup) -> None:
    first, second = meta.apply(ChangeMembers(1, [a_member(4)]), ChangeMembers(1, [a_member(5)]))
    assert not first.refusal and second.refusal == "version-mismatch"


def test_nothing_is_changed_before_the_first_rows() -> None:
    meta = EngineGroup(group=keys.META_GROUP)
    [reply] = meta.apply(ChangeMembers(1, [a_member(4)]))
    assert reply.refusal == "version-mismatch" and not meta.reader.families[keys.META]


@pytest.mark.parametrize("fields", [{"incarnation": b"x" * 16}, {"name": "n9"}, {"incarnation": b""}])
def test_a_raft_id_means_one_data_directory(meta: EngineGroup, fields: dict[str, Any]) -> None:
    reply = change(meta, a_member(2, **fields))
    assert reply.refusal == "invalid-request" and "a new node needs a different id" in reply.detail
    assert member_of(meta, 2) == a_member(2)


def test_a_new_member_is_bound_to_its_directory_once(meta: EngineGroup) -> None:
    assert not change(meta, a_member(4, state=MemberState.JOINING, incarnation=b"")).refusal
    assert not change(meta, a_member(4, state=MemberState.JOINING, incarnation=b"a" * 16)).refusal
    assert change(meta, a_member(4, state=MemberState.JOINING, incarnation=b"b" * 16)).refusal == "invalid-request"


def test_a_removed_member_stays_removed(meta: EngineGroup) -> None:
    assert change(meta, a_member(3, state=MemberState.REMOVED)).refusal == "invalid-request"
    assert not change(meta, a_member(3, state=MemberState.DRAINING)).refusal
    groups = (GroupPlacementRow(0, (1, 2)), GroupPlacementRow(keys.META_GROUP, (1, 2)))
    assert not change(meta, a_member(3, state=MemberState.REMOVED), groups=groups).refusal
    for state in (MemberState.JOINING, MemberState.ACTIVE, MemberState.DRAINING):
        assert "is REMOVED" in change(meta, a_member(3, state=state)).detail


@pytest.mark.parametrize(
    "row",
    [
        GroupPlacementRow(0, (1, 2, 3)),
        GroupPlacementRow(0, (1, 2), learners=(3,)),
        GroupPlacementRow(0, (1, 2), change=PendingReplicaChange(enter=3)),
    ],
    ids=["voter", "learner", "on its way in"],
)
def test_nobody_is_removed_while_a_group_counts_on_it(meta: EngineGroup, row: GroupPlacementRow) -> None:
    assert not change(meta, a_member(3, state=MemberState.DRAINING), groups=(GroupPlacementRow(keys.META_GROUP, (1, 2)), row)).refusal
    reply = change(meta, a_member(3, state=MemberState.REMOVED))
    assert "n3 cannot be removed while it is a member of group 0" in reply.detail


def test_the_command_goes_through_the_log_unchanged() -> None:
    command = ChangeMembers(
        7, [a_member(1)], [GroupPlacementRow(3, (1, 2), (3,), 1, PendingReplicaChange(4, 1))], CLUSTER_ID, 3, AuditAuthor("me")
    )
    entry = EntryPayload(1, 5, [command])
    assert decode_entry(encode_entry(entry)) == entry


def test_format_1_stores_members_as_its_release_does(meta: EngineGroup) -> None:
    """That release drops the fields that it does not know, so a newer replica must drop them too."""
    meta.state.format = 1
    meta.apply(ChangeMembers(1, [a_member(4, zone="a", machine="m", standby=True)], era=1))
    rows = meta.reader.families[keys.META]
    assert msgspec.msgpack.decode(rows[cluster.member_key(4)][1:]) == [4, "n4", "h4:80", "h4:70", 1, b"\x04" * 16, 1, False, False]
    assert msgspec.msgpack.decode(rows[cluster.CLUSTER_KEY][1:]) == [2, CLUSTER_ID, 3]


def test_format_2_stores_locations_and_an_era_that_only_grows(meta: EngineGroup) -> None:
    meta.state.format = 2
    member = a_member(4, zone="a", machine="m", standby=True)
    meta.apply(ChangeMembers(1, [member], era=2), ChangeMembers(2, [a_member(5)]), ChangeMembers(3, era=1))
    assert member_of(meta, 4) == member
    assert cluster_of(meta) == ClusterIdentityRow(4, CLUSTER_ID, 3, era=2)
