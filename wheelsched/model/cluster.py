"""The meta group's rows that list the cluster's members and the replicas of each group.

One version number covers all of these rows. A change names the version that it was based on, so it never applies to state that its proposer
has not seen. The rows are small and few, and rarely change. Their keys in the `meta` family, after the group, are:

- `v`: the `ClusterIdentityRow`.
- `m raft_id`: a `MemberRow` for every Raft id that ever existed, because ids are never reused.
- `g group`: a `GroupPlacementRow`.
"""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import Final

import msgspec

from wheelsched.core.invariants import invariant
from wheelsched.model.appended_fields import used_fields
from wheelsched.model.keys import META_GROUP, group_prefix, prefix_end

_FORMAT: Final = b"\x01"
_PREFIX: Final = group_prefix(META_GROUP)
CLUSTER_KEY: Final = _PREFIX + b"v"
MEMBERS_PREFIX: Final = _PREFIX + b"m"
GROUPS_PREFIX: Final = _PREFIX + b"g"
MEMBERS_END: Final = prefix_end(MEMBERS_PREFIX)
GROUPS_END: Final = prefix_end(GROUPS_PREFIX)
_ID = struct.Struct(">Q")
_GROUP = struct.Struct(">H")


class MemberState(IntEnum):
    """The stages of a node's membership in the cluster."""

    JOINING = 0  # added, but not yet connected or not yet caught up with the meta group
    ACTIVE = 1
    DRAINING = 2  # handing over its leaderships and replicas
    REMOVED = 3  # permanent


# The allowed transitions. A member may also keep its state.
MOVES: Final = {
    MemberState.JOINING: (MemberState.ACTIVE, MemberState.REMOVED, MemberState.DRAINING),
    MemberState.ACTIVE: (MemberState.DRAINING,),
    MemberState.DRAINING: (MemberState.ACTIVE, MemberState.REMOVED),
    MemberState.REMOVED: (),
}


class MemberRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One member of the cluster.

    `incarnation`: identifies the data directory that the member is bound to; empty until it first connects.
    `generation`: 1 for the first member with this name, 2 for the second, and so on.
    `leaves`: the member is removed once it holds no replicas.
    `is_gone`: an operator has declared that the node will never return, so nothing waits for it.
    `zone`, `machine`: where the node runs, as it last reported; empty if its settings do not say. Since format 2.
    `standby`: the node belongs to the standby region. It keeps copies of groups, but neither votes nor serves callers. Since format 2.
    """

    raft_id: int
    name: str
    http: str
    peer: str
    state: int = MemberState.JOINING
    incarnation: bytes = b""
    generation: int = 1
    leaves: bool = False
    is_gone: bool = False
    zone: str = ""
    machine: str = ""
    standby: bool = False


class PendingReplicaChange(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A pending change to a group's replicas.

    `enter`: the Raft id that becomes a voter, or a learner if `as_learner` is set; 0 for none.
    `leave`: the Raft id that leaves the group; 0 for none.
    `force`: an operator has allowed the group to fall below the replication factor.
    """

    enter: int = 0
    leave: int = 0
    as_learner: bool = False
    force: bool = False


class GroupPlacementRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The meta group's record of which nodes hold a group's replicas, and which node should lead it (`preferred`).

    It shows the last completed membership change. The group's own Raft configuration is authoritative.
    """

    group: int
    voters: tuple[int, ...]
    learners: tuple[int, ...] = ()
    preferred: int = 0
    change: PendingReplicaChange | None = None


class ClusterIdentityRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The cluster's identity and replication factor. `version` increases with every change to members or groups.

    `era`: increases with every promotion of the standby nodes, and is 0 until the first. Since format 2.
    """

    version: int
    cluster_id: bytes
    replication_factor: int
    era: int = 0


def member_key(raft_id: int) -> bytes:
    return MEMBERS_PREFIX + _ID.pack(raft_id)


def group_key(group: int) -> bytes:
    return GROUPS_PREFIX + _GROUP.pack(group)


_encode = msgspec.msgpack.Encoder().encode
_decode_cluster = msgspec.msgpack.Decoder(ClusterIdentityRow).decode
_decode_member = msgspec.msgpack.Decoder(MemberRow).decode
_decode_group = msgspec.msgpack.Decoder(GroupPlacementRow).decode
_LAST_RELEASED_FIELD: Final = {ClusterIdentityRow: "replication_factor", MemberRow: "is_gone", GroupPlacementRow: "change"}


def encode(row: ClusterIdentityRow | MemberRow | GroupPlacementRow) -> bytes:
    return _FORMAT + _encode(used_fields(row, _LAST_RELEASED_FIELD[type(row)]))


def _body(row: bytes) -> memoryview:
    invariant(row[:1] == _FORMAT, "row_format_known", first_byte=row[:1])
    return memoryview(row)[1:]


def decode_cluster(row: bytes) -> ClusterIdentityRow:
    return _decode_cluster(_body(row))


def decode_member(row: bytes) -> MemberRow:
    return _decode_member(_body(row))


def decode_group_row(row: bytes) -> GroupPlacementRow:
    return _decode_group(_body(row))
