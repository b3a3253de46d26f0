"""Files that a running node follows, so that new tokens and certificates need no restart.

A file may be unusable for a while: half of a pair was replaced, a mount is gone. That must not take a node's callers away, so the last
content that could be used stays in force, and an error in the log says what is wrong.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, Generic, TypeVar

import structlog

LOOK_S: Final = 10.0

T = TypeVar("T")

log = structlog.get_logger(__name__)


class WatchedFile(Generic[T]):
    """`value`: what was last made of the files without a fault. Read it anew for each use."""

    def __init__(self, paths: Sequence[str], make: Callable[[], T]) -> None:
        self.paths = paths
        self._make = make
        self._seen = self._contents()
        self.value = make()

    def look(self) -> Callable[[], None] | None:
        """Read the files; what there is to do about it on the loop. May block."""
        # Before `make`, which reads them again: what changes in between is seen next time.
        contents = self._contents()
        if contents == self._seen:
            return None
        self._seen = contents
        try:
            value = self._make()
        except (OSError, ValueError) as error:
            told = str(error)
            return lambda: log.error(
                "file_unusable", files=self.paths, error=told, remedy="fix the file; its previous content is still in use"
            )
        return lambda: self._use(value)

    def _use(self, value: T) -> None:
        self.value = value
        log.info("file_reloaded", files=self.paths)

    def _contents(self) -> list[bytes | None]:
        return [_content(path) for path in self.paths]


class FileWatcher:
    """All that one node follows."""

    def __init__(self) -> None:
        self._followed: list[WatchedFile[Any]] = []
        self._wanted = asyncio.Event()

    def follow(self, paths: Sequence[str], make: Callable[[], T]) -> WatchedFile[T]:
        """What `make` reads from the files, now and after each change. Raises what `make` does, OSError or ValueError, the first time."""
        followed = WatchedFile(paths, make)
        self._followed.append(followed)
        return followed

    def look_soon(self) -> None:
        """Do not wait for the next look."""
        self._wanted.set()

    async def run(self) -> None:
        """Look every 10 s, until cancelled."""
        while True:
            try:
                async with asyncio.timeout(LOOK_S):
                    await self._wanted.wait()
            except TimeoutError:
                pass
            self._wanted.clear()
            await self.look()

    async def look(self) -> None:
        """Take up what changed."""
        for followed in tuple(self._followed):
            if act := await asyncio.to_thread(followed.look):
                act()


def _content(path: str) -> bytes | None:
    try:
        return Path(path).read_bytes()
    except OSError:
        return None
