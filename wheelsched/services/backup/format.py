"""The file format of a backup. All functions here block, so do not call them on the event loop.

- `manifest.json` lists the files with their checksums, and has a checksum of its own. It is written last.
- `group-000.rows` has 8 magic bytes, then for each chunk its length and CRC-32 (both big-endian), followed by the chunk.
- `group-meta.rows` holds the meta group in the same format.
- `blobs/DAY/TENANT/REF` is a blob, unchanged. `blob_copies.py` says which ones a backup has.

The chunks are those of a Raft snapshot: a header with the group's state, rows sorted by family and key, and a trailer with the row count.
"""

from __future__ import annotations

import hashlib
import os
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import BinaryIO, Final
from zlib import crc32

import msgspec

from wheelsched.cluster.replication.snapshots import SnapshotChunkValidator, SnapshotNotInstallableError, SnapshotRowsChunk
from wheelsched.core.platforms import sync_directory
from wheelsched.model.formats import NEWEST_FORMAT, OLDEST_REPLAYED
from wheelsched.model.keys import META_GROUP
from wheelsched.model.rows import GroupState

MANIFEST: Final = "manifest.json"
_MANIFEST_PART: Final = "manifest.json.part"
_MAGIC: Final = b"wsback\x00\x01"
_FRAME: Final = struct.Struct(">II")  # the chunk's length and CRC-32
# Equal to `SLICE_BYTES` in capture.py. A larger chunk is stored in parts.
_CHUNK_BYTES_MAX: Final = 4 * 1024 * 1024
_DIGEST_BYTES: Final = 32


class BackupUnusable(Exception):
    """The backup is missing, damaged or cannot be restored here. The message names the file, the problem and a remedy."""


class ManifestGroupEntry(msgspec.Struct, frozen=True, kw_only=True):
    """The manifest's description of one group's file.

    `index` and `term` identify the last log entry that the file includes. `checksum` is the file's BLAKE2b hash in hexadecimal.
    """

    group: int
    file: str
    index: int
    term: int
    watermark_ms: int
    fencing: int
    rows: int
    bytes: int
    checksum: str


