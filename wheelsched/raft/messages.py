"""Log entries, and the messages that the replicas of a group exchange.

A message is encoded as a msgpack array whose first element is its tag. Messages are immutable, so they can be kept and sent twice. New
fields are only appended, with a default, so that each release can talk to the previous one.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from enum import IntEnum
from typing import Final
from zlib import crc32

import msgspec

from wheelsched.raft.configuration import Configuration

# The fields that a checksum covers before the payload, as in the stored row: group, index, term and kind.
_ENTRY_CRC = struct.Struct(">HQQB")


class EntryKind(IntEnum):
    """What a log entry's payload holds."""

    COMMANDS = 0
    CONFIGURATION = 1
    EMPTY = 2  # a new leader's first entry (thesis 6.4) or a note; applying it changes no rows


COMMANDS: Final = EntryKind.COMMANDS  # a module constant is faster to look up than an enum member


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One entry of the Raft log.

    `crc` is an end-to-end checksum. The leader computes it once, and every replica stores it. It is verified in transit, in the store and
    when the entry is applied.
    """

    index: int
    term: int
    kind: EntryKind
    payload: bytes
    crc: int


def entry_crc(group: int, index: int, term: int, kind: int, payload: bytes) -> int:
    return crc32(_ENTRY_CRC.pack(group, index, term, kind) + payload)


def make_entry(group: int, index: int, term: int, kind: EntryKind, payload: bytes = b"") -> Entry:
    return Entry(index, term, kind, payload, entry_crc(group, index, term, kind, payload))


def is_sound(group: int, entry: Entry) -> bool:
    """Return whether the entry's checksum is correct for this group."""
    return entry.crc == entry_crc(group, entry.index, entry.term, entry.kind, entry.payload)


class Message(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The fields of every message. `term` is the sender's, except that pre-vote requests and granted pre-votes carry the proposed term."""

    group: int
    sender: int
    to: int
    term: int


class VoteRequest(Message, tag=1, frozen=True, array_like=True, gc=False):
    """A candidate's request for a vote (RequestVote in the Raft paper).

    `force`: the leader ordered this election, so a voter may vote even if it has recently heard from that leader (thesis 6.4.1).
    `commit`, `commit_term`: the index and term of the sender's last committed entry. A receiver that has this entry advances its own commit
    index to it. A learner can thus find out that it has been promoted to voter, even while there is no leader.
    """

    last_index: int
    last_term: int
    force: bool = False
    commit: int = 0
    commit_term: int = 0


class PreVoteRequest(Message, tag=2, frozen=True, array_like=True, gc=False):
    """Asks whether the receiver would vote for the sender in `term`, without changing any term or vote (thesis 9.6)."""

    last_index: int
    last_term: int
    force: bool = False
    commit: int = 0
    commit_term: int = 0


class VoteResponse(Message, tag=3, frozen=True, array_like=True, gc=False):
    """Grants or rejects a vote.

    A rejection includes the index and term of the sender's last committed entry, so that the candidate can advance its commit index.
    """

    reject: bool = False
    commit: int = 0
    commit_term: int = 0


class PreVoteResponse(Message, tag=4, frozen=True, array_like=True, gc=False):
    """Grants or rejects a pre-vote.

    A rejection includes the index and term of the sender's last committed entry, so that the requester can advance its commit index.
    """

    reject: bool = False
    commit: int = 0
    commit_term: int = 0


class Append(Message, tag=5, frozen=True, array_like=True, gc=False):
    """The entries that follow (`prev_index`, `prev_term`), and the leader's commit index (AppendEntries in the Raft paper)."""

    prev_index: int
    prev_term: int
    entries: tuple[Entry, ...] = ()
    commit: int = 0


class AppendResponse(Message, tag=6, frozen=True, array_like=True, gc=False):
    """Acknowledges or rejects an `Append` or a snapshot.

    `index`: the last index that is now known to match or, in a rejection, the rejected `prev_index`.
    `hint_index`, `hint_term`: in a rejection, the last entry at which the logs can still match.
    """

    index: int = 0
    reject: bool = False
    hint_index: int = 0
    hint_term: int = 0


class Heartbeat(Message, tag=7, frozen=True, array_like=True, gc=False):
    """The leader's periodic message, which prevents elections and confirms reads.

    `commit`: the commit index, limited to what the receiver is known to hold.
    `read_seq`: the number of the pulse, or else of the newest waiting read, or 0 for none.
    """

    commit: int = 0
    read_seq: int = 0


class HeartbeatResponse(Message, tag=8, frozen=True, array_like=True, gc=False):
    """The response to a `Heartbeat`, which echoes its `read_seq`."""

    read_seq: int = 0


class InstallSnapshot(Message, tag=9, frozen=True, array_like=True, gc=False):
    """Tells a peer to install a snapshot of the state up to `index`.

    The message does not contain the snapshot's data. The driver (the code that does the I/O) transfers the data separately, and identifies
    it by (sender, term, `snapshot_id`).
    """

    index: int
    snap_term: int
    conf: Configuration
    snapshot_id: int = 0


class TimeoutNow(Message, tag=10, frozen=True, array_like=True, gc=False):
    """Tells a voter to campaign at once, because the leader is transferring its leadership (thesis 3.10)."""


class Pulse(Message, tag=11, frozen=True, array_like=True, gc=False):
    """The heartbeats of many groups from one node to another. Only drivers exchange it, and its own group and term mean nothing.

    `heartbeats`: the `group`, `term`, `commit` and `read_seq` of each `Heartbeat`.
    """

    heartbeats: list[tuple[int, int, int, int]]

    def parts(self) -> list[Heartbeat]:
        return [Heartbeat(group, self.sender, self.to, term, commit, read_seq) for group, term, commit, read_seq in self.heartbeats]


class PulseResponse(Message, tag=12, frozen=True, array_like=True, gc=False):
    """The responses to the heartbeats of a `Pulse`.

    `responses`: the `group`, `term` and `read_seq` of each `HeartbeatResponse`.
    """

    responses: list[tuple[int, int, int]]

    def parts(self) -> list[HeartbeatResponse]:
        return [HeartbeatResponse(group, self.sender, self.to, term, read_seq) for group, term, read_seq in self.responses]


AnyMessage = (
    VoteRequest
    | PreVoteRequest
    | VoteResponse
    | PreVoteResponse
    | Append
    | AppendResponse
    | Heartbeat
    | HeartbeatResponse
    | InstallSnapshot
    | TimeoutNow
    | Pulse
    | PulseResponse
)

_MESSAGE: msgspec.msgpack.Decoder[AnyMessage] = msgspec.msgpack.Decoder(AnyMessage)


def without_pulses(message: AnyMessage) -> Sequence[AnyMessage]:
    """Return the messages of single groups that mean the same as `message`."""
    return message.parts() if isinstance(message, Pulse | PulseResponse) else (message,)


def encode_message(message: AnyMessage) -> bytes:
    return msgspec.msgpack.encode(message)


def decode_message(data: bytes) -> AnyMessage:
    """Decode a message. Raise `msgspec.ValidationError` or `msgspec.DecodeError` if the data is not one."""
    return _MESSAGE.decode(data)
