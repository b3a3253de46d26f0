"""Snapshots of large groups, which travel as sorted files instead of as rows (`snapshots.py`).

A child process of the sender writes one file at a time from a view of the store. The event loops on both sides only pass bytes along.
The receiver stores each file durably, and keeps it if the transfer breaks. The sender keeps its view for a while, so the next attempt
only names the files that have already arrived. Once the receiver has all files, it installs them in three steps:

1. One batch writes the marker row `P`, which lists the files, and deletes the group's old rows. It is synced.
2. The files are ingested one by one.
3. One batch writes the group state, log start, hard state and configuration, and deletes `P`.

If start-up finds `P`, it ingests the files whose rows are missing, and then writes the last batch.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from itertools import accumulate
from typing import Final

import msgspec
import structlog
from zlib_ng.zlib_ng import crc32

from wheelsched.cluster.replication.snapshots import IncomingSnapshot, SnapshotHeader, SnapshotNotInstallableError, decode_description
from wheelsched.model import keys
from wheelsched.model.rows import GroupState, decode_counts, encode_row
from wheelsched.raft import InstallSnapshot, encode_message
from wheelsched.runtime.pacer import pace
from wheelsched.store import Store, StoreCorrupt
from wheelsched.store.scanning import scan_slices
from wheelsched.store.sorted_files import write_next_file
from wheelsched.store.views import SortedFile, StoreView, ViewFailed

log = structlog.get_logger()

DATA_BYTES: Final = 512 * 1024
# The sender does not see acknowledgements. But the transport and the receiver buffer fewer chunks than this, so a chunk has been handled
# once this many later ones have been requested. If that ever proved wrong, the receiver would reject the resumed transfer.
CHUNKS_IN_TRANSIT_MAX: Final = 12
# A job's keys, state and first event, which `QueueCounts.stored_bytes` leaves out.
_JOB_OVERHEAD_BYTES: Final = 380
_QUEUES_PER_SLICE: Final = 50
_QUEUES_OF_LARGE_GROUP: Final = 1_000  # reading their counts takes about 4 ms


class FilesHeader(msgspec.Struct, array_like=True, frozen=True, tag="F", gc=False):
    """The first chunk. `header` is an encoded `SnapshotHeader`, and `copy_id` is the same in all attempts to send one view."""

    header: bytes
    copy_id: str
    kind: str


class FileStart(msgspec.Struct, array_like=True, frozen=True, tag="s", gc=False):
    """Announces a file. Its bytes follow, unless an earlier attempt has delivered them (`is_delivered`)."""

    number: int
    file: SortedFile
    is_delivered: bool


class FileData(msgspec.Struct, array_like=True, frozen=True, tag="d", gc=False):
    data: bytes


class FilesTrailer(msgspec.Struct, array_like=True, frozen=True, tag="E", gc=False):
    file_count: int


class FilesMarker(msgspec.Struct, array_like=True, frozen=True, tag="M", gc=False):
    """The row `P` while files are being installed. `header` is an encoded `SnapshotHeader`."""

    header: bytes
    copy_id: str
    files: list[SortedFile]


_Chunk = FilesHeader | FileStart | FileData | FilesTrailer
_decode_chunk = msgspec.msgpack.Decoder(_Chunk).decode
_encode = msgspec.msgpack.Encoder().encode


def is_large(store: Store, group: int, row_bytes_min: int) -> bool:
    """Return whether a group has an estimated `row_bytes_min` bytes of rows or more, or too many queues to find that out quickly."""
    for number, total in enumerate(accumulate(_estimate_slices(store, group), initial=0)):
        if total >= row_bytes_min or number * _QUEUES_PER_SLICE >= _QUEUES_OF_LARGE_GROUP:
            return True
    return False


async def _estimate_row_bytes(store: Store, group: int) -> int:
    total = 0
    for row_bytes in _estimate_slices(store, group):
        total += row_bytes
        await pace()
    return total


def _estimate_slices(store: Store, group: int) -> Iterator[int]:
    """Estimate the size of a group's rows before compression from its job counts, a few queues at a time."""
    for rows in scan_slices(store, keys.COUNTS, keys.group_prefix(group), size=_QUEUES_PER_SLICE):
        counts = (decode_counts(row) for _, row in rows)
        yield sum(each.stored_bytes + sum(each.cells) * _JOB_OVERHEAD_BYTES for each in counts)


