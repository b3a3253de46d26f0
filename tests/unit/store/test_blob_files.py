"""Log entries and large events lie in blob files, whose space must come back when they are dropped."""

from __future__ import annotations

import os
import time
from unittest.mock import Mock

import pytest

from wheelsched.core.settings import StoreSettings
from wheelsched.model.keys import META, RAFT_LOG, log_key
from wheelsched.store.blob_files import BlobGarbageMonitor
from wheelsched.store.rocks import RocksStore

pytestmark = pytest.mark.slow
both_families = pytest.mark.parametrize("family", [RAFT_LOG, META])


def blob_bytes(store, family):
    return store._columns[family].property_int_value("rocksdb.live-blob-file-size")


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@both_families
def test_dropped_entries_free_their_space_without_further_writes_if_the_disk_is_low(tmp_path, family):
    free_bytes = [1 << 40]
    store = RocksStore(tmp_path, StoreSettings(), disk=lambda _: (free_bytes[0], 1 << 20))
    store.write({family: {log_key(0, index): os.urandom(10_000) for index in range(100)}})
    store._columns[family].flush()
    assert blob_bytes(store, family) > 1_000_000

    store.write({}, [(family, log_key(0, 0), log_key(0, 100))])
    free_bytes[0] = 0
    store.check_disk()
    wait_until(lambda: blob_bytes(store, family) == 0)
    store.close()


@both_families
def test_the_entries_of_a_quiet_group_do_not_keep_those_of_a_busy_one_on_disk(tmp_path, family):
    store, flushes, entry_bytes = RocksStore(tmp_path, StoreSettings()), 320, 140_000
    column = store._columns[family]
    for index in range(1, flushes + 1):
        entries = {log_key(0, index): os.urandom(entry_bytes), log_key(1, index): os.urandom(2_100)}
        store.write({family: entries}, [(family, log_key(0, index - 1), log_key(0, index))])
        column.flush()
        wait_until(lambda: column.property_int_value("rocksdb.num-files-at-level0") < (8 if family == RAFT_LOG else 16))
        store.check_disk()
    assert blob_bytes(store, family) < 0.6 * flushes * entry_bytes
    assert len(store.scan(family, log_key(1, 0), b"", 1_000)) == flushes
    store.close()


@both_families
def test_a_log_that_only_grows_is_not_rewritten(tmp_path, family):
    store, flushes = RocksStore(tmp_path, StoreSettings()), 80
    column, written = store._columns[family], set()
    for index in range(1, flushes + 1):
        store.write({family: {log_key(group, index): os.urandom(3_000) for group in (0, 1)}})
        column.flush()
        written.update(tmp_path.glob("db/*.blob"))
        wait_until(lambda: column.property_int_value("rocksdb.num-files-at-level0") < (8 if family == RAFT_LOG else 16))
        store.check_disk()
    assert len(written) == flushes
    store.close()


def test_garbage_collection_is_switched_rarely_and_survives_a_full_disk():
    column, monitor, switches = Mock(), BlobGarbageMonitor(), []
    column.set_options.side_effect = Exception("No space left on device")
    for garbage in (0, 25, 45, 55, 60, 45, 55, 35, 25, 45):
        column.property_int_value = {"rocksdb.live-blob-file-garbage-size": garbage, "rocksdb.live-blob-file-size": 100}.get
        monitor.check(column)
        switches += [(garbage, *call.args[0].values()) for call in column.set_options.call_args_list]
        column.set_options.reset_mock()
    assert switches == [(55, "true"), (25, "false")]
