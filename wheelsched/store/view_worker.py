"""The node's side of a child process that reads one view after another. `view_process.py` is the child's side."""

from __future__ import annotations

import asyncio
import os
import pickle
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO

from wheelsched import __version__
from wheelsched.store.checkpoints import Checkpoint
from wheelsched.store.daemon_pool import DaemonThreadPool
from wheelsched.store.views import ViewFailed


class ViewWorker:
    """A child process, which starts with the first call, and the file to which it writes sorted rows.

    `folder` holds that file on a system that cannot keep it in memory.
    """

    def __init__(self, folder: Path) -> None:
        self._thread = DaemonThreadPool(1, "store view")
        self._lock = threading.Lock()  # keeps a process from starting after `kill`
        self._process: subprocess.Popen[bytes] | None = None
        self._is_killed = False
        self._pending: set[Future[Any]] = set()  # the current view's calls and reads that have not succeeded
        self.folder = folder
        self._file, self._file_path = _new_file(self.folder)

    @property
    def is_alive(self) -> bool:
        return self._process is not None and self._process.poll() is None

    async def call(self, checkpoint: Checkpoint, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Return `function(reader, *args, **kwargs)`. All calls until `release` must pass the same checkpoint."""
        return await self._run(self._call, pickle.dumps((checkpoint, function, args, kwargs)))

    async def read_file(self, offset: int, size: int) -> bytes:
        data: bytes = await self._run(self._read_file, offset, size)
        return data

    def release(self) -> bool:
        """Make the process close its checkpoint, and return True. Return False if it is busy or has had an error, and must be killed."""
        if self._pending or not self.is_alive:
            return False
        self._thread.submit(self._call, pickle.dumps(None))
        return True

    def kill(self) -> None:
        with self._lock:
            self._is_killed = True
        if self._process is not None:
            self._process.kill()

    def reap(self) -> None:
        """Wait for the killed process, and free the file."""
        if self._process is not None:
            with suppress(OSError), self._process:  # closes the pipes and waits
                pass
        self._file.close()

    async def _run(self, function: Callable[..., Any], *args: Any) -> Any:
        self._pending.add(future := self._thread.submit(function, *args))
        result = await asyncio.wrap_future(future)
        self._pending.remove(future)
        return result

    def _call(self, request: bytes) -> Any:
        try:
            process = self._started()
            assert process.stdin is not None and process.stdout is not None
            process.stdin.write(request)
            process.stdin.flush()
            is_error, outcome = pickle.load(process.stdout)
        except (OSError, EOFError, ValueError, pickle.UnpicklingError) as error:
            raise ViewFailed("the view is closed" if self._is_killed else f"the process that reads the view failed: {error!r}") from error
        if is_error:
            raise outcome
        return outcome

    def _started(self) -> subprocess.Popen[bytes]:
        with self._lock:
            if self._is_killed:
                raise ViewFailed("the view is closed")
            if self._process is None:
                command = [sys.executable, "-P", "-m", "wheelsched.store.view_process", str(self._file_path), __version__]
                # The child must find the same modules as this process, wherever those were installed.
                environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
                self._process = subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment, pass_fds=[self._file.fileno()]
                )
            return self._process

    def _read_file(self, offset: int, size: int) -> bytes:
        if self._is_killed:
            raise ViewFailed("the view is closed")
        try:
            self._file.seek(offset)
            return self._file.read(size)
        except (OSError, ValueError) as error:
            raise ViewFailed(f"the view's file cannot be read: {error}") from error


def _new_file(folder: Path) -> tuple[BinaryIO, Path]:
    """Return an open file for the sorted files, and the path by which the child process reaches it.

    It is in memory if possible. RocksDB syncs each file that it finishes, and the node's own fsyncs would have to wait behind that.
    """
    if hasattr(os, "memfd_create") and Path("/proc/self/fd").is_dir():
        descriptor = os.memfd_create("sorted file")
        return os.fdopen(descriptor, "rb", buffering=0), Path(f"/proc/self/fd/{descriptor}")
    path = folder / "file.sst"
    return path.open("w+b", buffering=0), path
