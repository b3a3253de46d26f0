"""An in-memory `Store` that behaves like `RocksStore`, and can simulate a crash that loses unsynced writes.

It is used by tests, the simulator and `store.kind: memory`. A family's rows are kept in sorted, copy-on-write chunks. A snapshot, as needed
for a cursor or the synced state, therefore copies only the short list of chunks.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import NoReturn

from wheelsched.core.invariants import invariant
from wheelsched.model.keys import FAMILIES, prefix_end
from wheelsched.store import CompactionResult, Rows, StoreStatistics
from wheelsched.store.errors import StoreFailed
from wheelsched.store.fail_stop import DiskErrorHandler, FaultHooks, NoFaultHooks, exit_now
from wheelsched.store.memory_files import MemoryFileArea, MemoryView
from wheelsched.store.write_buffer import WriteBufferedStore

CHUNK_ROWS = 512

_Batch = tuple[dict[str, dict[bytes, bytes | None]], tuple[tuple[str, bytes, bytes], ...]]


class MemoryStore(WriteBufferedStore):
    """A `Store` in memory. Tests may set the attributes that describe its disk, such as `writable`."""

    def __init__(self, *, fatal: Callable[[str], NoReturn] = exit_now, faults: FaultHooks | None = None) -> None:
        super().__init__()
        self._failure = DiskErrorHandler(fatal)
        self._faults = faults or NoFaultHooks()
        self._families = {family: SortedRows() for family in FAMILIES}
        self._synced = self._image()
        self._unsynced: list[_Batch] = []  # the batches written since the last sync, in order
        self._sync_pending: asyncio.Future[None] | None = None
        self._closed = False
        self._sync_count = 0
        self.files = MemoryFileArea(self._adopt, self.check_open)
        self.disk_free_bytes = 1 << 40
        self.writable = True
        self.has_ample_room = True
        self.spill_path = None
        self.is_congested = False
        self.spare_bytes = 0
        self.must_stop = False
        self.is_quick = False  # whether a sync may run on the event loop

    # ---- reads

    def _get(self, family: str, key: bytes) -> bytes | None:
        return self._rows(family).get(key)

    def _multiget(self, family: str, keys: Sequence[bytes]) -> list[bytes | None]:
        rows = self._rows(family)
        return [rows.get(key) for key in keys]

    def _find(self, family: str, prefixes: Sequence[bytes]) -> Rows:
        return [row for prefix in prefixes for row in self._scan(family, prefix, prefix_end(prefix), 1)]

    def _scan(self, family: str, start: bytes, end: bytes, limit: int) -> Rows:
        return self._rows(family).scan(start, end, limit)

    def _scan_back(self, family: str, start: bytes, end: bytes, limit: int) -> Rows:
        return self._rows(family).scan_back(start, end, limit)

    def _cursor(self, family: str) -> MemoryCursor:
        return MemoryCursor(self, self._rows(family).snapshot())

    async def read_ahead(self, family: str, keys: Sequence[bytes]) -> None:
        pass

    # ---- writes

    def _write(self, puts: Mapping[str, Mapping[bytes, bytes | None]], ranges: Sequence[tuple[str, bytes, bytes]]) -> None:
        """Delete the ranges and then write the rows, in O(log n) per row."""
        self.check_open()
        self._failure.check()
        # Copy the dicts, because the caller may reuse them while this batch is still unsynced.
        batch = ({family: dict(rows) for family, rows in puts.items()}, tuple(ranges))
        for family in (*batch[0], *(family for family, _, _ in batch[1])):
            self._rows(family)  # raises for an unknown family before anything has changed
        try:
            self._faults.on_write()
        except Exception as error:
            raise self._failure.fail("write to the store failed", error) from error
        _apply(self._families, batch)
        self._unsynced.append(batch)

    async def sync(self) -> None:
        """Return when everything written before the call counts as durable. Calls in one event loop iteration share one sync."""
        self.check_open()
        self._failure.check()
        if self._sync_pending is None:
            loop = asyncio.get_running_loop()
            self._sync_pending = loop.create_future()
            loop.call_soon(self._sync_now)
        # The future is shared, so shield it: one cancelled caller must not cancel the others.
        await asyncio.shield(self._sync_pending)

    def sync_if_quick(self) -> float | None:
        return self.sync_here() if self.can_sync_quickly(0) else None

    def can_sync_quickly(self, more_bytes: int) -> bool:
        return self.is_quick and self._sync_pending is None

    def _start_writeback(self) -> None:
        pass

    def _sync_here(self) -> float:
        self.check_open()
        if (error := self._sync_once()) is not None:
            raise error
        return 0.0

    def sync_pending_ms(self) -> float:
        return 0.0

    # ---- views and sorted files

    async def prepare_view(self) -> None:
        self.check_open()

    def open_view(self) -> MemoryView:
        self.check_open()
        self.flush()
        return MemoryView({family: partial(MemoryCursor, self, rows) for family, rows in self._image().items()})

    def _adopt(self, family: str, rows: Rows) -> None:
        """Add the rows of a sorted file. As in RocksDB, they are durable at once, even if earlier writes are not.

        RocksDB accepts a file only after the deletions in its range have been flushed, so a crash never replays them over its rows.
        """
        if rows:
            first, last = rows[0][0], rows[-1][0]
            invariant(not self.scan(family, first, last + b"\0", 1), "file_fills_an_empty_range", family=family, first=first.hex())
            for position, (_, ranges) in reversed(list(enumerate(self._unsynced))):
                if any(name == family and start <= last and (not end or first < end) for name, start, end in ranges):
                    for batch in self._unsynced[: position + 1]:
                        _apply(self._synced, batch)
                    del self._unsynced[: position + 1]
                    break
            for families in (self._families, self._synced):
                _apply(families, ({family: dict(rows)}, ()))

    # ---- disk space, statistics and closing

    def check_disk(self) -> None:
        pass

    def check_space_to_compact(self) -> None:
        """Do nothing, because this store has no files."""

    async def compact_all(self) -> CompactionResult:
        return CompactionResult(0, 0)

    def statistics(self) -> StoreStatistics:
        return StoreStatistics(
            writable=self.writable,
            disk_free_bytes=self.disk_free_bytes,
            disk_bytes=0,
            memory_bytes=0,
            sync_count=self._sync_count,
            sync_ms_recent=(),
        )

    def close(self) -> None:
        """Flush buffered rows, and make pending syncs and all later operations fail. The rows are kept."""
        if not self._closed and not self._failure.message:
            self.flush()
        self._closed = True
        self._complete_sync(StoreFailed("the store is closed"))

    def crash(self, keep_bytes_fraction: float = 0.0) -> MemoryStore:
        """Simulate a power cut: close this store, and return the store that a restart would find. Pending syncs fail.

        The new store has the synced rows, plus the oldest unsynced batches up to `keep_bytes_fraction` (0 to 1) of their total size.
        """
        assert 0.0 <= keep_bytes_fraction <= 1.0
        after = MemoryStore(fatal=self._failure.fatal, faults=self._faults)
        after._families = {family: rows.snapshot() for family, rows in self._synced.items()}
        sizes = [_batch_bytes(batch) for batch in self._unsynced]
        budget_bytes = sum(sizes) * keep_bytes_fraction
        for batch, size_bytes in zip(self._unsynced, sizes, strict=True):
            budget_bytes -= size_bytes
            if budget_bytes < 0:
                break
            _apply(after._families, batch)
        after._synced = after._image()
        after.files.held = {group: dict(files) for group, files in self.files.held.items()}
        self._waiting.clear()
        self.close()
        return after

    # ---- internals

    def check_open(self) -> None:
        if self._closed:
            raise StoreFailed("the store is closed")

    def _rows(self, family: str) -> SortedRows:
        self.check_open()
        return self._families[family]

    def _image(self) -> dict[str, SortedRows]:
        return {family: rows.snapshot() for family, rows in self._families.items()}

    def _sync_now(self) -> None:
        if not self._closed:
            self._complete_sync(self._sync_once())

    def _sync_once(self) -> StoreFailed | None:
        """Make every write durable. Return the error if that fails."""
        try:
            self._failure.check()
            self._faults.on_sync()
        except StoreFailed as error:
            return error
        except Exception as error:
            try:
                return self._failure.fail("sync of the store failed", error)
            except BaseException:  # a test's `fatal` that raises
                return StoreFailed(self._failure.message)
        self._synced = self._image()
        self._unsynced.clear()
        self._sync_count += 1
        return None

    def _complete_sync(self, error: StoreFailed | None) -> None:
        waiter, self._sync_pending = self._sync_pending, None
        if waiter is None or waiter.done():
            return
        if error is None:
            waiter.set_result(None)
        else:
            waiter.set_exception(error)
            waiter.exception()  # marks the exception as retrieved, in case every waiter was cancelled


class MemoryCursor:
    """A `StoreCursor` on a snapshot of `SortedRows`."""

    __slots__ = ("_chunk", "_row", "_rows", "_store")

    def __init__(self, store: MemoryStore, rows: SortedRows) -> None:
        self._store, self._rows = store, rows
        self._chunk, self._row = -1, 0  # chunk -1 means that the cursor is not on a row

    def seek(self, key: bytes) -> tuple[bytes, bytes] | None:
        self._store.check_open()
        self._chunk, self._row = self._rows.position(key)
        return self._at()

    def next(self) -> tuple[bytes, bytes] | None:
        self._store.check_open()
        if self._chunk < 0:
            return None
        self._row += 1
        return self._at()

    def _at(self) -> tuple[bytes, bytes] | None:
        chunks = self._rows.chunks
        if self._chunk < len(chunks) and self._row == len(chunks[self._chunk].keys):
            self._chunk, self._row = self._chunk + 1, 0
        if self._chunk >= len(chunks):
            self._chunk = -1
            return None
        chunk = chunks[self._chunk]
        return chunk.keys[self._row], chunk.values[self._row]


class _Chunk:
    """A non-empty run of adjacent rows, which snapshots may share. `owner` identifies the only `SortedRows` that may modify it in place."""

    __slots__ = ("keys", "owner", "values")

    def __init__(self, keys: list[bytes], values: list[bytes], owner: object) -> None:
        self.keys, self.values, self.owner = keys, values, owner


class SortedRows:
    """A sorted map of bytes to bytes with cheap snapshots.

    `get`, `put` and `delete` take O(log n), plus moving part of one chunk. `snapshot` takes O(n / 512).
    """

    __slots__ = ("_lasts", "_owner", "chunks")

    def __init__(self) -> None:
        self.chunks: list[_Chunk] = []
        self._lasts: list[bytes] = []  # the last key of each chunk
        self._owner = object()

    def snapshot(self) -> SortedRows:
        """Return a copy that shares its chunks with this map. Either map copies a chunk before modifying it."""
        other = SortedRows()
        other.chunks, other._lasts = self.chunks.copy(), self._lasts.copy()
        self._owner = object()  # with a new token, this map owns none of the shared chunks
        return other

    def position(self, key: bytes) -> tuple[int, int]:
        """Return the chunk index and row index of the first row at or after `key`. The chunk index is `len(chunks)` if there is none."""
        chunk_index = bisect_left(self._lasts, key)
        if chunk_index == len(self.chunks):
            return chunk_index, 0
        return chunk_index, bisect_left(self.chunks[chunk_index].keys, key)

    def get(self, key: bytes) -> bytes | None:
        chunk_index, row = self.position(key)
        if chunk_index == len(self.chunks):
            return None
        chunk = self.chunks[chunk_index]
        return chunk.values[row] if chunk.keys[row] == key else None

    def put(self, key: bytes, value: bytes) -> None:
        if not self.chunks:
            self.chunks.append(_Chunk([key], [value], self._owner))
            self._lasts.append(key)
            return
        chunk_index = min(bisect_left(self._lasts, key), len(self.chunks) - 1)
        chunk = self._own(chunk_index)
        row = bisect_left(chunk.keys, key)
        if row < len(chunk.keys) and chunk.keys[row] == key:
            chunk.values[row] = value
            return
        chunk.keys.insert(row, key)
        chunk.values.insert(row, value)
        self._lasts[chunk_index] = chunk.keys[-1]
        if len(chunk.keys) > CHUNK_ROWS:
            self._split(chunk_index)

    def delete(self, key: bytes) -> None:
        chunk_index, row = self.position(key)
        if chunk_index == len(self.chunks) or self.chunks[chunk_index].keys[row] != key:
            return
        chunk = self._own(chunk_index)
        del chunk.keys[row], chunk.values[row]
        if chunk.keys:
            self._lasts[chunk_index] = chunk.keys[-1]
        else:
            del self.chunks[chunk_index], self._lasts[chunk_index]

    def delete_range(self, start: bytes, end: bytes) -> None:
        """Delete the rows with start <= key < end, dropping whole chunks at once. An empty `end` means no upper bound."""
        if end and start >= end:
            return
        first, row = self.position(start)
        if first < len(self.chunks) and row > 0:
            first = self._cut(first, row)
        last = len(self.chunks)
        if end:
            last, row = self.position(end)
            if last < len(self.chunks) and row > 0:
                last = self._cut(last, row)
        del self.chunks[first:last], self._lasts[first:last]

    def scan(self, start: bytes, end: bytes, limit: int) -> Rows:
        rows: Rows = []
        chunk_index, row = self.position(start)
        while chunk_index < len(self.chunks) and len(rows) < limit:
            chunk = self.chunks[chunk_index]
            stop = bisect_left(chunk.keys, end) if end else len(chunk.keys)
            upto = min(stop, row + limit - len(rows))
            rows.extend(zip(chunk.keys[row:upto], chunk.values[row:upto], strict=True))
            if stop < len(chunk.keys):
                break
            chunk_index, row = chunk_index + 1, 0
        return rows

    def scan_back(self, start: bytes, end: bytes, limit: int) -> Rows:
        rows: Rows = []
        for chunk in self._chunks_back(end):
            if len(rows) >= limit or chunk.keys[-1] < start:
                break
            first = bisect_left(chunk.keys, start)
            stop = bisect_left(chunk.keys, end) if end else len(chunk.keys)
            first = max(first, stop - (limit - len(rows)))
            rows.extend(zip(reversed(chunk.keys[first:stop]), reversed(chunk.values[first:stop]), strict=True))
        return rows

    def check(self) -> None:
        """Assert that the keys are sorted, that no chunk is empty or too long, and that `_lasts` is correct. This is slow."""
        everything = [key for chunk in self.chunks for key in chunk.keys]
        assert everything == sorted(set(everything))
        assert all(0 < len(chunk.keys) <= CHUNK_ROWS and len(chunk.keys) == len(chunk.values) for chunk in self.chunks)
        assert self._lasts == [chunk.keys[-1] for chunk in self.chunks]

    def _chunks_back(self, end: bytes) -> Iterator[_Chunk]:
        last = bisect_right(self._lasts, end) if end else len(self.chunks) - 1
        for chunk_index in range(min(last, len(self.chunks) - 1), -1, -1):
            yield self.chunks[chunk_index]

    def _own(self, chunk_index: int) -> _Chunk:
        chunk = self.chunks[chunk_index]
        if chunk.owner is not self._owner:
            chunk = _Chunk(chunk.keys.copy(), chunk.values.copy(), self._owner)
            self.chunks[chunk_index] = chunk
        return chunk

    def _split(self, chunk_index: int) -> None:
        # Split the last chunk at its end. Otherwise keys inserted in ascending order would leave every chunk half empty.
        at_end = chunk_index == len(self.chunks) - 1
        self._cut(chunk_index, CHUNK_ROWS if at_end else CHUNK_ROWS // 2)

    def _cut(self, chunk_index: int, row: int) -> int:
        """Split a chunk in two before `row`, and return the index of the second part."""
        chunk = self.chunks[chunk_index]
        parts = [_Chunk(chunk.keys[:row], chunk.values[:row], self._owner), _Chunk(chunk.keys[row:], chunk.values[row:], self._owner)]
        self.chunks[chunk_index : chunk_index + 1] = parts
        self._lasts[chunk_index : chunk_index + 1] = [part.keys[-1] for part in parts]
        return chunk_index + 1


def _apply(families: Mapping[str, SortedRows], batch: _Batch) -> None:
    puts, ranges = batch
    for family, start, end in ranges:
        families[family].delete_range(start, end)
    for family, rows in puts.items():
        target = families[family]
        for key, value in rows.items():
            if value is None:
                target.delete(key)
            else:
                target.put(key, value)


def _batch_bytes(batch: _Batch) -> int:
    puts, ranges = batch
    rows = sum(len(key) + len(value or b"") for family in puts.values() for key, value in family.items())
    return rows + sum(len(start) + len(end) for _, start, end in ranges)
