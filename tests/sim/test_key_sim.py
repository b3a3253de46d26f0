"""`keep` and `replace` hold for 32 clients while leaders are killed, and the simulator finds bugs that are planted in each."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.harness.logs import quiet_logs
from tests.sim.cluster_sim import SeedFailed
from tests.sim.key_sim import run_seed
from wheelsched.engine import job_keys, replaced_jobs
from wheelsched.engine.job_key_index import JobKeyIndexUpdater
from wheelsched.model.job_keys import OnConflict
from wheelsched.model.states import Status

STEPS = 30


@pytest.fixture(autouse=True)
def _quiet() -> None:
    quiet_logs()


@pytest.mark.parametrize(("on_conflict", "outcome"), [(OnConflict.KEEP, "kept"), (OnConflict.REPLACE, "replaced")], ids=["keep", "replace"])
def test_a_key_has_one_waiting_job_while_leaders_are_killed(on_conflict: OnConflict, outcome: str) -> None:
    counts = sum((run_seed(seed, on_conflict, steps=STEPS) for seed in range(6)), Counter[str]())
    assert counts["leaders killed"] and counts["repeated"] and counts[outcome] > 32


def keep_overlooks_running_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    on_change = JobKeyIndexUpdater.on_change

    def frees_the_key_at_the_claim(self, before, after):
        before, after = (None if state is None or state.status == Status.RUNNING else state for state in (before, after))
        on_change(self, before, after)

    monkeypatch.setattr(JobKeyIndexUpdater, "on_change", frees_the_key_at_the_claim)


def replace_overlooks_queued_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replaced_jobs, "_WAITING", (Status.SCHEDULED, Status.RETRYING))


def a_replaced_job_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replaced_jobs, "on_start", lambda _context, _job: None)


def all_tasks_conflict(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_keys, "task_of", lambda _spec: "")


def a_repeated_replace_cancels_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only a request that was committed by a leader that died before it could respond shows this one."""
    replay = job_keys._replay

    def cancels_first(context, existing, command):
        digest = job_keys.key_digest(command.tenant, command.queue, command.job_key)
        for job in list(context.key_index().newest_first(digest)):
            if job.job_id != existing.job_id and job.status == Status.SCHEDULED:
                context.cancel(job, actor="")
        return replay(context, existing, command)

    monkeypatch.setattr(job_keys, "_replay", cancels_first)


@pytest.mark.parametrize(
    ("plant", "on_conflict", "broken"),
    [
        (keep_overlooks_running_jobs, OnConflict.KEEP, "one_per_key"),
        (replace_overlooks_queued_jobs, OnConflict.REPLACE, "one_per_key"),
        (a_replaced_job_is_retried, OnConflict.REPLACE, "last_payload_runs"),
        (all_tasks_conflict, OnConflict.KEEP, "own_task_only"),
        (a_repeated_replace_cancels_again, OnConflict.REPLACE, "last_payload_runs"),
    ],
)
def test_a_planted_bug_is_found(plant, on_conflict: OnConflict, broken: str, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    with pytest.raises(SeedFailed, match=broken):
        for seed in range(40):
            run_seed(seed, on_conflict, steps=STEPS)
