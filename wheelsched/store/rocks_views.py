"""A view of RocksDB: a checkpoint, which consists of hard links to the table files, and a child process that reads it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Concatenate, Final, NamedTuple

from wheelsched.store.checkpoints import Checkpoint, link_table_files, take_checkpoint
from wheelsched.store.scratch import ScratchSpace
from wheelsched.store.view_worker import ViewWorker
from wheelsched.store.views import P, T, ViewFailed, ViewReader

_CHECKPOINT_NAME: Final = "checkpoint"
# Starting a process costs as much CPU time as copying 10,000 jobs, so it waits this long for the next group's view.
WORKER_IDLE_S: Final = 5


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
        self._idle: list[tuple[float, ViewWorker]] = []  # with the time at which each became idle, oldest first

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
            view = RocksView(checkpoint, folder.path, self._take_worker(), self._on_closed)
        except OSError as error:
            self._space.delete(folder.path)
            raise ViewFailed(f"no checkpoint can be created in {folder.path}: {error}") from error
        self._open.add(view)
        return view

    def _take_worker(self) -> ViewWorker:
        while self._idle:
            if (worker := self._idle.pop()[1]).is_alive:
                return worker
            self._stop(worker)
        return ViewWorker(self._space.new_folder())

    def _on_closed(self, view: RocksView, worker: ViewWorker) -> None:
        self._open.discard(view)
        if worker.release():
            self._idle.append((time.monotonic(), worker))
        else:
            self._stop(worker)
        self._space.delete(view.scratch)

    def _stop(self, worker: ViewWorker) -> None:
        worker.kill()
        self._space.delete(worker.folder, after=worker.reap)

    def stop_idle_workers(self) -> None:
        """Stop the processes that have had no view for `WORKER_IDLE_S`. Call this regularly."""
        while self._idle and time.monotonic() - self._idle[0][0] >= WORKER_IDLE_S:
            self._stop(self._idle.pop(0)[1])

    def close(self) -> None:
        self._discard_prepared()
        for view in list(self._open):
            view.close()
        while self._idle:
            self._stop(self._idle.pop()[1])


class RocksView:
    """A `StoreView` of a checkpoint in the folder `scratch`. It has `worker` to itself until it is closed."""

    def __init__(
        self, checkpoint: Checkpoint, scratch: Path, worker: ViewWorker, on_close: Callable[[RocksView, ViewWorker], None]
    ) -> None:
        self._checkpoint = checkpoint
        self.scratch = scratch
        self._worker: ViewWorker | None = worker
        self._on_close = on_close

    async def call(self, function: Callable[Concatenate[ViewReader, P], T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        result: T = await self._own_worker().call(self._checkpoint, function, args, kwargs)
        return result

    async def read_file(self, offset: int, size: int) -> bytes:
        return await self._own_worker().read_file(offset, size)

    def close(self) -> None:
        if (worker := self._worker) is not None:
            self._worker = None
            self._on_close(self, worker)

    def _own_worker(self) -> ViewWorker:
        if self._worker is None:
            raise ViewFailed("the view is closed")
        return self._worker