def _file_name(copy_id: str, number: int) -> str:
    return f"{copy_id}-{number}"


class FileSnapshotSource:
    """One view of a group, and how much of it one peer has received. It serves one attempt at a time, until it is closed.

    `message` is the Raft core's first request for the snapshot.
    `capture()`: returns the group's current state, and `message` updated to match it. It returns None if the leadership has ended.
    """

    def __init__(
        self,
        store: Store,
        message: InstallSnapshot,
        capture: Callable[[], tuple[InstallSnapshot, GroupState] | None],
        *,
        file_row_bytes: int,
    ) -> None:
        self._store = store
        self._capture = capture
        self._file_row_bytes = file_row_bytes
        self._copy_id = f"{message.sender}-{message.term}-{message.snapshot_id}"
        self._view: StoreView | None = None
        self._state = b""
        self._is_closed = False
        self.message = message
        self.delivered: list[SortedFile] = []
        self.row_bytes_expected = 0  # estimated when the first attempt begins
        self.row_bytes_sent = 0
        self.has_failed = False  # the view cannot be opened or read

    def close(self) -> None:
        self._is_closed = True
        if self._view is not None:
            self._view.close()

    async def chunks(self, snapshot_id: int) -> AsyncIterator[bytes]:
        """Yield the chunks of one attempt. If the view fails, they end early, and the receiver rejects them."""
        in_transit: deque[SortedFile | None] = deque()  # for each recent chunk, the file that it completes
        try:
            if (view := self._view or await self._open()) is None:
                return
            async for chunk, completed in self._read(view, snapshot_id):
                in_transit.append(completed)
                yield _encode(chunk)
                if len(in_transit) > CHUNKS_IN_TRANSIT_MAX and (file := in_transit.popleft()) is not None:
                    self.delivered.append(file)
        except ViewFailed as error:
            if not self._is_closed:
                self.has_failed = True
                log.warning("snapshot_files_failed", group=self.message.group, to=self.message.to, reason=str(error))

    async def _open(self) -> StoreView | None:
        self.row_bytes_expected = await _estimate_row_bytes(self._store, self.message.group)
        await self._store.prepare_view()
        if not self._is_closed and (captured := self._capture()) is not None:
            self._view = self._store.open_view()
            self.message, self._state = captured[0], encode_row(captured[1])
        return self._view

    async def _read(self, view: StoreView, snapshot_id: int) -> AsyncIterator[tuple[_Chunk, SortedFile | None]]:
        message = msgspec.structs.replace(self.message, snapshot_id=snapshot_id)
        files = list(self.delivered)
        self.row_bytes_sent = sum(file.row_bytes for file in files)
        yield FilesHeader(_encode(SnapshotHeader(encode_message(message), self._state)), self._copy_id, self._store.files.kind), None
        for number, earlier in enumerate(files):
            yield FileStart(number, earlier, is_delivered=True), None
        while file := await view.call(write_next_file, message.group, files[-1] if files else None, self._file_row_bytes):
            yield FileStart(len(files), file, is_delivered=False), None
            sent_before = self.row_bytes_sent
            for offset in range(0, file.size, DATA_BYTES):
                end = min(offset + DATA_BYTES, file.size)
                yield FileData(await view.read_file(offset, DATA_BYTES)), file if end == file.size else None
                self.row_bytes_sent = sent_before + file.row_bytes * end // file.size
            files.append(file)
        yield FilesTrailer(len(files)), None


def files_header(data: bytes) -> FilesHeader | None:
    """Return the decoded first chunk of a snapshot if it consists of files, or else None."""
    try:
        return msgspec.msgpack.decode(data, type=FilesHeader)
    except msgspec.MsgspecError:
        return None


class SnapshotInterruptedError(SnapshotNotInstallableError):
    """Raised if a snapshot's chunks end early. The files that have arrived are intact."""


