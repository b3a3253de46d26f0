"""The command that switches a group to a newer format."""

from __future__ import annotations

from wheelsched.engine.context import ApplyContext
from wheelsched.engine.restore_fencing_tokens import FENCING_GAP, follow_clock
from wheelsched.engine.rules import rule
from wheelsched.model import cluster, keys
from wheelsched.model.commands import RaiseFormat, Reply
from wheelsched.model.effects import FormatRaised


@rule(RaiseFormat)
def raise_format(context: ApplyContext, command: RaiseFormat) -> Reply:
    """Switch the group to a newer format of stored data, whose rules apply to all later commands.

    If the group already uses this format or a newer one, nothing changes.
    """
    state = context.group_state
    if command.format <= state.format:
        return Reply(replayed=True)
    if context.group == keys.META_GROUP:
        row = context.txn.get(keys.META, cluster.CLUSTER_KEY)
        if command.if_version != (0 if row is None else cluster.decode_cluster(row).version):
            return Reply(refusal="version-mismatch", detail="the cluster's members changed after they were asked for their formats")
        context.effects.append(FormatRaised())
    state.format = command.format
    if state.format == 8:
        state.unrecorded_fencing = state.fencing
    if state.format >= 3 and state.fencing >= FENCING_GAP:
        follow_clock(state, context.stamp_ms)  # a group that was restored in format 1 has not done so yet
    return Reply()
