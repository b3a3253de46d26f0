"""Splitting a group's rows among more groups, tried on the rows that the golden log writes, which uses every command."""

from __future__ import annotations

from collections import Counter, defaultdict

import pytest

from tests.formats.fixtures import RECORDED, unpack
from tests.formats.golden import DATA, Replica, read_golden
from tests.harness.checks import all_rows, check_rows, check_schedules
from tests.harness.node import make_settings
from wheelsched.cluster.replication.snapshots import SnapshotRowsChunk
from wheelsched.core.ids import group_of, schedule_partition
from wheelsched.model import events, keys
from wheelsched.model.blobs import naming_key
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.model.promotion import promotion_key
from wheelsched.services.backup import BackupUnusable
from wheelsched.services.backup.group_splitting import BackupGroupSplitter, groups_from
from wheelsched.services.backup.restore_data_dirs import check_backup, fill_node
from wheelsched.services.events.cloudevents import events_in
from wheelsched.store.memory import MemoryStore


def split(rows, old_count, new_count, wanted=None):
    """Return a store with the data groups' `rows`, given by family, split into `new_count` groups."""
    store = MemoryStore()
    for group in range(old_count):
        groups = [new for new in groups_from(group, old_count, new_count) if wanted is None or new in wanted]
        splitter = BackupGroupSplitter(group, old_count, new_count, groups)
        for family, of_family in rows.items():
            own = [(key, value) for key, value in of_family.items() if key.startswith(keys.group_prefix(group))]
            store.write({family: dict(splitter.split(SnapshotRowsChunk(family, own, 0)))})
        store.write({keys.COUNTS: splitter.counts_rows()})
    return store


@pytest.fixture(scope="module")
def replayed():
    """The rows after every 150th entry of the golden log, and one row of each kind that it ever writes."""
    replica, moments = Replica(), []
    for number, (group, payload, *_) in enumerate(read_golden(NEWEST_FORMAT)):
        replica.apply(group, payload)
        if number % 150 == 149:
            moments.append(all_rows(replica.store))
    return moments, replica.written


def events_by_job(rows):
    found = defaultdict(list)
    for key, value in sorted(rows[keys.META].items(), key=lambda row: row[0][2:]):
        if key[2:3] == events.EVENTS and key[:2] != keys.group_prefix(keys.META_GROUP):
            for event in events_in(events.decode(value), int.from_bytes(key[:2]), events.position_in(key), (0, 0), events.EventFilter()):
                found[event.state and event.state.job_id].append(event)
    return found


@pytest.mark.slow
def test_the_new_groups_pass_the_checks_that_any_cluster_must_pass(replayed):
    for rows in replayed[0][:8]:  # later, the log gives job keys to jobs with arbitrary ids, which no node does
        store = split(rows, 1, 32)
        assert len(check_rows(store, 32)) == len(rows[keys.STATE]) > 0
        after = all_rows(store)
        for family in (keys.JOBS, keys.STATE, keys.ATTEMPTS, keys.DONE, keys.INDEX, keys.SCHEDULES):
            assert {key[2:]: row for key, row in after[family].items()} == {key[2:]: row for key, row in rows[family].items()}


@pytest.mark.slow
def test_schedules_stay_with_their_runs(tmp_path):
    """The golden log's schedules have arbitrary ids, so this uses the backup that a real node wrote."""
    unpack(RECORDED[-1], "single", tmp_path)
    store, settings = MemoryStore(), make_settings({"cluster": {"group_count": 128}})
    assert len(fill_node(store, tmp_path / "backup", check_backup(tmp_path / "backup", settings), settings)) == 129
    assert sum(state.run is not None for state in check_rows(store, 128).values()) > 10
    check_schedules(store, 128)


