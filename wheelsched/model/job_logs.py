"""The stored log of an attempt. The job's `AttemptData.logs` lists these rows, so they are read and deleted without a scan."""

from __future__ import annotations

import struct
from typing import Final

import msgspec

from wheelsched.core.job_logs import NumberedLine
from wheelsched.model.rows import FORMAT, row_body

LOG_LETTER: Final = b"o"  # in the `meta` family

_KEY: Final = struct.Struct(">H1s16sQ")


class AttemptLogRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The lines that are kept of an attempt's log. `line_count` includes those that were dropped. Since format 3."""

    attempt: int
    started_at_ms: int
    lines: list[NumberedLine] = []
    line_count: int = 0
    dedup_id: int = 0  # of the last `AppendLog`


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(AttemptLogRow).decode


def attempt_log_key(group: int, job_id: bytes, fencing: int) -> bytes:
    """Return the key of an attempt's log. It has the fencing token, because attempts that are released share their number with the next."""
    return _KEY.pack(group, LOG_LETTER, job_id, fencing)


def encode_attempt_log(row: AttemptLogRow) -> bytes:
    return FORMAT + _encode(row)


def decode_attempt_log(row: bytes) -> AttemptLogRow:
    return _decode(row_body(row))
