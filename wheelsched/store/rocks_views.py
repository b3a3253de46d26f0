"""A view of RocksDB: a checkpoint, which consists of hard links to the table files, and the child process that reads it."""

from __future__ import annotations

import asyncio
import os
import pickle
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Concatenate, Final, NamedTuple

from wheelsched.store.checkpoints import Checkpoint, link_table_files, take_checkpoint
from wheelsched.store.daemon_pool import DaemonThreadPool
from wheelsched.store.scratch import ScratchSpace
from wheelsched.store.views import P, T, ViewFailed, ViewReader

_CHECKPOINT_NAME: Final = "checkpoint"


class _ViewFolder(NamedTuple):
    """A view's scratch folder, and the table files that its checkpoint already has."""

    path: Path
    linked: set[str]


class RocksViews:
    """Opens the views of one database, and closes those that are left when the database closes."""

    def __init__(self, db_path: Path, space: ScratchSpace) -> None:
        self._db_path = db_path
        self._space = space
        self._open: set[RocksView] = set()
        self._prepared: list[_ViewFolder] = []

    async def prepare(self) -> None:
        """Link the table files on a thread, as there may be thousands. The links are dropped unless `open` follows without an await."""
        path = self._space.new_folder()
        try:
            linked = await self._space.run_before_deletions(partial(link_table_files, self._db_path, path / _CHECKPOINT_NAME))
        except BaseException:
            self._space.delete(path)
            raise
        self._prepared.append(_ViewFolder(path, linked))
        asyncio.get_running_loop().call_soon(self._discard_prepared)

    def _discard_prepared(self) -> None:
        while self._prepared:
            self._space.delete(self._prepared.pop().path)

    def open(self, sequence: int) -> RocksView:
        """Return a view of the database as it is now. `sequence` is the number of its last write."""
        try:
            folder = self._prepared.pop() if self._prepared else _ViewFolder(self._space.new_folder(), set())
        except OSError as error:
            raise ViewFailed(f"no folder can be created for a checkpoint: {error}") from error
        try:
            checkpoint = take_checkpoint(self._db_path, folder.path / _CHECKPOINT_NAME, sequence, folder.linked)
            view = RocksView(checkpoint, folder.path, self._space, self._open.discard)
        except OSError as error:
            self._space.delete(folder.path)
            raise ViewFailed(f"no checkpoint can be created in {folder.path}: {error}") from error
        self._open.add(view)
        return view

    def close(self) -> None:
        self._discard_prepared()
        for view in list(self._open):
            view.close()


class RocksView:
    """A `StoreView` of a checkpoint in the folder `scratch`."""

    def __init__(self, checkpoint: Checkpoint, scratch: Path, space: ScratchSpace, on_close: Callable[[RocksView], None]) -> None:
        self._checkpoint = checkpoint
        self.scratch = scratch
        self._space = space
        self._on_close = on_close
        self._thread = DaemonThreadPool(1, "store view")
        self._lock = threading.Lock()  # keeps a process from starting after `close`
        self._process: subprocess.Popen[bytes] | None = None
        self._is_closed = False
        self._file, self._file_path = _new_file(scratch)

    async def call(self, function: Callable[Concatenate[ViewReader, P], T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        request = pickle.dumps((function, args, kwargs))
        is_error, outcome = await asyncio.get_running_loop().run_in_executor(self._thread, self._exchange, request)
        if is_error:
            raise outcome
        result: T = outcome
        return result

    async def read_file(self, offset: int, size: int) -> bytes:
        return await asyncio.get_running_loop().run_in_executor(self._thread, self._read_file, offset, size)

    def close(self) -> None:
        with self._lock:
            was_closed, self._is_closed = self._is_closed, True
        if was_closed:
            return
        self._on_close(self)
        if self._process is not None:
            self._process.kill()
        self._space.delete(self.scratch, after=self._reap)

    def _reap(self) -> None:
        if self._process is not None:
            with suppress(OSError), self._process:  # closes the pipes and waits
                pass
        self._file.close()

    def _exchange(self, request: bytes) -> Any:
        try:
            process = self._started()
            assert process.stdin is not None and process.stdout is not None
            process.stdin.write(request)
            process.stdin.flush()
            return pickle.load(process.stdout)
        except (OSError, EOFError, ValueError, pickle.UnpicklingError) as error:
            raise ViewFailed("the view is closed" if self._is_closed else f"the process that reads the view failed: {error!r}") from error

    def _started(self) -> subprocess.Popen[bytes]:
        with self._lock:
            if self._is_closed:
                raise ViewFailed("the view is closed")
            if self._process is None:
                command = [sys.executable, "-P", "-m", "wheelsched.store.view_process"]
                # The child must find the same modules as this process, wherever those were installed.
                environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
                self._process = subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment, pass_fds=[self._file.fileno()]
                )
                assert self._process.stdin is not None
                pickle.dump((self._checkpoint, self._file_path), self._process.stdin)
            return self._process

    def _read_file(self, offset: int, size: int) -> bytes:
        if self._is_closed:
            raise ViewFailed("the view is closed")
        try:
            self._file.seek(offset)
            return self._file.read(size)
        except (OSError, ValueError) as error:
            raise ViewFailed(f"the view's file cannot be read: {error}") from error


def _new_file(folder: Path) -> tuple[BinaryIO, Path]:
    """Return an open file for the view's sorted files, and the path by which the child process reaches it.

    It is in memory if possible. RocksDB syncs each file that it finishes, and the node's own fsyncs would have to wait behind that.
    """
    if hasattr(os, "memfd_create") and Path("/proc/self/fd").is_dir():
        descriptor = os.memfd_create("sorted file")
        return os.fdopen(descriptor, "rb", buffering=0), Path(f"/proc/self/fd/{descriptor}")
    path = folder / "file.sst"
    return path.open("w+b", buffering=0), path
