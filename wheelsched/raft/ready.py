"""The data that a Raft core exchanges with its driver: the restored state at start-up, batches of work, and status."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

import msgspec

from wheelsched.raft.configuration import Configuration
from wheelsched.raft.messages import AnyMessage, Entry, InstallSnapshot
from wheelsched.raft.progress import ReplicationMode
from wheelsched.raft.reads import ReadResult


class Role(StrEnum):
    """The role of a replica. A pre-candidate is collecting pre-votes and has not yet raised its term."""

    FOLLOWER = "follower"
    PRECANDIDATE = "precandidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class RequestVerdict(StrEnum):
    """The Raft core's response to a request. Only an `ACCEPTED` request had any effect."""

    ACCEPTED = "accepted"
    DROPPED = "dropped"  # may succeed later: a transfer is pending, a limit is reached, or the leader is not a member
    REFUSED = "refused"  # not valid in the current configuration or state
    NOT_LEADER = "not_leader"


ACCEPTED: Final = RequestVerdict.ACCEPTED  # a module constant is faster to look up than an enum member


class HardState(msgspec.Struct, frozen=True, gc=False):
    """The state that a replica persists: its term and vote (thesis 3.8), and its commit index. `vote` is a node id, or 0 for none."""

    term: int
    vote: int
    commit: int


@dataclass(frozen=True, slots=True)
class RestoredState:
    """The state of a replica as read from disk. All `entries` are durable, and those after `applied` are handed out again.

    `entries` normally begin right after the log start (`snapshot_index`, `snapshot_term`). They may begin later, but no later than
    `applied` + 1. `older_terms` then lists (first index, term) for each term of the omitted entries; see `Log`.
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

    Several batches may be in flight, and they must be passed to `Raft.persisted` in order.

    The driver writes `snapshot`, `entries` and `hard_state` in one atomic batch.

    `hard_state`: present if it changed, and always with entries or a snapshot.
    `entries`: replace any stored entries from the first one's index on.
    `snapshot`: replaces the whole log and state. Skip any `committed` entries of earlier batches that it covers, membership changes too.
    `now`: messages that may be sent before the write is durable.
    `after`: messages that may be sent only once the write is durable.
    `committed`: entries to apply, in order. They are already durable on this node.
    `must_sync`: False if no peer will rely on this write. It may then be skipped, because the next write includes it.
    `ballot`: for the core's own use. It is this node's vote for itself, as (term, role), which counts once it is durable.
    """

    number: int
    hard_state: HardState | None
    entries: tuple[Entry, ...]
    snapshot: InstallSnapshot | None
    now: tuple[AnyMessage, ...]
    after: tuple[AnyMessage, ...]
    committed: tuple[Entry, ...]
    reads: tuple[ReadResult, ...]
    must_sync: bool
    ballot: tuple[int, Role] | None = None


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """An immutable copy of the leader's `Progress` for one peer."""

    state: ReplicationMode
    match: int
    next: int
    paused: bool
    inflight: int
    pending_snapshot: int
    recent_active: bool


@dataclass(frozen=True, slots=True)
class RaftStatus:
    """An immutable view of a Raft core.

    `leader`, `vote`, `transferee`: a node id, or 0 for none.
    `progress`: by peer id; empty unless this node is the leader.
    `lease_void`: the leader told a node to campaign in this term, so no lease of this term may be trusted (thesis 6.4.1).
    """

    node_id: int
    role: Role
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
    progress: dict[int, PeerStatus]
    transferee: int
    waiting_reads: int
    uncommitted_bytes: int
    lease_void: bool
    is_installing: bool
