"""`RocksStore.compact_all` removes deleted rows from every file, or says which files may still have them."""

import random
import sys
import threading
from contextlib import closing

import pytest

from tests.support.markers import files_with, new_marker
from wheelsched.core.settings import StoreSettings
from wheelsched.model.keys import FAMILIES, JOBS, META, RAFT_LOG
from wheelsched.store import full_compaction
from wheelsched.store.errors import NotEnoughSpace
from wheelsched.store.rocks import RocksStore

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]

MARKER = new_marker(1)
GIB = 1024**3


def fill(store, *, count=20, size=3_000):
    """Write rows to every family, of which the odd ones have the marker. Return the others."""
    rng = random.Random(1)
    rows = {b"\0\1%08d" % number: MARKER.encode() * (number % 2) + rng.randbytes(size) for number in range(count)}
    store.write(dict.fromkeys(FAMILIES, rows))
    return {key: row for key, row in rows.items() if MARKER.encode() not in row}


def delete_marked(store):
    store.write({family: {b"\0\1%08d" % number: None for number in range(1, 20, 2)} for family in FAMILIES})


@pytest.fixture
def store(tmp_path):
    with closing(RocksStore(tmp_path, StoreSettings())) as opened:
        yield opened


@pytest.mark.parametrize("is_flushed", [False, True])
async def test_deleted_rows_leave_every_file_and_the_others_stay(store, tmp_path, is_flushed):
    kept = fill(store)
    if is_flushed:
        assert (await store.compact_all()).old_paths == ()
    delete_marked(store)
    assert {path.suffix for path in files_with(MARKER, tmp_path)} == ({".sst", ".blob"} if is_flushed else {".log"})

    result = await store.compact_all()

    assert files_with(MARKER, tmp_path) == [] and result.old_paths == ()
    assert result.bytes_after < result.bytes_before
    assert all(dict(store.scan(family, b"\0\1", b"\0\2", 100)) == kept for family in FAMILIES)


async def test_a_store_without_new_writes_can_be_compacted_again(store):
    for _ in range(2):
        assert (await store.compact_all()).old_paths == ()


@pytest.mark.parametrize("reader", ["cursor", "view"])
async def test_files_that_a_reader_keeps_are_reported(store, tmp_path, monkeypatch, reader):
    fill(store)
    await store.compact_all()
    release = store.cursor(JOBS).release if reader == "cursor" else store.open_view().close
    delete_marked(store)
    with monkeypatch.context() as patch:
        patch.setattr(full_compaction, "RELEASE_WAIT_S", 0)
        old_paths = (await store.compact_all()).old_paths
    found = files_with(MARKER, tmp_path)
    assert found and all(any(path.is_relative_to(tmp_path / old) for old in old_paths) for path in found)

    release()
    monkeypatch.setattr("wheelsched.store.rocks_views.WORKER_IDLE_S", 0)
    store.check_disk()
    assert (await store.compact_all()).old_paths == () and files_with(MARKER, tmp_path) == []


async def test_a_compaction_that_fails_silently_is_reported(store, monkeypatch):
    fill(store)
    monkeypatch.setattr(full_compaction, "RELEASE_WAIT_S", 0)
    monkeypatch.setattr(store.files, "compact", lambda *_, **__: None)
    assert (await store.compact_all()).old_paths


async def test_it_refuses_to_start_without_room_for_the_largest_family(tmp_path):
    free_bytes = 10 * GIB
    with closing(RocksStore(tmp_path, StoreSettings(), disk=lambda _: (free_bytes, 100 * GIB))) as store:
        fill(store, size=100_000)
        free_bytes -= store.spare_bytes - 1024**2
        store.check_disk()
        with pytest.raises(NotEnoughSpace, match=r"needs up to \d+ MiB, but the disk can spare only 1 MiB"):
            await store.compact_all()
        assert not list(tmp_path.glob("db/*.blob"))


async def test_the_check_of_the_disk_does_not_turn_blob_collection_off_meanwhile(store, tmp_path, monkeypatch):
    fill(store)
    await store.compact_all()
    delete_marked(store)
    compact = store.files.compact

    def compact_after_check(family, *arguments, **options):
        if family in (META, RAFT_LOG):
            store._blob_garbage[family]._is_collecting = True
            store._blob_garbage[family].check(store._columns[family])
        compact(family, *arguments, **options)

    monkeypatch.setattr(store.files, "compact", compact_after_check)
    await store.compact_all()
    assert files_with(MARKER, tmp_path) == []


@pytest.mark.parametrize("call", ["flush", "compact"])
async def test_other_threads_run_during_a_flush_and_a_compaction(store, call):
    """With a very long switch interval, this thread can see the flag only if the call itself releases the GIL."""
    fill(store, count=1_000)
    column, is_inside, interval_s = store._columns[JOBS], [False], sys.getswitchinterval()
    work = {"flush": lambda: column.flush(wait=True), "compact": lambda: store.files.compact(JOBS, b"", b"\xff", is_thorough=True)}[call]

    def run():
        is_inside[0] = True
        work()
        is_inside[0] = False

    sys.setswitchinterval(1_000)
    try:
        for _ in range(100):  # a busy machine may not run this thread in time
            store.write({JOBS: {b"\0\1": b"1"}})
            (thread := threading.Thread(target=run)).start()
            was_inside = is_inside[0]
            thread.join()
            if was_inside:
                break
    finally:
        sys.setswitchinterval(interval_s)
    assert was_inside
