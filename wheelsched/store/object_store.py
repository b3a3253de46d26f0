"""Object storage on S3, GCS, Azure or a local folder, through obstore. Every failure is raised as `Unavailable`.

We run obstore's blocking calls on our own threads, because its async calls occasionally abort the process at exit. obstore is imported on
first use, since most nodes never need it.
"""

from __future__ import annotations

import asyncio
import io
import os
import shutil
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final, TypeVar

import structlog

from wheelsched.core.errors import Unavailable
from wheelsched.core.platforms import IS_WINDOWS, path_of_file_url, sync_directory
from wheelsched.store.daemon_pool import DaemonThreadPool
from wheelsched.store.object_store_errors import ObjectStoreError, describe, environment_problem

if TYPE_CHECKING:
    from obstore.store import ObjectStore as Backend

T = TypeVar("T")

MEMORY_URL: Final = "memory:///"
# Objects are read in pieces of this size. Each piece is a separate request, so a slow reader holds no connection open.
PIECE_BYTES: Final = 1024 * 1024
# The read-ahead limits in pieces: per reader, and for all readers of a store together, which bounds their memory.
_AHEAD_MAX, _AHEAD_TOTAL_MAX = 3, 24
# S3 allows 10,000 parts in an upload, each of at least 5 MiB.
_PARTS_MAX, _PART_BYTES_MIN = 10_000, 5 * 1024 * 1024
# (retries, seconds) for one request. A caller who waits gets a quick failure. A patient store outlasts a spell of throttling, but stays
# below the five minutes for which a signature may be reused. Until its first success it gives up sooner: the URL may simply be wrong.
_RETRIES_QUICK, _RETRIES_FIRST, _RETRIES_PATIENT = (2, 3), (100, 20), (100, 240)
_LISTED_AT_ONCE: Final = 1_000
_SYNCED_BYTES: Final = 512 * 1024

log = structlog.get_logger()


class TemporaryObjectFile(io.BufferedRandom):
    """A temporary file that is deleted on close, unless it has been renamed.

    It is synced as it grows. Otherwise the kernel would write back hundreds of MiB at once, delaying an fsync of the Raft log by 400 ms.
    """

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
        try:
            super().close()  # Windows cannot delete an open file.
        finally:
            with suppress(OSError):
                self.path.unlink()


