"""The size of a large database is measured without blocking the caller."""

from __future__ import annotations

import threading

from wheelsched.core.settings import StoreSettings
from wheelsched.store import disk_space
from wheelsched.store.disk_space import SIZE_EVERY_CHECKS, DiskSpaceMonitor, measure_disk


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
