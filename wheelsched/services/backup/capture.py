"""Take an online backup. Each group's leader serves a snapshot in batches of chunks, and one node writes them to files.

The leader keeps the snapshot open for at most a minute between two reads, because an open snapshot pins old rows on its disk. If the
leadership changes or the snapshot is closed, the group is read again from the start.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec
import structlog

from wheelsched.cluster.replication.snapshots import SnapshotNotInstallableError, SnapshotView
from wheelsched.core.errors import OutcomeUnknown, Unavailable
from wheelsched.model.formats import OLDEST_REPLAYED
from wheelsched.model.keys import META_GROUP
from wheelsched.raft import Configuration, InstallSnapshot
from wheelsched.runtime.bandwidth import BandwidthLimit
from wheelsched.runtime.pacer import pace
from wheelsched.services.backup.blob_copies import BlobCopier, BlobSources
from wheelsched.services.backup.blob_index import BlobIndex
from wheelsched.services.backup.format import MANIFEST, BackupGroupWriter, BackupManifest, ManifestGroupEntry, group_name, write_manifest
from wheelsched.services.backup.object_store import move_file
from wheelsched.store import Store
from wheelsched.store.object_store import ObjectStore
from wheelsched.store.raftlog import read_group_state

# The size of one RPC response, half of the message size limit. No chunk is larger, so every batch has at least one.
SLICE_BYTES: Final = 4 * 1024 * 1024
VIEW_S: Final = 60.0
VIEWS_MAX: Final = 8
TRIES_MAX: Final = 10
_RETRY_S: Final = 0.5

log = structlog.get_logger()


class BackupSnapshotReadResponse(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The next chunks of a group's snapshot.

    `is_last` means that no more chunks follow. `is_gone` means that the snapshot was closed, and the reader must start again.
    """

    chunks: list[bytes]
    is_last: bool = False
    is_gone: bool = False


Read = Callable[[int, bytes, int], Awaitable[BackupSnapshotReadResponse]]


@dataclass(slots=True)
class _OpenSnapshot:
    """An open snapshot of one group, with the reader's position and the timer that closes it when idle."""

    chunks: AsyncIterator[bytes]
    timer: asyncio.TimerHandle
    next_sequence: int = 0
    is_busy: bool = False
    ahead: bytes = b""  # a chunk that was read but did not fit in the previous batch


class BackupSnapshotReader:
    """Holds the snapshots of groups that backups are currently reading from this node.

    A backup reads a snapshot in several requests, and all of them see the group as it was at the first request.
    """

    def __init__(self, store: Store, *, view_s: float = VIEW_S) -> None:
        self._store = store
        self._view_s = view_s
        self._views: dict[tuple[bytes, int], _OpenSnapshot] = {}

    def __len__(self) -> int:
        return len(self._views)

    async def read(self, group: int, reader: bytes, sequence: int) -> BackupSnapshotReadResponse:
        """Return the next batch of chunks of a group. The caller must have checked that this node leads the group.

        `reader` identifies the backup.
        `sequence` numbers the reads from 0, and each number may be used once. Passing 0 opens a new snapshot.
        """
        key = (reader, group)
        view = self._open(key) if sequence == 0 else self._views.get(key)
        if view is None or view.is_busy or view.next_sequence != sequence:
            return BackupSnapshotReadResponse([], is_gone=True)
        view.is_busy = True
        chunks: list[bytes] = []
        size = 0
        try:
            while (chunk := view.ahead or await anext(view.chunks, b"")) and size + len(chunk) <= SLICE_BYTES:
                view.ahead = b""
                chunks.append(chunk)
                size += len(chunk)
                await pace()
            view.ahead = chunk
        finally:
            view.is_busy = False
        view.next_sequence += 1
        if self._views.get(key) is view:
            view.timer.cancel()
            if chunk:
                view.timer = asyncio.get_running_loop().call_later(self._view_s, self._forget, key)
            else:
                del self._views[key]
        return BackupSnapshotReadResponse(chunks, is_last=not chunk)

    def _open(self, key: tuple[bytes, int]) -> _OpenSnapshot:
        self._forget(key)
        if len(self._views) >= VIEWS_MAX:
            raise Unavailable(f"this node is already reading {VIEWS_MAX} groups for backups; retry in a minute", retry_after_s=60)
        group = key[1]
        # Read the group's state and open the cursors without an await between them, so that they agree. The message is never sent.
        state = read_group_state(self._store, group)
        message = InstallSnapshot(group, 0, 0, 0, state.applied_index, state.applied_term, Configuration())
        timer = asyncio.get_running_loop().call_later(self._view_s, self._forget, key)
        view = self._views[key] = _OpenSnapshot(SnapshotView(self._store, message, state).chunks(SLICE_BYTES), timer)
        return view

    def _forget(self, key: tuple[bytes, int]) -> None:
        if (view := self._views.pop(key, None)) is not None:
            view.timer.cancel()


