"""Handle backup requests. The node that receives one reads every group from its leader and writes the files, one backup at a time."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Final, Literal

import msgspec
import structlog

from wheelsched import __version__
from wheelsched.cluster.membership.rpcs import LastBackup
from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.clock import Clock, Rng
from wheelsched.core.errors import InvalidRequest, Unavailable, WheelschedError
from wheelsched.core.ids import PARTITION_COUNT
from wheelsched.core.instants import format_instant
from wheelsched.core.schemas.cluster import BackupInfo
from wheelsched.core.schemas.problem import invalid
from wheelsched.core.settings import Settings
from wheelsched.core.urls import check_store_url
from wheelsched.model import keys
from wheelsched.runtime.config import data_dir
from wheelsched.runtime.per_process_settings import has_shared_blobs
from wheelsched.services.backup import BackupManifest, take_backup
from wheelsched.services.backup.blob_copies import BlobSources
from wheelsched.services.backup.capture import BackupProgress, BackupSnapshotReader, BackupSnapshotReadResponse, Read
from wheelsched.services.backup.object_store import CLAIM, is_url
from wheelsched.services.blobs.storage_owner import DataIdentity
from wheelsched.store import Store
from wheelsched.store.data_directory import BLOBS_NAME, DB_NAME
from wheelsched.store.object_store import ObjectStore
from wheelsched.store.scratch import SCRATCH_NAME

RECENT_MAX: Final = 20
MIB: Final = 1024 * 1024
DONE_KEY: Final = b"B"  # the key in raft_meta for the time of this node's last successful backup
# The key in raft_meta for the latest backup that this node was told of. It is not replicated, and earlier releases never read it.
HEARD_KEY: Final = b"Bh"

READ_BACKUP: Final[Rpc[BackupSnapshotReadResponse]] = Rpc("read_backup", tuple[int, bytes, int], BackupSnapshotReadResponse)

log = structlog.get_logger()


@dataclass(slots=True)
class BackupRunStatus:
    """A backup that this node is writing, or has written since it started. `error` says why it failed, and is otherwise empty."""

    id: str
    path: str
    began_at_ms: int
    progress: BackupProgress
    state: Literal["running", "done", "failed"] = "running"
    ended_at_ms: int = 0
    error: str = ""
    manifest: BackupManifest | None = field(default=None, repr=False)

    def info(self) -> BackupInfo:
        return BackupInfo(
            id=self.id,
            path=self.path,
            state=self.state,
            groups=self.progress.groups,
            groups_done=self.progress.groups_done,
            rows=self.progress.rows,
            bytes=self.progress.bytes,
            began_at=format_instant(self.began_at_ms),
            ended_at=format_instant(self.ended_at_ms) if self.ended_at_ms else None,
            error=self.error or None,
        )


def read_at_leaders(store: Store, leaders: LeaderRouter) -> Read:
    """Set up the reading of groups for backups. Return a function that reads the next part of any group's snapshot from its leader.

    This also registers the RPC with which this node answers such reads for the groups that it leads.
    """
    views = BackupSnapshotReader(store)

    async def read_here(group: int, reader: bytes, sequence: int) -> BackupSnapshotReadResponse:
        leaders.require(group)
        return await views.read(group, reader, sequence)

    leaders.serve(READ_BACKUP, read_here)
    return lambda group, reader, sequence: leaders.ask(group, READ_BACKUP, group, reader, sequence)


class BackupService:
    """Takes the backups that are requested from this node, and remembers the recent ones.

    `read` fetches the next chunks of a group's snapshot from the group's leader.
    `cluster_id` returns the cluster's id, which is empty on a single node.
    `blobs` returns where the blobs are that a backup copies.
    """

    def __init__(
        self,
        settings: Settings,
        store: Store,
        clock: Clock,
        rng: Rng,
        read: Read,
        *,
        cluster_id: Callable[[], bytes] = lambda: b"",
        blobs: Callable[[], BlobSources] = BlobSources,
        identity: DataIdentity | None = None,
    ) -> None:
        self._settings = settings
        self._store = store
        self._clock = clock
        self._rng = rng
        self._read = read
        self._cluster_id = cluster_id
        self._blobs = blobs
        self._identity = identity
        self._recent: deque[BackupRunStatus] = deque(maxlen=RECENT_MAX)
        self._draining = False

    def recent(self) -> list[BackupRunStatus]:
        """Return the most recent backups, newest first. The first may still be running."""
        return list(reversed(self._recent))

    @cached_property
    def done_at_ms(self) -> int:
        """Return when this node last finished a backup, or 0 if it never has.

        The time is stored, so that a restart does not clear the alert for missing backups. It is read only once, because reading that
        row flushes every group's write buffer.
        """
        return int.from_bytes(self._store.get(keys.RAFT_META, DONE_KEY) or b"", "big")

    @cached_property
    def _heard(self) -> LastBackup:
        row = self._store.get(keys.RAFT_META, HEARD_KEY)
        return msgspec.msgpack.decode(row, type=LastBackup) if row else LastBackup()

    def last_known(self) -> LastBackup:
        """Return the latest backup that this node took or was told of.

        A time in the future comes from a wrong clock. It does not count, because it would hide all later backups from every node.
        """
        known = (LastBackup(self.done_at_ms, self._settings.node.id), self._heard)
        return max((backup for backup in known if 0 < backup.at_ms <= self._clock.wall_ms()), default=LastBackup())

    def remember(self, backup: LastBackup) -> None:
        """Store the time of another node's backup, so that it outlives that node."""
        if backup > self.last_known() and backup.at_ms <= self._clock.wall_ms() and not self._draining:
            self._store.write({keys.RAFT_META: {HEARD_KEY: msgspec.msgpack.encode(backup)}})
            self._heard = backup

    def drain(self) -> None:
        """Abort any running backup, because the node is about to stop."""
        self._draining = True

    async def take(self, path: str) -> BackupRunStatus:
        """Take a backup and write it to `path`.

        `path` is a new or empty directory on this machine, or an object storage URL under which nothing is stored yet.

        A failed backup leaves nothing in a directory. In object storage it may leave files, but no manifest.
        Raise `InvalidRequest` if the path cannot be used, and `Unavailable` if the backup cannot be taken now.
        """
        objects = await _empty_store(path) if is_url(path) else None
        self._check_running()
        if self._recent and self._recent[-1].state == "running":
            raise Unavailable(f"a backup is being written to {self._recent[-1].path}; wait for it to finish", retry_after_s=10)
        cluster = self._settings.cluster
        record = BackupRunStatus(
            f"{self._rng.getrandbits(128):032x}", path, self._clock.wall_ms(), BackupProgress(groups=cluster.group_count + 1)
        )
        self._recent.append(record)
        try:
            await (self._take(record, path) if objects is None else self._take_to(record, objects))
        except BaseException as error:
            record.state, record.ended_at_ms = "failed", self._clock.wall_ms()
            record.error = error.detail if isinstance(error, WheelschedError) else str(error) or type(error).__name__
            log.warning("backup_failed", path=path, error=record.error)
            raise
        record.state, record.ended_at_ms = "done", self._clock.wall_ms()
        if not self._draining:  # while draining, the store may already be closed
            self._store.write({keys.RAFT_META: {DONE_KEY: record.ended_at_ms.to_bytes(8, "big")}})
            self.done_at_ms = record.ended_at_ms
        log.info("backup_done", path=path, id=record.id, rows=record.progress.rows, bytes=record.progress.bytes)
        return record

    async def _take_to(self, record: BackupRunStatus, objects: ObjectStore) -> None:
        if not await objects.claim(CLAIM, record.id.encode()):
            raise _bad_path(record.path, "is being used by another backup; choose another prefix")
        parent = None
        if self._settings.store.kind == "rocksdb":
            # In a container, the data directory may be the only writable place. The next start empties this folder after a crash.
            parent = data_dir(self._settings).absolute() / DB_NAME / SCRATCH_NAME
            parent.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(prefix="backup-", dir=parent) as folder:
            await self._take(record, folder, objects)

    async def _take(self, record: BackupRunStatus, path: str, objects: ObjectStore | None = None) -> None:
        folder, made = await asyncio.to_thread(_make_folder, path)
        cluster = self._settings.cluster
        about = BackupManifest(
            id=record.id,
            release=__version__,
            cluster=cluster.name,
            cluster_id=self._cluster_id().hex(),
            node=self._settings.node.id,
            began_at=format_instant(record.began_at_ms),
            ended_at="",
            group_count=cluster.group_count,
            partition_count=PARTITION_COUNT,
            groups=(),
            blobs_url=self._settings.blobs.url if has_shared_blobs(self._settings) else "",
        )
        log.info("backup_begins", path=record.path, id=record.id)
        try:
            if self._identity is not None:
                with suppress(WheelschedError):  # reading the meta group waits for a leader, and reports its absence
                    await self._identity.record()  # creates the data id, which the restored cluster needs to keep its locations
            record.manifest = await take_backup(
                folder,
                about,
                self._read,
                ended_at=lambda: format_instant(self._clock.wall_ms()),
                bytes_per_s=cluster.snapshot_mib_per_s * MIB,
                progress=record.progress,
                blobs=self._blobs(),
                check=self._check_running,
                objects=objects,
            )
            await asyncio.to_thread((folder / CLAIM).unlink)
        except OSError as error:
            await asyncio.to_thread(_clear, folder, made)
            raise _bad_path(path, f"cannot be written: {error.strerror or error}; free space there, or choose another directory") from error
        except BaseException:
            await asyncio.to_thread(_clear, folder, made)
            raise

    def _check_running(self) -> None:
        if self._draining:
            raise Unavailable("the node is shutting down; try another node, or retry shortly", retry_after_s=1)


