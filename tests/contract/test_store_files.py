"""What every `Store` promises about views and sorted files."""

from __future__ import annotations

import asyncio
import os
import random
import signal
import threading
from pathlib import Path
from zlib import crc32

import pytest

from tests.contract.test_store import SMALL, everything, make_store, store  # noqa: F401
from tests.harness.process import share
from tests.harness.stores import copy_as_if_crashed
from tests.support.view_calls import die, divide_by_zero, process_id, read_rows, sleep, write_file
from wheelsched.core.invariants import InvariantBroken
from wheelsched.core.settings import StoreSettings
from wheelsched.model.keys import DONE, JOBS, META, STATE, group_prefix
from wheelsched.store.checkpoints import take_checkpoint
from wheelsched.store.rocks import RocksStore
from wheelsched.store.sorted_loader import SortedLoader
from wheelsched.store.view_process import CheckpointReader
from wheelsched.store.views import ViewFailed

# ruff: noqa: F811

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]


def rows_of(group, count, value=b"value"):
    return {group_prefix(group) + b"%06d" % number: value + b"%d" % number for number in range(count)}


async def send_group(source, target, family, group):
    """Stage a group's rows at `target` in several files, and return their descriptions."""
    view, files, start = source.open_view(), [], group_prefix(group)
    while file := await view.call(write_file, family, start, group_prefix(group + 1), 5_000):
        data = await view.read_file(0, file.size + 1)
        assert (len(data), crc32(data)) == (file.size, file.crc)
        await target.files.receive(group, str(len(files)), parts_of(data))
        files.append(file)
        start = file.last + b"\0"
    view.close()
    return files


async def parts_of(data):
    yield data[:100]
    yield data[100:]


async def test_a_view_shows_the_rows_of_its_moment_including_buffered_ones(store):
    store.write({JOBS: rows_of(1, 10)})
    await store.prepare_view()
    store.write_behind(2, {JOBS: rows_of(2, 10)})
    view = store.open_view()
    store.write({JOBS: rows_of(3, 10)}, [(JOBS, b"", group_prefix(3))])

    assert await view.call(read_rows, JOBS, b"", b"") == rows_of(1, 10) | rows_of(2, 10)
    assert await view.call(read_rows, JOBS, group_prefix(1), group_prefix(2)) == rows_of(1, 10)
    with pytest.raises(ZeroDivisionError):
        await view.call(divide_by_zero)
    view.close()
    with pytest.raises(ViewFailed):
        await view.call(read_rows, JOBS, b"", b"")


async def test_files_replace_deleted_rows_and_leave_other_groups_alone(make_store):
    source, target = make_store(), make_store()
    source.write({DONE: rows_of(1, 50) | rows_of(2, 1_000) | rows_of(3, 50)})
    neighbours = rows_of(1, 20, b"own") | rows_of(3, 20, b"own")
    target.write({DONE: neighbours | rows_of(2, 2_000, b"old")})
    files = await send_group(source, target, DONE, 2)
    assert len(files) > 2 and target.files.groups() == [2]

    with pytest.raises(InvariantBroken):
        await target.files.ingest(2, "0", files[0])
    target.write({}, [(DONE, group_prefix(2), group_prefix(3))])
    await target.sync()
    assert everything(target, DONE) == neighbours
    for number, file in enumerate(files):
        assert target.files.holds(2, str(number))
        await target.files.ingest(2, str(number), file)
        assert not target.files.holds(2, str(number))

    assert everything(target, DONE) == neighbours | rows_of(2, 1_000)
    target.files.discard(2)
    assert target.files.groups() == []


async def test_a_file_that_arrived_in_part_is_not_held(store):
    async def broken():
        yield b"half"
        raise ConnectionError

    with pytest.raises(ConnectionError):
        await store.files.receive(1, "a", broken())
    assert not store.files.holds(1, "a")


