"""What was deleted earlier is not paid for again, neither by a later deletion nor by a later read."""

import random
from collections import defaultdict
from itertools import pairwise

import pytest
import rocksdict

from tests.harness.node import DirectNode
from wheelsched.cluster.replication.settings_and_status import RaftReplicaSettings
from wheelsched.core.settings import StoreSettings
from wheelsched.model import keys
from wheelsched.node import build
from wheelsched.store import rocks, tombstones
from wheelsched.store.memory import MemoryStore
from wheelsched.store.rocks import RocksStore
from wheelsched.store.tombstones import DeletedKeyRanges

pytestmark = pytest.mark.slow

SMALL = StoreSettings(block_cache_mib=8, write_buffer_mib=16, free_bytes_min=0, free_bytes_stop=0)


@pytest.fixture
def store(tmp_path):
    opened = RocksStore(tmp_path, SMALL, disk=lambda _: (1 << 40, 0))
    yield opened
    opened.close()


@pytest.fixture
def every_scan_is_slow(monkeypatch):
    monkeypatch.setattr(tombstones, "SLOW_SCAN_S", -1.0)


@pytest.fixture
def range_tombstones(store, monkeypatch):
    """The range deletions that reach RocksDB, by family."""
    written, write_batch = defaultdict(list), rocksdict.WriteBatch
    family_of = {id(handle): family for family, handle in store._handles.items()}

    class Recording:
        def __init__(self, **arguments):
            self.batch = write_batch(**arguments)

        def __getattr__(self, name):
            return getattr(self.batch, name)

        def __setitem__(self, key, value):
            self.batch[key] = value

        def __delitem__(self, key):
            del self.batch[key]

        def delete_range(self, start, end, handle):
            written[family_of[id(handle)]].append((start, end))
            self.batch.delete_range(start, end, handle)

    class Database:
        def __init__(self, db):
            self.db = db

        def __getattr__(self, name):
            return getattr(self.db, name)

        def write(self, recording):
            self.db.write(recording.batch)

    monkeypatch.setattr(rocksdict, "WriteBatch", Recording)
    monkeypatch.setattr(store, "_db", Database(store._db))
    return written


def key(number):
    return b"\0\0q" + number.to_bytes(4, "big")


async def test_no_range_deletion_of_a_running_node_overlaps_an_earlier_one(store, range_tombstones, monkeypatch):
    """Covers every family, so a new caller that deletes from a prefix again and again fails here."""
    monkeypatch.setattr(build, "RaftReplicaSettings", lambda **given: RaftReplicaSettings(**given, compact_entries=50))
    node = DirectNode(settings={"cluster": {"group_count": 1}, "feed": {"keep_s": 3_600}})
    node.store = store
    await node.open()
    try:
        await node.put_queue("q", retention_ms=3_600_000)
        for _ in range(12):
            await node.put_schedule("s", every_s=86_400)
            for _ in range(10):
                await node.create("q")
            for job in await node.claim("q", jobs_max=10):
                await node.complete(job, "retryable_failure", retry_after_s=0)
            await node.advance(s=1)
            for job in await node.claim("q", jobs_max=10):
                await node.complete(job)
            await node.drop_schedule("s")
            await node.advance(s=1_800)
    finally:
        await node.close()

    assert all(len(range_tombstones[family]) >= 5 for family in (keys.DONE, keys.META, keys.RAFT_LOG))
    assert not range_tombstones[keys.ATTEMPTS], "a retried job must not cost a range tombstone"
    for family, ranges in range_tombstones.items():
        ranges.sort()
        assert all(earlier[1] <= later[0] for earlier, later in pairwise(ranges)), family


def test_a_memtable_holds_a_bounded_number_of_range_deletions(store, monkeypatch):
    monkeypatch.setattr(rocks, "RANGES_PER_MEMTABLE", 20)
    for number in range(1, 66):
        store.write({}, [(keys.INDEX, key(0), key(number))])
    assert store._columns[keys.INDEX].property_int_value("rocksdb.num-entries-active-mem-table") == 5


@pytest.mark.parametrize("versions", [1, 6, 200])
def test_deleting_the_attempts_of_a_job_removes_exactly_those(store, versions):
    rows = {keys.attempt_key(1, bytes([job]) * 16, version): b"a" for job in (1, 2, 3) for version in range(versions + 2)}
    start, end = keys.attempt_key(1, b"\2" * 16, 0), keys.attempt_key(1, b"\2" * 16, versions) + b"\0"
    store.write({keys.ATTEMPTS: rows})
    store.write({}, [(keys.ATTEMPTS, start, end)])
    assert [found for found, _ in store.scan(keys.ATTEMPTS, b"", b"", 1_000)] == [row for row in rows if not start <= row < end]


@pytest.mark.parametrize("oldest_first", [True, False], ids=["oldest first, as finished jobs", "newest first, as the audit log"])
def test_a_scan_does_not_pass_over_the_same_deleted_rows_again(every_scan_is_slow, oldest_first):
    spans, live, deleted, passed = DeletedKeyRanges(), set(map(key, range(300))), set(), []

    def read(start, end, limit):
        found = sorted(row for row in live if start <= row < end)[:limit]
        stop = found[-1] if len(found) == limit else end
        passed.extend(row for row in deleted if start <= row < stop)
        return [(row, b"") for row in found]

    for number in range(300):
        start, end = (key(0), key(number + 1)) if oldest_first else (key(299 - number), key(300))
        ((row, _),) = spans.scan(read, start, end, 4)
        live.remove(row)
        deleted.add(row)
    assert len(passed) == len(set(passed))


@pytest.mark.parametrize("spans_max", [3, 1_000])
@pytest.mark.parametrize("family", tombstones.HISTORY_FAMILIES)
def test_history_reads_the_same_as_in_a_plain_store(store, monkeypatch, family, spans_max):
    store._empty_spans[family] = DeletedKeyRanges(spans_max)
    plain, rng = MemoryStore(), random.Random(spans_max)
    for step in range(3_000):
        monkeypatch.setattr(tombstones, "SLOW_SCAN_S", rng.choice((-1.0, 1e9)))
        start, end = sorted(key(rng.randrange(200)) + rng.choice((b"", b"\0")) for _ in range(2))
        if rng.random() < 0.6:
            arguments = (family, start, rng.choice((end, end, b"")), rng.choice((1, 3, 500)))
            assert store.scan(*arguments) == plain.scan(*arguments), step
        else:
            rows = {key(rng.randrange(200)): rng.choice((None, b"", b"v")) for _ in range(rng.randrange(8))}
            ranges = [(family, start, end)] if rng.random() < 0.15 else []
            store.write({family: rows}, ranges)
            plain.write({family: rows}, ranges)
    assert 0 < len(store._empty_spans[family]) <= spans_max
