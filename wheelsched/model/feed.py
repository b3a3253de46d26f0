"""The event feed as it is stored: one row for each tenant and log entry, in the group of the jobs.

meta   e tenant position   FeedRow, at the position of its last event
meta   E tenant            the position of the last event that was trimmed away
"""

from __future__ import annotations

import struct
from functools import lru_cache
from typing import Final

import msgspec

from wheelsched.model.keys import group_prefix
from wheelsched.model.rows import AttemptRow, JobState

# Of an event in its group: (time ms, number). Both only grow, so a position is also found by time alone.
Position = tuple[int, int]
POSITION: Final = struct.Struct(">QQ")


class FeedRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """An event for each state: the job as a change left it. `records` say more, by index; a create, a claim and a plain success have
    none, for their state says it all."""

    states: list[JobState]
    records: dict[int, AttemptRow]


encode: Final = msgspec.msgpack.Encoder().encode
decode: Final = msgspec.msgpack.Decoder(FeedRow).decode


@lru_cache(maxsize=8_192)
def feed_prefix(group: int, tenant: str) -> bytes:
    return b"%be%b\0" % (group_prefix(group), tenant.encode())


def trimmed_key(group: int, tenant: str) -> bytes:
    return b"%bE%b\0" % (group_prefix(group), tenant.encode())