class ManifestBlobEntry(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The manifest's description of a file in `blobs/`. `checksum` is its BLAKE2b hash in hexadecimal."""

    name: str
    bytes: int
    checksum: str


class BackupManifest(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of `manifest.json`.

    `id` is 32 random hexadecimal digits that identify the backup.
    `cluster_id` identifies the source cluster, and is empty for a single node.
    `blobs_url` is the cluster's `blobs.url`, if it is known to have one. Releases before 0.10.0 neither write nor read it or `blobs`.
    `checksum` is the BLAKE2b hash of this document with an empty `checksum`.
    """

    format: int = OLDEST_REPLAYED  # the highest data format of any group; format 0 backups say 1
    id: str
    release: str
    cluster: str
    cluster_id: str
    node: str
    began_at: str
    ended_at: str
    group_count: int
    partition_count: int
    groups: tuple[ManifestGroupEntry, ...]
    blobs: tuple[ManifestBlobEntry, ...] = ()
    blobs_url: str = ""
    checksum: str = ""

    @property
    def row_count(self) -> int:
        return sum(entry.rows for entry in self.groups)

    @property
    def byte_count(self) -> int:
        return sum(entry.bytes for entry in self.groups) + sum(entry.bytes for entry in self.blobs)


class RebuiltManifest(BackupManifest, frozen=True, kw_only=True):
    """Describes the files that were replayed from a continuous backup. It is never stored, and `groups` has only those that have a file.

    `deleted_tenants` are those that the meta group no longer knows, but that may still have rows in another group.
    """

    deleted_tenants: tuple[str, ...]


def file_name(group: int) -> str:
    return "group-meta.rows" if group == META_GROUP else f"group-{group:03}.rows"


def group_name(group: int) -> str:
    return "meta" if group == META_GROUP else str(group)


# The manifest


def write_manifest(folder: Path, manifest: BackupManifest) -> BackupManifest:
    """Write the manifest durably, which completes the backup. Return the manifest with its checksum."""
    manifest = _sealed(manifest)
    part = folder / _MANIFEST_PART
    with part.open("xb") as file:
        file.write(_encoded(manifest))
        file.flush()
        os.fsync(file.fileno())
    part.rename(folder / MANIFEST)
    sync_directory(folder)
    sync_directory(folder.parent)
    return manifest


def read_manifest(folder: Path) -> BackupManifest:
    """Read a backup's manifest. Raise `BackupUnusable` if it is missing, damaged or in a newer format."""
    path = folder / MANIFEST
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        raise BackupUnusable(f"{folder} has no {MANIFEST}, so it is not a backup or is incomplete; use another backup") from None
    except OSError as error:
        raise BackupUnusable(f"{path} cannot be read: {error.strerror}") from error
    try:
        version = msgspec.json.decode(data, type=_ManifestVersion).format
    except msgspec.MsgspecError as error:
        raise BackupUnusable(f"{path} cannot be read: {error}; use another copy of the backup") from error
    if version > NEWEST_FORMAT:
        raise BackupUnusable(
            f"{path} has format {version}, but this release reads formats up to {NEWEST_FORMAT}; use the release that wrote it"
        )
    try:
        manifest = msgspec.json.decode(data, type=BackupManifest)
    except msgspec.MsgspecError as error:
        raise BackupUnusable(f"{path} cannot be read: {error}; use another copy of the backup") from error
    # The checksum covers the raw bytes, so even a change in whitespace is detected.
    if manifest.checksum != _checksum_of(data, manifest.checksum):
        raise BackupUnusable(f"{path} is corrupt: its checksum does not match; use another copy of the backup")
    named = [entry.group for entry in manifest.groups]
    if sorted(named) != [*range(manifest.group_count), META_GROUP]:
        raise BackupUnusable(f"{path} does not list each of the {manifest.group_count} groups and the meta group exactly once")
    return manifest


class _ManifestVersion(msgspec.Struct):
    format: int


def _checksum_of(data: bytes, checksum: str) -> str:
    """Compute a manifest's checksum from the file's raw bytes, with the stored `checksum` value blanked out.

    Hashing a re-encoded manifest instead would invalidate old backups whenever `BackupManifest` gains a field.
    """
    return new_digest(data.replace(b'"checksum": "%b"' % checksum.encode(), b'"checksum": ""')).hexdigest()


def _sealed(manifest: BackupManifest) -> BackupManifest:
    blank = msgspec.structs.replace(manifest, checksum="")
    return msgspec.structs.replace(manifest, checksum=new_digest(_encoded(blank)).hexdigest())


def _encoded(manifest: BackupManifest) -> bytes:
    return msgspec.json.format(msgspec.json.encode(manifest), indent=2) + b"\n"


def new_digest(data: bytes = b"") -> hashlib.blake2b:
    return hashlib.blake2b(data, digest_size=_DIGEST_BYTES)


# Group files


class BackupGroupWriter:
    """A writer of one group's file, which validates each chunk before writing it. Call `close` if `finish` is not reached."""

    def __init__(self, folder: Path, group: int, on_rows: Callable[[SnapshotRowsChunk], None] = lambda _: None) -> None:
        self._on_rows = on_rows
        self._group = group
        self._path = folder / file_name(group)
        # Truncate any file left by a failed attempt.
        self._file = self._path.open("wb")
        self._digest = new_digest()
        self._reader = SnapshotChunkValidator(group)
        self.byte_count = 0
        self._write(_MAGIC)

    @property
    def row_count(self) -> int:
        return self._reader.row_count

    @property
    def format(self) -> int:
        return self._reader.state.format

    def add(self, chunks: Sequence[bytes]) -> None:
        """Append chunks to the file. Raise `SnapshotNotInstallableError` if a chunk is invalid or out of order, and `OSError` if writing
        fails.
        """
        for chunk in chunks:
            if (rows := self._reader.take(chunk)) is not None:
                self._on_rows(rows)
            self._write(_FRAME.pack(len(chunk), crc32(chunk)))
            self._write(chunk)
            # Validating a chunk holds the GIL for a millisecond. Let the event loop run after each chunk, instead of every 5 ms.
            time.sleep(0)

    def _write(self, data: bytes) -> None:
        self._file.write(data)
        self._digest.update(data)
        self.byte_count += len(data)

    def finish(self) -> ManifestGroupEntry:
        """Sync and close the file, and return its manifest entry. Raise `SnapshotNotInstallableError` if the last chunk is missing."""
        if not self._reader.is_complete:
            raise SnapshotNotInstallableError("its end is missing")
        self._file.flush()
        os.fsync(self._file.fileno())
        self.close()
        state = self._reader.state
        return ManifestGroupEntry(
            group=self._group,
            file=self._path.name,
            index=state.applied_index,
            term=state.applied_term,
            watermark_ms=state.watermark_ms,
            fencing=state.fencing,
            rows=self.row_count,
            bytes=self.byte_count,
            checksum=self._digest.hexdigest(),
        )

    def close(self) -> None:
        self._file.close()


class BackupGroupReader:
    """A reader of one group's backup file, which verifies every byte.

    `state`, the group's saved `GroupState`, is available only after `chunks()` has yielded its first chunk or has finished.
    """

    def __init__(self, folder: Path, entry: ManifestGroupEntry) -> None:
        self._path = folder / entry.file
        self._entry = entry
        self._reader = SnapshotChunkValidator(entry.group)

    @property
    def state(self) -> GroupState:
        return self._reader.state

    def chunks(self) -> Iterator[SnapshotRowsChunk]:
        """Yield the file's chunks of rows in order. Raise `BackupUnusable` at the first error; the file's totals are checked at the end."""
        if self._entry.file != file_name(self._entry.group):
            raise BackupUnusable(f"{self._path} is not the expected file for group {group_name(self._entry.group)}")
        try:
            with self._path.open("rb") as file:
                yield from self._read(file)
        except FileNotFoundError:
            raise self._fault("is missing") from None
        except OSError as error:
            raise self._fault(f"cannot be read: {error.strerror}") from error
        except SnapshotNotInstallableError as refused:
            raise self._fault(f"is damaged: {refused}") from refused

    def _read(self, file: BinaryIO) -> Iterator[SnapshotRowsChunk]:
        digest = new_digest()
        size = 0

        def take(count: int) -> bytes:
            nonlocal size
            data = file.read(count)
            digest.update(data)
            size += len(data)
            return data

        if take(len(_MAGIC)) != _MAGIC:
            raise self._fault("does not have a valid header")
        while frame := take(_FRAME.size):
            if len(frame) < _FRAME.size:
                raise self._fault("is truncated")
            length, crc = _FRAME.unpack(frame)
            place = size
            chunk = take(length) if length <= _CHUNK_BYTES_MAX else b""
            if len(chunk) < length or crc32(chunk) != crc:
                raise self._fault(f"is damaged: the chunk at byte {place:,} does not match its checksum or is truncated")
            rows = self._reader.take(chunk)
            if rows is not None:
                yield rows
        if not self._reader.is_complete:
            raise self._fault("is truncated: its last chunk is missing")
        self._check_totals(size, digest.hexdigest())

    def _check_totals(self, size: int, checksum: str) -> None:
        entry, state = self._entry, self._reader.state
        if (size, checksum) != (entry.bytes, entry.checksum):
            raise self._fault(f"does not match the size or checksum in {MANIFEST}")
        found = (state.applied_index, state.applied_term, state.watermark_ms, state.fencing, self._reader.row_count)
        if found != (entry.index, entry.term, entry.watermark_ms, entry.fencing, entry.rows):
            raise self._fault(f"does not contain the state that {MANIFEST} describes")

    def _fault(self, what: str) -> BackupUnusable:
        return BackupUnusable(f"{self._path} {what}; use another copy of the backup, or another backup")
