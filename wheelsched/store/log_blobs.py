"""Keeps the Raft log's entries in blob files, which compactions do not rewrite.

This suits entries, because they are rarely read and are dropped in about the order of writing. A blob file is deleted once its last entry
has been dropped. The entries of a quiet group live long, though, and would keep every file alive. RocksDB can move them out of the oldest
files, but does so in each compaction, even if those files hold no garbage. A log that grows for an absent node would then be rewritten
over and over. `BlobGarbageMonitor` therefore turns this garbage collection on only while it is needed.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

import rocksdict

# The shares of garbage at which collection starts and stops. Busy groups alone leave about a quarter, because each drops half of its log at
# a time. The two are far apart because a switch blocks the event loop for about 8 ms.
_START_SHARE: Final = 0.5
_STOP_SHARE: Final = 0.3


def keep_values_in_blob_files(options: Any) -> None:
    options.set_enable_blob_files(True)
    options.set_min_blob_size(256)
    options.set_blob_compression_type(rocksdict.DBCompressionType.lz4())
    options.set_blob_gc_age_cutoff(0.05)


class BlobGarbageMonitor:
    """Turns the garbage collection of one column family on and off."""

    def __init__(self) -> None:
        self._is_collecting = False

    def check(self, column: Any) -> None:
        garbage = column.property_int_value("rocksdb.live-blob-file-garbage-size")
        total = column.property_int_value("rocksdb.live-blob-file-size")
        is_needed = garbage > total * (_STOP_SHARE if self._is_collecting else _START_SHARE)
        if is_needed != self._is_collecting:
            self._is_collecting = is_needed
            with suppress(Exception):  # the option applies even if the disk is too full to record it
                column.set_options({"enable_blob_garbage_collection": str(is_needed).lower()})