@pytest.mark.slow
def test_every_kind_of_row_has_a_place(replayed):
    placed = Counter()
    splitter = BackupGroupSplitter(DATA, 1, 4, range(4))
    for family, key, value in replayed[1]:
        if key.startswith(keys.group_prefix(DATA)) and family in (keys.SCHEDULES, keys.META):
            placed[family, key[2:3]] += len(list(splitter.split(SnapshotRowsChunk(family, [(key, value)], 0))))
    assert len(placed) >= 10 and all(placed.values())


def test_the_record_of_a_forced_promotion_stays_with_the_old_cluster():
    assert not all_rows(split({keys.META: {promotion_key(0): b"row"}}, 1, 2))[keys.META]


def test_an_unknown_kind_of_row_is_refused_instead_of_dropped():
    with pytest.raises(BackupUnusable, match=r"meta row of kind b'\?'"):
        split({keys.META: {b"\0\0?": b""}}, 1, 2)


@pytest.mark.slow
def test_a_job_keeps_its_events_in_order_and_none_moves_to_an_earlier_position(replayed):
    rows = {keys.META: {key: row for key, row in replayed[0][-1][keys.META].items() if key.startswith(keys.group_prefix(DATA))}}
    before, after = events_by_job(rows), events_by_job(all_rows(split(rows, 1, 32)))
    assert after.keys() == before.keys() and len(before) > 100
    for job_id, old_events in before.items():
        for old, new in zip(old_events, after[job_id], strict=True):
            assert (new.at_ms, new.type, new.state, new.record) == (old.at_ms, old.type, old.state, old.record)
            assert new.number >= old.number
            assert job_id is None or new.group == group_of(job_id, 32)  # A queue's problem belongs to no job.


@pytest.mark.slow
def test_a_node_gets_the_same_rows_for_its_groups_as_a_node_that_holds_all(replayed):
    rows = replayed[0][-1]
    whole, some = all_rows(split(rows, 1, 8)), all_rows(split(rows, 1, 8, wanted={2, 5}))
    assert some == {family: {key: row for key, row in of.items() if key[1] in (2, 5)} for family, of in whole.items()}


@pytest.mark.slow
def test_splitting_twice_gives_the_same_jobs_as_splitting_once(replayed):
    rows = replayed[0][-1]
    twice, once = all_rows(split(all_rows(split(rows, 1, 4)), 4, 32)), all_rows(split(rows, 1, 32))
    assert twice | {keys.META: {}} == once | {keys.META: {}}


def test_rows_about_a_whole_group_are_copied_or_divided():
    progress, minute = events.key_of(0, events.PROGRESS, "a", "sink"), b"\0\0da\0" + keys.time_prefix(5)
    trouble, job_id = events.key_of(0, events.TROUBLE, "a", "mail", "no-worker"), bytes(14) + (700).to_bytes(2)
    rows = {progress: b"position", minute: (10).to_bytes(8), trouble: b"open", naming_key(0, "blob_1", job_id): b""}
    assert all_rows(split({keys.META: rows}, 1, 4))[keys.META] == {
        **{keys.group_prefix(group) + progress[2:]: b"position" for group in range(4)},
        **{keys.group_prefix(group) + minute[2:]: count.to_bytes(8) for group, count in enumerate((3, 3, 2, 2))},
        keys.group_prefix(schedule_partition("a", "mail") // 256) + trouble[2:]: b"open",
        naming_key(2, "blob_1", job_id): b"",
    }


def test_a_sink_starts_in_each_new_group_where_it_started_in_the_old_one():
    key, sink = events.key_of(keys.META_GROUP, events.SINKS, "a", "s"), events.SinkRow(b"{}", events.EventFilter(), 9, [(1, 2), (3, 4)])
    ((new_key, value),) = BackupGroupSplitter(keys.META_GROUP, 2, 4, [keys.META_GROUP]).split(
        SnapshotRowsChunk(keys.META, [(key, events.encode(sink))], 0)
    )
    assert (new_key, events.decode_sink(value).starts) == (key, [(1, 2), (1, 2), (3, 4), (3, 4)])
