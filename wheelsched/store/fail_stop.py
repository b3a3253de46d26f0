"""Stops the process at the first disk error, and defines the hooks through which tests inject such errors.

A failed operation is never retried. After a failed fsync the kernel marks the pages clean, so the next fsync succeeds without the data
(PostgreSQL "fsyncgate" 2018; Rebello et al., USENIX ATC 2020). Only a restart reads what is really on the disk.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn, Protocol

import structlog

from wheelsched.store.damage import is_corruption, record_damage
from wheelsched.store.errors import StoreFailed

log = structlog.get_logger()
EXIT_STORAGE_FAILED = 70  # EX_SOFTWARE of sysexits.h
# Unlike a failed fsync, a stall may pass by itself, so it gets an exit code that a service manager restarts.
EXIT_STALLED = 1


class FaultHooks(Protocol):
    """Fault-injection hooks for tests. The store calls them before each write or sync, and they may raise to make it fail."""

    def on_write(self) -> None: ...

    def on_sync(self) -> None: ...


class NoFaultHooks:
    """The hooks that are used outside tests. They do nothing."""

    def on_write(self) -> None:
        pass

    def on_sync(self) -> None:
        pass


def exit_now(message: str, code: int = EXIT_STORAGE_FAILED) -> NoReturn:
    """Print `message` to stderr and exit at once, from any thread. Cleanup is skipped, since it could write data or send responses."""
    print(message, file=sys.stderr, flush=True)
    os._exit(code)


def exit_stalled(waited_s: int) -> NoReturn:
    """Report that an fsync hangs, and exit at once."""
    exit_now(
        f"wheelsched: an fsync has not finished after {waited_s} s; the node is stopping, and no acknowledged data was lost", EXIT_STALLED
    )


class DiskErrorHandler:
    """Stops a store at its first disk error: records the error, and calls `fatal`, which normally exits the process.

    Every later call to `check` raises `StoreFailed`. If the error shows that the database at `db_path` is damaged, that is recorded there.
    """

    def __init__(self, fatal: Callable[[str], NoReturn], db_path: Path | None = None) -> None:
        self._db_path = db_path
        self.fatal = fatal
        self._lock = threading.Lock()
        self.message = ""  # describes the first failure; empty until there is one

    def check(self) -> None:
        """Raise `StoreFailed` if there was a failure."""
        if self.message:
            raise StoreFailed(self.message)

    def fail(self, what: str, error: BaseException) -> StoreFailed:
        """Record a failure and, if it is the first, call `fatal`. Return the exception for the caller to raise.

        In production `fatal` exits the process; only the replacements used in tests return.
        """
        with self._lock:
            first = not self.message
            if first and self._db_path is not None and is_corruption(error):
                self.message = f"wheelsched: {record_damage(self._db_path, f'{what}: {error}')}"
            elif first:
                self.message = f"wheelsched: {what}: {error}; the node is stopping because the state of the disk is unknown"
        if first:
            log.error("store_failed", what=what, error=str(error))
            self.fatal(self.message)
        return StoreFailed(self.message)