@pytest.mark.parametrize("file_row_bytes", [1_000, 1 << 20])
def test_the_loader_accepts_groups_that_alternate(store, file_row_bytes):
    loader = SortedLoader(store, file_row_bytes=file_row_bytes)
    first, second = list(rows_of(1, 300).items()), list(rows_of(2, 300).items())
    for family in (JOBS, STATE):
        for start in range(0, 300, 100):
            loader.add(family, [row for pair in zip(first[start : start + 100], second[start : start + 100], strict=True) for row in pair])
    loader.finish()
    assert everything(store, JOBS) == everything(store, STATE) == dict(first + second)


async def test_a_database_that_is_killed_right_after_an_ingestion_opens_with_the_rows(tmp_path):
    """An ingestion that used up a sequence number would look like a lost end of the write-ahead log."""
    source, target = RocksStore(tmp_path / "source", SMALL), RocksStore(tmp_path / "target", SMALL)
    try:
        source.write({JOBS: rows_of(2, 100)})
        target.write({JOBS: rows_of(2, 200, b"old")})
        target._columns[JOBS].flush()
        target.write({STATE: rows_of(1, 1)}, [(JOBS, group_prefix(2), group_prefix(3))])
        await target.sync()
        (file,) = await send_group(source, target, JOBS, 2)
        sequence = target._db.latest_sequence_number()
        await target.files.ingest(2, "0", file)
        assert target._db.latest_sequence_number() == sequence
        copy_as_if_crashed(tmp_path / "target" / "db", tmp_path / "killed" / "db")
    finally:
        source.close()
        target.close()
    killed = RocksStore(tmp_path / "killed", SMALL)
    assert (everything(killed, JOBS), everything(killed, STATE)) == (rows_of(2, 100), rows_of(1, 1))
    killed.close()


async def test_a_view_whose_process_dies_fails_alone_and_leaves_no_files(tmp_path):
    store = RocksStore(tmp_path, SMALL)
    view = store.open_view()
    with pytest.raises(ViewFailed, match="process"):
        await view.call(die)
    store.write({JOBS: rows_of(1, 1)})
    await store.sync()
    store.close()
    assert not (tmp_path / "db" / "scratch").exists()


async def test_large_events_are_sent_although_they_lie_in_blob_files(tmp_path):
    source, target = RocksStore(tmp_path / "source", SMALL), RocksStore(tmp_path / "target", SMALL)
    rows = rows_of(1, 20, os.urandom(3_000))
    source.write({META: rows})
    source._columns[META].flush()
    assert any(tmp_path.glob("source/db/*.blob"))
    for number, file in enumerate(await send_group(source, target, META, 1)):
        await target.files.ingest(1, str(number), file)
    assert everything(target, META) == rows
    source.close()
    target.close()


def exists(pid):
    return Path(f"/proc/{pid}").exists()


def open_files_with_data(pid):
    return [os.readlink(link) for link in Path(f"/proc/{pid}/fd").iterdir() if link.stat().st_size]


async def test_views_that_follow_each_other_share_a_process_but_not_their_rows(tmp_path):
    store, pids = RocksStore(tmp_path, SMALL), set()
    for group in range(3):
        store.write({JOBS: rows_of(group, 10)})
        view = store.open_view()
        assert await view.call(read_rows, JOBS, group_prefix(group), b"") == rows_of(group, 10)
        file = await view.call(write_file, JOBS, group_prefix(group), b"", 1 << 30)
        assert crc32(await view.read_file(0, 1 << 20)) == file.crc
        pids.add(await view.call(process_id))
        view.close()
        with pytest.raises(ViewFailed, match="closed"):
            await view.read_file(0, 1)
    assert len(pids) == 1
    first, second = store.open_view(), store.open_view()
    assert await first.call(process_id) != await second.call(process_id)
    store.close()
    assert not exists(pids.pop()) and not (tmp_path / "db" / "scratch").exists()


