"""Object storage: a bucket of S3, GCS or Azure, or a folder, by obstore. Whatever goes wrong with it is `Unavailable`.

obstore's blocking calls run on threads of our own, for its `async` ones now and then abort the process as it exits. It is imported on
first use: most nodes never need it.
"""

from __future__ import annotations

import asyncio
import io
import os
import shutil
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final, TypeVar
from urllib.parse import unquote, urlsplit

import structlog

from wheelsched.core.errors import Unavailable

if TYPE_CHECKING:
    from obstore.store import ObjectStore as Backend

T = TypeVar("T")

MEMORY_URL: Final = "memory:///"
# What a reader holds of an object at a time. Each piece is a request of its own, so a slow reader keeps nothing open.
PIECE_BYTES: Final = 1024 * 1024
_LISTED_AT_ONCE: Final = 1_000
_SYNCED_BYTES: Final = 512 * 1024

log = structlog.get_logger()


class PartFile(io.BufferedRandom):
    """A file that is gone when it is closed, unless it was moved. It is synced as it grows: the kernel would write hundreds of MiB back at
    once, and an fsync of the node's log waited 400 ms behind that."""

    def __init__(self, path: Path) -> None:
        self.path = path.with_name(f"{path.name}.{os.urandom(4).hex()}.part")
        path.parent.mkdir(parents=True, exist_ok=True)
        super().__init__(io.FileIO(self.path, "x+"))

    def write(self, piece: Any) -> int:
        size = super().write(piece)
        if self.tell() % _SYNCED_BYTES < size:
            self.sync()
        return size

    def sync(self) -> None:
        self.flush()
        os.fsync(self.fileno())

    def close(self) -> None:
        with suppress(OSError):
            self.path.unlink()
        super().close()


class ObjectStore:
    """The objects under one URL, by names with slashes. `setting`: what errors call it."""

    def __init__(self, url: str, setting: str) -> None:
        self._url = url
        self._setting = setting
        self._folder = Path(unquote(urlsplit(url).path)) if url.startswith("file:") else None
        self._backend: Backend | None = None
        self._is_failing = False
        # A large upload takes seconds and some 20 MiB: there are few at once, and nothing else waits for them.
        self._large = ThreadPoolExecutor(2, "objects-large")
        self._small = ThreadPoolExecutor(8, "objects")

    async def new_file(self, name: str, scratch: Path | None) -> IO[bytes]:
        """An empty file for `put`, to be written and closed on a thread. In a folder it lies beside `name`, where a crash may leave it, and
        is moved, not copied; for a bucket it is in `scratch` (None: in memory)."""

        def new_file(_backend: Backend) -> IO[bytes]:
            if self._folder is not None:
                return PartFile(self._folder / name)
            if scratch is None:
                return io.BytesIO()
            file = PartFile(scratch / "upload")
            file.path.unlink()  # a crash leaves nothing behind
            return file

        return await self._call(new_file)

    async def put(self, name: str, file: IO[bytes]) -> None:
        """Store all of a file. The object is there whole or not at all, and durable when this returns."""

        def put(backend: Backend) -> None:
            file.seek(0)
            if self._folder is None:
                backend.put(name, file, max_concurrency=2)
            else:
                _write_durably(self._folder, Path(name), file)

        await self._call(put, is_large=file.seek(0, os.SEEK_END) > PIECE_BYTES)

    async def size(self, name: str) -> int | None:
        """In bytes; None where there is no such object."""

        def size(backend: Backend) -> int | None:
            try:
                return backend.head(name)["size"]
            except FileNotFoundError:
                return None

        return await self._call(size)

    async def pieces(self, name: str, size: int) -> AsyncIterator[bytes]:
        """The content of an object of this size."""

        def piece(start: int, backend: Backend) -> bytes:
            return backend.get_range(name, start=start, end=min(start + PIECE_BYTES, size)).to_bytes()

        for start in range(0, size, PIECE_BYTES):
            yield await self._call(partial(piece, start))

    async def folders(self) -> list[str]:
        """The first parts of all names."""
        if self._backend is None and await self._was_never_written():
            return []
        return await self._call(lambda backend: sorted(backend.list_with_delimiter()["common_prefixes"]))

    async def _was_never_written(self) -> bool:
        if self._folder is None:
            return self._url == MEMORY_URL
        return not await asyncio.to_thread(os.path.exists, self._folder)

    async def names(self, folder: str = "") -> AsyncIterator[list[str]]:
        """Of all objects below a folder, up to 1,000 at a time and in no order."""
        pages = await self._call(lambda backend: backend.list(folder, chunk_size=_LISTED_AT_ONCE))
        while names := await self._call(lambda _: [found["path"] for found in next(pages, ())]):
            yield names

    async def delete(self, names: Sequence[str]) -> None:
        if names:
            await self._call(lambda backend: backend.delete(names))

    async def _call(self, call: Callable[[Backend], T], *, is_large: bool = False) -> T:
        if self._url == MEMORY_URL:
            return call(self._open())
        threads = self._large if is_large else self._small
        try:
            result = await asyncio.get_running_loop().run_in_executor(threads, lambda: call(self._open()))
        except Exception as error:  # obstore raises its own, OSError and ValueError
            if not self._is_failing:
                log.warning("object_store_failed", setting=self._setting, error=str(error).partition("\n")[0])
            self._is_failing = True
            # Buckets and paths are not for tenants to know.
            raise Unavailable(f"the store of {self._setting} is out of reach; the node's log says why", retry_after_s=1) from error
        self._is_failing = False
        return result

    def _open(self) -> Backend:
        if self._backend is None:
            self._backend = _backend_of(self._url, self._folder)
        elif self._folder is not None and not self._folder.is_dir():
            raise NotADirectoryError(f"{self._folder} is gone")  # a lost mount must not pass for an empty folder
        return self._backend


def _backend_of(url: str, folder: Path | None) -> Backend:
    from obstore import store

    if folder is not None:
        if not folder.is_dir():
            folder.mkdir(parents=True, exist_ok=True)
            _sync_folder(folder.parent)
        return store.LocalStore(folder, automatic_cleanup=True)
    # By default it tries for three minutes. Here somebody waits for an answer, or comes again anyway.
    return store.from_url(url, retry_config={"max_retries": 2, "retry_timeout": timedelta(seconds=3)})


def _write_durably(folder: Path, name: Path, file: IO[bytes]) -> None:
    """obstore syncs nothing in a folder."""
    with file if isinstance(file, PartFile) else PartFile(folder / name) as part:
        if part is not file:
            shutil.copyfileobj(file, part, _SYNCED_BYTES)
        part.sync()
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        part.path.replace(folder / name)
    for parent in name.parents:
        _sync_folder(folder / parent)


def _sync_folder(folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
