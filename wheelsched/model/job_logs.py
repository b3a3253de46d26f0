"""The stored log of an attempt. The job's `AttemptData.logs` lists these rows, so they are read and deleted without a scan.

From format 4, an attempt's row has only its newest lines, so that an append writes little. It lists the *chunks* that hold the earlier
lines. A chunk is an `AttemptLogRow` too, under the attempt's key followed by the number of its first line.
"""

from __future__ import annotations

import struct
from typing import Final

import msgspec

from wheelsched.core.job_logs import NumberedLine
from wheelsched.model.appended_fields import used_fields
from wheelsched.model.rows import FORMAT, row_body

LOG_LETTER: Final = b"o"  # in the `meta` family

_KEY: Final = struct.Struct(">H1s16sQ")


class LogChunk(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A reference to a row with consecutive lines of a log. `size_bytes` is how much those lines count towards the log's limit."""

    first_number: int
    size_bytes: int
    row_bytes: int


class AttemptLogRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The lines that are kept of an attempt's log. `line_count` includes those that were dropped. Since format 3."""

    attempt: int
    started_at_ms: int
    lines: list[NumberedLine] = []
    line_count: int = 0
    dedup_id: int = 0  # of the last `AppendLog`
    chunks: tuple[LogChunk, ...] = ()  # the lines before `lines`, oldest first; since format 4

    @property
    def chunk_bytes(self) -> int:
        return sum(chunk.row_bytes for chunk in self.chunks)


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(AttemptLogRow).decode


def attempt_log_key(group: int, job_id: bytes, fencing: int) -> bytes:
    """Return the key of an attempt's log. It has the fencing token, because attempts that are released share their number with the next."""
    return _KEY.pack(group, LOG_LETTER, job_id, fencing)


def chunk_key(log_key: bytes, chunk: LogChunk) -> bytes:
    return log_key + chunk.first_number.to_bytes(8)


def encode_attempt_log(row: AttemptLogRow) -> bytes:
    return FORMAT + _encode(used_fields(row, "dedup_id"))


def decode_attempt_log(row: bytes) -> AttemptLogRow:
    return _decode(row_body(row))
