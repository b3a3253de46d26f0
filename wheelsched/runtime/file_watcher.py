"""Reloads files while a node runs, so that new tokens and certificates need no restart.

A file may be unusable for a while, for example if only one file of a key pair has been replaced, or if a mount is missing. That must not
lock clients out, so the last valid content stays in use and the problem is logged as an error.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, Generic, TypeVar

import structlog

POLL_INTERVAL_S: Final = 10.0

T = TypeVar("T")

log = structlog.get_logger(__name__)


class WatchedFile(Generic[T]):
    """A value that is loaded from one or more files, and reloaded when they change.

    `value` is the result of the last successful load. Read it on each use instead of keeping a copy.
    """

    def __init__(self, paths: Sequence[str], make: Callable[[], T], on_reload: Callable[[T], None] | None = None) -> None:
        self.paths = paths
        self._on_reload = on_reload
        self._make = make
        self._seen = self._contents()
        self._is_unusable = False
        self.value = make()

    def poll(self) -> Callable[[], None] | None:
        """Reload the files if they have changed. This blocks, so run it on a thread.

        Return a function for the event loop to call, which installs the new value or logs the error. Return None if nothing changed.
        """
        # Read the contents before `make` reads them again, so that the next poll notices a change in between.
        contents = self._contents()
        is_unchanged = contents == self._seen
        if is_unchanged and not self._is_unusable:  # a rejected certificate may only have been not yet valid
            return None
        self._seen = contents
        try:
            value = self._make()
        except (OSError, ValueError) as error:
            self._is_unusable, reason = True, str(error)
            if is_unchanged:
                return None
            return lambda: log.error(
                "file_unusable", files=self.paths, error=reason, remedy="fix the file; its previous content is still in use"
            )
        self._is_unusable = False
        return lambda: self._use(value)

    def _use(self, value: T) -> None:
        self.value = value
        if self._on_reload is not None:
            self._on_reload(value)
        log.info("file_reloaded", files=self.paths)

    def _contents(self) -> list[bytes | None]:
        return [_content(path) for path in self.paths]


class FileWatcher:
    """Polls all the files that a node watches."""

    def __init__(self) -> None:
        self._watched: list[WatchedFile[Any]] = []
        self._reload_requested = asyncio.Event()

    def follow(self, paths: Sequence[str], make: Callable[[], T], *, on_reload: Callable[[T], None] | None = None) -> WatchedFile[T]:
        """Watch `paths`, and load a value from them with `make`, now and after each change.

        An `OSError` or `ValueError` from `make` propagates from the first load. On later loads it is only logged. Later loads run on a
        thread, and `on_reload` is then called with the new value on the event loop.
        """
        watched = WatchedFile(paths, make, on_reload)
        self._watched.append(watched)
        return watched

    def reload_soon(self) -> None:
        """Make `run` check the files now, without waiting for the rest of the polling interval."""
        self._reload_requested.set()

    async def run(self) -> None:
        """Check the files every `POLL_INTERVAL_S` seconds until cancelled."""
        while True:
            try:
                async with asyncio.timeout(POLL_INTERVAL_S):
                    await self._reload_requested.wait()
            except TimeoutError:
                pass
            self._reload_requested.clear()
            await self.reload()

    async def reload(self) -> None:
        """Reload every watched file that has changed."""
        for watched in tuple(self._watched):
            if act := await asyncio.to_thread(watched.poll):
                act()


def _content(path: str) -> bytes | None:
    try:
        return Path(path).read_bytes()
    except OSError:
        return None
