"""The meta group's handler for changes to the cluster's members and to the placement of groups.

The proposer has read all rows at the version that it names, so this module checks only what must hold for any proposal: a Raft id belongs
to one data directory forever, and a node is not removed while a group depends on it. The handler emits no effect. Followers never receive
effects, so every node watches the version in its own rows instead.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from wheelsched.engine.context import ApplyContext
from wheelsched.engine.rules import rule
from wheelsched.model import cluster, keys
from wheelsched.model.cluster import ClusterIdentityRow, GroupPlacementRow, MemberRow, MemberState
from wheelsched.model.commands import ChangeMembers, Reply

_GROUPS_MAX = 256  # 128 data groups, and the meta group


@rule(ChangeMembers)
def change_members(context: ApplyContext, command: ChangeMembers) -> Reply:
    """Write the command's member and group rows, all or none. The reply's `count` is the new version of the membership."""
    txn = context.txn
    if context.group_state.format < 2:
        command = _as_format_1(command)
    data = txn.get(keys.META, cluster.CLUSTER_KEY)
    before = None if data is None else cluster.decode_cluster(data)
    if before is None:
        if command.if_version != 0:
            return Reply(refusal="version-mismatch", detail="the cluster has not recorded its members yet; retry shortly")
        after = ClusterIdentityRow(1, command.cluster_id, command.replication_factor)
    elif command.if_version == 0:
        return Reply(replayed=True)  # every leader of a new cluster proposes the initial rows
    elif command.if_version != before.version:
        detail = (
            f"the membership changed concurrently (version {before.version}, expected {command.if_version}); check the cluster status "
            "and retry"
        )
        return Reply(refusal="version-mismatch", detail=detail)
    else:
        after = replace(before, version=before.version + 1, era=max(before.era, command.era))
        if command.replication_factor and context.group_state.format >= 3:
            after = replace(after, replication_factor=command.replication_factor)
    if fault := _find_fault(context, command.members, command.groups):
        return Reply(refusal="invalid-request", detail=fault)
    txn.put(keys.META, cluster.CLUSTER_KEY, cluster.encode(after))
    for member in command.members:
        txn.put(keys.META, cluster.member_key(member.raft_id), cluster.encode(member))
    for group in command.groups:
        txn.put(keys.META, cluster.group_key(group.group), cluster.encode(group))
    if command.members:
        context.record_audit(command.author, "", command.members[-1].name)
    return Reply(count=after.version)


def _as_format_1(command: ChangeMembers) -> ChangeMembers:
    """Return a copy of the command with the fields that data format 2 added reset to their defaults.

    A replica that runs the format 1 release does not decode those fields, and all replicas must write the same rows.
    """
    return replace(command, members=[replace(member, zone="", machine="", standby=False) for member in command.members], era=0)


def _find_fault(context: ApplyContext, changed: Sequence[MemberRow], groups: Sequence[GroupPlacementRow]) -> str:
    """Return why the change is not allowed, or an empty string if it is."""
    for after in changed:
        data = context.txn.get(keys.META, cluster.member_key(after.raft_id))
        before = None if data is None else cluster.decode_member(data)
        if before is None:
            continue
        if after.name != before.name or (before.incarnation and after.incarnation != before.incarnation):
            return f"raft id {after.raft_id} belongs to {before.name} and its data directory; a new node needs a different id"
        if after.state != before.state and MemberState(after.state) not in cluster.MOVES[MemberState(before.state)]:
            return f"{before.name} is {MemberState(before.state).name} and cannot become {MemberState(after.state).name}"
    removed = {member.raft_id: member.name for member in changed if member.state == MemberState.REMOVED}
    if removed:
        rows = context.txn.scan(keys.META, cluster.GROUPS_PREFIX, cluster.GROUPS_END, _GROUPS_MAX)
        held = {row.group: row for row in (cluster.decode_group_row(data) for _, data in rows)}
        held.update((row.group, row) for row in groups)
        for row in held.values():
            counted = {*row.voters, *row.learners, row.change.enter if row.change is not None else 0}
            for raft_id, name in removed.items():
                if raft_id in counted:
                    return f"{name} cannot be removed while it is a member of group {row.group}"
    return ""
