"""The data that a Raft core exchanges with its driver: the restored state at start-up, batches of work, and status."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

import msgspec

from wheelsched.raft.configuration import Configuration
from wheelsched.raft.messages import AnyMessage, Entry, InstallSnapshot
from wheelsched.raft.progress import FollowerReplicationMode
from wheelsched.raft.reads import ReadIndexResult


class RaftRole(StrEnum):
    """The role of a replica. A pre-candidate is collecting pre-votes and has not yet raised its term."""

    FOLLOWER = "follower"
    PRECANDIDATE = "precandidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class RaftRequestVerdict(StrEnum):
    """Whether `Raft` accepted a request, such as a proposal, a read or a leadership transfer.

    A request that is not `ACCEPTED` has no effect. The one exception is a transfer to the leader itself, which is `REFUSED` but cancels any
    transfer in progress.
    """

    ACCEPTED = "accepted"
    DROPPED = "dropped"  # may succeed later: a transfer is pending, a limit is reached, or the leader is not a member
    REFUSED = "refused"  # not valid in the current configuration or state
    NOT_LEADER = "not_leader"


ACCEPTED: Final = RaftRequestVerdict.ACCEPTED  # a module constant is faster to look up than an enum member


class HardState(msgspec.Struct, frozen=True, gc=False):
    """The state that a replica persists: its term and vote (thesis 3.8), and its commit index. `vote` is a node id, or 0 for none."""

    term: int
    vote: int
    commit: int


@dataclass(frozen=True, slots=True)
class PersistedRaftState:
    """A replica's state as read from disk, from which `Raft` starts.

    All `entries` must be durable. Those after `applied` are handed out to be applied again, once they are known to be committed.

    `entries` normally begins right after the snapshot (`snapshot_index`, `snapshot_term`). It may leave out the oldest entries, but only if
    they have been applied. `older_terms` must then list (first index, term) for each term among the entries left out.
    """

    configuration: Configuration
    snapshot_index: int = 0
    snapshot_term: int = 0
    entries: Sequence[Entry] = ()
    older_terms: Sequence[tuple[int, int]] = ()
    term: int = 0
    vote: int = 0
    commit: int = 0
    applied: int = 0


class Ready(msgspec.Struct, frozen=True, gc=False):
    """One batch of work that `Raft` hands to its driver (the code that does the I/O): what to write, send and apply.

    The driver writes `snapshot`, `entries` and `hard_state` atomically, and then passes the batch to `Raft.persisted`. Several batches may
    be in flight, but they must be passed back in order.

    `hard_state`: the term, vote and commit index. It is set if they changed, and whenever there are entries or a snapshot.
    `entries`: log entries to write. They replace any stored entries at or after the index of the first.
    `snapshot`: replaces the whole log and state. If earlier batches have `committed` entries that the snapshot covers, do not apply them,
    even if they are membership changes.
    `now`: messages that may be sent before the write is durable.
    `after`: messages that may be sent only once the write is durable.
    `committed`: entries to apply, in order. They are already durable on this node.
    `must_sync`: False if no peer will rely on this write. The driver may then skip the write, because the next write includes its data.
    `ballot`: this node's vote for itself, as (term, role). `Raft` counts the vote once the batch is durable. The driver ignores this field.
    """

    number: int
    hard_state: HardState | None
    entries: tuple[Entry, ...]
    snapshot: InstallSnapshot | None
    now: tuple[AnyMessage, ...]
    after: tuple[AnyMessage, ...]
    committed: tuple[Entry, ...]
    reads: tuple[ReadIndexResult, ...]
    must_sync: bool
    ballot: tuple[int, RaftRole] | None = None


class PeerProgressView(msgspec.Struct, frozen=True):
    """An immutable copy of the leader's `Progress` for one peer."""

    state: FollowerReplicationMode
    match: int
    next: int
    paused: bool
    inflight: int
    pending_snapshot: int
    is_heard: bool  # whether the peer has responded since the last quorum check, or in the period before it


class RaftStatus(msgspec.Struct, frozen=True):
    """An immutable copy of one Raft replica's current state.

    `leader`, `vote`, `transferee`: a node id, or 0 for none.
    `progress`: each peer's replication progress, by node id. It is empty unless this node is the leader.
    `lease_void`: True if this node must not trust a leader lease. Either it is not the leader, or it has told another node to campaign in
    this term (thesis 6.4.1).
    """

    node_id: int
    role: RaftRole
    term: int
    vote: int
    leader: int
    commit: int
    applied: int
    durable: int
    first_index: int
    last_index: int
    last_term: int
    configuration: Configuration
    progress: dict[int, PeerProgressView]
    transferee: int
    waiting_reads: int
    uncommitted_bytes: int
    lease_void: bool
    is_installing: bool