async def _empty_store(url: str) -> ObjectStore:
    try:
        check_store_url(url)
    except ValueError as error:
        raise invalid("/path", f"path {error}") from None
    objects = ObjectStore(url, "the backup")
    if await anext(objects.names(), None):
        raise _bad_path(url, "already contains objects; choose another prefix")
    return objects


def _make_folder(path: str) -> tuple[Path, bool]:
    """Reserve a new or empty directory for a backup by putting a marker file in it. Return (directory, whether this call created it).

    Raise `InvalidRequest` if the path is relative, in use or not writable.
    """
    folder = Path(path)
    if not folder.is_absolute() or "\0" in path:
        raise _bad_path(path, "is not absolute; send the full path of a directory on the node that receives this request")
    in_use = _bad_path(path, "already exists and is not an empty directory; choose another path")
    try:
        is_new = not folder.exists()
        if not is_new and (not folder.is_dir() or any(folder.iterdir())):
            raise in_use
        folder.mkdir(parents=True, exist_ok=True)
        (folder / CLAIM).touch(exist_ok=False)  # another node may share this directory
        if any(file.name != CLAIM for file in folder.iterdir()):  # and may have finished a backup since the first check
            (folder / CLAIM).unlink()
            raise in_use
    except FileExistsError:
        raise in_use from None
    except OSError as error:
        raise _bad_path(path, f"cannot be created: {error.strerror or error}; choose a directory that this node can write to") from error
    return folder, is_new


def _bad_path(path: str, what: str) -> InvalidRequest:
    return invalid("/path", f"path {path} {what}")


def _clear(folder: Path, made: bool) -> None:
    """Delete the files of a failed backup, which would block the next backup to the same directory."""
    shutil.rmtree(folder / BLOBS_NAME, ignore_errors=True)
    for file in folder.glob("*"):
        file.unlink(missing_ok=True)
    if made:
        shutil.rmtree(folder, ignore_errors=True)
