"""How the store measures its disk, and what it does when little space is left."""

from __future__ import annotations

import os
import threading
from contextlib import closing

import pytest

from wheelsched.core.settings import StoreSettings
from wheelsched.model import keys
from wheelsched.store import disk_space
from wheelsched.store.disk_space import SIZE_EVERY_CHECKS, DiskSpaceMonitor, measure_disk
from wheelsched.store.rocks import RocksStore


def test_checks_do_not_wait_for_the_size_of_a_large_database(tmp_path, monkeypatch):
    may_finish, callers = threading.Event(), []

    def measure_slowly(_):
        callers.append(threading.current_thread())
        assert threading.current_thread() is not threading.main_thread() and may_finish.wait(60)
        return 7

    with (tmp_path / "1.sst").open("wb") as file:
        file.truncate(2 << 30)
    disk = DiskSpaceMonitor(tmp_path, tmp_path, StoreSettings(), measure_disk)
    disk.check()
    monkeypatch.setattr(disk_space, "_files_bytes", measure_slowly)
    for _ in range(3 * SIZE_EVERY_CHECKS):
        disk.check()
    assert disk.used_bytes == 2 << 30
    may_finish.set()
    disk._size_thread.join()
    assert (disk.used_bytes, len(callers)) == (7, 1)


def test_urgent_work_may_use_a_quarter_of_the_space_between_the_thresholds(tmp_path):
    def spare_mib(free_mib):
        disk = DiskSpaceMonitor(tmp_path, tmp_path, StoreSettings(), lambda _: (free_mib << 20, 100 << 30))
        disk.check()
        return disk.spare_bytes >> 20

    assert [spare_mib(free_mib) for free_mib in (2_047, 1_665, 1_000)] == [383, 1, 0]


def test_room_stops_being_ample_well_before_the_disk_is_low(tmp_path):
    for free_mib, is_ample in ((4_096, True), (4_000, False)):
        disk = DiskSpaceMonitor(tmp_path, tmp_path, StoreSettings(), lambda _, free_mib=free_mib: (free_mib << 20, 100 << 30))
        disk.check()
        assert (disk.has_ample_room, disk.writable) == (is_ample, True)


def test_a_compaction_may_borrow_most_of_the_last_reserve(tmp_path):
    def must_stop(free_mib, is_compacting):
        disk = DiskSpaceMonitor(tmp_path, tmp_path, StoreSettings(), lambda _: (free_mib << 20, 2 << 30))
        disk.check(lambda: is_compacting)
        return disk.must_stop

    assert [must_stop(*case) for case in ((60, False), (40, False), (40, True), (10, True))] == [False, True, False, True]


@pytest.mark.slow
def test_the_rows_of_finished_jobs_are_compacted_away_while_space_is_short(tmp_path):
    def table_bytes():
        return store._columns[keys.JOBS].property_int_value("rocksdb.live-sst-files-size")

    rows = {keys.group_prefix(group) + bytes([0, number]): os.urandom(10_000) for number in range(100) for group in range(2)}
    with closing(RocksStore(tmp_path, StoreSettings(), disk=lambda _: (100 << 20, 2 << 30))) as store:
        store.write({keys.JOBS: rows})
        store._flush_memtables()
        full_bytes = table_bytes()
        store.write({keys.JOBS: dict.fromkeys(list(rows)[:100])})
        store.check_disk()
        store._drained._thread.join()
        assert table_bytes() < 0.6 * full_bytes
        assert dict(store.scan(keys.JOBS, b"", b"", 1_000)) == dict(list(rows.items())[100:])
