"""Stores whose disk behaviour a test can control, and copies of open stores."""

from __future__ import annotations

import asyncio
import shutil
import time
from contextlib import suppress
from pathlib import Path

from wheelsched.store.memory import MemoryStore


class GatedStore(MemoryStore):
    """A store whose syncs block while `gate` is cleared."""

    def __init__(self) -> None:
        super().__init__()
        self.gate = asyncio.Event()
        self.gate.set()

    async def sync(self) -> None:
        await self.gate.wait()
        await super().sync()


def copy_as_if_crashed(source: Path, target: Path) -> Path:
    """Copy the directory of an open store as `kill -9` would leave it.

    RocksDB writes and deletes files in the background, so the copy is repeated until no file has changed during it.
    """

    def sizes() -> dict[Path, int]:
        return {path: path.stat().st_size for path in source.rglob("*")}

    for _ in range(100):
        with suppress(FileNotFoundError, shutil.Error):
            before = sizes()
            shutil.copytree(source, target)
            if sizes() == before:
                return target
        shutil.rmtree(target, ignore_errors=True)
        time.sleep(0.05)
    raise AssertionError(f"{source} keeps changing")
