"""The stored form of the event feed and its sinks.

All rows are in the `meta` family. After the group prefix, any group may have these keys:

- `e tenant position`: an `EventFeedRow` with all or some of the tenant's events of one log entry. The position is that of its last event.
- `E tenant`: the position of the last event that was trimmed.
- `K tenant sink`: a `SinkCursorRow`.
- `u tenant queue code`: a `QueueTroubleRow` for trouble whose start has been reported and whose end has not.

The meta group also has:

- `k tenant sink`: a `SinkRow`.
- `i`: the feed's random identity, which cursors carry. A restore does not copy it.
"""

from __future__ import annotations

import struct
from functools import lru_cache
from typing import Final

import msgspec

from wheelsched.model.keys import META_GROUP, group_prefix
from wheelsched.model.rows import AttemptRow, GroupState, JobState

# An event's position in its group: (feed time, sequence number). Neither ever decreases, so a position can also be found by time. The
# feed time is the time in milliseconds, with the number of the group's rewinds above it.
Position = tuple[int, int]
POSITION: Final = struct.Struct(">QQ")
FEED_TIME_BITS: Final = 48

EVENTS, TRIMMED, PROGRESS, TROUBLE, SINKS = b"e", b"E", b"K", b"u", b"k"
# From format 2 on, an entry's events are cut into rows of at most this size, so that a row fits a snapshot chunk and is cheap to read.
ROW_BYTES_MAX: Final = 256 * 1024
FEED_ID_KEY: Final = group_prefix(META_GROUP) + b"i"


class QueueTroubleRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A problem that was detected in a queue. `until_ms` is 0 while the problem lasts."""

    queue: str
    code: str
    severity: str
    count: int
    since_ms: int
    detail: str
    until_ms: int = 0


class EventFeedRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A row of the event feed. It holds either a batch of job events, or one event about a problem in a queue (`trouble`).

    `states`: one item per job event, which is the job's state after the change.
    `records`: the history row with an event's details, by the event's index in `states`. Creates, claims and plain successes have no
    history row, because the job's state describes them fully.
    """

    states: list[JobState]
    records: dict[int, AttemptRow]
    trouble: QueueTroubleRow | None = None


class EventFilter(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Selects events by type and queue. An empty tuple matches everything."""

    types: tuple[str, ...] = ()
    queues: tuple[str, ...] = ()


class SinkRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The definition of an event sink, a destination to which the cluster delivers a tenant's events.

    `target`: the destination, a `StoredCallbackTarget` as JSON.
    `starts`: for each group, its position in the event feed when the sink was created.
    """

    target: bytes
    wanted: EventFilter
    batch_max: int
    starts: list[Position]


class SinkCursorRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """How far an event sink has delivered one group's events.

    If old events were deleted before the sink delivered them, `missed_until_ms` is the time at which that gap ends. Otherwise it is 0.
    """

    position: Position
    missed_until_ms: int = 0


encode: Final = msgspec.msgpack.Encoder().encode
decode: Final = msgspec.msgpack.Decoder(EventFeedRow).decode
decode_sink: Final = msgspec.msgpack.Decoder(SinkRow).decode
decode_progress: Final = msgspec.msgpack.Decoder(SinkCursorRow).decode
decode_trouble: Final = msgspec.msgpack.Decoder(QueueTroubleRow).decode


@lru_cache(maxsize=8_192)
def key_of(group: int, letter: bytes, *names: str) -> bytes:
    """Return the key of an event feed or sink row. `letter` is the kind of row, such as `EVENTS`, and `names` starts with the tenant.

    With fewer names than the full key has, return the prefix of all matching keys.
    """
    return group_prefix(group) + letter + b"".join(name.encode() + b"\0" for name in names)


def name_in(key: bytes, index: int) -> str:
    """Return the name at `index` in a key from `key_of`. Index 0 is the tenant."""
    return key[3:].split(b"\0")[index].decode()


def feed_time_now(state: GroupState) -> int:
    return state.rewind_count << FEED_TIME_BITS | state.time_ms


def feed_time_at(state: GroupState, at_ms: int) -> int:
    """Return the feed time at the true time `at_ms`. Events from before a rewind count as earlier than it, whatever their date."""
    later_count = sum(to_ms > at_ms for to_ms in state.rewound_to_ms)
    if later_count == len(state.rewound_to_ms) < state.rewind_count:
        return 0  # it lies among the rewinds that the group has forgotten
    return (state.rewind_count - later_count) << FEED_TIME_BITS | min(at_ms, (1 << FEED_TIME_BITS) - 1)


def date_ms(feed_time: int) -> int:
    """Return the time that the clock showed at a feed time."""
    return feed_time & (1 << FEED_TIME_BITS) - 1


def true_date_ms(state: GroupState, feed_time: int) -> int:
    """Return the time that the clock showed at a feed time, or that of the next rewind if that is earlier."""
    later_count = state.rewind_count - (feed_time >> FEED_TIME_BITS)
    return min([date_ms(feed_time), *(state.rewound_to_ms[-later_count:] if later_count > 0 else ())])


def position_in(key: bytes) -> Position:
    return POSITION.unpack(key[-POSITION.size :])
