"""Move backup files to and from object storage, through a local directory."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Final

from wheelsched.services.blobs.names import is_blob
from wheelsched.store.data_directory import BLOBS_NAME
from wheelsched.store.object_store import ObjectStore

# Created exclusively by the node that writes a backup, so that two nodes cannot write to the same place.
CLAIM: Final = ".claim"
_PIECE_BYTES: Final = 8 * 1024 * 1024


def is_url(path: str) -> bool:
    return "://" in path


async def move_file(objects: ObjectStore, path: Path) -> None:
    with await asyncio.to_thread(path.open, "rb") as file:
        await objects.put(path.name, file)
    await asyncio.to_thread(path.unlink)


def _is_of_backup(name: str) -> bool:
    first, _, rest = name.partition("/")
    return first == BLOBS_NAME and is_blob(rest) if rest else name != CLAIM


async def fetch(objects: ObjectStore, folder: Path, progress: Callable[[int], Callable[[int], None]] = lambda _: lambda _: None) -> None:
    """Download a backup into a directory. File writes block the event loop, so this is only for CLI commands.

    `progress` takes the total number of bytes, and returns a function to call with the size of each piece.
    """
    sizes = {name: await objects.size(name) or 0 async for names in objects.names() for name in names if _is_of_backup(name)}
    advance = progress(sum(sizes.values()))
    for name, size in sizes.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        with (folder / name).open("wb") as file:
            async for piece in objects.pieces(name, size, piece_bytes=_PIECE_BYTES):
                file.write(piece)
                advance(len(piece))
