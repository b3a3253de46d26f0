"""Lower bounds of queue-like ranges: never above a live row, and near it after many deletions."""

from __future__ import annotations

import re
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from wheelsched.core.settings import StoreSettings
from wheelsched.model.keys import JOBS, prefix_end
from wheelsched.store import Rows
from wheelsched.store.first_live_key_cache import FirstLiveKeyCache
from wheelsched.store.memory import MemoryStore
from wheelsched.store.rocks import RocksStore
from wheelsched.store.rocks_options import database_options

PREFIX = b"\0\x03\0"


def key(number: int) -> bytes:
    return PREFIX + number.to_bytes(8, "big")


def test_the_bound_follows_what_was_eaten_and_falls_back_for_a_new_row() -> None:
    store = MemoryStore()
    heads = FirstLiveKeyCache(store, trim_deletions=3)
    store.write({JOBS: {key(number): b"" for number in range(10)}})
    assert heads.lower_bound(JOBS, PREFIX) == PREFIX
    store.write({JOBS: {key(0): None, key(1): None}})
    heads.note_deleted(JOBS, PREFIX, 2)
    assert heads.trim() == [], "not due"
    store.write({JOBS: {key(2): None}})
    heads.note_deleted(JOBS, PREFIX)
    assert heads.trim() == [(JOBS, PREFIX, key(3))]
    assert heads.lower_bound(JOBS, PREFIX) == key(3)
    heads.note_put(JOBS, PREFIX, key(7))
    assert heads.lower_bound(JOBS, PREFIX) == key(3)
    heads.note_put(JOBS, PREFIX, key(1))
    assert heads.lower_bound(JOBS, PREFIX) == key(1)
    heads.forget(PREFIX[:2])
    assert heads.lower_bound(JOBS, PREFIX) == PREFIX


def test_an_emptied_prefix_ends_at_its_end_and_an_old_row_holds_the_bound() -> None:
    store = MemoryStore()
    heads = FirstLiveKeyCache(store, trim_deletions=1)
    heads.note_deleted(JOBS, PREFIX)
    assert heads.trim() == [(JOBS, PREFIX, prefix_end(PREFIX))]
    store.write({JOBS: {key(5): b""}})
    heads.note_put(JOBS, PREFIX, key(5))
    assert heads.lower_bound(JOBS, PREFIX) == key(5)
    heads.note_deleted(JOBS, PREFIX)
    assert heads.trim() == [], "nothing new lies before the row that stays"


def test_each_call_looks_at_so_many_prefixes_and_memory_is_bounded() -> None:
    store = MemoryStore()
    heads = FirstLiveKeyCache(store, trim_deletions=1, prefixes_max=4)
    prefixes = [bytes((0, number)) for number in range(6)]
    for prefix in prefixes:
        heads.note_deleted(JOBS, prefix)
    assert [[start for _, start, _ in heads.trim(3)] for _ in range(3)] == [prefixes[2:5], prefixes[5:], []]
    assert heads.lower_bound(JOBS, prefixes[0]) == prefixes[0], "forgotten: slower and as right"


class SeenScans(MemoryStore):
    """Remembers where scans began."""

    def __init__(self) -> None:
        super().__init__()
        self.starts: list[bytes] = []

    def scan(self, family: str, start: bytes, end: bytes, limit: int) -> Rows:
        self.starts.append(start)
        return super().scan(family, start, end, limit)


def test_trimming_looks_from_the_last_bound_on() -> None:
    """From the prefix each look would run over everything ever eaten: 20 ms after 200,000 rows."""
    store = SeenScans()
    heads = FirstLiveKeyCache(store, trim_deletions=1)
    store.write({JOBS: {key(number): b"" for number in range(3)}})
    for number in range(2):
        store.write({JOBS: {key(number): None}})
        heads.note_deleted(JOBS, PREFIX)
        store.write({}, heads.trim())
    assert store.starts == [PREFIX, key(1)]


