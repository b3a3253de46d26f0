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
from typing import Any, Concatenate

import rocksdict

from wheelsched.store.daemon_pool import DaemonThreadPool
from wheelsched.store.scratch import ScratchSpace
from wheelsched.store.view_process import CHECKPOINT_NAME, FILE_NAME
from wheelsched.store.views import P, T, ViewFailed, ViewReader


class RocksView:
    """A `StoreView` of the database `db` as it is now.

    A checkpoint flushes the memtables while it holds the GIL, so they should be nearly empty (`RocksStore.prepare_view`).
    """

    def __init__(self, db: Any, space: ScratchSpace, on_close: Callable[[RocksView], None]) -> None:
        self._space = space
        self._on_close = on_close
        self._thread = DaemonThreadPool(1, "store view")
        self._lock = threading.Lock()  # keeps a process from starting after `close`
        self._process: subprocess.Popen[bytes] | None = None
        self._is_closed = False
        try:
            self.scratch = space.new_folder()
        except OSError as error:
            raise ViewFailed(f"no folder can be created for a checkpoint: {error}") from error
        try:
            rocksdict.Checkpoint(db).create_checkpoint(str(self.scratch / CHECKPOINT_NAME))
        except Exception as error:
            space.delete(self.scratch)
            raise ViewFailed(f"no checkpoint can be created in {self.scratch}: {error}") from error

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
                command = [sys.executable, "-P", "-m", "wheelsched.store.view_process", str(self.scratch)]
                # The child must find the same modules as this process, wherever those were installed.
                environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
                self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment)
            return self._process

    def _read_file(self, offset: int, size: int) -> bytes:
        if self._is_closed:
            raise ViewFailed("the view is closed")
        try:
            with (self.scratch / FILE_NAME).open("rb") as file:
                file.seek(offset)
                return file.read(size)
        except OSError as error:
            raise ViewFailed(f"the view's file cannot be read: {error}") from error
