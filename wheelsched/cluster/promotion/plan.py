"""The decisions of a forced promotion, as pure functions of what the standby nodes report about their copies."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from hashlib import sha256
from typing import Final

import msgspec

from wheelsched.cluster.membership.member_table import group_name
from wheelsched.core.errors import InvalidRequest
from wheelsched.model.cluster import GroupPlacementRow
from wheelsched.model.commands import AnyCommand, EntryPayload, RaiseFormat, RecordForcedPromotion, encode_entry
from wheelsched.model.promotion import ForcedPromotionSeal
from wheelsched.raft import ConfChange, Configuration, EntryKind, MemberChange, MemberChangeKind, encode_change, make_configuration
from wheelsched.raft.configuration import LEAVE_JOINT, ConfChangePhase

_FORMAT: Final = 2  # the first format that has the `RecordForcedPromotion` command


class StandbyReplicaReport(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The state of one node's replica of a group, as reported during a forced promotion of the standby nodes.

    `index`: the last entry that the replica has applied, or 0 if it has no data. Once the node has frozen its logs for the promotion, this
        is also its last committed entry.
    `term`: the highest Raft term that the replica has seen.
    `configuration`: the group's members as of `index`.
    `complete_until_ms`: the time of the last entry that the replica has from the formerly active nodes.
    `is_promoted`: the replica has applied this promotion's `RecordForcedPromotion` command.
    `has_left`: the replica was removed from the group and deleted, so it does not vote.
    """

    index: int
    term: int
    configuration: Configuration
    complete_until_ms: int
    is_promoted: bool = False
    has_left: bool = False


class GroupPromotionPlan(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """How one group continues after a forced promotion.

    The replica on `node` keeps its log up to `index`. It then appends entries in `term` that change the group's members to `configuration`.
    If `is_promoted`, it already has those entries, and there is nothing to do.
    """

    group: int
    node: int
    index: int
    term: int
    configuration: Configuration
    complete_until_ms: int
    is_promoted: bool = False


def plan_group(group: int, copies: Mapping[int, StandbyReplicaReport], seal: ForcedPromotionSeal) -> GroupPromotionPlan:
    """Plan a group's forced promotion: choose the most complete replica to continue from, and the group's new voters.

    `copies` has the state of the group's replica on every node that takes part, by raft id. Raise `InvalidRequest` if none of them has any
    data, or if they are not a majority of the group's standby replicas.
    """
    # Ties are broken by a hash, which spreads the leaders over the nodes and gives the same order whichever nodes take part.
    node = max(copies, key=lambda node: (copies[node].is_promoted, copies[node].index, sha256(b"%d %d" % (group, node)).digest()))
    best = copies[node]
    if not best.index:
        raise InvalidRequest(
            f"no standby node at hand has a copy of group {group_name(group)}; bring back a node that has one, or restore a backup"
        )
    holders = best.configuration.voters if best.is_promoted else best.configuration.members()
    standby = {node, *holders} - seal.old_side.keys()
    at_hand = {other for other in standby if other in copies and not copies[other].has_left}
    if 2 * len(at_hand) <= len(standby):
        missing = ", ".join(sorted(seal.left_out.get(other, f"raft id {other}") for other in standby - at_hand))
        raise InvalidRequest(
            f"group {group_name(group)} has only {len(at_hand)} of its {len(standby)} standby copies at hand, and needs a majority; "
            f"bring back {missing}, or restore a backup"
        )
    if best.is_promoted:
        return GroupPromotionPlan(group, node, best.index, best.term, best.configuration, best.complete_until_ms, is_promoted=True)
    # A copy that still waits for its snapshot stays a learner. So does one that had been moved away, so that it is removed in good order.
    with_data = {other for other, copy in copies.items() if copy.index}
    configuration = make_configuration(at_hand & with_data, learners=at_hand ^ with_data)
    term = max(seal.first_term, *(copy.term for copy in copies.values())) + 1
    return GroupPromotionPlan(group, node, best.index, term, configuration, best.complete_until_ms)


def group_rows(plans: Iterable[GroupPromotionPlan]) -> list[GroupPlacementRow]:
    """Return the member table's rows for the promoted groups.

    A group's preferred leader is the node whose replica the group continues from.
    """
    return [GroupPlacementRow(plan.group, plan.configuration.voters, plan.configuration.learners, plan.node) for plan in plans]


def promotion_entries(
    before: Configuration, after: Configuration, command: RecordForcedPromotion, *, group_format: int, stamp_ms: int, doubt_ms: int = 0
) -> Sequence[tuple[EntryKind, bytes]]:
    """Return the (kind, payload) of the log entries that change a group's members from `before` to `after`, and then apply `command`.

    Several voters change at once, so the entries enter a joint configuration and leave it. If `before` is itself a joint configuration, the
    first entry leaves that one.
    """
    changes = [MemberChange(MemberChangeKind.REMOVE, node) for node in before.members() if node not in after.members()]
    changes += [MemberChange(MemberChangeKind.ADD_VOTER, node) for node in after.voters]
    changes += [MemberChange(MemberChangeKind.ADD_LEARNER, node) for node in after.learners]
    steps = [LEAVE_JOINT] * before.is_joint + [ConfChange(ConfChangePhase.ENTER_JOINT_MANUAL, tuple(changes)), LEAVE_JOINT]
    commands: list[AnyCommand] = [RaiseFormat(_FORMAT), command] if group_format < _FORMAT else [command]
    payload = encode_entry(EntryPayload(max(group_format, _FORMAT), stamp_ms, commands, doubt_ms=doubt_ms))
    return [*((EntryKind.CONFIGURATION, encode_change(step)) for step in steps), (EntryKind.COMMANDS, payload)]
