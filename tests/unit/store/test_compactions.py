"""What RocksDB rewrites, and what it cleans up, as jobs come and go."""

from __future__ import annotations

import os
import random
import time

import pytest

from wheelsched.core.settings import StoreSettings
from wheelsched.model.keys import INDEX, JOBS, job_key
from wheelsched.store.rocks import RocksStore
from wheelsched.store.rocks_options import DELETIONS_TO_COMPACT

GIB = 1024**3
GROUPS = 4


@pytest.fixture
def open_store(tmp_path):
    stores = []

    def open_(disk_bytes=100 * GIB):
        stores.append(RocksStore(tmp_path, StoreSettings(), disk=lambda _: (GIB, disk_bytes)))
        return stores[-1]

    yield open_
    for store in stores:
        store.close()


def key_at(number):
    return job_key(number % GROUPS, 0, number, 0, bytes(16))


def write_and_settle(store, family, rows):
    """Write rows to a table file, and wait for the compactions that it causes."""
    store.write({family: rows})
    column = store._columns[family]
    column.flush()
    deadline = time.monotonic() + 60
    while any(column.property_int_value(f"rocksdb.{name}") for name in ("compaction-pending", "num-running-compactions")):
        assert time.monotonic() < deadline
        time.sleep(0.005)


def table_files(store):
    return {file["name"] for file in store._db.live_files()}


@pytest.mark.slow
@pytest.mark.parametrize("family", [JOBS, INDEX])
@pytest.mark.parametrize(("finished", "created"), [(4_000, 4_000), (10, 1)], ids=["busy", "quiet"])
def test_jobs_that_come_and_go_do_not_rewrite_the_backlog_at_every_flush(open_store, family, finished, created):
    store, rng = open_store(), random.Random(1)
    write_and_settle(store, family, {key_at(number): os.urandom(50) for number in range(30_000)})
    backlog = table_files(store)
    for first in range(0, 5 * finished, finished):
        new = {key_at(rng.randrange(30_000, 10**6)): os.urandom(50) for _ in range(created)}
        write_and_settle(store, family, new | dict.fromkeys(map(key_at, range(first, first + finished))))
    assert backlog <= table_files(store)


@pytest.mark.slow
@pytest.mark.parametrize("family", [JOBS, INDEX])
def test_a_long_run_of_deleted_rows_is_removed_without_further_writes(open_store, family):
    store, deleted = open_store(), list(map(key_at, range(GROUPS, DELETIONS_TO_COMPACT * 11 // 10)))
    write_and_settle(store, family, dict.fromkeys([key_at(0), *deleted], b"row"))
    write_and_settle(store, family, dict.fromkeys(deleted))
    assert store._columns[family].property_int_value("rocksdb.total-sst-files-size") < 10_000
    assert store.scan(family, b"", b"", 10) == [(key_at(0), b"row")]


@pytest.mark.slow
@pytest.mark.parametrize(("disk_bytes", "files_max"), [(100 * GIB, 15), (16 * GIB, 14), (8 * GIB, 3), (GIB, 3)])
def test_a_small_disk_gets_smaller_compactions(open_store, disk_bytes, files_max):
    store, counts = open_store(disk_bytes), []
    for number in range(20):
        write_and_settle(store, JOBS, {key_at(0): b"%d" % number})
        counts.append(store._columns[JOBS].property_int_value("rocksdb.num-files-at-level0"))
    assert max(counts) == files_max