@pytest.mark.parametrize("sorted_file", ["in memory if possible", "on disk"])
async def test_an_idle_view_process_keeps_no_data_on_disk_and_is_stopped(tmp_path, monkeypatch, sorted_file):
    if sorted_file == "on disk":
        monkeypatch.delattr(os, "memfd_create", raising=False)
    store = RocksStore(tmp_path, SMALL)
    store.write({JOBS: rows_of(1, 10)})
    store._columns[JOBS].flush()
    view = store.open_view()
    await view.call(write_file, JOBS, b"", b"", 1 << 30)
    pid = await view.call(process_id)
    assert any(name.endswith(".sst") for name in open_files_with_data(pid))
    view.close()
    await asyncio.wrap_future(store._views._idle[0][1]._thread.submit(int))  # waits for the release
    assert not [name for name in open_files_with_data(pid) if str(tmp_path) in name]
    monkeypatch.setattr("wheelsched.store.rocks_views.WORKER_IDLE_S", 0)
    store.check_disk()
    await store._scratch.run_before_deletions(lambda: None)
    assert not exists(pid) and not any((tmp_path / "db" / "scratch").iterdir())
    store.close()


@pytest.mark.parametrize("fate", ["busy", "cancelled", "killed while idle"])
async def test_a_view_does_not_inherit_a_process_that_is_busy_or_dead(tmp_path, fate):
    store = RocksStore(tmp_path, SMALL)
    store.write({JOBS: rows_of(1, 10)})
    view = store.open_view()
    pid = await view.call(process_id)
    if fate == "killed while idle":
        view.close()
        os.kill(pid, signal.SIGKILL)
        await asyncio.to_thread(os.waitid, os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    else:
        calling = asyncio.ensure_future(view.call(sleep))
        await asyncio.sleep(0.1)
        if fate == "cancelled":
            calling.cancel()
            await asyncio.wait([calling])
        view.close()
        with pytest.raises(asyncio.CancelledError if fate == "cancelled" else ViewFailed):
            await calling
    view = store.open_view()
    assert await view.call(process_id) != pid
    assert await view.call(read_rows, JOBS, b"", b"") == rows_of(1, 10)
    store.close()


@pytest.mark.parametrize("call", [(read_rows, JOBS, b"", b""), (write_file, JOBS, b"", b"", 1 << 30)], ids=["rows", "file"])
async def test_a_view_fails_at_a_damaged_block_instead_of_ending_there(tmp_path, call):
    store = RocksStore(tmp_path, SMALL)
    store.write({JOBS: {key: os.urandom(200) for key in rows_of(1, 2_000)}})
    store._columns[JOBS].flush()
    view = store.open_view()
    table = max((tmp_path / "db").glob("*.sst"), key=lambda path: path.stat().st_size)
    with table.open("r+b") as file:
        file.seek(table.stat().st_size // 2)
        file.write(bytes(64))
    with pytest.raises(ViewFailed, match="checksum"):
        await view.call(*call)
    store.close()


async def test_views_are_exact_while_flushes_and_compactions_replace_the_files(tmp_path):
    store, rng, rows, views = RocksStore(tmp_path, SMALL), random.Random(1), {}, []
    for number in range(240):
        changes = {key: rng.randbytes(300) for key in rng.sample(sorted(rows_of(1, 500)), 50)}
        store.write({JOBS: changes, STATE: changes})
        rows |= changes
        store._columns[rng.choice([JOBS, STATE])].flush(wait=False)
        view = store.open_view()
        if number % (240 // share(12)):
            view.close()
        else:
            views.append((view, dict(rows)))
    for view, expected in views:
        assert await view.call(read_rows, JOBS, b"", b"") == await view.call(read_rows, STATE, b"", b"") == expected
    store.close()
    reopened = RocksStore(tmp_path, SMALL)
    assert dict(reopened.scan(JOBS, b"", b"", 1_000)) == rows
    reopened.close()


def test_a_checkpoint_has_the_file_of_a_flush_that_ends_while_it_is_taken(tmp_path, monkeypatch):
    store, link, rows = RocksStore(tmp_path, SMALL), os.link, rows_of(1, 100)
    store.write({JOBS: rows})
    monkeypatch.setattr(os, "link", lambda *paths: store._columns[JOBS].flush() or link(*paths))
    checkpoint = take_checkpoint(tmp_path / "db", tmp_path / "checkpoint", store._db.latest_sequence_number())
    store.write({JOBS: rows_of(2, 100)})
    assert dict(CheckpointReader(checkpoint, tmp_path / "file").rows(JOBS, b"", b"")) == rows
    store.close()


async def test_the_event_loop_links_only_the_table_files_that_are_newer_than_the_preparation(tmp_path, monkeypatch):
    store, link, linked_by_loop, rows = RocksStore(tmp_path, SMALL), os.link, [], {}

    def add_file(group):
        rows.update(rows_of(group, 10))
        store.write({JOBS: rows_of(group, 10)})
        store._columns[JOBS].flush()

    def record_link(source, target):
        if threading.current_thread() is threading.main_thread() and source.endswith(".sst"):
            linked_by_loop.append(source)
        link(source, target)

    monkeypatch.setattr(os, "link", record_link)
    add_file(1)
    add_file(2)
    await store.prepare_view()
    add_file(3)
    view = store.open_view()
    assert len(linked_by_loop) == 1
    assert await view.call(read_rows, JOBS, b"", b"") == rows
    store.close()


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_view_that_is_prepared_but_never_opened_keeps_no_files(tmp_path, is_cancelled):
    store = RocksStore(tmp_path, SMALL)
    store.write({JOBS: rows_of(1, 10)})
    store._columns[JOBS].flush()
    preparing = asyncio.ensure_future(store.prepare_view())
    await asyncio.sleep(0)
    assert any((tmp_path / "db" / "scratch").iterdir())
    if is_cancelled:
        preparing.cancel()
    await asyncio.wait([preparing])
    await store._scratch.run_before_deletions(lambda: None)  # waits for the earlier deletions
    assert not any((tmp_path / "db" / "scratch").iterdir())
    store.close()


async def test_a_view_writes_no_table_files_unless_the_log_is_long(tmp_path):
    """Small files would bring large compactions forward, and enough of them make the node reject new jobs."""
    store = RocksStore(tmp_path, StoreSettings())
    for value_bytes, is_flushed in ((10, False), (200_000, True)):
        before = store._db.live_files()
        store.write({JOBS: rows_of(1, 100, bytes(value_bytes))})
        await store.prepare_view()
        store.open_view().close()
        assert (store._db.live_files() != before) == is_flushed
    store.close()


@pytest.mark.parametrize("damage", [lambda log: log[:-1], lambda log: b""], ids=["torn", "empty"])
async def test_a_view_fails_if_its_log_is_incomplete(tmp_path, damage):
    store = RocksStore(tmp_path, SMALL)
    store.write({JOBS: rows_of(1, 100)})
    view = store.open_view()
    log = max(view.scratch.rglob("*.log"))
    content = log.read_bytes()
    log.unlink()
    log.write_bytes(damage(content))
    with pytest.raises(ViewFailed, match="cannot be opened"):
        await view.call(read_rows, JOBS, b"", b"")
    store.close()


@pytest.mark.parametrize("batches", [0, 1])
async def test_a_view_opens_straight_after_a_crash_that_tore_the_log(tmp_path, batches):
    store, rows = RocksStore(tmp_path / "running", SMALL), rows_of(1, 100 * batches)
    store.write({JOBS: rows})
    await store.sync()
    store.write({JOBS: rows_of(2, 100)})
    copy_as_if_crashed(tmp_path / "running" / "db", tmp_path / "crashed" / "db")
    store.close()
    log = max((tmp_path / "crashed" / "db").glob("*.log"))
    os.truncate(log, log.stat().st_size - 10)

    store = RocksStore(tmp_path / "crashed", SMALL)
    assert await store.open_view().call(read_rows, JOBS, b"", b"") == rows
    store.write({JOBS: rows_of(3, 1)})
    assert await store.open_view().call(read_rows, JOBS, b"", b"") == rows | rows_of(3, 1)
    store.close()


async def test_groups_are_sent_on_a_system_without_files_in_memory(make_store, monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    source, target, rows = make_store(), make_store(), rows_of(1, 1_000)
    source.write({JOBS: rows})
    for number, file in enumerate(await send_group(source, target, JOBS, 1)):
        await target.files.ingest(1, str(number), file)
    assert dict(target.scan(JOBS, b"", b"", 2_000)) == rows
