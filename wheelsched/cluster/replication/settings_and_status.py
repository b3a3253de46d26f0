"""The settings of `MultiRaft`, and the status that it reports for each group."""

from __future__ import annotations

import sys
from dataclasses import dataclass, field

import msgspec

from wheelsched.cluster.replication.checksums import DIGEST_WINDOW
from wheelsched.cluster.replication.snapshots import CHUNK_ROWS, SMALL_ROWS_MAX
from wheelsched.raft import Configuration, FollowerReplicationMode, RaftConfig
from wheelsched.store.sorted_files import FILE_ROW_BYTES


@dataclass(frozen=True, slots=True)
class RaftReplicaSettings:
    """Timing, compaction and snapshot settings, shared by all replicas on a node.

    `lease_reads`: let reads trust the leader lease instead of asking a majority. Off by default, so that reads do not depend on clocks.
    `voters_min`: a group drops below this many voters only if an operator forces it.
    `compact_entries`, `compact_bytes`: above either limit, the older half of the applied log is dropped.
    `keep_entries`, `keep_bytes`: the most log that one group keeps for a lagging or absent peer. By default only `log_bytes_max` applies.
    `log_bytes_max`: the limit for all logs together, even if peers need them. It is capped at a tenth of the free disk space.
    `small_snapshot_rows`: a snapshot with up to this many rows is installed in one batch.
    `copy_rows`: how many rows of a larger snapshot are copied per loop iteration.
    `file_snapshot_bytes_min`: a group with about this many bytes of rows is sent as sorted files, each with `file_row_bytes` of them.
    `leave_ms`: how long a removed replica's data is kept. A replica that is added back in that time continues from its log.
    `digest_window`: the number of entries between checksum comparisons. It must be the same on all nodes.
    `processes`: how many node processes share the machine. The size of the job cache is divided by this number.
    `job_cache_scale`: the size of the job cache as a fraction of the usual size. It is below 1 on a machine with little memory.
    """

    tick_ms: int = 50
    raft: RaftConfig = field(default_factory=RaftConfig)
    lease_reads: bool = False
    voters_min: int = 3
    compact_entries: int = 20_000
    compact_bytes: int = 64 * 1024 * 1024
    keep_entries: int = sys.maxsize
    keep_bytes: int = sys.maxsize
    log_bytes_max: int = 8 * 1024**3
    small_snapshot_rows: int = SMALL_ROWS_MAX
    copy_rows: int = CHUNK_ROWS
    file_snapshot_bytes_min: int = 4 * 1024 * 1024
    file_row_bytes: int = FILE_ROW_BYTES
    leave_ms: int = 60_000
    digest_window: int = DIGEST_WINDOW
    processes: int = 1
    job_cache_scale: float = 1.0

    @property
    def election_ms(self) -> int:
        """The shortest election timeout."""
        return self.raft.election_tick * self.tick_ms

    @property
    def grace_ms(self) -> int:
        """How long a leader keeps a group's state in memory while it waits for a lapsed lease to be renewed."""
        return self.election_ms

    @property
    def lease_ms(self) -> int:
        """How long a leader lease lasts, counted from the start of the heartbeat round that confirmed it.

        This is the shortest election timeout minus two safety margins. One is 10 % for clock drift. The other is one tick, because a voter
        measures its timeout in whole ticks and so may time out up to one tick early.
        """
        return self.election_ms - self.election_ms // 10 - self.tick_ms


@dataclass(frozen=True, slots=True)
class CopyProgress:
    """An estimate of how much of a large group has been sent to a member. `remaining_s` is None while nothing is moving."""

    percent: int
    remaining_s: int | None


class FollowerReplicationStatus(msgspec.Struct, frozen=True):
    """What a leader knows about one member of its group.

    `match`: the index of the last entry that the member is known to hold.
    `is_heard`: whether the member responded recently.
    """

    state: FollowerReplicationMode
    match: int
    is_heard: bool
    copy: CopyProgress | None = None


class LocalReplicaStatus(msgspec.Struct, frozen=True):
    """An immutable view of one group on this node.

    `leader`: None if no leader is known.
    `leads`: whether this node is the leader, has caught up with its log and holds the leader lease.
    `peers`: empty unless this node is the leader.
    """

    group: int
    role: str
    term: int
    leader: int | None
    leads: bool
    commit: int
    applied: int
    first_index: int
    last_index: int
    log_bytes: int
    configuration: Configuration
    transferee: int
    is_installing: bool
    peers: dict[int, FollowerReplicationStatus]
