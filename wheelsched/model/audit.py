"""The rows of the audit log, which record who changed what.

Each request that changes something gets one row, written by the same log entry as the change and in the same group. The rows are in the
`meta` family, under the key `group a time number`, and sort newest first.
"""

from __future__ import annotations

import struct
from typing import Final

import msgspec

from wheelsched.core.invariants import invariant
from wheelsched.model.keys import group_prefix

KEPT_MS: Final = 90 * 86_400_000
_FORMAT: Final = b"\x01"
_PLACE: Final = struct.Struct(">QQ")
_LAST: Final = (1 << 64) - 1


class AuditAuthor(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Who made a change and with which request, as recorded in the audit log.

    `token_id`: the caller's API token. Empty if the token comes from a file, or if there is no token.
    `action`: what the request did. If it is empty, the command writes no audit row. That is for changes that the cluster makes by itself,
    and for requests that write one audit row for many commands.
    `number`: distinguishes requests in the same millisecond.
    """

    name: str = ""
    token_id: str = ""
    action: str = ""
    detail: str = ""
    at_ms: int = 0
    number: int = 0


NOBODY: Final = AuditAuthor()


class PauseAuditInfo(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """When a queue or a schedule was paused, by whom and why. `by` and `note` are empty if they were not given."""

    at_ms: int
    by: str = ""
    note: str = ""


class AuditRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One record of the audit log. `thing` is the name or id of what was changed, and `tenant` is empty for a change to the cluster."""

    author: AuditAuthor
    tenant: str
    thing: str


def audit_prefix(group: int) -> bytes:
    return group_prefix(group) + b"a"


def place(at_ms: int, number: int = _LAST) -> bytes:
    """Return the suffix of an audit row's key, which makes rows sort newest first. `number` separates requests in the same millisecond.

    Without `number`, the result is where a scan for the rows at or before `at_ms` starts.
    """
    return _PLACE.pack(_LAST - at_ms, _LAST - number)


def place_of(row: AuditRow) -> bytes:
    return place(row.author.at_ms, row.author.number)


_decode = msgspec.msgpack.Decoder(AuditRow).decode


def encode(row: AuditRow) -> bytes:
    return _FORMAT + msgspec.msgpack.encode(row)


def decode(data: bytes) -> AuditRow:
    invariant(data[:1] == _FORMAT, "row_format_known", first_byte=data[:1])
    return _decode(memoryview(data)[1:])
