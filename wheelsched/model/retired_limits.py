"""The `max_concurrency` of a deleted schedule, which its remaining runs keep (format 8).

schedules   group e tenant name schedule_id     `RetiredLimitRow`, until the schedule's last run has been deleted

It outlives the unfinished runs, because a dead one can be redriven.
"""

from __future__ import annotations

from typing import Final

import msgspec

from wheelsched.model import keys
from wheelsched.model.rows import FORMAT, encode_body, row_body


class RetiredLimitRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    max_concurrency: int
    counts_flows: bool


def retired_limit_key(group: int, tenant: str, name: str, schedule_id: bytes = b"") -> bytes:
    """Return a deleted schedule's key or, without `schedule_id`, the prefix of all deleted schedules that had this name."""
    return b"%be%b\0%b\0%b" % (keys.group_prefix(group), tenant.encode(), name.encode(), schedule_id)


_decode: Final = msgspec.msgpack.Decoder(RetiredLimitRow).decode


def encode_retired_limit(row: RetiredLimitRow) -> bytes:
    return FORMAT + encode_body(row)


def decode_retired_limit(row: bytes) -> RetiredLimitRow:
    return _decode(row_body(row))
