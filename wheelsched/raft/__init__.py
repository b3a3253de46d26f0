"""The Raft algorithm for one replica of one group, as a pure state machine that never waits.

A `Raft` takes ticks, messages and requests. It returns `Ready` batches that tell its *driver* (`cluster/replication/`) what to write, what
to send before and after the write is durable, what to apply and which reads to answer. It knows nothing of clocks, disks, networks or jobs;
entries are bytes. The same inputs and random source give the same outputs, byte for byte.

It guarantees the following. A violation that it detects raises `RaftInvariantBroken`, and the node must stop.

- `one_leader_per_term`: no two nodes lead in the same term.
- `committed_is_never_cut`: an entry that was handed out to be applied is never replaced, on any replica.
- `acknowledged_is_durable`: votes, vote requests and acknowledgements are sent only through `Ready.after`.
- `applied_agrees`: every replica is handed the same entries in the same order.

It implements pre-vote, check-quorum, joint consensus, learners and ReadIndex. "Thesis" in comments means Diego Ongaro's dissertation
(chapters 3, 4, 6, 9 and 10). These design choices are worth knowing:

- A configuration takes effect when it is applied, so truncating an uncommitted change needs no rollback.
- Vote requests wait for the fsync, as votes do.
- A group's log starts after a snapshot that holds its configuration. A new node that built the configuration up from single entries could
  elect itself halfway through.
- Proposals are not forwarded: a node that is not the leader rejects them.

Read `raft.py` first, then `leadership.py`. `log.py`, `quorum.py`, `configuration.py` and `progress.py` can each be read alone.
"""

from wheelsched.raft.config import ElectionTimeoutRng, RaftConfig, ReadMode
from wheelsched.raft.configuration import (
    ConfChange,
    ConfChangeMode,
    Configuration,
    MemberChange,
    MemberChangeKind,
    decode_change,
    decode_configuration,
    encode_change,
    make_configuration,
)
from wheelsched.raft.errors import RaftInvariantBroken
from wheelsched.raft.log import LogReader
from wheelsched.raft.messages import (
    AnyMessage,
    Append,
    AppendResponse,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    PreVoteRequest,
    PreVoteResponse,
    Pulse,
    PulseResponse,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
    decode_message,
    encode_message,
    entry_crc,
    is_sound,
    make_entry,
    without_pulses,
)
from wheelsched.raft.progress import FollowerReplicationMode
from wheelsched.raft.raft import Raft
from wheelsched.raft.reads import ReadIndexResult
from wheelsched.raft.ready import HardState, PeerProgressView, PersistedRaftState, RaftRequestVerdict, RaftRole, RaftStatus, Ready

__all__ = [
    "AnyMessage",
    "Append",
    "AppendResponse",
    "ConfChange",
    "ConfChangeMode",
    "Configuration",
    "ElectionTimeoutRng",
    "Entry",
    "EntryKind",
    "FollowerReplicationMode",
    "HardState",
    "Heartbeat",
    "HeartbeatResponse",
    "InstallSnapshot",
    "LogReader",
    "MemberChange",
    "MemberChangeKind",
    "PeerProgressView",
    "PersistedRaftState",
    "PreVoteRequest",
    "PreVoteResponse",
    "Pulse",
    "PulseResponse",
    "Raft",
    "RaftConfig",
    "RaftInvariantBroken",
    "RaftRequestVerdict",
    "RaftRole",
    "RaftStatus",
    "ReadIndexResult",
    "ReadMode",
    "Ready",
    "TimeoutNow",
    "VoteRequest",
    "VoteResponse",
    "decode_change",
    "decode_configuration",
    "decode_message",
    "encode_change",
    "encode_message",
    "entry_crc",
    "is_sound",
    "make_configuration",
    "make_entry",
    "without_pulses",
]
