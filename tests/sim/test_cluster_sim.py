"""Whole clusters under faults: seeds that are fixed, so that a change that breaks one is seen, and seeds that are new in every run.

A failure names its seed, shows the last events and prints the command that replays it. That the checkers see something is shown by
mutants: drivers with one deliberate bug each, every one of which must be caught.
"""

from __future__ import annotations

import dataclasses
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import pytest
from msgspec.structs import replace

from tests.harness.logs import quiet_logs
from tests.harness.seeds import fresh_seeds
from tests.harness.world import ClusterBroken
from tests.sim.cluster_sim import Profile, SeedFailed, Simulation, run_seed, run_seeds
from wheelsched.cluster.replication.leadership import LeadershipTracker
from wheelsched.cluster.replication.log_writer import RaftLogWriter
from wheelsched.cluster.replication.multi_raft import MultiRaft
from wheelsched.cluster.replication.replica import Replica
from wheelsched.cluster.replication.snapshot_transfer import SnapshotTransfers
from wheelsched.model.keys import RAFT_META
from wheelsched.raft import Ready
from wheelsched.store import Store

STEPS = 60
FIXED = [range(1), range(1, 4), range(4, 8), range(8, 12)]
FRESH_COUNT = 3


@pytest.fixture(autouse=True)
def _quiet() -> None:
    quiet_logs()


@pytest.mark.quick
@pytest.mark.parametrize("seeds", FIXED, ids=lambda seeds: f"{seeds.start}-{seeds.stop - 1}")
def test_a_cluster_keeps_its_promises_under_faults(seeds: range) -> None:
    run_seeds(seeds, steps=STEPS)


def test_a_cluster_keeps_its_promises_on_new_seeds() -> None:
    """New seeds in every run; they are printed, so that a run that found nothing can be told apart from one that did not look."""
    seeds = fresh_seeds(FRESH_COUNT)
    print("fresh seeds:", *seeds)
    counts = run_seeds(seeds, steps=STEPS)
    assert counts["replies"] > 0 and counts["leaderships"] >= 2 * FRESH_COUNT, "the clusters did something"


def test_the_same_seed_gives_the_same_events_in_another_process() -> None:
    """Nothing depends on hash order, addresses or the time of day."""
    script = f"from tests.sim.cluster_sim import *; quiet_logs(); print('\\n'.join(run_seed(7, steps={STEPS}).log))"
    runs = [
        subprocess.run([sys.executable, "-c", script], env={"PYTHONHASHSEED": seed, "PYTHONPATH": "."}, capture_output=True, text=True)
        for seed in ("1", "2")
    ]
    assert runs[0].returncode == 0, runs[0].stderr
    assert len(runs[0].stdout) > 1_000 and runs[0].stdout == runs[1].stdout