@dataclass(slots=True)
class BackupProgress:
    """The groups, rows and bytes that a backup has copied so far. If a group's copy restarts, the abandoned copy no longer counts."""

    groups: int
    groups_done: int = 0
    rows: int = 0
    bytes: int = 0


async def take_backup(
    folder: Path,
    about: BackupManifest,
    read: Read,
    *,
    ended_at: Callable[[], str],
    bytes_per_s: int,
    progress: BackupProgress,
    blobs: BlobSources,
    check: Callable[[], None] = lambda: None,
    objects: ObjectStore | None = None,
) -> BackupManifest:
    """Write a backup into an empty directory, and return its manifest.

    `about` is the manifest without its groups, blobs and end time.
    `check` is called regularly, and may raise to abort the backup.
    `objects`, if given, receives each file as soon as it is written, and the manifest last.

    Raise `OSError`, `Unavailable` if a group cannot be read, or whatever `check` raises. The files written so far are then not a backup.
    """
    entries = []
    highest_format = OLDEST_REPLAYED
    throttle = BandwidthLimit(bytes_per_s, catch_up_s=1)
    reader = bytes.fromhex(about.id)

    def on_blob(size: int) -> None:
        progress.bytes += size
        check()

    index, copier = BlobIndex(), BlobCopier(blobs, objects or ObjectStore.of_folder(folder, "the backup"), throttle, on_blob)
    await copier.copy_local()  # also beforehand, because a blob may be deleted after its job has been copied
    for group in (*range(about.group_count), META_GROUP):
        entry, group_format = await _take_group(folder, group, reader, read, throttle, progress, check, index)
        entries.append(entry)
        highest_format = max(highest_format, group_format)
        if objects is not None:
            await move_file(objects, folder / entries[-1].file)
        progress.groups_done += 1
    await copier.copy_local()
    await copier.copy_replicated(index.outside_rows)
    done = msgspec.structs.replace(about, format=highest_format, groups=tuple(entries), blobs=copier.entries, ended_at=ended_at())
    done = await asyncio.to_thread(write_manifest, folder, done)
    if objects is not None:
        await move_file(objects, folder / MANIFEST)
    return done


async def _take_group(
    folder: Path,
    group: int,
    reader: bytes,
    read: Read,
    throttle: BandwidthLimit,
    progress: BackupProgress,
    check: Callable[[], None],
    index: BlobIndex,
) -> tuple[ManifestGroupEntry, int]:
    """Write one group's backup file, starting again if the read fails. Return (its manifest entry, the group's data format number)."""
    reason = ""
    rows, size = progress.rows, progress.bytes
    for attempt in range(TRIES_MAX):
        if attempt:
            log.info("backup_group_again", group=group, reason=reason)
            await asyncio.sleep(_RETRY_S)
        progress.rows, progress.bytes = rows, size
        check()
        writer = await asyncio.to_thread(BackupGroupWriter, folder, group, index.add_chunk)
        try:
            if await _copy(writer, group, reader, read, throttle, progress, check):
                return await asyncio.to_thread(writer.finish), writer.format
            reason = "its leader no longer has the snapshot"
        except (Unavailable, OutcomeUnknown) as error:
            check()
            reason = error.detail
        except SnapshotNotInstallableError as error:
            reason = str(error)
        finally:
            writer.close()
    raise Unavailable(
        f"group {group_name(group)} could not be read after {TRIES_MAX} attempts; the last error was: {reason}", retry_after_s=10
    )


async def _copy(
    writer: BackupGroupWriter,
    group: int,
    reader: bytes,
    read: Read,
    throttle: BandwidthLimit,
    progress: BackupProgress,
    check: Callable[[], None],
) -> bool:
    """Copy a group to `writer`. Return False if its snapshot was closed midway, in which case the copy must start again."""
    rows, size = progress.rows, progress.bytes
    sequence = 0
    while True:
        check()
        found = await read(group, reader, sequence)
        if found.is_gone:
            return False
        await asyncio.to_thread(writer.add, found.chunks)
        progress.rows, progress.bytes = rows + writer.row_count, size + writer.byte_count
        if found.is_last:
            return True
        sequence += 1
        await throttle.take(sum(map(len, found.chunks)))
