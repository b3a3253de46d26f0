"""Receives sorted files into `db/incoming/<group>/`, and ingests them into RocksDB.

**An ingestion must not use up a sequence number.** No record in the write-ahead log would account for it, and `wal_check.py` would take
the gap for lost data. RocksDB needs no number for a file that overlaps nothing, not even a deletion or a running compaction, so it is told
to reject any other. Such a file is offered again after a pause, and now and then its range is compacted, which removes the deletions.
"""

from __future__ import annotations

__lazy_modules__ = ["rocksdict"]

import asyncio
import os
import shutil
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, BinaryIO, Final

import rocksdict

from wheelsched.core.invariants import invariant
from wheelsched.core.platforms import sync_directory
from wheelsched.store.fail_stop import DiskErrorHandler
from wheelsched.store.rocks_options import is_level_0_busy, table_options
from wheelsched.store.scratch import ScratchSpace
from wheelsched.store.views import SortedFile

INCOMING_NAME: Final = "incoming"
_PAUSE_S: Final = 0.05
_TRIES_PER_COMPACTION: Final = 20
_OVERLAP_ERRORS: Final = ("Global seqno is required", "External file requires flush")
# Writing back in steps keeps the log's fsyncs from waiting behind a whole file.
_SYNC_BYTES: Final = 2 * 1024 * 1024

Step = Callable[[], None]


