"""Temporary folders in `db/scratch`, which are deleted on a thread, and at the latest by the next start.

RocksDB, and every earlier release, leaves folders alone whose names it does not know.
"""

from __future__ import annotations

import asyncio
import secrets
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar

T = TypeVar("T")

SCRATCH_NAME: Final = "scratch"


class ScratchSpace:
    """The temporary folders of one open database."""

    def __init__(self, db_path: Path) -> None:
        self._path = (db_path / SCRATCH_NAME).absolute()
        self._cleaner = ThreadPoolExecutor(1, "store cleanup")
        for leftover in self._path.glob("*"):
            self.delete(leftover)

    def new_folder(self) -> Path:
        folder = self._path / secrets.token_hex(8)
        folder.mkdir(parents=True)
        return folder

    async def run_before_deletions(self, function: Callable[[], T]) -> T:
        """Run a blocking function on the cleanup thread. Even if this is cancelled, a later `delete` finds all files that it created."""
        return await asyncio.get_running_loop().run_in_executor(self._cleaner, function)

    def delete(self, folder: Path, *, after: Callable[[], object] = lambda: None) -> None:
        """Delete a folder in the background, once the blocking function `after` has returned."""

        def delete() -> None:
            after()
            shutil.rmtree(folder, ignore_errors=True)

        with suppress(RuntimeError):  # the store is closed
            self._cleaner.submit(delete)

    def close(self) -> None:
        """Wait for the pending deletions."""
        self._cleaner.shutdown()
        with suppress(OSError):
            self._path.rmdir()
