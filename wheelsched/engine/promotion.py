"""The rule of the `RecordForcedPromotion` command, which begins a new era in a group after standby nodes have taken it over by force."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from wheelsched.engine.context import ApplyContext
from wheelsched.engine.restore_fencing_tokens import FENCING_GAP, jump_to_clock
from wheelsched.engine.rules import rule
from wheelsched.model import cluster, keys, promotion
from wheelsched.model.cluster import MemberState
from wheelsched.model.commands import RecordForcedPromotion, Reply
from wheelsched.model.effects import StandbyNodesPromoted
from wheelsched.model.events import FEED_ID_KEY

_MEMBERS_MAX: Final = 100_000
_HOLD_ROW: Final = b"\x01promotion"


@rule(RecordForcedPromotion)
def promote(context: ApplyContext, command: RecordForcedPromotion) -> Reply:
    """Record in this group that the standby nodes have taken over the cluster by force.

    The group's fencing token counter jumps ahead, so that new tokens are higher than any that the former leaders issued. Promotions are
    numbered in increasing order by `command.era`. If the group has already recorded this era or a later one, nothing changes.
    """
    if context.group_state.format < 2:
        return Reply(refusal="invalid-request", detail="a promotion needs data format 2")
    txn, key = context.txn, promotion.promotion_key(context.group)
    before = txn.get(keys.META, key)
    if before is not None and promotion.decode(before).era >= command.era:
        return Reply(replayed=True)
    txn.put(keys.META, key, promotion.encode(promotion.PromotionRow(command.era, command.complete_until_ms)))
    if context.group_state.format >= 3:
        jump_to_clock(context.group_state, context.stamp_ms, since_ms=command.complete_until_ms)
    else:
        context.group_state.fencing += FENCING_GAP
    if context.group == keys.META_GROUP:
        _replace_members(context, command)
        # The old side may have issued cursors for events that never arrived here. The feed draws a new id when it is next read.
        txn.delete(keys.META, FEED_ID_KEY)
        if command.hold:
            txn.put(keys.META, keys.HOLD_KEY, _HOLD_ROW)
        context.record_audit(command.author, "", f"era {command.era}")
        context.effects.append(StandbyNodesPromoted())
    return Reply()


def _replace_members(context: ApplyContext, command: RecordForcedPromotion) -> None:
    """Make the promoted standby nodes the cluster's only members, and record the new replicas of every group."""
    txn = context.txn
    if (data := txn.get(keys.META, cluster.CLUSTER_KEY)) is not None:
        row = cluster.decode_cluster(data)
        txn.put(keys.META, cluster.CLUSTER_KEY, cluster.encode(replace(row, version=row.version + 1, era=max(row.era, command.era))))
    held = {node for group in command.groups for node in (*group.voters, *group.learners)}
    for key, data in txn.scan(keys.META, cluster.MEMBERS_PREFIX, cluster.MEMBERS_END, _MEMBERS_MAX):
        member = cluster.decode_member(data)
        if member.state == MemberState.REMOVED:
            continue
        if member.raft_id not in command.nodes:
            # A node that failed during the promotion may already be a voter. It is then replaced like any other lost node.
            state = MemberState.DRAINING if member.raft_id in held else MemberState.REMOVED
            member = replace(member, state=int(state), leaves=True, is_gone=True)
        txn.put(keys.META, key, cluster.encode(replace(member, standby=False)))
    for group in command.groups:
        txn.put(keys.META, cluster.group_key(group.group), cluster.encode(group))