class RocksFileArea:
    """The `SortedFileArea` of a RocksDB database.

    `column(family)`: returns the column family, or raises if the store is closed.
    `has_rows(family, first, last)`: returns whether the store has a row in that inclusive range.
    `on_ingested(family)`: called when a file has been added to the family.
    """

    kind = "rocksdb"

    def __init__(
        self,
        db_path: Path,
        space: ScratchSpace,
        failure: DiskErrorHandler,
        *,
        column: Callable[[str], Any],
        has_rows: Callable[[str, bytes, bytes], bool],
        on_ingested: Callable[[str], None],
    ) -> None:
        self._path = db_path / INCOMING_NAME
        self._space = space
        self._failure = failure
        self._column = column
        self._has_rows = has_rows
        self._on_ingested = on_ingested
        self.compaction_count = 0  # how many of this object's compactions are running
        self.is_closed = False

    def groups(self) -> list[int]:
        return sorted(int(folder.name) for folder in self._path.glob("*") if folder.name.isdecimal())

    def holds(self, group: int, name: str) -> bool:
        return self._file_path(group, name).exists()

    async def receive(self, group: int, name: str, parts: AsyncIterator[bytes]) -> None:
        path = self._file_path(group, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        partial_path = path.with_suffix(".part")
        partial_path.unlink(missing_ok=True)  # a thread of an abandoned transfer may still be writing to it
        with partial_path.open("xb") as file:
            async for part in parts:
                await asyncio.to_thread(_append, file, part)
            await asyncio.to_thread(_sync, file)
        partial_path.rename(path)
        for folder in (path.parent, self._path, self._path.parent):
            await asyncio.to_thread(sync_directory, folder)

    def discard(self, group: int) -> None:
        folder = self._path / str(group)
        if not folder.exists() or self.is_closed:
            return
        try:
            trash = self._space.new_folder()
            folder.rename(trash / folder.name)
        except OSError:  # the disk is too full even for a folder
            shutil.rmtree(folder, ignore_errors=True)
        else:
            self._space.delete(trash)
        with suppress(OSError):
            self._path.rmdir()

    async def ingest(self, group: int, name: str, file: SortedFile) -> None:
        for step in self._ingest(self._file_path(group, name), file.family, file.first, file.last):
            await asyncio.to_thread(step)
        await asyncio.sleep(_PAUSE_S)  # an ingestion blocks the loop for two fsyncs, so leave time for other work before the next

    def ingest_blocking(self, group: int, name: str, file: SortedFile) -> None:
        self._ingest_blocking(self._file_path(group, name), file.family, file.first, file.last)

    def writer(self, family: str) -> _RocksFileWriter:
        return _RocksFileWriter(family, self._space, self._failure, self._ingest_blocking)

    def _file_path(self, group: int, name: str) -> Path:
        return self._path / str(group) / f"{name}.sst"

    def _ingest_blocking(self, path: Path, family: str, first: bytes, last: bytes) -> None:
        for step in self._ingest(path, family, first, last):
            step()

    def _ingest(self, path: Path, family: str, first: bytes, last: bytes) -> Iterator[Step]:
        """Ingest a file, and yield whatever has to be done meanwhile. Those steps block, but release the GIL."""
        invariant(not self._has_rows(family, first, last), "file_fills_an_empty_range", family=family, first=first.hex())
        pause = partial(time.sleep, _PAUSE_S)
        for attempt in count():
            # A file that fits no lower level lands in level 0, where too many files would throttle all writes.
            while is_level_0_busy(self._column(family)):
                yield pause
            if self._try_ingest(path, family):
                self._on_ingested(family)
                return
            yield pause if attempt % _TRIES_PER_COMPACTION else partial(self.compact, family, first, last)

    def _try_ingest(self, path: Path, family: str) -> bool:
        self._failure.check()
        column, options = self._column(family), rocksdict.IngestExternalFileOptions()
        options.set_move_files(True)
        options.set_allow_global_seqno(False)
        options.set_allow_blocking_flush(False)
        try:
            column.ingest_external_file([str(path)], options)
        except Exception as error:
            if any(text in str(error) for text in _OVERLAP_ERRORS):
                return False
            raise self._failure.fail(f"ingestion of {path} failed", error) from error
        return True

    def compact(self, family: str, first: bytes, last: bytes, *, is_thorough: bool = False) -> None:
        """Rewrite an inclusive key range without its deleted rows. This blocks, but releases the GIL.

        `is_thorough` also rewrites the files that reach the lowest level meanwhile, which a concurrent compaction may have left garbage in.
        """
        options, bottom = rocksdict.CompactOptions(), rocksdict.BottommostLevelCompaction
        options.set_exclusive_manual_compaction(False)
        options.set_bottommost_level_compaction(bottom.force() if is_thorough else bottom.force_optimized())
        self.compaction_count += 1
        try:
            self._column(family).compact_range(first, last, options)
        finally:
            self.compaction_count -= 1


class _RocksFileWriter:
    def __init__(
        self, family: str, space: ScratchSpace, failure: DiskErrorHandler, ingest: Callable[[Path, str, bytes, bytes], None]
    ) -> None:
        self._family, self._space, self._failure, self._ingest = family, space, failure, ingest
        self._path = space.new_folder() / "file.sst"
        self._writer = rocksdict.SstFileWriter(table_options(family, rocksdict.Cache(0)))
        self._first: bytes | None = None
        self._last = b""

    def add(self, rows: Iterable[tuple[bytes, bytes]]) -> None:
        writer, rows = self._writer, list(rows)
        try:
            if rows and self._first is None:
                self._first = rows[0][0]
                writer.open(str(self._path))
            for key, value in rows:
                writer[key] = value
        except Exception as error:
            raise self._failure.fail(f"write to {self._path} failed", error) from error
        self._last = rows[-1][0] if rows else self._last

    def ingest(self) -> None:
        if self._first is not None:
            try:
                self._writer.finish()
            except Exception as error:
                raise self._failure.fail(f"write to {self._path} failed", error) from error
            self._ingest(self._path, self._family, self._first, self._last)
        self._space.delete(self._path.parent)


def _append(file: BinaryIO, part: bytes) -> None:
    before = file.tell()
    file.write(part)
    if before // _SYNC_BYTES != file.tell() // _SYNC_BYTES:
        _sync(file)


def _sync(file: BinaryIO) -> None:
    file.flush()
    os.fsync(file.fileno())
