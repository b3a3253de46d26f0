"""The event feed and its sinks as they are stored. All in the family `meta`, behind the group:

any group    e tenant position      FeedRow: the tenant's events of one log entry, or a part of them, at the position of the last
             E tenant               the position of the last event that was trimmed away
             K tenant sink          SinkProgress
             u tenant queue code    TroubleRow: its beginning was told, its end not yet
meta group   k tenant sink          SinkRow
             i                      random bytes that cursors carry; a restore leaves them behind
"""

from __future__ import annotations

import struct
from functools import lru_cache
from typing import Final

import msgspec

from wheelsched.model.keys import META_GROUP, group_prefix
from wheelsched.model.rows import AttemptRow, JobState

# Of an event in its group: (time ms, number). Both only grow, so a position is also found by time alone.
Position = tuple[int, int]
POSITION: Final = struct.Struct(">QQ")

EVENTS, TRIMMED, PROGRESS, TROUBLE, SINKS = b"e", b"E", b"K", b"u", b"k"
# From format 2 on, an entry's events are cut into rows of at most this size, so that a row fits a snapshot chunk and is cheap to read.
ROW_BYTES_MAX: Final = 256 * 1024
FEED_ID_KEY: Final = group_prefix(META_GROUP) + b"i"


class TroubleRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What is wrong with a queue. `until_ms` 0: it goes on."""

    queue: str
    code: str
    severity: str
    count: int
    since_ms: int
    detail: str
    until_ms: int = 0


class FeedRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """An event for each state: the job as a change left it. `records` say more, by index; a create, a claim and a plain success have
    none, for their state says it all. Or one event of `trouble`."""

    states: list[JobState]
    records: dict[int, AttemptRow]
    trouble: TroubleRow | None = None


class EventFilter(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Empty: all."""

    types: tuple[str, ...] = ()
    queues: tuple[str, ...] = ()


class SinkRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """`target`: JSON of a `StoredTarget`. `starts`: by group, where the feed stood when the sink was made."""

    target: bytes
    wanted: EventFilter
    batch_max: int
    starts: list[Position]


class SinkProgress(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """How far a sink has come in one group, and up to when events were trimmed before it had them (0: never)."""

    position: Position
    missed_until_ms: int = 0


encode: Final = msgspec.msgpack.Encoder().encode
decode: Final = msgspec.msgpack.Decoder(FeedRow).decode
decode_sink: Final = msgspec.msgpack.Decoder(SinkRow).decode
decode_progress: Final = msgspec.msgpack.Decoder(SinkProgress).decode
decode_trouble: Final = msgspec.msgpack.Decoder(TroubleRow).decode


@lru_cache(maxsize=8_192)
def key_of(group: int, letter: bytes, *names: str) -> bytes:
    """With fewer names than such a key has: what all of theirs begin with."""
    return group_prefix(group) + letter + b"".join(name.encode() + b"\0" for name in names)


def name_in(key: bytes, index: int) -> str:
    """0: the tenant."""
    return key[3:].split(b"\0")[index].decode()


def position_in(key: bytes) -> Position:
    return POSITION.unpack(key[-POSITION.size :])
