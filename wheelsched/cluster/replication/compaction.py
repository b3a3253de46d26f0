"""Decides how much of each group's Raft log can be dropped, and drops it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from wheelsched.cluster.replication.peer_outbox import RaftMessageSender
from wheelsched.cluster.replication.replica import Replica
from wheelsched.cluster.replication.settings_and_status import RaftReplicaSettings
from wheelsched.cluster.replication.snapshot_transfer import SnapshotTransfers
from wheelsched.raft import FollowerReplicationMode
from wheelsched.store import Store
from wheelsched.store.raftlog import RaftLog


class LogCompactor:
    """Drops old entries from the Raft logs of this node."""

    def __init__(
        self, store: Store, raft_log: RaftLog, peers: RaftMessageSender, settings: RaftReplicaSettings, snapshots: SnapshotTransfers
    ) -> None:
        self._store = store
        self._log = raft_log
        self._peers = peers
        self._settings = settings
        self._snapshots = snapshots
        self.backed_up_to: Callable[[int], int] | None = None  # see `MultiRaft.keep_log_after`

    def compact(self, replica: Replica) -> None:
        """Drop old entries of one group if its log has grown large enough."""
        start = self._log.first_index(replica.group) - 1
        held_bytes = self._log.bytes_held(replica.group)
        if not is_worth_compacting(replica.state.applied_index - start, held_bytes, self._settings):
            return
        sending = self._snapshots.wanted_from(replica)
        if self.backed_up_to is not None and not 0 < (index := self.backed_up_to(replica.group)) < start:
            sending = [*sending, index]
        up_to = compacted_to(replica, self._settings, start=start, held_bytes=held_bytes, sending=sending, peers=self._peers)
        if up_to > start:
            self._drop_entries(replica, up_to)

    def trim(self, replica: Replica, up_to: int) -> None:
        """Drop a group's applied entries up to `up_to`, however short its log is, except those that the receiver of a snapshot needs."""
        raft = replica.raft
        if replica.installation is not None or raft.is_installing:
            return
        up_to = min(up_to, replica.state.applied_index, raft.applied_index, raft.log.durable, *self._snapshots.wanted_from(replica))
        if up_to >= self._log.first_index(replica.group):
            self._drop_entries(replica, up_to)

    def _drop_entries(self, replica: Replica, up_to: int) -> None:
        ranges, puts = self._log.compact(replica.group, up_to)
        self._store.write(puts, ranges)
        replica.raft.compacted(up_to)

    def bound_logs(self, replicas: Collection[Replica]) -> None:
        """Enforce the size limit for all logs together by dropping the older half of the longest ones.

        Logs are kept for lagging members, so without this limit one absent node would fill the other nodes' disks. A member that needed the
        dropped entries gets a snapshot instead.
        """
        excess = sum([self._log.bytes_held(replica.group) for replica in replicas])
        excess -= min(self._settings.log_bytes_max, self._store.statistics().disk_free_bytes // 10)
        if excess <= 0:
            return
        for replica in sorted(replicas, key=lambda replica: -self._log.bytes_held(replica.group)):
            start, held = self._log.first_index(replica.group) - 1, self._log.bytes_held(replica.group)
            up_to = half_of(replica, start)
            if up_to > start and replica.installation is None:
                self._drop_entries(replica, up_to)
                self._snapshots.on_shortened(replica.group, up_to)
                excess -= held - self._log.bytes_held(replica.group)
            if excess <= 0:
                return


def is_worth_compacting(count: int, held_bytes: int, settings: RaftReplicaSettings) -> bool:
    """Return whether a log with `count` applied entries and `held_bytes` bytes is large enough to compact."""
    return count > settings.compact_entries or (held_bytes > settings.compact_bytes and count >= 2)


def compacted_to(
    replica: Replica, settings: RaftReplicaSettings, *, start: int, held_bytes: int, sending: Sequence[int], peers: RaftMessageSender
) -> int:
    """Return the index up to which the group's log may be dropped, or `start` (where the log begins now) to drop nothing.

    Once the log is large, the older half of its applied entries is dropped. The newer half serves peers that lag a little. A member that
    misses dropped entries needs a snapshot of the whole group. So the following entries are kept too, until the size limit for all logs
    together forces them out (`LogCompactor.bound_logs`):

    - A leader keeps the entries that a peer lacks, even if the peer is not responding, unless some of them are already gone.
    - A follower does not know what the others lack. It keeps everything while a member is unreachable, as it may be the next leader.
    - The entries after each index in `sending` are kept for the receivers of snapshots (`SnapshotTransfers.wanted_from`). Otherwise a
      receiver could need one snapshot after another for ever (hashicorp/raft #212). A continuous backup waits for entries too.
    """
    count = replica.state.applied_index - start
    if not is_worth_compacting(count, held_bytes, settings):
        return start
    raft, half = replica.raft, half_of(replica, start)
    may_wait = count <= settings.keep_entries and held_bytes <= settings.keep_bytes
    wanted = [*sending]
    if raft.leadership is None:
        if may_wait and not all(peers.is_connected(node) for node in raft.configuration.members() if node != raft.node_id):
            return start
    else:
        for node, peer in raft.leadership.peers.items():
            if peer.state is FollowerReplicationMode.SNAPSHOT:
                wanted.append(peer.snapshot_index)
            # A match of 0 means that the peer has not answered this leader yet, so it may need anything.
            elif may_wait and node != raft.node_id and (peer.recent_active or not peer.match or peer.match >= start):
                wanted.append(peer.match)
    up_to = min([half, *wanted])
    # Following a peer that catches up entry by entry would cost a range deletion for each.
    return up_to if up_to - start >= max((half - start) // 8, 1) else start


def half_of(replica: Replica, start: int) -> int:
    """Return the index up to which to drop the log in order to discard the older half of its applied entries.

    `start` is where the log begins now. The result is never beyond the last durable entry.
    """
    applied = replica.state.applied_index
    return min(applied - (applied - start) // 2, replica.raft.log.durable)
