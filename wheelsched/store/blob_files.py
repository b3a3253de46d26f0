"""Keeps the Raft log's entries and the events of job batches in blob files, which compactions do not rewrite.

This suits both, because they are rarely read and are dropped in about the order of writing. A blob file is deleted once its last value
has been dropped. Some values live long, though, such as a quiet group's entries, and would keep every file alive. RocksDB can move them
out of the oldest files, but does so in each compaction, even if those files hold no garbage. A log that grows for an absent node would
then be rewritten over and over. `BlobGarbageMonitor` therefore turns this garbage collection on only while it is needed.
"""

from __future__ import annotations

__lazy_modules__ = ["rocksdict"]

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

import rocksdict

from wheelsched.model.keys import META, RAFT_LOG

# The smallest value of each family that goes to a blob file. Small rows of `meta` are read in runs, and compress better together.
BLOB_BYTES_MIN: Final = {RAFT_LOG: 256, META: 2_048}
# The shares of garbage at which collection starts and stops. Busy groups alone leave about a quarter, because each drops half of its log at
# a time. The two are far apart because a switch blocks the event loop for about 8 ms.
_START_SHARE: Final = 0.5
_STOP_SHARE: Final = 0.3
# The share of the blob files, oldest first, whose values a compaction moves while collection is on.
_AGE_CUTOFF: Final = 0.05


def keep_values_in_blob_files(options: Any, family: str) -> None:
    options.set_enable_blob_files(True)
    options.set_min_blob_size(BLOB_BYTES_MIN[family])
    options.set_blob_compression_type(rocksdict.DBCompressionType.lz4())
    options.set_blob_gc_age_cutoff(_AGE_CUTOFF)
    if family == META:
        # Settings and audit records may lie in table files that no write ever touches, so those are compacted just to move their values.
        options.set_blob_gc_force_threshold(0.8)


def is_mostly_blobs(column: Any) -> bool:
    """Return whether a family's blob files are larger than its table files, which alone decide when RocksDB compacts it."""
    return bool(column.property_int_value("rocksdb.live-blob-file-size") > column.property_int_value("rocksdb.live-sst-files-size"))


class BlobGarbageMonitor:
    """Turns the garbage collection of one column family on and off."""

    def __init__(self) -> None:
        self._is_collecting = False
        self._is_forced = False

    @contextmanager
    def collecting_all(self, column: Any) -> Iterator[None]:
        """Make the compactions during the block move every live value, so that they leave no old blob file."""
        self._is_forced = True
        _set_collection(column, is_on=True, blob_garbage_collection_age_cutoff="1")
        try:
            yield
        finally:
            self._is_forced = self._is_collecting = False
            _set_collection(column, is_on=False, blob_garbage_collection_age_cutoff=str(_AGE_CUTOFF))

    def check(self, column: Any) -> None:
        if self._is_forced:
            return
        garbage = column.property_int_value("rocksdb.live-blob-file-garbage-size")
        total = column.property_int_value("rocksdb.live-blob-file-size")
        is_needed = garbage > total * (_STOP_SHARE if self._is_collecting else _START_SHARE)
        if is_needed != self._is_collecting:
            self._is_collecting = is_needed
            _set_collection(column, is_on=is_needed)


def _set_collection(column: Any, *, is_on: bool, **others: str) -> None:
    with suppress(Exception):  # the options apply even if the disk is too full to record them
        column.set_options({"enable_blob_garbage_collection": str(is_on).lower(), **others})
