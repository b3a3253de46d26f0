"""How much of a group's log may go."""

from __future__ import annotations

from collections.abc import Sequence

from wheelsched.cluster.replication.peers import Peers
from wheelsched.cluster.replication.replica import Replica
from wheelsched.cluster.replication.settings import ReplicaSettings
from wheelsched.raft import PeerState


def is_much(count: int, held_bytes: int, settings: ReplicaSettings) -> bool:
    """Whether some of so many applied entries should go."""
    return count > settings.compact_entries or (held_bytes > settings.compact_bytes and count >= 2)


def compacted_to(member: Replica, settings: ReplicaSettings, *, start: int, held_bytes: int, sending: Sequence[int], peers: Peers) -> int:
    """Return the index up to which entries may be dropped, or `start` (where the log begins now) to drop none.

    The older half of the applied entries goes once there are many; the other half serves peers that lag a little. Entries that a
    member still needs are kept for as long as all logs together have room (`MultiRaft._bound_logs`), because the alternative is a
    snapshot of the whole group:

    - A leader keeps what a peer lacks, whether that peer answers or not, unless the log no longer reaches back to it.
    - A follower does not know how far the others are. It keeps everything while a member is unreachable, as it may be the next leader.
    - `sending` lists where snapshots in transit end (`SnapshotTransfers.wanted_from`). The log must continue from there, or snapshots
      and compaction chase each other for ever (hashicorp/raft #212)."""
    count = member.state.applied_index - start
    if not is_much(count, held_bytes, settings):
        return start
    raft, half = member.raft, half_of(member, start)
    may_wait = count <= settings.keep_entries and held_bytes <= settings.keep_bytes
    wanted = [*sending]
    if raft.leadership is None:
        if may_wait and not all(peers.is_connected(node) for node in raft.configuration.members() if node != raft.node_id):
            return start
    else:
        for node, peer in raft.leadership.peers.items():
            if peer.state is PeerState.SNAPSHOT:
                wanted.append(peer.snapshot_index)
            # A match of 0 means that the peer has not answered this leader yet, so it may need anything.
            elif may_wait and node != raft.node_id and (peer.recent_active or not peer.match or peer.match >= start):
                wanted.append(peer.match)
    up_to = min([half, *wanted])
    # Following a peer that catches up entry by entry would cost a range deletion for each.
    return up_to if up_to - start >= max((half - start) // 8, 1) else start


def half_of(member: Replica, start: int) -> int:
    """The index up to which the older half of what is applied reaches, as far as it is durable."""
    applied = member.state.applied_index
    return min(applied - (applied - start) // 2, member.raft.log.durable)
