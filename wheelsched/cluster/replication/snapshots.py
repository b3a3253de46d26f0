"""Snapshots as a stream of rows: reading a group's whole state at the leader, staging it at the receiver, and installing it.

Backups and small groups use this form. Other groups travel as sorted files (`file_snapshots.py`).

A snapshot is the group's key range in every state column family, plus the matching `GroupState` (the row `A`). Only one thread writes, so
cursors opened in the same loop iteration see one consistent state. The snapshot travels in chunks. Each chunk's checksum also covers all
earlier chunks, so a missing one is detected.

The receiver keeps a small snapshot in memory and installs it in one batch. It stages a large one in `raft_log`, under a reserved group
number, and installs it in three steps:

1. One batch writes the marker row `P` to `raft_meta`.
2. The old rows are deleted, and the staged rows are copied into place in slices.
3. One batch writes the group state, log start, hard state and configuration (rows `A`, `T`, `H` and `C`), and deletes `P`.

If start-up finds `P`, it repeats the copy from the beginning before the group runs. A crash at any point therefore leaves either the old
state or the new one. Nothing is acknowledged before the final fsync.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator
from typing import Final
from zlib import crc32

import msgspec

from wheelsched.model import keys
from wheelsched.model.rows import GroupState, decode_group, encode_row
from wheelsched.raft import InstallSnapshot, decode_message, encode_message
from wheelsched.store import Rows, Store
from wheelsched.store.raftlog import Puts, Ranges

CHUNK_BYTES: Final = 256 * 1024
CHUNK_ROWS: Final = 400  # `write` holds the GIL, about 1.5 µs a row
# A slice is limited in bytes too: 400 payloads of 60 KB are 24 MB, which would block the event loop for 150 ms.
COPY_BYTES: Final = 1024 * 1024
# A snapshot within both limits is kept in memory and installed in one batch, which takes a few milliseconds.
SMALL_ROWS_MAX, SMALL_BYTES_MAX = 2_000, 4 * 1024 * 1024

# Every chunk must fit one peer frame. A larger one, which only a very large row can cause, travels in parts.
PART_BYTES: Final = 512 * 1024
SENT_BYTES_MAX: Final = 1024 * 1024
# Format 1 put all events of an entry into one row. The largest entry leaves a row of under 100 MiB.
JOINED_BYTES_MAX: Final = 256 * 1024 * 1024

# No group has this number (data groups end at 127, the meta group is 65,535).
_STAGING: Final = b"\xff\xfe"


class SnapshotNotInstallableError(Exception):
    """Raised if the received data is not a snapshot that this replica can install. The replica's state is unchanged."""


class SnapshotHeader(msgspec.Struct, array_like=True, frozen=True, tag="h", gc=False):
    """The first chunk of a snapshot, with the encoded `InstallSnapshot` message and the encoded `GroupState`."""

    message: bytes
    state: bytes


class SnapshotRowsChunk(msgspec.Struct, array_like=True, frozen=True, tag="r", gc=False):
    """Sorted rows of one column family. `crc` covers these rows and those of all earlier chunks."""

    family: str
    rows: list[tuple[bytes, bytes]]
    crc: int


class SnapshotChunkPart(msgspec.Struct, array_like=True, frozen=True, tag="p", gc=False):
    """A slice of an encoded chunk that is too large to travel whole."""

    data: bytes
    is_last: bool


class SnapshotTrailer(msgspec.Struct, array_like=True, frozen=True, tag="e", gc=False):
    """The last chunk of a snapshot, with the total number of rows and the final checksum."""

    row_count: int
    crc: int


_decode_chunk = msgspec.msgpack.Decoder(SnapshotHeader | SnapshotRowsChunk | SnapshotChunkPart | SnapshotTrailer).decode
_encode_chunk = msgspec.msgpack.Encoder().encode


def _chain_crc(crc: int, family: str, rows: Iterable[tuple[bytes, bytes]]) -> int:
    crc = crc32(family.encode(), crc)
    for key, value in rows:
        crc = crc32(value, crc32(key, crc32(b"%d %d " % (len(key), len(value)), crc)))
    return crc


def _in_parts(chunk: bytes, bytes_max: int) -> Iterator[bytes]:
    if len(chunk) <= bytes_max:
        yield chunk
        return
    for start in range(0, len(chunk), PART_BYTES):
        yield _encode_chunk(SnapshotChunkPart(chunk[start : start + PART_BYTES], start + PART_BYTES >= len(chunk)))