class IncomingFileSnapshot(IncomingSnapshot):
    """A snapshot whose files are being received. Unlike rows, they are not deleted by `discard` if the transfer can still be resumed."""

    def __init__(self, store: Store, node_id: int, group: int, header: FilesHeader) -> None:
        super().__init__(store, node_id, group)
        self.take(header.header)
        if header.kind != store.files.kind:
            raise SnapshotNotInstallableError(f"the sender's store.kind is {header.kind}, but this node's is {store.files.kind}")
        if not header.copy_id.replace("-", "").isdecimal():
            raise SnapshotNotInstallableError("the snapshot's id is invalid")
        self.marker = FilesMarker(super().description(), header.copy_id, [])
        self.is_staged = True
        self.is_resumable = True
        # A group may have no majority until this voter has caught up, so that may use part of a nearly full disk's reserve.
        self._spare_bytes = store.spare_bytes if node_id in self.message.conf.voters else 0

    async def receive(self, chunks: AsyncIterator[bytes]) -> None:
        """Store all files. Raise `SnapshotNotInstallableError` if a chunk is invalid or missing, or a file cannot be stored."""
        try:
            while isinstance(chunk := await _next_chunk(chunks), FileStart):
                await self._receive_file(chunk, chunks)
            if chunk != FilesTrailer(len(self.marker.files)) or await anext(chunks, None) is not None:
                raise SnapshotNotInstallableError("the snapshot's chunks are out of order")
        except SnapshotNotInstallableError as error:
            self.is_resumable = isinstance(error, SnapshotInterruptedError)
            raise
        self.is_complete, self.is_resumable = True, False

    async def _receive_file(self, start: FileStart, chunks: AsyncIterator[bytes]) -> None:
        area, file, name = self._store.files, start.file, _file_name(self.marker.copy_id, start.number)
        if start.number != len(self.marker.files):
            raise SnapshotNotInstallableError(f"file {len(self.marker.files)} is missing")
        if file.family not in keys.STATE_FAMILIES or not (file.first.startswith(self._prefix) and file.last.startswith(self._prefix)):
            raise SnapshotNotInstallableError(f"file {start.number} does not hold rows of group {self.group}")
        if start.is_delivered:
            if not area.holds(self.group, name):
                raise SnapshotNotInstallableError(f"file {start.number} of an earlier attempt is gone")
        else:
            if not start.number:
                area.discard(self.group)
            self._spare_bytes = min(self._spare_bytes, self._store.spare_bytes) - file.size
            if not self._store.writable and self._spare_bytes < 0:
                raise SnapshotNotInstallableError("the disk is nearly full; free space in the data directory")
            try:
                await area.receive(self.group, name, _file_parts(start, chunks))
            except OSError as error:
                raise SnapshotNotInstallableError(f"file {start.number} cannot be stored: {error}") from error
        self.marker.files.append(file)

    def description(self) -> bytes:
        return _encode(self.marker)

    def discard(self) -> None:
        if not self.is_resumable:
            self._store.files.discard(self.group)


async def _next_chunk(chunks: AsyncIterator[bytes]) -> _Chunk:
    if (data := await anext(chunks, None)) is None:
        raise SnapshotInterruptedError("the snapshot's last chunk is missing")
    try:
        chunk: _Chunk = _decode_chunk(data)
    except msgspec.MsgspecError as error:
        raise SnapshotNotInstallableError(f"a chunk cannot be read: {error}") from error
    return chunk


async def _file_parts(start: FileStart, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    size = crc = 0
    while size < start.file.size:
        if not isinstance(chunk := await _next_chunk(chunks), FileData):
            raise SnapshotNotInstallableError(f"file {start.number} is truncated")
        size, crc = size + len(chunk.data), crc32(chunk.data, crc)
        yield chunk.data
    if (size, crc) != (start.file.size, start.file.crc):
        raise SnapshotNotInstallableError(f"file {start.number} does not match its checksum")


def files_marker(row: bytes) -> FilesMarker | None:
    """Return the decoded row `P` if it describes the installation of files, or else None."""
    try:
        return msgspec.msgpack.decode(row, type=FilesMarker)
    except msgspec.ValidationError:
        return None


def files_to_ingest(store: Store, marker: FilesMarker) -> Iterator[tuple[int, str, SortedFile]]:
    """Yield the group, name and description of each file whose rows are not in the store yet.

    The marker's batch deleted all old rows, and an ingestion is atomic, so a file's first row shows whether it was ingested.
    """
    group = decode_description(marker.header)[0].group
    for number, file in enumerate(marker.files):
        if store.get(file.family, file.first) is not None:
            continue
        if not store.files.holds(group, name := _file_name(marker.copy_id, number)):
            raise StoreCorrupt(
                f"group {group} was being replaced by a copy, but its file {name} is missing from db/incoming in the data directory;"
                " put it back, or remove the data directory and replace this node (`wheelsched cluster replace`)"
            )
        yield group, name, file
