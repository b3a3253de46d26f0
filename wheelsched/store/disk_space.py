"""Watches free disk space. Below one threshold the node rejects new jobs, and below a lower one it stops while it can still write.

The ballast file reserves space for emergencies. If the disk fills up, an operator deletes `<data_dir>/ballast`, which frees enough to start
the node and to finish and purge jobs. That is less than the usual threshold for stopping, so a node that starts without the file uses a
lower one until space has been freed. The node recreates the file at a later start, once there is space.
"""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import structlog

from wheelsched.core.settings import StoreSettings

log = structlog.get_logger()

BALLAST_NAME = "ballast"
BALLAST_BYTES = 64 * 1024 * 1024
# Adding up the database's files takes a system call for each. So it is done less often than measuring the free space, and on a thread
# if the database is large.
SIZE_EVERY_CHECKS = 10
_LARGE_BYTES = 1024**3


def measure_disk(path: Path) -> tuple[int, int]:
    """Return the available and total bytes of the file system that holds `path`. This takes microseconds."""
    usage = shutil.disk_usage(path)
    return usage.free, usage.total


class DiskSpaceMonitor:
    """The free and used disk space as of the last `check`, and whether the node may still write.

    `writable` turns false when the free space falls below a threshold. It turns true again only at 1.1 times that threshold, so that it
    does not flap.
    """

    def __init__(self, path: Path, db_path: Path, settings: StoreSettings, measure: Callable[[Path], tuple[int, int]]) -> None:
        self._path, self._db_path, self._settings, self._measure = path, db_path, settings, measure
        self._checks = 0
        self._size_thread: threading.Thread | None = None
        self._uses_reserve = False  # the node started on a nearly full disk without its ballast, and has not freed enough space yet
        self.writable = True
        self.has_ample_room = True  # the disk is far from low, so data may be kept beyond its retention
        self.is_short = False  # a quarter of the space between the two thresholds is used
        self.is_very_short = False  # half of it is
        self.spare_bytes = 0  # what is left until `is_short`
        self.must_stop = False
        self.free_bytes = self.used_bytes = 0

    def check(self, is_compacting: Callable[[], bool] = bool) -> None:
        """Measure the free space, and update the flags. A flush or compaction may borrow most of the last reserve, since it returns it."""
        self.free_bytes, total_bytes = self._measure(self._path)
        free_bytes_min, free_bytes_stop = _thresholds(self._settings, total_bytes)
        self.has_ample_room = self.free_bytes >= 2 * free_bytes_min + self.used_bytes // 3
        was_writable = self.writable
        if self.free_bytes < free_bytes_min:
            self.writable = False
        elif self.free_bytes * 10 >= free_bytes_min * 11:
            self.writable = True
        if self._uses_reserve and self.writable:
            self._uses_reserve = False
        elif self._uses_reserve:
            free_bytes_stop = min(free_bytes_stop, _ballast_bytes(total_bytes) // 8)
        used_share = (free_bytes_min - self.free_bytes) / max(free_bytes_min - free_bytes_stop, 1)
        self.is_short, self.is_very_short = used_share > 0.25, used_share > 0.5
        self.spare_bytes = max(self.free_bytes - (3 * free_bytes_min + free_bytes_stop) // 4, 0)
        self.must_stop = self.free_bytes < free_bytes_stop // 4 or (self.free_bytes < free_bytes_stop and not is_compacting())
        if self.writable != was_writable:
            event = "disk_has_room" if self.writable else "disk_low"
            log.warning(event, free_bytes=self.free_bytes, free_bytes_min=free_bytes_min, directory=str(self._path))
        if self._checks % SIZE_EVERY_CHECKS == 0:
            if self.used_bytes < _LARGE_BYTES:
                self._measure_size()
            elif self._size_thread is None or not self._size_thread.is_alive():
                self._size_thread = threading.Thread(target=self._measure_size, name="store size", daemon=True)
                self._size_thread.start()
        self._checks += 1

    def read_size(self) -> int:
        """Return the database's size right now. This takes a system call for each file."""
        return _files_bytes(self._db_path)

    def _measure_size(self) -> None:
        # The size is only a statistic. If no file descriptor is available to measure it, keep the previous value.
        with suppress(OSError):
            self.used_bytes = _files_bytes(self._db_path)

    def ensure_ballast(self) -> None:
        """Create the ballast file, which reserves space that an operator can free by deleting it if the disk fills up.

        Do nothing if the file exists or space is short; the node also runs without it.
        """
        ballast = self._path / BALLAST_NAME
        free_bytes, total_bytes = self._measure(self._path)
        size_bytes = _ballast_bytes(total_bytes)
        # If the disk is nearly full, an operator has probably just deleted the file to free space, so leave it free.
        free_bytes_min, free_bytes_stop = _thresholds(self._settings, total_bytes)
        required_bytes = 2 * free_bytes_min + size_bytes
        self._uses_reserve = not ballast.exists() and free_bytes < free_bytes_stop + size_bytes
        if ballast.exists() or size_bytes == 0 or free_bytes < required_bytes:
            return
        try:
            with ballast.open("wb") as file:
                # Allocate the blocks, because deleting a sparse file would free nothing.
                if hasattr(os, "posix_fallocate"):
                    os.posix_fallocate(file.fileno(), 0, size_bytes)
                else:  # macOS and Windows
                    file.write(bytes(size_bytes))
        except OSError as error:
            log.warning("ballast_not_made", file=str(ballast), error=str(error))
            ballast.unlink(missing_ok=True)


def spare_bytes(settings: StoreSettings, total_bytes: int) -> int:
    """Return how much more of a disk a node can fill after it has begun to reject new jobs, and before it must stop."""
    free_bytes_min, free_bytes_stop = _thresholds(settings, total_bytes)
    return free_bytes_min - free_bytes_stop


def _thresholds(settings: StoreSettings, total_bytes: int) -> tuple[int, int]:
    """Return the free space below which new jobs are rejected, and that below which the node stops."""
    return min(settings.free_bytes_min, total_bytes // 10), min(settings.free_bytes_stop, total_bytes // 40)


def _ballast_bytes(total_bytes: int) -> int:
    return min(BALLAST_BYTES, total_bytes // 100)


def _files_bytes(directory: Path) -> int:
    size_bytes = 0
    with os.scandir(directory) as entries:
        for entry in entries:
            try:
                size_bytes += entry.stat().st_size
            except FileNotFoundError:  # a compaction removed it meanwhile
                continue
    return size_bytes
