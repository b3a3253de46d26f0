"""The stored form of a fan-out: a parent job, and the children that it waits for.

A parent and its children share a partition, so the command that ends the last child also makes the parent due. Both have a `FanOutLink`
in their state. A waiting parent is held and stored as SCHEDULED. While it is open, its `fire_at` is the deadline for closing it, so its
ordinary timer enforces that deadline. Once it is closed it has no timer, until its children have finished.

The other rows are in the family `schedules`, behind the group:

p parent id                 ParentRow, for as long as the parent exists
m parent id, child serial   the child's id, for as long as the child exists
y parent id, parent serial  ChildCancellationRow, until all children of a cancelled or discarded parent have been visited
y parent id, 0              ChildCancellationRow, until all children of a redriven parent have been visited (format 9)
z parent id                 ChildCancellationRow: a deleted parent was cancelled, for as long as it has children (format 8)

An idempotency key can give a later job the id of a purged parent. That job's serial is higher than those of the old parent's children,
which is how the two sets of children are told apart.
"""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.structs import replace

from wheelsched.model import keys
from wheelsched.model.appended_fields import used_fields
from wheelsched.model.rows import FORMAT, JobState, encode_body, row_body
from wheelsched.model.schedules import NO_RUN, ChildCounts, FanOutLink
from wheelsched.model.states import Status

# The stages of a parent (`FanOutLink.stage`). A parent that finishes keeps its stage, so that a redrive can continue from it.
OPEN, CLOSED, RELEASED = 1, 2, 3

_NO_LINK: Final = FanOutLink()
_SCHEDULED: Final = int(Status.SCHEDULED)
_SERIAL_BYTES: Final = 8


class ParentRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A parent's serial number and the current counts of its children."""

    serial: int
    counts: ChildCounts = ChildCounts()
    has_nested_parents: bool = False  # one of the children is a parent too; since format 4

    @property
    def may_have_work(self) -> bool:
        """Whether a child may be unfinished at some depth. A nested parent can finish before its own children do."""
        return bool(self.counts.unfinished) or self.has_nested_parents


class ChildCancellationRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The children that a cancelled parent has yet to cancel: those whose serial numbers are above `after` and at most `until`.

    From format 8 on, a discarded parent has such a row too. It `discards` its finished children, and `cancels` the others only if it had
    been cancelled. From format 9 on, a row under `redrive_key` has the children that a redrive has yet to visit.
    """

    after: int
    until: int
    actor: str
    discards: bool = False
    cancels: bool = True


def link_of(state: JobState) -> FanOutLink:
    """Return a job's part in a fan-out. The link is empty if the job is neither a parent nor a child."""
    link = None if state.run is None else state.run.payload_queue
    return link if isinstance(link, FanOutLink) else _NO_LINK


def with_link(state: JobState, link: FanOutLink) -> JobState:
    return replace(state, run=replace(state.run or NO_RUN, payload_queue=link))


def is_open_parent(state: JobState) -> bool:
    """Return whether a job is a parent that waits to be closed."""
    return state.status == _SCHEDULED and link_of(state).stage == OPEN


def is_closed_parent(state: JobState) -> bool:
    """Return whether a job is a parent that has been closed, and waits for its unfinished children."""
    return state.status == _SCHEDULED and link_of(state).stage == CLOSED


def is_waiting_parent(state: JobState) -> bool:
    """Return whether a job is a parent that waits to be closed or waits for children. Only such a parent accepts children."""
    return state.status == _SCHEDULED and link_of(state).stage in (OPEN, CLOSED)


def needs_child(parent: JobState | None, child: JobState) -> bool:
    """Return whether a parent may still read this child, which is so until it has finished and for as long as it is a dead letter.

    `parent` is the job that now has the id of the child's parent, if any.
    """
    if parent is None or parent.serial > child.serial:
        return False
    return parent.status < Status.SUCCEEDED or parent.status == Status.DEAD


def parent_key(group: int, parent_id: bytes) -> bytes:
    return keys.group_prefix(group) + b"p" + parent_id


def child_key(group: int, parent_id: bytes, serial: int) -> bytes:
    """Return the key of a child's entry in its parent's list of children, which is in order of creation."""
    return children_prefix(group, parent_id) + serial.to_bytes(_SERIAL_BYTES)


def cancellations_prefix(group: int) -> bytes:
    return keys.group_prefix(group) + b"y"


def cancellation_key(group: int, parent_id: bytes, serial: int) -> bytes:
    return cancellations_prefix(group) + parent_id + serial.to_bytes(_SERIAL_BYTES)


def redrive_key(group: int, parent_id: bytes) -> bytes:
    """Return the key of a parent's unfinished redrive. No job has the serial 0, so it cannot replace a cancellation's row."""
    return cancellation_key(group, parent_id, 0)


def children_prefix(group: int, parent_id: bytes) -> bytes:
    return keys.group_prefix(group) + b"m" + parent_id


def cancelled_parent_key(group: int, parent_id: bytes) -> bytes:
    return keys.group_prefix(group) + b"z" + parent_id


def parent_id_in(key: bytes) -> bytes:
    return key[3:-_SERIAL_BYTES]


def serial_in(key: bytes) -> int:
    return int.from_bytes(key[-_SERIAL_BYTES:])


_decode_child_id: Final = msgspec.msgpack.Decoder(bytes).decode
_decode_parent: Final = msgspec.msgpack.Decoder(ParentRow).decode
_decode_cancellation: Final = msgspec.msgpack.Decoder(ChildCancellationRow).decode


def encode(row: ParentRow | ChildCancellationRow | bytes) -> bytes:
    if isinstance(row, bytes):
        return FORMAT + encode_body(row)
    return FORMAT + encode_body(used_fields(row, "counts" if isinstance(row, ParentRow) else "actor"))


def decode_child_id(row: bytes) -> bytes:
    return _decode_child_id(row_body(row))


def decode_parent_row(row: bytes) -> ParentRow:
    return _decode_parent(row_body(row))


def decode_cancellation_row(row: bytes) -> ChildCancellationRow:
    return _decode_cancellation(row_body(row))
