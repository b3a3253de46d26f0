"""What a compaction of the whole database needs, and how to tell that it has left no old file behind.

rocksdict does not report whether a compaction failed, and a replaced file stays on disk while a cursor or a view uses it. So the result is
judged by the directory: every file that may hold deleted data must have disappeared.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from wheelsched.store.rocks_files import INCOMING_NAME
from wheelsched.store.scratch import SCRATCH_NAME

# Long enough for a small group's copy to finish, and for the idle process of its view to be stopped.
RELEASE_WAIT_S: Final = 15.0
_POLL_S: Final = 0.1
_SIZE_PROPERTIES: Final = ("rocksdb.live-sst-files-size", "rocksdb.live-blob-file-size", "rocksdb.size-all-mem-tables")


def family_bytes(column: Any) -> int:
    """Return the size of a column family, which is the most that its compaction writes before the old files are deleted."""
    return sum(column.property_int_value(name) for name in _SIZE_PROPERTIES)


def written_wal_files(db_path: Path) -> list[Path]:
    """Return the WAL files that have records. A flush of all families replaces these, but keeps an empty one."""
    found = []
    for path in db_path.glob("*.log"):
        with suppress(FileNotFoundError):
            if path.stat().st_size:
                found.append(path)
    return found


def data_files(db_path: Path) -> list[Path]:
    return [*db_path.glob("*.sst"), *db_path.glob("*.blob")]


def copy_folders(db_path: Path) -> list[Path]:
    """Return the folders that hold checkpoints, and the copies of groups that are being sent or received."""
    return [*db_path.glob(f"{SCRATCH_NAME}/*"), *db_path.glob(f"{INCOMING_NAME}/*")]


async def wait_deleted(paths: Collection[Path]) -> list[Path]:
    """Wait for up to `RELEASE_WAIT_S` until these paths are gone, and return those that are left."""
    loop = asyncio.get_running_loop()
    until_s = loop.time() + RELEASE_WAIT_S
    while (left := await asyncio.to_thread(_existing, paths)) and loop.time() < until_s:  # noqa: ASYNC110
        await asyncio.sleep(_POLL_S)
    return left


def _existing(paths: Collection[Path]) -> list[Path]:
    return [path for path in paths if path.exists()]
