"""Checkpoints that take no flush and no fsync: hard links to a running database's files, and the lengths of those that still grow.

RocksDB's own checkpoint flushes every memtable while it holds the GIL. That stops the node for tens of milliseconds, and its small files
bring large compactions forward. This one is what a crash would leave at that moment, and its reader replays the write-ahead log.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

_CURRENT: Final = "CURRENT"
_DATA_FILES: Final = (".sst", ".blob")


class Checkpoint(NamedTuple):
    """`lengths` has the size of the manifest and of each WAL file, by name. `sequence` is the number of the last write."""

    folder: Path
    manifest: str
    lengths: dict[str, int]
    sequence: int


def wal_bytes(db_path: Path) -> int:
    """Return how much log the reader of a checkpoint would have to replay."""
    total = 0
    for name in os.listdir(db_path):
        if name.endswith(".log"):
            with suppress(FileNotFoundError):  # a flush has made it obsolete
                total += (db_path / name).stat().st_size
    return total


def link_table_files(db_path: Path, folder: Path) -> set[str]:
    """Do most of the work of `take_checkpoint` while rows may still be written. Return the names of the files that were linked."""
    folder.mkdir()
    linked: set[str] = set()
    _link_files(db_path, folder, _DATA_FILES, linked)
    return linked


def take_checkpoint(db_path: Path, folder: Path, sequence: int, already_linked: Iterable[str] = ()) -> Checkpoint:
    """Link a database's files into the directory `folder`. No rows may be written meanwhile.

    Flushes and compactions may go on. RocksDB creates a file before the manifest names it, and deletes it only after a later record has
    dropped it. So all files are there if the manifest has not grown while they were being linked.
    """
    folder.mkdir(exist_ok=True)
    linked = set(already_linked)
    before, manifest = None, _manifest(db_path)
    while manifest != before:
        _link_files(db_path, folder, (*_DATA_FILES, ".log", manifest[0]), linked)
        before, manifest = manifest, _manifest(db_path)
    lengths = {name: (folder / name).stat().st_size for name in linked if name.endswith(".log")}
    return Checkpoint(folder, manifest[0], lengths | dict([manifest]), sequence)


def _link_files(db_path: Path, folder: Path, endings: tuple[str, ...], linked: set[str]) -> None:
    for name in os.listdir(db_path):
        if name not in linked and name.endswith(endings):
            with suppress(FileNotFoundError):
                os.link(f"{db_path}/{name}", f"{folder}/{name}")
                linked.add(name)


def _manifest(db_path: Path) -> tuple[str, int]:
    name = (db_path / _CURRENT).read_text().strip()
    return name, (db_path / name).stat().st_size


def complete_checkpoint(checkpoint: Checkpoint) -> None:
    """Make the checkpoint's folder a database, by replacing the links to the growing files with copies of their earlier contents."""
    for name, length in checkpoint.lengths.items():
        path = checkpoint.folder / name
        with path.open("rb") as linked:
            path.unlink()  # the database's own file must not be written through the link
            with path.open("xb") as copy:
                while part := linked.read(min(length - copy.tell(), 1024 * 1024)):
                    copy.write(part)
    (checkpoint.folder / _CURRENT).write_text(f"{checkpoint.manifest}\n")
