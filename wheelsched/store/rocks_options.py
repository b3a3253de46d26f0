"""How RocksDB is configured."""

from __future__ import annotations

__lazy_modules__ = ["rocksdict"]

from typing import TYPE_CHECKING, Any, Final, NamedTuple

import rocksdict

from wheelsched.model.keys import ATTEMPTS, DONE, INDEX, JOBS, META, RAFT_LOG, STATE
from wheelsched.store.blob_files import BLOB_BYTES_MIN, keep_values_in_blob_files

if TYPE_CHECKING:
    from wheelsched.core.settings import StoreSettings

MIB: Final = 1024 * 1024
_WINDOW_BITS: Final = -14  # RocksDB's default, which only zlib uses
LEVEL_0_FILES_BUSY: Final = 18
# A write that RocksDB throttles holds the GIL while it waits, and so stops the whole node. For each property that it watches, this has
# the value at which new jobs are rejected instead, and the value below which they are accepted again. It throttles at 5, 40 and 64 GiB.
_CONGESTION_LIMITS: Final = {
    "rocksdb.num-immutable-mem-table": (4, 3),
    "rocksdb.num-files-at-level0": (28, 22),
    "rocksdb.estimate-pending-compaction-bytes": (48 * 1024 * MIB, 40 * 1024 * MIB),
}


class _LevelShape(NamedTuple):
    """How many files level 0 collects before they are merged into the next level, and that level's size in write buffers."""

    level_0_files: int
    base_buffers: float


# New jobs are spread over the whole key range of these families, so each compaction rewrites the rows that it merges them into. It
# writes least if level 0 is merged in large batches, into a level of a little more than a batch's size, and if the levels below grow
# slowly. Each file in level 0 adds to every seek, though, so `index`, which is scanned and has no filters, keeps fewer.
_LEVEL_SHAPES: Final = {
    JOBS: _LevelShape(16, 5),
    STATE: _LevelShape(16, 2.5),
    INDEX: _LevelShape(8, 0.5),
    META: _LevelShape(16, 1),
    RAFT_LOG: _LevelShape(8, 2),
}
# The largest of those merges needs this many write buffers of free disk space.
_MERGE_BUFFERS: Final = 10
_BUFFERS_PER_DISK_MIN: Final = 128
# A file with a run of this many deletions is compacted without waiting for its level to fill, because a seek takes 0.2 µs for each. The
# compactions continue down to the lowest level, for every group. With a number that ordinary traffic reaches in each flush, they would
# rewrite most of a backlog every time.
DELETIONS_TO_COMPACT: Final = 100_000


