"""Reading ahead looks up the rows that timers and listings are about to need, and a congested disk rejects only new jobs."""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import defaultdict
from itertools import pairwise

import pytest

from tests.harness.node import open_test_node
from wheelsched.core.errors import Unavailable
from wheelsched.core.settings import StoreSettings
from wheelsched.model import keys
from wheelsched.runtime.pacer import SLICE_S_MAX, Share, pacing
from wheelsched.scheduler.firing.due_row_reader import LEAD_MS, DueRowReader
from wheelsched.services.jobs import job_listing
from wheelsched.services.result_types import JobFilter
from wheelsched.store.memory import MemoryStore
from wheelsched.store.read_ahead import keys_beyond
from wheelsched.store.rocks import RocksStore


def record_lookups(store):
    looked_up = defaultdict(list)

    async def read_ahead(family, wanted):
        looked_up[family] += wanted

    store.read_ahead = read_ahead
    return looked_up


class FixedClock:
    now_ms = 1_000_000

    def wall_ms(self):
        return self.now_ms


def job_rows(group, times_ms):
    return {keys.job_key(group, 0, at_ms, number << 10, number.to_bytes(16)): bytes(500) for number, at_ms in enumerate(times_ms)}


def state_keys(rows):
    return sorted(keys.state_key(group, job_id) for group, _, _, _, job_id in map(keys.parse_job_key, rows))


@pytest.mark.parametrize("step_ms", [0, 7], ids=["a burst", "spread out"])
async def test_each_due_row_is_read_once_and_after_a_lookup_near_it(step_ms):
    store, clock = MemoryStore(), FixedClock()
    start_ms = clock.now_ms + 100_000
    rows = job_rows(1, [start_ms + number * step_ms for number in range(2_000)])
    store.write({keys.JOBS: rows | job_rows(2, [start_ms])})
    looked_up = record_lookups(store)
    reader = DueRowReader(store, clock, lambda: [0, 1], horizon_ms=60_000)

    await reader.read_once()
    assert not looked_up[keys.STATE]
    clock.now_ms = start_ms + 2_000 * step_ms + 1 - 60_000 - LEAD_MS
    await reader.read_once()
    clock.now_ms += 1_000
    await reader.read_once()

    assert sorted(looked_up[keys.STATE]) == state_keys(rows)
    ordered = sorted(rows)
    positions = sorted({bisect_left(ordered, key) for key in looked_up[keys.JOBS]})
    assert positions[0] == 0 and positions[-1] == 2_000
    assert max(after - before for before, after in pairwise(positions)) < 16 * 1024 // 550, "every block has a key that was looked up"


@pytest.mark.virtual_time
async def test_other_tasks_run_between_the_seeks_in_groups_without_due_jobs():
    store, steps = MemoryStore(), []
    store.scan = lambda *_: steps.append("seek") or []
    reading = asyncio.create_task(DueRowReader(store, FixedClock(), lambda: range(32), horizon_ms=60_000).read_once())
    with pacing(lambda: Share.NORMAL, lambda: 10 * asyncio.get_running_loop().time() + steps.count("seek") * SLICE_S_MAX / 3.9):
        while not reading.done():
            steps.append("other")
            await asyncio.sleep(0.001)
    assert steps.count("seek") == 64 and "seek" * 5 not in "".join(steps)
    assert "".join(steps).count("seekother") < 20, "on a saturated node, an iteration for each range would put the reader behind the loader"


def test_keys_are_guessed_in_the_direction_of_the_scan_and_within_the_key_space():
    rows = [(bytes([key]), bytes(4_096)) for key in (30, 20)]
    assert keys_beyond(rows, 4) == [b"\x0a", b"\x00"]
    assert keys_beyond(rows[::-1], 2) == [b"\x28", b"\x32"]
    assert keys_beyond(rows[:1], 4) == keys_beyond([(b"a", b""), (b"bb", b"")], 4) == []


@pytest.mark.parametrize("descending", [False, True])
async def test_a_listing_of_a_large_database_looks_its_rows_up_first(monkeypatch, descending):
    async with open_test_node() as node:
        for queue in "abc":
            await node.create_many([{"queue": queue, "delay_s": 1_000 + number} for number in range(50)])
        looked_up, wanted = record_lookups(node.store), JobFilter("default", "a", descending=descending)
        plain = await node.node.jobs.page(wanted, cursor=None, limit=20)
        assert not looked_up

        monkeypatch.setattr(job_listing, "READ_AHEAD_FROM_BYTES", 0)
        assert await node.node.jobs.page(wanted, cursor=None, limit=20) == plain
        ids = {record.state.job_id for record in plain.jobs}
        stored = {key for key, _ in node.store.scan(keys.JOBS, b"", b"", 1_000) if key[-16:] in ids}
        assert len(stored) == 20 and stored <= set(looked_up[keys.JOBS])
        assert set(state_keys(stored)) <= set(looked_up[keys.STATE]) and looked_up[keys.INDEX]


@pytest.mark.blocking_allowed
async def test_rocksdb_caches_what_is_read_ahead(tmp_path):
    store, rows = RocksStore(tmp_path, StoreSettings()), job_rows(1, range(2_000))
    store.write({keys.JOBS: rows})
    store._columns[keys.JOBS].flush()
    store.empty_cache()
    empty = store._cache.get_usage()
    await store.read_ahead(keys.JOBS, [key[:-1] for key in list(rows)[1::8]])  # none of these exists
    ahead = store._cache.get_usage()
    assert store.scan(keys.JOBS, b"", b"", 2_000) == list(rows.items())
    assert ahead > empty + 1_000_000 and store._cache.get_usage() == ahead
    store.close()


@pytest.mark.slow
def test_the_store_is_congested_before_rocksdb_throttles_and_until_it_has_caught_up(tmp_path):
    store = RocksStore(tmp_path, StoreSettings())
    column = store._columns[keys.STATE]
    column.set_options({"level0_file_num_compaction_trigger": "39"})  # so that the files pile up
    for _ in range(39):
        store.write({keys.STATE: {b"a": b"", b"z": b""}})
        column.flush()
        store.check_disk()
        if store.is_congested:
            break
    assert store.is_congested and store.writable and column.property_int_value("rocksdb.actual-delayed-write-rate") == 0
    column.compact_range(None, None)
    store.check_disk()
    assert not store.is_congested
    store.close()


async def test_a_congested_node_rejects_new_jobs_but_stays_ready():
    async with open_test_node() as node:
        node.store.is_congested = True
        with pytest.raises(Unavailable, match="disk cannot keep up") as rejected:
            node.node.check_admission()
        assert rejected.value.retry_after_s == 1
        node.node.check_admission(new_jobs=False)
        assert node.node.readiness().ready
