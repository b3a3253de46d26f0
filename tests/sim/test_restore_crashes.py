"""Restores into simulated disks that lose power at every write and ingestion, and keep only a part of what was not synced."""

import random
from itertools import count

import pytest

from tests.harness.node import DirectNode, open_test_node
from tests.support.backups import back_up, settings_of
from wheelsched.model.keys import FAMILIES, STATE_FAMILIES, group_prefix
from wheelsched.services.backup.restore_data_dirs import check_backup, fill_node
from wheelsched.store import memory_files, sorted_loader
from wheelsched.store.memory import MemoryStore
from wheelsched.store.raftlog import stored_groups

pytestmark = [pytest.mark.virtual_time, pytest.mark.blocking_allowed]

JOB_COUNT = 60


class PowerCut(BaseException):
    """Not an `Exception`, so that the code under test cannot handle it."""


class Power:
    """The fault hooks of a store whose power fails after `steps_left` more writes and ingestions."""

    steps_left = -1

    def on_write(self):
        self.steps_left -= 1
        if self.steps_left == -1:
            raise PowerCut

    def on_sync(self):
        pass


def rows_of(store, group):
    prefix = group_prefix(group)
    return [row for family in STATE_FAMILIES for row in store.scan(family, b"", b"", 1 << 30) if row[0].startswith(prefix)]


@pytest.mark.parametrize("group_count", [2, 4], ids=["same groups", "more groups"])
async def test_a_restore_continues_after_power_cuts_at_any_point_and_gives_the_same_rows(tmp_path, monkeypatch, group_count):
    async with open_test_node(settings={"cluster": {"group_count": 2}}) as node:
        for number in range(JOB_COUNT):
            await node.create("q", key=f"k{number}", payload=number)
        await back_up(node, tmp_path / "backup")
    sections = {"cluster": {"group_count": group_count}}
    settings, power, rng = settings_of(**sections), Power(), random.Random(group_count)
    manifest = check_backup(tmp_path / "backup", settings)
    ingest, ingested = memory_files._MemoryFileWriter.ingest, []
    monkeypatch.setattr(sorted_loader, "FILE_ROW_BYTES_MIN", 1_000)
    monkeypatch.setattr(memory_files._MemoryFileWriter, "ingest", lambda writer: (power.on_write(), ingested.append(ingest(writer))))

    def restore(store, steps):
        """Return whether the restore finished within `steps`."""
        power.steps_left = steps
        try:
            fill_node(store, tmp_path / "backup", manifest, settings)
        except PowerCut:
            return False
        finally:
            power.steps_left = -1
        return True

    def restart(store, kept):
        store = store.crash(kept)
        for group in stored_groups(store):
            assert rows_of(store, group) == rows_of(expected, group), f"group {group} counts as restored, but is incomplete"
        return store

    expected = MemoryStore(faults=power)
    assert restore(expected, -1) and ingested
    for first in count():
        if restore(MemoryStore(faults=power), first):
            break
        for second in count(rng.randrange(3), 3):
            store = MemoryStore(faults=power)
            restore(store, first)
            store = restart(store, rng.choice([0, rng.random(), 1]))
            is_finished = restore(store, second)
            store = restart(store, rng.choice([0, rng.random(), 1]))
            assert restore(store, -1)
            assert [store.scan(family, b"", b"", 1 << 30) for family in FAMILIES] == [
                expected.scan(family, b"", b"", 1 << 30) for family in FAMILIES
            ], f"power cuts at steps {first} and {second}"
            if is_finished:
                break
    assert first > 10

    restored = DirectNode(seed=99, settings=sections)
    restored.store = store
    await restored.open()
    try:
        claimed = [job for _ in range(JOB_COUNT) for job in await restored.claim("q", jobs_max=JOB_COUNT)]
        assert len({job.state.job_id for job in claimed}) == JOB_COUNT
    finally:
        await restored.close()
