"""Frees the space of finished and purged jobs promptly while the disk is low.

Finishing a job copies its payload to `done`, and the old row stays in `jobs` until a compaction meets its deletion. Without new jobs,
RocksDB has no reason to run one, so draining a backlog would fill the disk.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from wheelsched.store.errors import StoreFailed

# Keys are tracked by group and lane. Within those, jobs finish in about the order of their keys.
_PREFIX_BYTES: Final = 3


class DrainedRangeCompactor:
    """Collects the key ranges in which rows were deleted, and passes them one at a time to `compact(family, first, last)` on a thread."""

    def __init__(self, compact: Callable[[str, bytes, bytes], None]) -> None:
        self._compact = compact
        self._ranges: dict[tuple[str, bytes], tuple[bytes, bytes]] = {}
        self._thread: threading.Thread | None = None

    @property
    def is_running(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def note(self, family: str, deleted: Iterable[bytes]) -> None:
        for key in deleted:
            first, last = self._ranges.get(place := (family, key[:_PREFIX_BYTES]), (key, key))
            self._ranges[place] = min(first, key), max(last, key)

    def start(self) -> None:
        """Compact the ranges that have been collected, unless the previous ones are still being compacted."""
        if self._ranges and not self.is_running:
            ranges, self._ranges = [(family, *span) for (family, _), span in sorted(self._ranges.items())], {}
            self._thread = threading.Thread(target=self._run, args=[ranges], name="store drained ranges", daemon=True)
            self._thread.start()

    def _run(self, ranges: list[tuple[str, bytes, bytes]]) -> None:
        with suppress(StoreFailed):  # the store was closed meanwhile
            for family, first, last in ranges:
                self._compact(family, first, last)
