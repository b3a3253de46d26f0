"""The book agrees with the store after every entry, and changes nothing of what entries do."""

from __future__ import annotations

import random

import pytest

from tests.support.builders import GROUP, NOW_MS, a_create, an_id
from tests.support.engine_model import merged, random_stories
from wheelsched.cluster.replication.apply import AppliedGroupState, LogEntryApplier, UnappliedEntry
from wheelsched.core.ids import group_of
from wheelsched.core.invariants import InvariantBroken
from wheelsched.engine import job_cache
from wheelsched.model import keys
from wheelsched.model.commands import Claim, Complete, EntryPayload, Fire, decode_entry, encode_entry
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.model.rows import TIMER
from wheelsched.model.states import Outcome
from wheelsched.raft import EntryKind, HardState, make_entry
from wheelsched.scheduler.claims.fast_path import find
from wheelsched.store.memory import MemoryStore
from wheelsched.store.raftlog import RaftLog


class Group:
    """A group whose book is checked after every entry."""

    def __init__(self) -> None:
        self.store = MemoryStore()
        self.log = RaftLog(self.store, (GROUP,))
        self.applier = LogEntryApplier(self.store, self.log, on_effects=lambda _group, _effects: None)
        self.member = AppliedGroupState(GROUP, self.log.group_state(GROUP))

    def apply(self, entry: EntryPayload) -> None:
        index = self.log.last_index(GROUP) + 1
        puts: dict[str, dict[bytes, bytes | None]] = {}
        self.log.append(puts, GROUP, [make_entry(GROUP, index, 1, EntryKind.COMMANDS, encode_entry(entry))], HardState(1, 0, index))
        self.store.write(puts)
        self.applier.apply(UnappliedEntry(self.member, index, 1, entry))
        self.check()

    def check(self) -> None:
        self.applier.job_cache.check(self.store, lambda _job_id: GROUP)

    def rows(self) -> dict[str, list[tuple[bytes, bytes]]]:
        return {family: self.store.scan(family, b"", b"", 10_000) for family in keys.STATE_FAMILIES}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_any_story_leaves_the_cache_as_the_store_has_it(seed: int) -> None:
    for story in random_stories(random.Random(seed), 10):
        for entries in (story.entries, merged(story.entries)):
            keeping, reading = Group(), Group()
            for payload in entries:
                keeping.apply(decode_entry(payload))
                reading.apply(decode_entry(payload))
                reading.applier.job_cache.clear()
            assert keeping.rows() == reading.rows()


def test_a_job_that_has_ended_is_not_read_in_again_by_the_same_entry() -> None:
    group = Group()
    group.apply(EntryPayload(NEWEST_FORMAT, NOW_MS, [a_create(), Fire(NOW_MS), Claim([(an_id(), 0)], 60_000, "w")]))
    ends = [Complete(an_id(), 1, 1, int(outcome), 0) for outcome in (Outcome.SUCCEEDED, Outcome.FATAL_FAILURE)]
    group.apply(EntryPayload(NEWEST_FORMAT, NOW_MS, [*ends]))
    assert len(group.rows()[keys.DONE]) == 1


def test_the_check_finds_what_does_not_agree() -> None:
    group = Group()
    job_id = an_id()
    group.apply(EntryPayload(NEWEST_FORMAT, NOW_MS, [a_create(), Fire(NOW_MS), Claim([(job_id, 0)], 60_000, "w")]))
    assert list(group.applier.job_cache.by_id) == [job_id]
    group.store.write({keys.STATE: {keys.state_key(GROUP, job_id): None}})
    with pytest.raises(InvariantBroken, match="cache_agrees"):
        group.check()
    group.applier.job_cache.clear()
    group.check()


def test_it_keeps_its_bounds_and_makes_room_in_time(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"CAPACITY_BYTES": 10_000, "BYTES_MAX": 20_000, "EVICTION_BATCH": 2}.items():
        monkeypatch.setattr(job_cache, name, value)
    group = Group()
    cached_jobs = group.applier.job_cache.by_id
    group.apply(EntryPayload(NEWEST_FORMAT, NOW_MS, [a_create("far", delay_ms=job_cache.NEAR_MS + 1)]))
    assert not cached_jobs
    creates = [a_create(str(number)) for number in range(100)]
    group.apply(EntryPayload(NEWEST_FORMAT, NOW_MS, [*creates, Fire(NOW_MS)]))
    assert 5 < len(cached_jobs) < 12
    group.apply(EntryPayload(NEWEST_FORMAT, NOW_MS, [Claim([(create.job_id, 1) for create in creates], 60_000)]))
    assert 12 < len(cached_jobs) < 23
    for second in range(10):
        group.apply(EntryPayload(NEWEST_FORMAT, NOW_MS + second * 1_000, []))
    assert cached_jobs and group.applier.job_cache.free_bytes > 0


def test_it_keeps_its_bounds_where_jobs_are_found_and_never_claimed(monkeypatch: pytest.MonkeyPatch) -> None:
    """As a backlog is whose target is down, or whose schedule is at its cap."""
    group = Group()
    creates = [create for number in range(400) if group_of((create := a_create(str(number))).job_id, 4) == GROUP]
    group.apply(EntryPayload(NEWEST_FORMAT, NOW_MS, creates))
    monkeypatch.setattr(job_cache, "BYTES_MAX", 10_000)
    assert len(creates) > 50
    cold = job_cache.JobCache()
    for serial in group.applier.job_cache.by_serial:
        found, _, stale = find(group.store, cold, [(0, TIMER.pack(NOW_MS, serial, 1, 0))], 4)
        assert found and not stale and len(cold.by_id) < 13
