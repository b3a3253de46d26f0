"""The locks that show whether a worker or a node runs on a data directory. They work across containers that share it."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

from wheelsched.core.data_dirs import LOCK_FILE, WORKERS_FILE

# The pid of this process, by the real path of each directory that it works on. A fork inherits the entries, but not the locks.
worker_pid_by_dir: Final[dict[str, int]] = {}


def is_worker(data_dir: str) -> bool:
    """Return whether this process is a worker of `data_dir`."""
    return worker_pid_by_dir.get(os.path.realpath(data_dir)) == os.getpid()


def has_worker(data_dir: str) -> bool:
    """Return whether a Python worker runs on `data_dir`."""
    if is_worker(data_dir):  # `lockf` does not show a process its own lock, and closing the file would release that.
        return True
    with suppress(OSError), open(os.path.join(data_dir, WORKERS_FILE), "r+b") as file:
        try:
            os.lockf(file.fileno(), os.F_TEST, 0)
        except (PermissionError, BlockingIOError):
            return True
    return False


def has_node(data_dir: str) -> bool:
    """Return whether a node holds the directory's lock. It may be starting or stopping. Raise `OSError` if there is no such lock."""
    import fcntl  # Windows lacks it.

    with open(os.path.join(data_dir, LOCK_FILE), "rb") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        fcntl.flock(lock, fcntl.LOCK_UN)  # Closing is not enough if another thread has just forked.
        return False
