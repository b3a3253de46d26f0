"""Remembers that a database is damaged, and sets it aside so that the node can be rebuilt.

RocksDB notices a damaged block only when it reads that block, so the database would open again as if it were healthy. The file
`db/DAMAGED` prevents that. RocksDB leaves files alone whose names it does not know.
"""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from wheelsched.core.platforms import sync_directory
from wheelsched.store.data_directory import DAMAGED_DB_NAME, DB_NAME, DataDirectory
from wheelsched.store.errors import StoreCorrupt

MARKER_NAME: Final = "DAMAGED"
REMEDY: Final = "Restore a backup, or move {} away and replace this node (`wheelsched cluster replace`)"


def is_corruption(error: BaseException) -> bool:
    """Return whether a RocksDB error means that stored bytes are wrong, and not that the disk failed to read or write them."""
    return "Corruption" in str(error)


def record_damage(db_path: Path, detail: str) -> str:
    """Make the database refuse to open from now on, and return the message for the operator."""
    with suppress(OSError):  # without the marker, the background check finds the damage again
        (db_path / MARKER_NAME).write_text(detail, encoding="utf-8")
    return _message(db_path, detail)


def is_marked_damaged(db_path: Path) -> bool:
    return (db_path / MARKER_NAME).exists()


def check_not_damaged(db_path: Path) -> None:
    """Raise `StoreCorrupt` if an earlier run found damage in the database."""
    if is_marked_damaged(db_path):
        detail = (db_path / MARKER_NAME).read_text(encoding="utf-8", errors="replace")
        raise StoreCorrupt(f"{_message(db_path, detail)}. If you have repaired the file, delete {db_path / MARKER_NAME}")


def _message(db_path: Path, detail: str) -> str:
    return f"{db_path} is damaged: {detail}. {REMEDY.format(db_path.parent)}"


def set_aside(data_dir: Path) -> bool:
    """Rename a closed, damaged database, so that the node starts empty. Return False if an earlier one is still being kept."""
    directory = DataDirectory(data_dir)
    try:
        if has_set_aside(data_dir):
            return False
        (data_dir / DB_NAME).rename(data_dir / DAMAGED_DB_NAME)
        sync_directory(data_dir)
        return True
    finally:
        directory.release()


def has_set_aside(data_dir: Path) -> bool:
    return (data_dir / DAMAGED_DB_NAME).exists()


def delete_set_aside(data_dir: Path) -> None:
    shutil.rmtree(data_dir / DAMAGED_DB_NAME, ignore_errors=True)