def test_a_failure_prints_its_seed_and_the_command_that_replays_it(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fall(self: Simulation) -> list[str]:
        self.note("3 something happened")
        raise ClusterBroken("never_lost", job="j1")

    monkeypatch.setattr(Simulation, "run", fall)
    with pytest.raises(SeedFailed) as failure:
        run_seed(12, steps=STEPS)
    text = str(failure.value)
    assert "never_lost: job='j1'" in text and "3 something happened" in text
    assert f"python -m tests.sim.cluster_sim --seed 12 --steps {STEPS}" in text


# ---- mutants


class AcknowledgesBeforeTheDisk(RaftLogWriter):
    def _await_durable(self, written: Sequence[tuple[Replica, Ready]]) -> None:
        for member, ready in written:
            for message in ready.after:
                self._outbox.add(message.to, member.group, message)
        super()._await_durable([(member, replace(ready, after=())) for member, ready in written])


class TakesOneFsyncForAnother(RaftLogWriter):
    """What was written while an fsync was under way is taken for covered by it."""

    def _on_synced(self, number: int) -> None:
        super()._on_synced(self.written)


class GivesEffectsToFollowers(MultiRaft):
    def _give_effects(self, group: int, effects: Sequence[Any]) -> None:
        self._on_effects(group, effects)


class SwallowsEffects(MultiRaft):
    """Says nothing of some entries, and does not say either that it stopped leading."""

    def _give_effects(self, group: int, effects: Sequence[Any]) -> None:
        if self._replicas[group].state.applied_index % 7:
            super()._give_effects(group, effects)


class AnswersReadsByItself(MultiRaft):
    async def read_barrier(self, group: int) -> None:
        if self._replicas[group].raft.leadership is None:
            raise self._replicas[group].not_leader()


class AppliesInTwoWrites(MultiRaft):
    """The applied index in one batch, the rows in another (etcd 3.5.0 to 3.5.2)."""

    class Split:
        def __init__(self, store: Store) -> None:
            self._store = store

        def __getattr__(self, name: str) -> Any:
            return getattr(self._store, name)

        def write(self, puts: Mapping[str, Any], ranges: Sequence[tuple[str, bytes, bytes]] = ()) -> None:
            self._store.write({family: rows for family, rows in puts.items() if family == RAFT_META})
            self._store.write({family: rows for family, rows in puts.items() if family != RAFT_META}, ranges)

        def write_behind(self, group: int, puts: Mapping[str, Any], fresh: Any = ()) -> None:
            self.write(puts)

    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(*arguments, **named)
        self._applier._store = self.Split(self._store)


class KeepsWhatASnapshotReplaced(RaftLogWriter):
    """Decoded counts of before are used on the rows of after."""

    def _put(self, member: Replica, ready: Ready, *batch: Any) -> None:
        counts = dict(member.counts)
        super()._put(member, ready, *batch)
        member.counts.update(counts)


def with_writer(mutant: type[RaftLogWriter]) -> type[MultiRaft]:
    class Mutant(MultiRaft):
        mutant_name = mutant.__name__

        def __init__(self, *arguments: Any, **named: Any) -> None:
            super().__init__(*arguments, **named)
            self._writer.__class__ = mutant

    return Mutant


def with_leaderships(mutant: type[LeadershipTracker]) -> type[MultiRaft]:
    class Mutant(MultiRaft):
        mutant_name = mutant.__name__

        def __init__(self, *arguments: Any, **named: Any) -> None:
            super().__init__(*arguments, **named)
            self._leaderships.__class__ = mutant

    return Mutant


def with_transfers(mutant: type[SnapshotTransfers]) -> type[MultiRaft]:
    class Mutant(MultiRaft):
        mutant_name = mutant.__name__

        def __init__(self, *arguments: Any, **named: Any) -> None:
            super().__init__(*arguments, **named)
            self._snapshots.__class__ = mutant

    return Mutant


class HasNoLease(LeadershipTracker):
    def may_lead(self, member: Replica) -> bool:
        member.lease_until_ms = 1 << 60
        return super().may_lead(member)


class LeasesFromTheAnswer(LeadershipTracker):
    """Reckons the lease from when the answers came, not from when it asked."""

    def _extend_lease(self, member: Replica, sent_at_ms: int) -> None:
        super()._extend_lease(member, self._clock.mono_ms() + self._settings.election_ms)


class LeadsBeforeItKnowsAll(LeadershipTracker):
    """Acts while entries of former terms may still have to be applied."""

    def may_lead(self, member: Replica) -> bool:
        leadership = member.raft.leadership
        if leadership is None or leadership.lease_void:
            return False
        return member.is_alone() or self._clock.mono_ms() < member.lease_until_ms


class TellsWhatIsInTheLogToHaveLost(LeadershipTracker):
    def _leave(self, member: Replica) -> None:
        super()._leave(member)
        self._inboxes.fail_in_log(member.take_all_waiting(), member.not_leader())


class InstallsUnmarked(SnapshotTransfers):
    def begin(self, member: Replica, ready: Ready, puts: Any, ranges: Any) -> bool:
        begun = super().begin(member, ready, puts, ranges)
        for key in [key for key in puts[RAFT_META] if key.startswith(b"P")]:
            del puts[RAFT_META][key]
        return begun


class NeverReportsASnapshot(SnapshotTransfers):
    def _on_sent(self, member: Replica, node: int, sent: Any) -> None:
        self._sending.pop((member.group, node), None)


# (mutant, what it breaks, seeds known to show it: tried first, and then the others)
MUTANTS: list[tuple[type[MultiRaft], str, Sequence[int]]] = [
    (with_writer(AcknowledgesBeforeTheDisk), "acknowledged_is_durable", [0]),
    (with_writer(TakesOneFsyncForAnother), "acknowledged_is_durable", [0]),
    (GivesEffectsToFollowers, "effects_of_leaders_only", [0]),
    (SwallowsEffects, "memory_is_what_the_rows_say", [0]),
    (AnswersReadsByItself, "never_lost", [5, 23]),
    (AppliesInTwoWrites, "applied_agrees", [3, 12, 19]),
    (with_writer(KeepsWhatASnapshotReplaced), "applied_agrees", [6, 18, 20]),
    (with_leaderships(HasNoLease), "one_live_lease", [16, 19, 23]),
    (with_leaderships(LeasesFromTheAnswer), "one_live_lease", [16, 19, 23]),
    (with_leaderships(LeadsBeforeItKnowsAll), "never_lost", [5, 26, 36]),
    (with_leaderships(TellsWhatIsInTheLogToHaveLost), "never_lost", [35, 18, 47]),
    (with_transfers(NeverReportsASnapshot), "progress_after_healing", [18, 177, 348]),
]
SEEDS_MAX = 60


@pytest.mark.parametrize(
    ("mutant", "broken", "seeds"), MUTANTS, ids=lambda value: getattr(value, "mutant_name", getattr(value, "__name__", None))
)
def test_a_driver_with_a_bug_is_caught(mutant: type[MultiRaft], broken: str, seeds: Sequence[int]) -> None:
    for seed in (*seeds, *range(SEEDS_MAX)):
        try:
            run_seed(seed, steps=STEPS, replicas_type=mutant)
        except SeedFailed as failure:
            assert broken in str(failure), f"caught by another check than {broken}: {failure}"
            return
    raise AssertionError(f"{SEEDS_MAX} seeds did not show it")


def test_an_unmarked_snapshot_installation_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """This bug needs a crash during a staged installation: one random profile in thousands has it, and one seed in six of this profile."""
    draw = Profile.draw

    def crashing(rng: Any) -> Profile:
        drawn = draw(rng)
        settings = dataclasses.replace(drawn.settings, voters_min=3, compact_entries=4, keep_entries=8, small_snapshot_rows=0, copy_rows=7)
        calm = dataclasses.replace(drawn, loss=0.0, partitions=0.0, pauses=0.0, churn=0.0, delay_ms=1, clock_rates=(1.0,) * 3)
        return dataclasses.replace(calm, nodes=3, voters=3, sync_ms=(40,) * 3, crashes=2.0, torn=True, settings=settings)

    monkeypatch.setattr(Profile, "draw", crashing)
    for seed in range(SEEDS_MAX):
        run_seed(seed, steps=15)  # the real driver must survive what breaks the mutant
        try:
            run_seed(seed, steps=15, replicas_type=with_transfers(InstallsUnmarked))
        except SeedFailed as failure:
            assert "applied_agrees" in str(failure)
            return
    raise AssertionError(f"{SEEDS_MAX} seeds did not show it")
