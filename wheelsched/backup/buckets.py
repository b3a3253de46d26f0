"""A backup in object storage: the same files, by way of a folder."""

from __future__ import annotations

import asyncio
from pathlib import Path

from wheelsched.store.objects import ObjectStore


def is_url(path: str) -> bool:
    return "://" in path


async def move_file(objects: ObjectStore, path: Path) -> None:
    with await asyncio.to_thread(path.open, "rb") as file:
        await objects.put(path.name, file)
    await asyncio.to_thread(path.unlink)


async def fetch(objects: ObjectStore, folder: Path) -> None:
    """Copy a backup into a folder. For commands: it blocks."""
    async for names in objects.names():
        for name in names:
            if "/" not in name:
                with (folder / name).open("wb") as file:
                    async for piece in objects.pieces(name, await objects.size(name) or 0):
                        file.write(piece)