class SnapshotView:
    """A point-in-time view of a group's rows. Creating it takes constant time, however many rows there are."""

    def __init__(self, store: Store, message: InstallSnapshot, state: GroupState) -> None:
        self._header = SnapshotHeader(encode_message(message), encode_row(state))
        self._prefix = keys.group_prefix(message.group)
        # All cursors are opened without an await, so no write can come between them.
        self._cursors = [(family, store.cursor(family)) for family in keys.STATE_FAMILIES]

    async def chunks(self, bytes_max: int = SENT_BYTES_MAX) -> AsyncIterator[bytes]:
        """Yield the snapshot as encoded chunks.

        Call this only once. The view's cursors keep old row versions alive, so each cursor is released as soon as it has been read.

        A chunk larger than `bytes_max` is split into `SnapshotChunkPart` chunks.
        """
        yield _encode_chunk(self._header)
        crc = count = 0
        while self._cursors:
            family, cursor = self._cursors[0]
            row = cursor.seek(self._prefix)
            while row is not None and row[0].startswith(self._prefix):
                rows: Rows = []
                size = 0
                while row is not None and row[0].startswith(self._prefix) and len(rows) < CHUNK_ROWS and size < CHUNK_BYTES:
                    rows.append(row)
                    size += len(row[0]) + len(row[1])
                    row = cursor.next()
                crc = _chain_crc(crc, family, rows)
                count += len(rows)
                for data in _in_parts(_encode_chunk(SnapshotRowsChunk(family, rows, crc)), bytes_max):
                    yield data
            del self._cursors[0]
        yield _encode_chunk(SnapshotTrailer(count, crc))


class SnapshotChunkValidator:
    """Validates the chunks of one snapshot as they arrive, without keeping their rows."""

    def __init__(self, group: int) -> None:
        self.group = group
        self._prefix = keys.group_prefix(group)
        self._header: SnapshotHeader | None = None
        self._message: InstallSnapshot | None = None
        self._crc = 0
        self._parts = bytearray()
        self.row_count = 0
        self.is_complete = False

    @property
    def has_begun(self) -> bool:
        return self._header is not None

    @property
    def message(self) -> InstallSnapshot:
        assert self._message is not None, "no chunk has arrived"
        return self._message

    @property
    def state(self) -> GroupState:
        """The group state that belongs to the snapshot's rows."""
        assert self._header is not None, "no chunk has arrived"
        return decode_group(self._header.state)

    def take(self, data: bytes) -> SnapshotRowsChunk | None:
        """Validate the next chunk, and return it if it holds rows. Raise `SnapshotNotInstallableError` if it is invalid."""
        try:
            chunk = _decode_chunk(data)
        except msgspec.MsgspecError as error:
            raise SnapshotNotInstallableError(f"a chunk cannot be read: {error}") from error
        if self.is_complete:
            raise SnapshotNotInstallableError("a chunk arrived after the last one")
        match chunk:
            case SnapshotHeader():
                self._begin(chunk)
            case SnapshotRowsChunk() if self._header is not None:
                self._add(chunk)
                return chunk
            case SnapshotChunkPart() if self._header is not None:
                return self._join(chunk)
            case SnapshotTrailer() if self._header is not None:
                if (chunk.row_count, chunk.crc) != (self.row_count, self._crc):
                    raise SnapshotNotInstallableError(
                        f"the snapshot ends after {self.row_count} rows, but the sender read {chunk.row_count}"
                    )
                self.is_complete = True
            case _:
                raise SnapshotNotInstallableError("the snapshot's first chunk is missing")
        return None

    def _join(self, part: SnapshotChunkPart) -> SnapshotRowsChunk | None:
        self._parts += part.data
        if len(self._parts) > JOINED_BYTES_MAX:
            raise SnapshotNotInstallableError(f"a chunk is larger than {JOINED_BYTES_MAX:,} bytes")
        if not part.is_last:
            return None
        whole, self._parts = bytes(self._parts), bytearray()
        return self.take(whole)

    def _begin(self, header: SnapshotHeader) -> None:
        if self._header is not None:
            raise SnapshotNotInstallableError("the snapshot has a second header")
        try:
            message = decode_message(header.message)
            decode_group(header.state)
        except msgspec.MsgspecError as error:
            raise SnapshotNotInstallableError(f"the snapshot's header cannot be read: {error}") from error
        if not isinstance(message, InstallSnapshot) or message.group != self.group:
            raise SnapshotNotInstallableError(f"the snapshot does not belong to group {self.group}")
        self._header, self._message = header, message

    def _add(self, chunk: SnapshotRowsChunk) -> None:
        crc = _chain_crc(self._crc, chunk.family, chunk.rows)
        if crc != chunk.crc:
            raise SnapshotNotInstallableError(f"rows of {chunk.family} do not match their checksum, or a chunk is missing")
        if chunk.family not in keys.STATE_FAMILIES:
            raise SnapshotNotInstallableError(f"this release does not know the family {chunk.family}; use the release that wrote it")
        if not all(key.startswith(self._prefix) for key, _ in chunk.rows):
            raise SnapshotNotInstallableError(f"rows of {chunk.family} belong to another group")
        self._crc = crc
        self.row_count += len(chunk.rows)


