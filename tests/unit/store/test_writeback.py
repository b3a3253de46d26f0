"""The hint that starts the disk goes to RocksDB's newest WAL file, and never fails."""

import os

import pytest

from wheelsched.core.settings import StoreSettings
from wheelsched.model import keys
from wheelsched.store import writeback
from wheelsched.store.rocks import RocksStore


@pytest.fixture
def started(monkeypatch):
    inodes = []
    monkeypatch.setattr(writeback, "_sync_file_range", lambda file, *_: inodes.append(os.fstat(file).st_ino))
    return inodes


@pytest.mark.parametrize("is_old_deleted", [False, True])
def test_it_follows_rocksdb_to_a_new_file(tmp_path, started, is_old_deleted):
    old, new, hint = tmp_path / "999999.log", tmp_path / "1000003.log", writeback.WalWriteback(tmp_path)
    for content in (b"one", b"one two"):
        old.write_bytes(content)
        hint.start()
    new.write_bytes(b"3")
    expected = [old.stat().st_ino] * 2 + [new.stat().st_ino]
    if is_old_deleted:
        old.unlink()
    hint.start()
    assert started == expected


@pytest.mark.parametrize("folder", [".", "missing"])
def test_it_does_nothing_without_a_wal_file(tmp_path, started, folder):
    (tmp_path / "notes.log").write_bytes(b"other")
    writeback.WalWriteback(tmp_path / folder).start()
    assert started == []


def test_it_touches_no_file_on_a_system_without_the_call(tmp_path, monkeypatch):
    (tmp_path / "000004.log").write_bytes(b"one")
    monkeypatch.setattr(writeback, "_sync_file_range", None)
    monkeypatch.setattr(writeback, "os", None)
    writeback.WalWriteback(tmp_path).start()


def test_a_store_keeps_no_wal_file_open_after_a_check_of_the_disk_or_its_close(tmp_path, started):
    store = RocksStore(tmp_path, StoreSettings())
    for end in (store.check_disk, store.close):
        store.write({keys.STATE: {b"a": b""}})
        store.start_writeback()
        store.sync_here()
        file = store._writeback._file
        assert os.fstat(file).st_ino == started.pop()
        end()
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.fstat(file)