def write_buffer_mib_for(settings: StoreSettings, disk_bytes: int) -> int:
    """Return the size of the memtables. Flushes, WAL files and compactions all grow with it, so a small disk limits it."""
    return min(settings.write_buffer_mib, max(disk_bytes // (_BUFFERS_PER_DISK_MIN * MIB), 4))


def below(end: bytes) -> Any:
    """Return read options that stop an iterator before `end`, so that it does not step over the deleted rows beyond it."""
    if not end:
        return None
    options = rocksdict.ReadOptions()
    options.set_iterate_upper_bound(end)
    return options


def database_options(settings: StoreSettings, buffers: Any, *, create: bool) -> Any:
    """Return the options that apply to the whole database."""
    options = rocksdict.Options(raw_mode=True)
    options.create_if_missing(create)
    # Create the families that a newer release has added. A family that was lost could not be detected here anyway.
    options.create_missing_column_families(True)
    # Recovery stops at the first damaged record, and `wal_sync_marker.py` then rejects the database if synced data was cut off. The mode
    # `tolerate_corrupted_tail_records` would reject it without help, but it continues with the next WAL file after a torn one. A power cut
    # could then leave a hole: an entry's rows missing, but a later applied index present (tests/e2e/test_power_cut.py). All this assumes
    # that WAL files are not recycled, so leave recycling off.
    options.set_wal_recovery_mode(rocksdict.DBRecoveryMode.point_in_time())
    options.set_paranoid_checks(True)
    options.set_write_buffer_manager(buffers)
    # Rarely written families would otherwise keep old WAL files alive forever. A restart after a crash reads all of them, at about a second
    # per 128 MiB, while precise jobs wait.
    options.set_max_total_wal_size(settings.write_buffer_mib * MIB)
    # One thread flushes and one compacts. A second one compacts if a family falls behind, so that it need not wait for another's turn.
    options.set_max_background_jobs(3)
    options.set_bytes_per_sync(MIB)  # write back gradually, so that our fsync never waits behind one large burst
    options.set_allow_concurrent_memtable_write(False)  # only one thread writes, and this is 6 % cheaper
    options.set_avoid_unnecessary_blocking_io(True)
    options.set_keep_log_file_num(4)
    options.set_max_log_file_size(16 * MIB)
    options.set_stats_dump_period_sec(3_600)
    return options


def table_options(family: str, cache: Any) -> Any:
    """Return the options that shape a family's table files and memtables, tuned to its use: range scans or lookups by id.

    Every family keeps the default skip list as its memtable. A hash memtable would make puts to `state` twice as fast, but each scan of it,
    as for snapshots and the consistency check, would first copy and sort the whole memtable.
    """
    table = rocksdict.BlockBasedOptions()
    table.set_block_cache(cache)
    # Indexes and filters are kept in the block cache too, so memory use stays bounded however large the database grows.
    table.set_cache_index_and_filter_blocks(True)
    table.set_pin_l0_filter_and_index_blocks_in_cache(True)
    # They are cut into blocks of 4 KiB. Otherwise each miss would load a whole file's filter again once they outgrow the cache.
    table.set_index_type(rocksdict.BlockBasedIndexType.two_level_index_search())
    table.set_partition_filters(True)
    table.set_pin_top_level_index_and_filter(True)
    table.set_format_version(5)
    options = rocksdict.Options(raw_mode=True)
    if family in (JOBS, DONE, ATTEMPTS, INDEX, RAFT_LOG):
        table.set_block_size(16 * 1024)  # a scan takes 1.2 µs per row, against 1.6 µs with 4 KiB blocks
    if family == STATE:
        table.set_bloom_filter(10, False)
        # Creating a job with a key looks up a row that usually does not exist, which a Bloom filter answers quickly.
        options.set_memtable_prefix_bloom_ratio(0.02)
        options.set_memtable_whole_key_filtering(True)
        table.set_data_block_index_type(rocksdict.DataBlockIndexType.binary_and_hash())
        table.set_data_block_hash_ratio(0.75)
    options.set_block_based_table_factory(table)
    compressed = family in (JOBS, STATE, DONE, ATTEMPTS, INDEX, META, RAFT_LOG)
    options.set_compression_type(rocksdict.DBCompressionType.lz4() if compressed else rocksdict.DBCompressionType.none())
    if family == JOBS:
        # Payloads are rewritten several times, so they use a faster LZ4.
        options.set_compression_options(_WINDOW_BITS, -8, 0, 0)
    return options


def family_options(family: str, settings: StoreSettings, cache: Any, *, spare_bytes: int, is_disk_small: bool) -> Any:
    """Return all options for one family: those of its tables, and when they are flushed and compacted.

    `spare_bytes` is the disk space that compactions can count on even when the disk is nearly full. `is_disk_small` says that
    `write_buffer_mib_for` has lowered the setting.
    """
    options = table_options(family, cache)
    if family in (JOBS, INDEX, RAFT_LOG):
        # The trigger by ratio is off, because it also marks a file of a few rows, whose compaction can rewrite a whole level.
        options.add_compact_on_deletion_collector_factory(2 * DELETIONS_TO_COMPACT, DELETIONS_TO_COMPACT, 0.0)
    # A full WAL flushes all families. `jobs` gets half of the memory, so that it is not flushed earlier and its files are large. The Raft
    # log gets less, because small flushes do not make it write more.
    buffer_bytes = settings.write_buffer_mib * MIB
    options.set_write_buffer_size(max(buffer_bytes // {JOBS: 2, RAFT_LOG: 8}.get(family, 4), MIB))
    options.set_max_bytes_for_level_base(min(2 * buffer_bytes, 256 * MIB))  # RocksDB's default, or less on a small node
    if is_disk_small:
        spare_bytes //= 4  # the rest is for the jobs that finish meanwhile
        options.set_target_file_size_base(buffer_bytes // 4)
        options.set_max_compaction_bytes(2 * buffer_bytes)
    if (shape := _LEVEL_SHAPES.get(family)) is not None:
        # On a small disk, the large families are merged in smaller batches, down to a quarter of the size.
        share = min(max(spare_bytes / (_MERGE_BUFFERS * buffer_bytes), 0.25), 1) if family in (JOBS, STATE) else 1
        options.set_level_zero_file_num_compaction_trigger(round(shape.level_0_files * share))
        options.set_max_bytes_for_level_base(round(shape.base_buffers * buffer_bytes * share))
        options.set_max_bytes_for_level_multiplier(4)
    if family in BLOB_BYTES_MIN:
        keep_values_in_blob_files(options, family)
    # These limits put off throttling until well after `_CONGESTION_LIMITS`.
    options.set_max_write_buffer_number(6)
    options.set_level_zero_slowdown_writes_trigger(40)
    options.set_level_zero_stop_writes_trigger(64)
    return options


def is_level_0_busy(column: Any) -> bool:
    """Return whether work that can wait should add no more files to this column family, so that new jobs are not rejected for it."""
    return bool(column.property_int_value("rocksdb.num-files-at-level0") >= LEVEL_0_FILES_BUSY)


def is_near_throttling(column: Any, *, was_near: bool) -> bool:
    """Return whether RocksDB will soon throttle writes because of this column family. The limits are lower once `was_near` is set."""
    return any(column.property_int_value(name) >= limits[was_near] for name, limits in _CONGESTION_LIMITS.items())
