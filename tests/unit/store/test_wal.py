"""A store refuses to open if synced data is missing from any of its WAL files, and it opens after every mere crash."""

import asyncio
import os
import random
import shutil

import pytest

from tests.harness.stores import copy_as_if_crashed
from wheelsched.core.settings import StoreSettings
from wheelsched.model.keys import JOBS, STATE
from wheelsched.store import StoreCorrupt
from wheelsched.store.data_directory import DB_NAME
from wheelsched.store.rocks import RocksStore
from wheelsched.store.wal_sync_marker import MARK_NAME

pytestmark = pytest.mark.slow

SMALL = StoreSettings(block_cache_mib=8, write_buffer_mib=16, free_bytes_min=0, free_bytes_stop=0)
ROWS_PER_FILE = 5


def open_store(path):
    return RocksStore(path, SMALL, disk=lambda _: (1 << 40, 0))


def wal_files(path):
    return sorted((path / DB_NAME).glob("*.log"))


def contents(path):
    return {file.name: file.read_bytes() for file in (path / DB_NAME).iterdir()}


def keys_in(path, family=STATE):
    store = open_store(path)
    try:
        return [int(key) for key, _ in store.scan(family, b"", b"", 10_000)]
    finally:
        store.close()


def crash(store, path, copy):
    """Sync and return the directory as `kill -9` would leave it. Closing the store flushes its WAL files away."""
    asyncio.run(store.sync())
    copy_as_if_crashed(path / DB_NAME, copy / DB_NAME)
    store.close()
    return copy


def write_rows(store, first):
    # Batches of 20 kB span the blocks of a WAL file.
    for number in range(first, first + ROWS_PER_FILE):
        store.write({JOBS: {b"%04d" % number: bytes(20_000)}, STATE: {b"%04d" % number: b"s"}})


@pytest.fixture(params=["first file since the start", "later file"])
def three_files(request, tmp_path):
    """A directory with three synced WAL files. Only `jobs` was flushed, so `state` needs all of them."""
    store = open_store(tmp_path / "live")
    if request.param == "later file":
        store.write({JOBS: {b"9999": b""}})
        store._columns[JOBS].flush()
    for file_number in range(3):
        if file_number:
            store._columns[JOBS].flush()
        write_rows(store, file_number * ROWS_PER_FILE)
    crashed = crash(store, tmp_path / "live", tmp_path / "crashed")
    assert len(wal_files(crashed)) == 3
    return crashed


DAMAGES = {
    "deleted": os.unlink,
    "emptied": lambda path: os.truncate(path, 0),
    "halved": lambda path: os.truncate(path, path.stat().st_size // 2),
    "last byte lost": lambda path: os.truncate(path, path.stat().st_size - 1),
}


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("position", range(3))
def test_a_lost_wal_file_is_refused_and_can_be_put_back(three_files, position, damage):
    file = wal_files(three_files)[position]
    saved = file.read_bytes()
    DAMAGES[damage](file)
    before = contents(three_files)

    with pytest.raises(StoreCorrupt, match=r"WAL file.* was synced.*Nothing was changed"):
        open_store(three_files)

    assert contents(three_files) == before
    file.write_bytes(saved)
    assert keys_in(three_files) == list(range(3 * ROWS_PER_FILE))


@pytest.mark.parametrize("position", range(2))
def test_a_lost_wal_file_that_a_flush_had_synced_is_refused_without_the_mark(three_files, position):
    (three_files / DB_NAME / MARK_NAME).unlink()
    wal_files(three_files)[position].unlink()
    with pytest.raises(StoreCorrupt, match="missing"):
        open_store(three_files)


def test_losing_all_wal_files_right_after_a_flush_is_refused(tmp_path):
    """The flushed family holds the last sequence number, so the mark alone is satisfied."""
    store = open_store(tmp_path / "live")
    store.write({STATE: {b"1": b"s"}})
    store.write({JOBS: {b"1": b"j"}})
    store._columns[JOBS].flush()
    crashed = crash(store, tmp_path / "live", tmp_path / "crashed")
    for file in wal_files(crashed):
        file.unlink()
    with pytest.raises(StoreCorrupt, match="oldest WAL file is missing"):
        open_store(crashed)


def test_the_empty_wal_file_of_a_clean_stop_is_not_needed(tmp_path):
    store = open_store(tmp_path)
    write_rows(store, 0)
    store.close()
    (file,) = wal_files(tmp_path)
    file.unlink()
    assert keys_in(tmp_path) == list(range(ROWS_PER_FILE))


def test_a_gap_in_the_unsynced_tail_ends_the_wal(tmp_path):
    """A power cut can shorten one file at the end of a batch and keep the next file. RocksDB alone would replay across the gap."""
    live, crashed = tmp_path / "live", tmp_path / "crashed"
    store = open_store(live)
    write_rows(store, 0)
    asyncio.run(store.sync())
    copy_as_if_crashed(live, crashed)
    write_rows(store, ROWS_PER_FILE)
    store._columns[JOBS].flush()
    write_rows(store, 2 * ROWS_PER_FILE)
    shutil.copy(wal_files(live)[-1], crashed / DB_NAME)
    store.close()

    assert keys_in(crashed) == list(range(ROWS_PER_FILE))
    assert keys_in(crashed, JOBS) == list(range(ROWS_PER_FILE))


def test_an_intact_directory_opens_after_any_mix_of_writes_flushes_and_restarts(tmp_path):
    rng, count, path = random.Random(1), 0, tmp_path / "first"
    for restart in range(25):
        store = open_store(path)
        assert len(store.scan(STATE, b"", b"", 10_000)) == count
        for _ in range(rng.randrange(6)):
            if rng.random() < 0.5:
                store._columns[rng.choice((JOBS, STATE))].flush()
            else:
                store.write({JOBS: {b"j": bytes(rng.choice((1, 32_730, 200_000)))}, STATE: {b"%04d" % count: b"s"}})
                count += 1
        if rng.random() < 0.7:
            path = crash(store, path, tmp_path / str(restart))
        store.close()
    assert keys_in(path) == list(range(count))
