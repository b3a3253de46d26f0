"""Adds rows to a store as whole sorted files, which bypass the write-ahead log and the memtables.

A file can be added only to a key range that holds no rows. It is durable as soon as it is added, even if earlier writes are not.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from typing import Final, Protocol

from wheelsched.model.keys import STATE_FAMILIES, group_prefix, prefix_end
from wheelsched.store.views import SortedFile, ViewReader

# The rows of one file, before compression. This is RocksDB's own size for a table file.
FILE_ROW_BYTES: Final = 64 * 1024 * 1024


class SortedFileWriter(Protocol):
    """Writes ascending rows of one family to a file. Its methods block."""

    def add(self, rows: Iterable[tuple[bytes, bytes]]) -> None: ...

    def ingest(self) -> None:
        """Finish the file, and add its rows to the store."""
        ...


class SortedFileArea(Protocol):
    """Where a store keeps the sorted files that it has received for each group, until they are added to its rows."""

    @property
    def kind(self) -> str:
        """The format of the files. A store can only use files from a store of the same kind."""
        ...

    def groups(self) -> list[int]:
        """Return the groups for which files are kept."""
        ...

    def holds(self, group: int, name: str) -> bool:
        """Return whether the file has been received completely, and has not been ingested or discarded since."""
        ...

    async def receive(self, group: int, name: str, parts: AsyncIterator[bytes]) -> None:
        """Store a file durably. If `parts` raises, or the disk fails with an `OSError`, the file does not count as held."""
        ...

    def discard(self, group: int) -> None:
        """Delete the group's files, without waiting for the disk."""
        ...

    async def ingest(self, group: int, name: str, file: SortedFile) -> None:
        """Move a received file into the store's rows. Any deletion of earlier rows in its range must already be durable."""
        ...

    def ingest_blocking(self, group: int, name: str, file: SortedFile) -> None:
        """Do the same as `ingest`, without an event loop."""
        ...

    def writer(self, family: str) -> SortedFileWriter: ...


def write_next_file(reader: ViewReader, group: int, previous: SortedFile | None, row_bytes_max: int) -> SortedFile | None:
    """Write the sorted file with a group's rows that follow `previous`, or return None if there are no more. This runs in a view."""
    prefix = group_prefix(group)
    first_family, start = (0, prefix) if previous is None else (STATE_FAMILIES.index(previous.family), previous.last + b"\0")
    for family in STATE_FAMILIES[first_family:]:
        if file := reader.write_file(family, start, prefix_end(prefix), row_bytes_max):
            return file
        start = prefix
    return None
