"""The stored tally of a bulk action, which keeps its counts true when a request or a command is repeated. Since format 8.

Each group in which the action changes a job has one row in the family `meta`, which the change itself updates.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from wheelsched.model import audit, keys
from wheelsched.model.rows import FORMAT, encode_body, row_body
from wheelsched.model.states import Status

TALLY_LETTER: Final = b"z"
# How long after its start a tally can be relied on. Its rows stay for twice as long, because the nodes' clocks differ.
TALLY_VALID_MS: Final = 86_400_000
TALLY_KEPT_MS: Final = 2 * TALLY_VALID_MS


class BulkTally(msgspec.Struct, array_like=True, gc=False):
    """What a bulk action has changed so far."""

    changed: int = 0  # selected jobs
    stopping: int = 0  # those of them that were running, and have been asked to stop
    linked: int = 0  # children and tasks that were not selected, but went with a selected job
    deferred: int = 0  # parents with children that are changed later in the background, and so are not counted

    def __add__(self, other: BulkTally) -> BulkTally:
        return BulkTally(*(own + more for own, more in zip(msgspec.structs.astuple(self), msgspec.structs.astuple(other), strict=True)))

    def __sub__(self, other: BulkTally) -> BulkTally:
        return BulkTally(*(own - less for own, less in zip(msgspec.structs.astuple(self), msgspec.structs.astuple(other), strict=True)))


def tally_id(started_at_ms: int, number: int) -> bytes:
    """Return the id of a tally. Ids sort newest first, and `number` separates the actions of one millisecond."""
    return audit.place(started_at_ms, number)


def tally_key(group: int, tally: bytes = b"") -> bytes:
    return keys.group_prefix(group) + TALLY_LETTER + tally


def status_bits(statuses: Iterable[Status]) -> int:
    """Return a set of statuses as one integer, with a bit for each."""
    return sum(1 << status for status in statuses)


_decode: Final = msgspec.msgpack.Decoder(BulkTally).decode


def encode_tally(tally: BulkTally) -> bytes:
    return FORMAT + encode_body(tally)


def decode_tally(row: bytes | None) -> BulkTally:
    return BulkTally() if row is None else _decode(row_body(row))
