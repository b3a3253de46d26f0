"""Who changed what: a row for each call that did, in the log entry of the change and in the group that it concerns.

meta   a time number   AuditRow; newest first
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


class Author(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Who makes a change, and by which call. `action` empty: it is not for the record, be it the cluster's own or one of many that one
    record stands for. `token_id` empty: of a token in a file, or of none. `number` tells calls of one instant apart."""

    name: str = ""
    token_id: str = ""
    action: str = ""
    detail: str = ""
    at_ms: int = 0
    number: int = 0


NOBODY: Final = Author()


class Pause(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Who stopped a queue or a schedule, and why; each empty where it was not said."""

    at_ms: int
    by: str = ""
    note: str = ""


class AuditRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """`tenant` empty: it concerned the cluster. `thing`: the name or id of what was changed."""

    author: Author
    tenant: str
    thing: str


def audit_prefix(group: int) -> bytes:
    return group_prefix(group) + b"a"


def place(at_ms: int, number: int = _LAST) -> bytes:
    """The tail of a key: later ones come first. Without a number, the first place of all at an instant or before."""
    return _PLACE.pack(_LAST - at_ms, _LAST - number)


def place_of(row: AuditRow) -> bytes:
    return place(row.author.at_ms, row.author.number)


_decode = msgspec.msgpack.Decoder(AuditRow).decode


def encode(row: AuditRow) -> bytes:
    return _FORMAT + msgspec.msgpack.encode(row)


def decode(data: bytes) -> AuditRow:
    invariant(data[:1] == _FORMAT, "row_format_known", first_byte=data[:1])
    return _decode(memoryview(data)[1:])
