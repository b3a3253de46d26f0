"""Checks at run time that all replicas of a group hold the same rows, by comparing checksums of what their entries write.

Each replica adds every entry's writes to a running checksum in its `GroupState`. That state is written in the same batch as the rows, so
crashes and snapshots keep the two consistent. At every index divisible by `DIGEST_WINDOW`, the replica saves the checksum, combined with
the other fields of the group state, and starts a new window. The leader then appends its own checksum to the log as a *note*. A replica
that saved a different checksum stops.

A replica skips a window that it did not see from the start, for example because it ran a release without checksums. No checksum is computed
while a group has only one member. That is decided by the configuration, which all replicas apply at the same entry.

A note is an entry without commands. It changes no row, so it belongs to no format.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from typing import Final
from zlib import crc32

import msgspec

from wheelsched.core.invariants import InvariantBroken
from wheelsched.model import keys
from wheelsched.model.rows import GroupState

DIGEST_WINDOW: Final = 10_000

# For these families only the keys are checksummed. Their values hold payloads and results, which the entry's own checksum covers, and facts
# that the job's state row repeats. This halves the cost at 500 bytes of payload, and saves more with larger ones.
_KEYS_ONLY: Final = frozenset((keys.JOBS, keys.DONE, keys.INDEX))
_NAMES: Final = {family: family.encode() for family in keys.STATE_FAMILIES}
_REST = struct.Struct(">QQQQ")


class ChecksumLogEntry(msgspec.Struct, array_like=True, frozen=True, gc=False, tag="g"):
    """A checksum that the leader appends to the log for followers to compare. It covers the `window` entries that end at `index`."""

    index: int
    window: int
    digest: int


class ReplicaDivergenceError(InvariantBroken):
    """Raised if this node's rows differ from its leader's (`applied_agrees`). The node must stop, or the difference would spread."""


_encode_note = msgspec.msgpack.Encoder().encode
_decode_note = msgspec.msgpack.Decoder(ChecksumLogEntry).decode


def fold(digest: int, writes: Mapping[str, Mapping[bytes, bytes | None]], ranges: Sequence[tuple[str, bytes, bytes]]) -> int:
    """Add one entry's row writes and range deletions to the running checksum `digest`, and return the new checksum.

    Column families are visited in a fixed order, and their rows in the order of the entry's commands, which is the same on all replicas.
    """
    for family, start, end in ranges:
        digest = crc32(b"%b %b %b" % (family.encode(), start, end), digest)
    for family in keys.STATE_FAMILIES:
        rows = writes.get(family)
        if rows:
            digest = crc32(b"".join(rows), crc32(_NAMES[family], digest))
            if family not in _KEYS_ONLY:
                try:
                    values = b"".join(rows.values())  # type: ignore[arg-type]  # what is deleted has none
                except TypeError:
                    values = b"".join([b"\0" if value is None else value for value in rows.values()])
                digest = crc32(values, digest)
    return digest


def end_window(state: GroupState, window: int) -> None:
    """Save the running checksum in `state` for later comparison with the leader's, and start a new one.

    Each checksum covers `window` entries, so call this only when the applied index is divisible by `window`.
    """
    index = state.applied_index
    if state.digest_from == index - window:
        state.checked_index = index
        state.checked_digest = crc32(_REST.pack(state.applied_term, state.time_ms, state.watermark_ms, state.fencing), state.digest)
    else:
        state.checked_index = state.checked_digest = 0
    state.digest, state.digest_from = 0, index


def note_of(state: GroupState, window: int) -> bytes:
    """Return an encoded `ChecksumLogEntry` with this replica's latest saved checksum, which covers `window` entries."""
    return _encode_note(ChecksumLogEntry(state.checked_index, window, state.checked_digest))


def read_note(payload: bytes) -> ChecksumLogEntry | None:
    """Decode the `ChecksumLogEntry` in the payload of an entry without commands.

    Return None if the payload is empty, or is something that only a later release understands.
    """
    try:
        return _decode_note(payload) if payload else None
    except msgspec.MsgspecError:
        return None


def compare(group: int, state: GroupState, note: ChecksumLogEntry, window: int) -> None:
    """Raise `ReplicaDivergenceError` if the leader's checksum in `note` differs from the one this replica saved for the same entries."""
    if (state.checked_index, window) == (note.index, note.window) and state.checked_digest != note.digest:
        raise ReplicaDivergenceError(
            f"applied_agrees: the rows of group {group} differ from its leader's after entries {note.index - window + 1} to "
            f"{note.index} (checksum {state.checked_digest:08x}, the leader's is {note.digest:08x}), so this node is stopping. If it "
            "is the only node that stops, run `wheelsched cluster replace` with its name, then start it with an empty node.data_dir. "
            "If other nodes in the group stop as well, the leader is the one that differs: stop and replace the leader instead, then "
            "restart the others"
        )