MOVES = st.lists(st.tuples(st.sampled_from(["put", "eat", "delete", "trim"]), st.integers(0, 30)), max_size=60)


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(moves=MOVES)
def test_no_live_row_is_ever_below_the_bound_or_lost(moves: list[tuple[str, int]]) -> None:
    store, live = MemoryStore(), set[bytes]()
    heads = FirstLiveKeyCache(store, trim_deletions=3)
    for move, number in moves:
        if move == "put":
            heads.note_put(JOBS, PREFIX, key(number))
            store.write({JOBS: {key(number): b""}})
            live.add(key(number))
        elif move == "trim":
            store.write({}, heads.trim())
        elif live:
            victim = min(live) if move == "eat" else sorted(live)[number % len(live)]
            store.write({JOBS: {victim: None}})
            heads.note_deleted(JOBS, PREFIX)
            live.remove(victim)
        found = store.scan(JOBS, heads.lower_bound(JOBS, PREFIX), prefix_end(PREFIX), 100)
        assert [row[0] for row in found] == sorted(live)


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(moves=MOVES)
def test_a_put_nobody_noted_is_overlooked_at_worst_and_never_deleted(moves: list[tuple[str, int]]) -> None:
    store, live = MemoryStore(), set[bytes]()
    heads = FirstLiveKeyCache(store, trim_deletions=1)
    for move, number in moves:
        if move == "put":
            store.write({JOBS: {key(number): b""}})
            live.add(key(number))
        elif move == "trim":
            store.write({}, heads.trim())
        elif live:
            victim = min(live)
            store.write({JOBS: {victim: None}})
            heads.note_deleted(JOBS, PREFIX)
            live.remove(victim)
    assert {row[0] for row in store.scan(JOBS, b"", b"", 100)} == live


@pytest.mark.slow
def test_the_first_live_row_is_found_without_stepping_over_200_000_deletions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    deleted, ranges, options_of_stores = 200_000, [], []

    def options_with_statistics(*arguments, **keywords):
        options = database_options(*arguments, **keywords)
        options.enable_statistics()
        options_of_stores.append(options)
        return options

    def open_store():
        # The memtable must hold every row. After a flush, a background compaction could drop the deletions at any moment.
        settings = StoreSettings(block_cache_mib=32, write_buffer_mib=256, free_bytes_min=0, free_bytes_stop=0)
        return RocksStore(tmp_path, settings, disk=lambda _: (1 << 40, 1 << 40))

    def count(ticker):
        return int(re.search(rf"rocksdb.{ticker} COUNT : (\d+)", options_of_stores[-1].get_statistics())[1])

    def skipped_by_seek(store, start):
        before = count("number.iter.skip")
        assert store.scan(JOBS, start, prefix_end(PREFIX), 1) == [(key(deleted), b"")]
        return count("number.iter.skip") - before

    monkeypatch.setattr("wheelsched.store.rocks.database_options", options_with_statistics)
    with closing(open_store()) as store:
        heads = FirstLiveKeyCache(store)
        for start in range(0, deleted + 1_000, 1_000):
            store.write({JOBS: {key(number): b"" for number in range(start, start + 1_000)}})
        for start in range(0, deleted, 1_000):
            store.write({JOBS: {key(number): None for number in range(start, start + 1_000)}})
            heads.note_deleted(JOBS, PREFIX, 1_000)
            ranges += heads.trim()  # These are written later, so that the bound is first tested without them.
        assert len(ranges) == deleted // 10_000 and heads.lower_bound(JOBS, PREFIX) == key(deleted)
        assert skipped_by_seek(store, PREFIX) >= deleted
        assert skipped_by_seek(store, heads.lower_bound(JOBS, PREFIX)) == 0
        store.write({}, ranges)
        assert skipped_by_seek(store, PREFIX) == 0  # RocksDB does not count rows that a range deletion covers.
    # A restart forgets the bound, but the seek reads only the block with the first live row, and none with deleted rows.
    with closing(open_store()) as store:
        before = count("block.cache.data.miss")
        assert skipped_by_seek(store, PREFIX) == 0
        assert count("block.cache.data.miss") - before <= 1
