"""Lets the disk begin with RocksDB's write-ahead log (WAL) before the fsync, so that the event loop can work meanwhile.

This is only a hint, and only Linux has the system call. The fsync that follows makes the data durable, and reports any error.
"""

from __future__ import annotations

import ctypes
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

_SYNC_FILE_RANGE_WRITE: Final = 2
_WHOLE_FILE: Final = ctypes.c_int64(0), ctypes.c_int64(0)
_sync_file_range: Final = getattr(ctypes.CDLL(None), "sync_file_range", None) if sys.platform == "linux" else None


class WalWriteback:
    """Follows the newest WAL file. Its owner must call `close` regularly, because an open file stays on the disk when it is deleted."""

    def __init__(self, db_path: Path) -> None:
        self._db_path = db_path
        self._file: int | None = None
        self._size = 0

    def start(self) -> None:
        """Ask the kernel to start writing the WAL's changed pages, without waiting for them. Call this after a write."""
        if _sync_file_range is None or self._start_if_grown():
            return
        self.close()
        with suppress(OSError):
            numbers = [int(name[:-4]) for name in os.listdir(self._db_path) if name.endswith(".log") and name[:-4].isdecimal()]
            self._file, self._size = os.open(self._db_path / f"{max(numbers, default=0):06}.log", os.O_RDONLY), 0
        self._start_if_grown()

    def close(self) -> None:
        """Close the file until the next `start`."""
        file, self._file = self._file, None
        if file is not None:
            os.close(file)

    def _start_if_grown(self) -> bool:
        """Return False if no file is open or it has not grown, which means that RocksDB has begun another."""
        assert _sync_file_range is not None
        if self._file is None:
            return False
        size_before, self._size = self._size, os.lseek(self._file, 0, os.SEEK_END)
        if has_grown := self._size > size_before:
            _sync_file_range(self._file, *_WHOLE_FILE, _SYNC_FILE_RANGE_WRITE)
        return has_grown
