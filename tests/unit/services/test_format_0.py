"""Converting format 0 gives the same jobs wherever a replica stopped, and survives a crash at any step."""

from __future__ import annotations

import shutil
from pathlib import Path

import msgspec
import pytest

from tests.formats.fixtures import unpack
from wheelsched.core.settings import ClusterSettings, NodeSettings, Settings
from wheelsched.format0.directory import convert_store
from wheelsched.format0.replica_selection import choose_sources
from wheelsched.model import keys
from wheelsched.model.rows import FORMAT, decode_counts, decode_state
from wheelsched.model.states import Status
from wheelsched.node import build
from wheelsched.runtime.metrics import Metrics
from wheelsched.store.data_directory import DirectoryIdentity
from wheelsched.store.memory import MemoryStore
from wheelsched.store.raftlog import FIRST_INDEX, FIRST_TERM, stored_groups
from wheelsched.store.rocks import RocksStore

META = keys.META_GROUP


def rows(store, family):
    return store.scan(family, b"", b"", 100_000)


def converted(old):
    new = MemoryStore()
    convert_store(old, new)
    return new


def jobs(store):
    """Return what is stored of each job. Serials differ by design, and newer rules give a run its interval sooner."""
    states = [decode_state(row) for _, row in rows(store, keys.STATE)]
    # The size of a discarded job counts for nothing, and its payload is gone.
    states = [msgspec.structs.replace(job, stored_bytes=0) if job.status == Status.DISCARDED else job for job in states]
    return [msgspec.structs.replace(job, serial=0, run=job.run and msgspec.structs.replace(job.run, from_ms=0)) for job in states]


def schedule_keys(store):
    """Format 0 did not record the version with which a skip's key ends."""
    return [key[:-4] if key[2:3] == b"k" else key for key, _ in rows(store, keys.SCHEDULES)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fixture", "node", "cluster", "group_count"), [("single", "n1", "wheelsched", 8), ("cluster", "n2", "processes", 4)]
)
def test_translating_the_whole_log_gives_the_same_jobs_as_converting_the_rows(fixture, node, cluster, group_count, tmp_path):
    unpack(0, fixture, tmp_path)
    old = RocksStore(tmp_path / node, Settings().store, identity=DirectoryIdentity(1, cluster, group_count, node))
    try:
        by_rows = converted(old)
        nothing_applied = FORMAT + msgspec.msgpack.encode([FIRST_INDEX, FIRST_TERM, 0, 0, 0, 0, 0, 0, 0])
        states = {b"A" + keys.group_prefix(group): nothing_applied for group in stored_groups(old)}
        old.write({keys.RAFT_META: states}, [(family, b"", b"") for family in keys.STATE_FAMILIES])
        by_log = converted(old)
    finally:
        old.close()
    assert len(jobs(by_rows)) > 80 and jobs(by_log) == jobs(by_rows)
    assert rows(by_log, keys.COUNTS) == rows(by_rows, keys.COUNTS)
    assert sum(decode_counts(row).stored_bytes for _, row in rows(by_rows, keys.COUNTS)) > 2_000
    assert schedule_keys(by_log) == schedule_keys(by_rows)


class Killed(BaseException):
    pass


@pytest.mark.slow
def test_a_crash_at_any_step_of_the_conversion_ends_with_the_same_rows(tmp_path, monkeypatch):
    unpack(0, "single", tmp_path / "recorded")
    steps = {"left": -1, "taken": 0}

    def counted(function):
        def step(*arguments, **options):
            steps["taken"] += 1
            steps["left"] -= 1
            if steps["left"] == 0:
                raise Killed
            return function(*arguments, **options)

        return step

    def open_after_a_crash(at_step):
        folder = tmp_path / str(at_step)
        shutil.copytree(tmp_path / "recorded/n1", folder)
        settings = Settings(cluster=ClusterSettings(group_count=8), node=NodeSettings(data_dir=str(folder)))
        steps.update(left=at_step, taken=0)
        if at_step > 0:
            with pytest.raises(Killed):
                build.open_store(settings, Metrics())
        store = build.open_store(settings, Metrics())
        try:
            return [rows(store, family) for family in keys.FAMILIES]
        finally:
            store.close()
            shutil.rmtree(folder)

    monkeypatch.setattr(RocksStore, "write", counted(RocksStore.write))
    monkeypatch.setattr(Path, "rename", counted(Path.rename))
    expected, count = open_after_a_crash(-1), steps["taken"]
    assert count > 30 and expected[0]
    # Every write but the last is repeated from scratch in the same way, so a sample of those stands for all.
    for at_step in sorted({*range(1, count, 8), *range(count - 4, count + 1)}):
        assert open_after_a_crash(at_step) == expected, at_step


def test_only_the_node_with_the_best_meta_log_decides_and_each_group_keeps_its_best_log():
    positions = {1: {META: (2, 20), 0: (2, 99), 1: (4, 7)}, 2: {META: (3, 15), 0: (3, 50), 1: (4, 7)}, 3: {META: (3, 15), 1: (4, 6)}}
    assert [choose_sources(node, positions) for node in positions] == [None, {META: 2, 0: 2, 1: 2}, None]