class ObjectStore:
    """A client for the objects under one URL, in a cloud bucket or a local folder. Objects have slash-separated names.

    `setting` is the name of the setting that holds the URL, for error messages.
    If `is_patient` is true, a failing request is retried for minutes, which suits long work that would be costly to start again. Pass False
    if a client is waiting for the result.
    """

    def __init__(self, url: str, setting: str, *, is_patient: bool = True) -> None:
        self._url = url
        self._setting = setting
        self._folder = path_of_file_url(url) if url.startswith("file:") else None
        self._backend: Backend | None = None
        self._retries = _RETRIES_FIRST if is_patient else _RETRIES_QUICK
        self._backend_retries = self._retries
        self._ahead_count = 0
        self._is_failing = False
        # A large upload takes seconds and about 20 MiB, so those get their own small pool and never delay other requests.
        self._large = DaemonThreadPool(2, "objects-large")
        self._small = DaemonThreadPool(8, "objects")
        if problem := environment_problem(url, os.environ):
            self._note_failure(problem)  # at start-up, not only at the first use

    @classmethod
    def of_folder(cls, folder: Path, setting: str) -> ObjectStore:
        return cls(folder.absolute().as_uri(), setting)

    async def new_file(self, name: str, scratch: Path | None) -> IO[bytes]:
        """Return an empty file to fill and pass to `put`. Write and close it on a thread, because both block.

        For a local folder, the file is created beside `name` so that `put` can rename it; a crash may leave it behind. For a bucket, it is
        created in the directory `scratch`, or in memory if that is None.
        """

        def new_file(_backend: Backend) -> IO[bytes]:
            if self._folder is not None:
                return TemporaryObjectFile(self._folder / name)
            if scratch is None:
                return io.BytesIO()
            file = TemporaryObjectFile(scratch / "upload")
            file.path.unlink()  # a crash leaves nothing behind
            return file

        return await self._call(new_file)

    async def put(self, name: str, file: IO[bytes]) -> None:
        """Store the whole file as an object, atomically. The object is durable when this returns."""

        size = file.seek(0, os.SEEK_END)

        def put(backend: Backend) -> None:
            file.seek(0)
            if self._folder is None:
                backend.put(name, file, chunk_size=max(_PART_BYTES_MIN, -(-size // _PARTS_MAX)), max_concurrency=2)
            else:
                _write_durably(self._folder, Path(name), file)

        await self._call(put, is_large=size > PIECE_BYTES)

    async def claim(self, name: str, owner: bytes) -> bool:
        """Reserve `name` by creating an object whose content is `owner`, unless it exists. Return False if another owner has it."""

        def claim(backend: Backend) -> bool:
            from obstore.exceptions import AlreadyExistsError

            try:
                backend.put(name, owner, mode="create")
            except AlreadyExistsError:
                pass  # perhaps by an earlier try of this request, whose response was lost
            except Exception as error:
                if not isinstance(error, NotImplementedError) and "501 Not Implemented" not in str(error):
                    raise
                backend.put(name, owner)  # this server has no conditional writes, so a close race goes unnoticed
                return True
            else:
                return True
            try:
                return backend.get(name).bytes().to_bytes() == owner
            except FileNotFoundError:  # the other write is still in progress
                return False

        return await self._call(claim)

    async def get(self, name: str) -> bytes | None:
        """Return a whole object, or None if it does not exist."""

        def get(backend: Backend) -> bytes | None:
            try:
                return backend.get(name).bytes().to_bytes()
            except FileNotFoundError:
                return None

        return await self._call(get)

    async def size(self, name: str) -> int | None:
        """Return an object's size in bytes, or None if it does not exist."""

        def size(backend: Backend) -> int | None:
            try:
                return backend.head(name)["size"]
            except FileNotFoundError:
                if self._folder is None:
                    # The response to HEAD is the same for a missing bucket. A listing fails in that case.
                    next(backend.list(name, chunk_size=1), None)
                return None

        return await self._call(size)

    async def pieces(self, name: str, size: int, *, piece_bytes: int = PIECE_BYTES) -> AsyncIterator[bytes]:
        """Yield the content of an object of `size` bytes in pieces. From a bucket, read a few ahead so that round trips overlap."""

        def piece(start: int, backend: Backend) -> bytes:
            return backend.get_range(name, start=start, end=min(start + piece_bytes, size)).to_bytes()

        starts = deque(range(0, size, piece_bytes))
        ahead: deque[asyncio.Task[bytes]] = deque()
        ahead_max = 0 if self._folder is not None or self._url == MEMORY_URL else _AHEAD_MAX

        def request_next() -> asyncio.Task[bytes]:
            task = asyncio.create_task(self._call(partial(piece, starts.popleft())), name="object piece")
            task.add_done_callback(lambda done: done.cancelled() or done.exception())  # the reader may have left
            return task

        try:
            while starts or ahead:
                self._ahead_count -= bool(ahead)
                current = ahead.popleft() if ahead else request_next()
                while starts and len(ahead) < ahead_max and self._ahead_count < _AHEAD_TOTAL_MAX:
                    ahead.append(request_next())
                    self._ahead_count += 1
                yield await current
        finally:
            self._ahead_count -= len(ahead)
            for task in ahead:
                task.cancel()

    async def folders(self) -> list[str]:
        """Return the names of the top-level folders, sorted."""
        if self._backend is None and await self.was_never_written():
            return []
        return await self._call(lambda backend: sorted(backend.list_with_delimiter()["common_prefixes"]))

    async def was_never_written(self) -> bool:
        """Return whether a store that has not been used yet is known to be empty. Unlike other calls, this does not create a folder."""
        if self._folder is None:
            return self._url == MEMORY_URL
        return not await asyncio.to_thread(os.path.exists, self._folder)

    async def names(self, folder: str = "", *, after: str | None = None) -> AsyncIterator[list[str]]:
        """Yield the names of all objects below a folder, unordered, in lists of up to 1,000. `after` skips those up to it."""
        pages = await self._call(lambda backend: backend.list(folder, offset=after, chunk_size=_LISTED_AT_ONCE))
        while names := await self._call(lambda _: [found["path"] for found in next(pages, ())]):
            # Consoles create a "folder" as an empty object named `prefix/`, which is listed under the folder's own name.
            if names := [name for name in names if name != folder.rstrip("/")]:
                yield names

    async def delete(self, names: Sequence[str]) -> None:
        """Delete objects, of which some may be gone already."""

        def delete(backend: Backend) -> None:
            try:
                backend.delete(names)
            except FileNotFoundError:  # obstore stops at the first one, and only S3 does not report them
                for name in names:
                    with suppress(FileNotFoundError):
                        backend.delete(name)

        if names:
            await self._call(delete)

    async def _call(self, call: Callable[[Backend], T], *, is_large: bool = False) -> T:
        if self._url == MEMORY_URL:
            return call(self._open())
        threads = self._large if is_large else self._small
        try:
            result = await asyncio.get_running_loop().run_in_executor(threads, self._call_on_thread, call)
        except (ObjectStoreError, RuntimeError) as error:  # RuntimeError: no thread could be started
            self._note_failure(str(error))
            # The message omits the cause, because tenants must not learn bucket names or paths.
            raise Unavailable(
                f"the object store in {self._setting} is unreachable; see the node's log for the reason", retry_after_s=1
            ) from error
        self._is_failing = False
        if self._retries == _RETRIES_FIRST:
            self._retries = _RETRIES_PATIENT
        return result

    def _call_on_thread(self, call: Callable[[Backend], T]) -> T:
        try:
            return call(self._open())
        except BaseException as error:  # a panic in obstore is not an `Exception`, and nothing cancels or interrupts this thread
            raise ObjectStoreError(describe(error, self._url, os.environ)) from None

    def _note_failure(self, reason: str) -> None:
        if not self._is_failing:
            log.warning("object_store_failed", setting=self._setting, error=reason)
        self._is_failing = True

    def _open(self) -> Backend:
        retries = self._retries
        if self._backend is None or (self._backend_retries != retries and self._folder is None):
            self._backend, self._backend_retries = _backend_of(self._url, self._folder, *retries), retries
        elif self._folder is not None and not self._folder.is_dir():
            raise NotADirectoryError(f"{self._folder} is gone")  # a lost mount must not look like an empty folder
        return self._backend


def _backend_of(url: str, folder: Path | None, retry_count: int, retry_s: int) -> Backend:
    from obstore import store

    if folder is not None:
        if not folder.is_dir():
            folder.mkdir(parents=True, exist_ok=True)
            sync_directory(folder.parent)
        return store.LocalStore(folder, automatic_cleanup=True)
    if problem := environment_problem(url, os.environ):
        raise ObjectStoreError(problem)
    return store.from_url(url, retry_config={"max_retries": retry_count, "retry_timeout": timedelta(seconds=retry_s)})


def _write_durably(folder: Path, name: Path, file: IO[bytes]) -> None:
    """Write a file into a local folder atomically and fsync it, which obstore would not do."""
    with file if isinstance(file, TemporaryObjectFile) else TemporaryObjectFile(folder / name) as part:
        if part is not file:
            shutil.copyfileobj(file, part, _SYNCED_BYTES)
        part.sync()
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        if IS_WINDOWS:  # It cannot rename an open file.
            part.raw.close()
        part.path.replace(folder / name)
    for parent in name.parents:
        sync_directory(folder / parent)
