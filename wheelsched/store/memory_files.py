"""Views and sorted files for the in-memory store. A file is a msgpack array of rows."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from typing import Concatenate
from zlib import crc32

import msgspec

from wheelsched.store import Rows, StoreCursor
from wheelsched.store.views import P, SortedFile, T, ViewFailed, ViewReader


class MemoryView:
    """A `StoreView` that runs its calls inline, and is its own `ViewReader`. `cursors` opens a cursor on each family's snapshot."""

    scratch = None

    def __init__(self, cursors: Mapping[str, Callable[[], StoreCursor]]) -> None:
        self._cursors = cursors
        self._file = b""
        self._is_closed = False

    def rows(self, family: str, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        cursor = self._cursors[family]()
        row = cursor.seek(start)
        while row is not None and (not end or row[0] < end):
            yield row
            row = cursor.next()

    def write_file(self, family: str, start: bytes, end: bytes, row_bytes_max: int) -> SortedFile | None:
        rows: Rows = []
        row_bytes = 0
        for key, value in self.rows(family, start, end):
            rows.append((key, value))
            row_bytes += len(key) + len(value)
            if row_bytes >= row_bytes_max:
                break
        self._file = msgspec.msgpack.encode(rows)
        return SortedFile(family, rows[0][0], rows[-1][0], len(self._file), crc32(self._file), row_bytes) if rows else None

    async def call(self, function: Callable[Concatenate[ViewReader, P], T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        await asyncio.sleep(0)
        self._check_open()
        return function(self, *args, **kwargs)

    async def read_file(self, offset: int, size: int) -> bytes:
        self._check_open()
        return self._file[offset : offset + size]

    def close(self) -> None:
        self._is_closed = True
        self._cursors, self._file = {}, b""

    def _check_open(self) -> None:
        if self._is_closed:
            raise ViewFailed("the view is closed")


class MemoryFileArea:
    """A `SortedFileArea` in memory. `held` has the received files by group and name, and survives a simulated crash.

    `adopt(family, rows)`: adds rows to the store, durably.
    `check_open()`: raises if the store is closed.
    """

    kind = "memory"

    def __init__(self, adopt: Callable[[str, Rows], None], check_open: Callable[[], None]) -> None:
        self._adopt = adopt
        self._check_open = check_open
        self.held: dict[int, dict[str, bytes]] = {}

    def groups(self) -> list[int]:
        return sorted(self.held)

    def holds(self, group: int, name: str) -> bool:
        return name in self.held.get(group, ())

    async def receive(self, group: int, name: str, parts: AsyncIterator[bytes]) -> None:
        data = b"".join([part async for part in parts])
        self._check_open()
        self.held.setdefault(group, {})[name] = data

    def discard(self, group: int) -> None:
        self.held.pop(group, None)

    async def ingest(self, group: int, name: str, file: SortedFile) -> None:
        await asyncio.sleep(0.001)  # lets the simulator crash between two files
        self.ingest_blocking(group, name, file)

    def ingest_blocking(self, group: int, name: str, file: SortedFile) -> None:
        self._adopt(file.family, msgspec.msgpack.decode(self.held[group][name], type=Rows))
        del self.held[group][name]

    def writer(self, family: str) -> _MemoryFileWriter:
        return _MemoryFileWriter(lambda rows: self._adopt(family, rows))


class _MemoryFileWriter:
    def __init__(self, adopt: Callable[[Rows], None]) -> None:
        self._adopt = adopt
        self._rows: Rows = []

    def add(self, rows: Iterable[tuple[bytes, bytes]]) -> None:
        self._rows += rows

    def ingest(self) -> None:
        self._adopt(self._rows)