class IncomingSnapshot(SnapshotChunkValidator):
    """A snapshot that is being received, kept apart from the group's state. Call `discard` unless it gets installed."""

    def __init__(self, store: Store, node_id: int, group: int, *, small_rows_max: int = SMALL_ROWS_MAX) -> None:
        super().__init__(group)
        self._store = store
        self._node_id = node_id
        self._small_rows_max = small_rows_max
        self._bytes = 0
        self._rows: dict[str, dict[bytes, bytes | None]] = {}  # not staged yet
        self.is_staged = False

    def _begin(self, header: SnapshotHeader) -> None:
        super()._begin(header)
        message, state = self.message, self.state
        if message.to != self._node_id:
            raise SnapshotNotInstallableError(f"the snapshot is not meant for node {self._node_id}")
        if (state.applied_index, state.applied_term) != (message.index, message.snap_term):
            raise SnapshotNotInstallableError(
                f"the snapshot's state ends at index {state.applied_index}, but its header says {message.index}"
            )

    def _add(self, chunk: SnapshotRowsChunk) -> None:
        super()._add(chunk)
        self._bytes += sum(len(key) + len(value) for key, value in chunk.rows)
        self._rows.setdefault(chunk.family, {}).update(chunk.rows)
        if self.is_staged or self.row_count > self._small_rows_max or self._bytes > SMALL_BYTES_MAX:
            self._stage()

    def _stage(self) -> None:
        puts: dict[bytes, bytes | None] = {}
        for family, rows in self._rows.items():
            prefix = _staging_prefix(self.group, family)
            puts.update((prefix + key, value) for key, value in rows.items())
        ranges = [] if self.is_staged else [staged_range(self.group)]
        self._store.write({keys.RAFT_LOG: puts}, ranges)
        self._rows = {}
        self.is_staged = True

    def rows(self) -> dict[str, dict[bytes, bytes | None]]:
        """Return all rows of a complete snapshot that was small enough to stay in memory."""
        assert self.is_complete and not self.is_staged
        return self._rows

    def description(self) -> bytes:
        """Return the encoded header. It is stored while the snapshot is being installed, so that start-up can redo that after a crash."""
        assert self._header is not None
        return _encode_chunk(self._header)

    def discard(self) -> None:
        """Delete the rows received so far, from memory and from the staging area."""
        self._rows = {}
        if self.is_staged:
            self._store.write({}, [staged_range(self.group)])
            self.is_staged = False


def decode_description(row: bytes) -> tuple[InstallSnapshot, GroupState]:
    """Return the `InstallSnapshot` message and the group state from the marker row of an unfinished snapshot installation."""
    header = _decode_chunk(row)
    assert isinstance(header, SnapshotHeader)
    message = decode_message(header.message)
    assert isinstance(message, InstallSnapshot)
    return message, decode_group(header.state)


class SnapshotInstaller:
    """Replaces a group's rows with those of a large snapshot, which it copies in slices from the staging area where they were received.

    The caller must first write the marker row `P`, from which start-up redoes the copy after a crash.
    """

    def __init__(self, store: Store, group: int) -> None:
        self._store = store
        self._group = group
        self._families = list(keys.STATE_FAMILIES)
        self._position = b""
        self._cleared = False

    def step(self, rows_max: int = CHUNK_ROWS) -> bool:
        """Write the next slice, and return whether the copy is complete."""
        if not self._cleared:
            self._store.write({}, state_ranges(self._group))
            self._cleared = True
            return False
        family = self._families[0]
        prefix = _staging_prefix(self._group, family)
        cursor = self._store.cursor(keys.RAFT_LOG)
        row = cursor.seek(max(prefix, self._position))
        rows: dict[bytes, bytes | None] = {}
        size, skip = 0, len(prefix)
        while row is not None and row[0].startswith(prefix) and len(rows) < rows_max and size < COPY_BYTES:
            self._position = row[0] + b"\0"
            rows[row[0][skip:]] = row[1]
            size += len(row[1])
            row = cursor.next()
        if rows:
            self._store.write({family: rows})
        if row is None or not row[0].startswith(prefix):
            del self._families[0]
            self._position = b""
        return not self._families


def state_ranges(group: int) -> Ranges:
    """Return the key ranges that hold the group's state, one for each column family."""
    prefix = keys.group_prefix(group)
    return [(family, prefix, keys.prefix_end(prefix)) for family in keys.STATE_FAMILIES]


def staged_range(group: int) -> tuple[str, bytes, bytes]:
    """Return the key range of the group's staging area, which holds the rows of a large received snapshot until it is installed."""
    prefix = _STAGING + keys.group_prefix(group)
    return keys.RAFT_LOG, prefix, keys.prefix_end(prefix)


def merge(puts: Puts, rows: dict[str, dict[bytes, bytes | None]]) -> None:
    for family, more in rows.items():
        puts.setdefault(family, {}).update(more)


def _staging_prefix(group: int, family: str) -> bytes:
    # Use the family's name, not its position: a release with another order of families may have to finish the installation.
    return b"%b%b%b\0" % (_STAGING, keys.group_prefix(group), family.encode())
