"""Fills empty key ranges of a store through sorted files, as a restore does."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import groupby
from typing import Final

from wheelsched.store import Rows, Store
from wheelsched.store.sorted_files import FILE_ROW_BYTES, SortedFileWriter

# Fewer rows than this are cheaper to write than a file, which takes several fsyncs.
FILE_ROW_BYTES_MIN: Final = 256 * 1024


@dataclass(slots=True)
class _Run:
    """The rows of one group that have not reached the store yet."""

    rows: Rows = field(default_factory=list)
    writer: SortedFileWriter | None = None
    row_bytes: int = 0


class SortedLoader:
    """Loads rows into key ranges that are still empty. Its methods block."""

    def __init__(self, store: Store, *, file_row_bytes: int = FILE_ROW_BYTES) -> None:
        self._store = store
        self._file_row_bytes = file_row_bytes
        self._family = ""
        self._runs: dict[bytes, _Run] = {}  # by group prefix

    def add(self, family: str, rows: Iterable[tuple[bytes, bytes]]) -> None:
        """Add rows, which must ascend within each family and group. Rows of different groups may alternate."""
        if family != self._family:
            self.finish()
            self._family = family
        for prefix, adjacent in groupby(rows, key=lambda row: row[0][:2]):
            run = self._runs.get(prefix) or self._runs.setdefault(prefix, _Run())
            added = list(adjacent)
            run.rows += added
            run.row_bytes += sum([len(key) + len(value) for key, value in added])
            if run.writer is None and run.row_bytes >= min(FILE_ROW_BYTES_MIN, self._file_row_bytes):
                run.writer = self._store.files.writer(family)
            if run.writer is not None:
                run.writer.add(run.rows)
                run.rows.clear()
                if run.row_bytes >= self._file_row_bytes:
                    self._end(self._runs.pop(prefix))

    def finish(self) -> None:
        """Make all added rows visible. They are durable after the store's next sync."""
        for prefix in sorted(self._runs):
            self._end(self._runs.pop(prefix))

    def _end(self, run: _Run) -> None:
        if run.writer is None:
            self._store.write({self._family: dict(run.rows)})
        else:
            run.writer.ingest()
