"""Rows written behind: no read can tell, and a crash leaves each group as one of its entries left it."""

from __future__ import annotations

import random

import pytest
from test_store import AnyStore, everything, make_store, store  # noqa: F401

from wheelsched.model.keys import JOBS, RAFT_LOG, RAFT_META, STATE, group_prefix, log_key
from wheelsched.store import write_buffer
from wheelsched.store.memory import MemoryStore

GROUPS = (0, 1, 256)


def a_key(rng: random.Random, group: int | None = None) -> bytes:
    return group_prefix(rng.choice(GROUPS) if group is None else group) + b"%010d-end" % rng.randrange(12)


@pytest.mark.slow
def test_no_read_can_tell(store: AnyStore) -> None:  # noqa: F811
    """Method: the same calls to a store that is written at once."""
    rng, plain = random.Random(1), MemoryStore()
    for step in range(4_000):
        group, family = rng.choice(GROUPS), rng.choice((JOBS, STATE))
        puts = {family: {a_key(rng, group): rng.choice((None, b"", b"%d" % step)) for _ in range(3)}}
        names = sorted({a_key(rng) for _ in range(rng.randint(1, 4))})
        start, end = names[0], rng.choice((b"", names[-1], names[-1][:2]))
        if rng.random() < 0.9:
            store.write_behind(group, puts)
            plain.write(puts)
        calls = {
            "get": (family, start),
            "multiget": (family, names),
            "find": (family, [name[:-3] for name in names]),
            "scan": (family, start, end, 5),
            "scan_back": (family, start, end, 5),
            "write": rng.choice((({family: {start: b"now"}},), ({}, [(family, start, end)]))),
        }
        name = rng.choice(["get"] * 6 + [*calls])
        assert getattr(store, name)(*calls[name]) == getattr(plain, name)(*calls[name]), (step, name)
        if step % 50 == 0:
            assert store.cursor(family).seek(start) == plain.cursor(family).seek(start)
    assert everything(store) == everything(plain)


def an_entry(to: MemoryStore, group: int, index: int, row: bytes = b"") -> None:
    to.write_behind(group, {JOBS: {log_key(group, index): row}, RAFT_META: {b"A" + group_prefix(group): b"%d" % index}})


@pytest.mark.parametrize(("row", "lost_max"), [(b"", write_buffer.ENTRIES_MAX), (bytes(256 * 1024), 5)], ids=["small", "large"])
def test_a_crash_loses_the_last_few_entries_whole(row: bytes, lost_max: int) -> None:
    before = MemoryStore()
    for index in range(1, 103):
        an_entry(before, 7, index, row)
    after = before.crash(1.0)
    assert 102 - lost_max < len(everything(after)) == int(after.get(RAFT_META, b"A" + group_prefix(7)) or 0) < 102


def test_no_entry_leaves_the_log_before_its_rows_are_written() -> None:
    before = MemoryStore()
    an_entry(before, 7, 1)
    an_entry(before, 8, 1)
    before.write({}, [(RAFT_LOG, log_key(7, 0), log_key(7, 2))])
    assert [*everything(before.crash(1.0))] == [log_key(7, 1)]


def test_a_row_that_comes_and_goes_is_never_written() -> None:
    written = MemoryStore()
    gone, staying, old = (log_key(0, number) for number in range(3))
    written.write_behind(0, {JOBS: {gone: b"1", staying: b"2"}}, [(JOBS, [gone, staying])])
    written.write_behind(0, {JOBS: {gone: None, old: None}})
    written.flush()
    assert written._unsynced == [({JOBS: {staying: b"2", old: None}}, ())]
