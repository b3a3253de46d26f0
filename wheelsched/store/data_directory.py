"""The data directory: a lock ensures that one process owns it, and an identity row records whose data it holds.

    wheelsched.pid   locked with flock by the owner; it contains the pid for operators
    db/              the RocksDB database; a rename puts it in place, complete with its identity row
    db.creating/     a database whose creation was interrupted; the next start removes it
    db.damaged/      a damaged database, kept until the node has been rebuilt from the others (see `damage.py`)
    ballast          reserved disk space (see `disk_space.py`)
    blobs/           a single machine's blobs, unless it has a `blobs.url`
    later-jobs/      the lists of the jobs that a restore repeats or loses
    processes/       the directories of the machine's other node processes, if it has any (see `runtime/per_process_settings.py`)

Because `db/` is never created without its identity row, a database that lacks the row has lost data.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import msgspec

from wheelsched.core.node_process_layout import PROCESSES_NAME
from wheelsched.core.platforms import O_BINARY, lock_nowait, read_at, sync_directory, write_at
from wheelsched.core.private_files import make_private
from wheelsched.model.formats import NEWEST_FORMAT, OLDEST_REPLAYED
from wheelsched.store.disk_space import BALLAST_NAME
from wheelsched.store.errors import DataDirectoryUnusable, StoreCorrupt, StoreError

DB_NAME = "db"
CREATING_NAME = "db.creating"
DAMAGED_DB_NAME = "db.damaged"
PID_NAME = "wheelsched.pid"
LATER_JOBS_NAME = "later-jobs"
BLOBS_NAME = "blobs"
IDENTITY_KEY = b"I"  # in raft_meta

_OURS = frozenset((DB_NAME, CREATING_NAME, DAMAGED_DB_NAME, PID_NAME, BALLAST_NAME, PROCESSES_NAME, LATER_JOBS_NAME, "lost+found"))


class DirectoryIdentity(msgspec.Struct, array_like=True, frozen=True):
    """The cluster and node that a data directory belongs to, stored as a msgpack array.

    `incarnation` is 16 random bytes, chosen when the directory is created, that distinguish it from any other directory.
    """

    format_version: int = OLDEST_REPLAYED  # raised by `format.py`
    cluster_name: str = "wheelsched"
    group_count: int = 32
    node_id: str = "n1"
    incarnation: bytes = b""


class DataDirectory:
    """A data directory that this process has locked until it calls `release`.

    The constructor creates the directory if necessary, and raises `DataDirectoryUnusable` if another process holds the lock.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        try:
            created = [each for each in (path, *path.parents) if not each.exists()]
            path.mkdir(parents=True, exist_ok=True)
            for each in created:
                sync_directory(each.parent)
            self._lock = os.open(path / PID_NAME, os.O_RDWR | os.O_CREAT | O_BINARY, 0o644)
        except OSError as error:
            raise StoreError(
                f"data directory {path} cannot be used: {error}; it must be a directory that this user can write to"
            ) from error
        try:
            # The lock decides ownership, not the pid, because the kernel releases it however the owner dies.
            lock_nowait(self._lock)
        except OSError as error:
            owner = read_at(self._lock, 32, 0).decode(errors="replace").strip() or "unknown"
            os.close(self._lock)
            raise DataDirectoryUnusable(
                f"data directory {path} is in use by process {owner} ({path / PID_NAME}); stop that node, or choose another node.data_dir"
            ) from error
        os.ftruncate(self._lock, 0)
        write_at(self._lock, f"{os.getpid()}\n".encode(), 0)

    @property
    def db_path(self) -> Path:
        return self.path / DB_NAME

    def release(self) -> None:
        """Release the lock. The lock file stays, because after removing it two processes could each lock a different file."""
        if self._lock >= 0:
            os.ftruncate(self._lock, 0)
            os.close(self._lock)
            self._lock = -1

    def create_database(self, create: Callable[[Path], None]) -> None:
        """Create the database if there is none, and move it into place atomically. Either way, close the directory to other users.

        `create` must leave a durable, closed database at the path that it is given.
        """
        if not self.db_path.exists():
            self._create_database(create)
        # Not earlier, because a mistyped path may be somebody else's directory. The entries matter if it belongs to another user.
        for path in (self.path, *(self.path / name for name in (DB_NAME, DAMAGED_DB_NAME, BLOBS_NAME, PROCESSES_NAME, LATER_JOBS_NAME))):
            if path.exists():
                make_private(path)

    def _create_database(self, create: Callable[[Path], None]) -> None:
        foreign_files = sorted(entry for entry in os.listdir(self.path) if entry not in _OURS and not entry.startswith("."))
        if foreign_files:
            raise DataDirectoryUnusable(
                f"data directory {self.path} contains {', '.join(foreign_files[:3])} but no wheelsched database;"
                " choose an empty directory, or restore a backup"
            )
        creating = self.path / CREATING_NAME
        shutil.rmtree(creating, ignore_errors=True)
        create(creating)
        creating.rename(self.db_path)
        sync_directory(self.path)  # makes the rename durable

    def check_identity(self, row: bytes | None, expected: DirectoryIdentity | None) -> DirectoryIdentity:
        """Decode the directory's identity row, which says whose data it holds, check it against `expected` if given, and return it.

        Raise `StoreCorrupt` if the row is missing or unreadable. Raise `DataDirectoryUnusable` if the data format is unknown, or if the
        cluster name, group count or node id differs.
        """
        if row is None:
            raise StoreCorrupt(
                f"the database in {self.path} has lost its identity row; restore a backup, or remove the directory"
                " and replace this node (`wheelsched cluster replace`)"
            )
        try:
            format_version = msgspec.msgpack.decode(row)[0]
        except (msgspec.DecodeError, TypeError, IndexError, KeyError) as error:
            raise StoreCorrupt(f"the identity row of {self.path} cannot be read: {error}; restore a backup") from error
        if format_version not in range(OLDEST_REPLAYED, NEWEST_FORMAT + 1):
            raise DataDirectoryUnusable(
                f"{self.path} has format {format_version}, but this release reads formats up to {NEWEST_FORMAT}; start the release that "
                "wrote it, or restore a backup taken before the upgrade"
            )
        found = msgspec.msgpack.decode(row, type=DirectoryIdentity)
        expected = expected or found
        for name, ours, theirs in (
            ("cluster.name", expected.cluster_name, found.cluster_name),
            ("cluster.group_count", expected.group_count, found.group_count),
            ("node.id", expected.node_id, found.node_id),
        ):
            if ours != theirs:
                raise DataDirectoryUnusable(
                    f"{self.path} was created with {name} {theirs}, but the configuration says {ours};"
                    " correct the configuration, or choose another node.data_dir"
                )
        return found
