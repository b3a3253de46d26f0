"""The actions that try a job's own options, and changes to single jobs, while the other lanes inject their faults."""

from __future__ import annotations

import json
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from typing import Any, Final

from tests.drill import faults
from tests.drill.actions import Scene, action
from tests.drill.deployment import STUCK_S
from tests.drill.trials import DAY_S, PERSISTENT, Trial, running_trial
from wheelsched.client import Job, RetryPolicy
from wheelsched.core.errors import JobFinished, JobNotScheduled, JobStarted, NotFound

# Each policy, with its delays up to the first that the drill does not wait for.
_POLICIES: Final = [
    (RetryPolicy(delays_s=[DAY_S, 1]), [DAY_S]),
    (RetryPolicy(delays_s=[2, 0.5, 1, DAY_S]), [2, 0.5, 1, DAY_S]),
    (RetryPolicy(initial_backoff_s=0.1, factor=100, jitter=False), [0.1, 10, 1_000]),
    (RetryPolicy(initial_backoff_s=8, factor=100, jitter=False, max_backoff_s=700), [8, 700]),
]
_LONG_WAIT_S: Final = 300
_BACKFILL_FROM: Final = datetime(2020, 1, 1, tzinfo=UTC)
_BACKFILL_DAYS: Final = 4


@action("options")
def retry_after_exact_delays(scene: Scene) -> None:
    """Fail jobs that have exact retry delays."""

    def is_waiting_long(job: Job) -> bool:
        return job.status == "RETRYING" and job.next_attempt_at.timestamp() > time.time() + _LONG_WAIT_S

    with running_trial(scene, "delays") as trial:
        delays_of = {trial.create({"fail": "retry"}, retry=policy): delays_s for policy, delays_s in _POLICIES}
        without_policy = trial.create({"fail": "retry"}, task="daily", retry=None)
        trial.start_worker()
        for job_id in (*delays_of, without_policy):
            job = trial.wait_for(job_id, is_waiting_long)
            attempts = [each for each in trial.insist(lambda job_id=job_id: trial.jobs.attempts(job_id)) if each.outcome != "released"]
            waits_s = [(later.started_at - earlier.ended_at).total_seconds() for earlier, later in pairwise(attempts)]
            planned_s = job.next_attempt_at and (job.next_attempt_at - attempts[-1].ended_at).total_seconds()
            # A job gets its function's policy only from a worker, so the default one follows a claim that was lost.
            delays_s = delays_of.get(job_id, [0] * len(waits_s) + [DAY_S])
            trial.record.add("retried", job=job_id, delays_s=delays_s, waits_s=waits_s, planned_s=planned_s)
            trial.cancel(job_id)


@action("options")
def change_due_jobs(scene: Scene) -> None:
    """Change or withdraw due jobs as a worker takes them."""
    with running_trial(scene, "changes") as trial:
        since, running = trial.record.count(), trial.create({"value": "old", "hold": True})
        job_ids = trial.create_many([trial.new({"value": "old", "sleep_s": 0.2}) for _ in range(40)])
        waiting, racing = job_ids[:4], job_ids[4:]
        for job_id, change in zip(waiting, [_change, _withdraw] * 2, strict=True):
            trial.wait_for(job_id, lambda job: job.status == "QUEUED")
            trial.check("a change of a job that had not started was rejected", job_id, expected=True, found=change(trial, job_id))
        trial.start_worker()
        trial.wait_for_start(running)
        for job_id in scene.rng.sample(racing, len(racing)):
            scene.rng.choice([_change, _withdraw])(trial, job_id)
            scene.pause(0, 0.1)
        for change in (_change, _withdraw):
            trial.check("a change of a job that had started was accepted", running, expected=False, found=change(trial, running))
        faults.let_go(trial.record, running)
        trial.check_end("a rejected cancellation stopped its job", running, "SUCCEEDED")
        withdrawn = {event.job for event in trial.record.events(since) if event.kind == "withdrawn"}
        for job_id in job_ids:
            trial.check_end(
                "a change or a withdrawal ended in the wrong status", job_id, "CANCELLED" if job_id in withdrawn else "SUCCEEDED"
            )


def _change(trial: Trial, job_id: str) -> bool:
    """Give a job a new payload and priority, and return whether that was accepted."""
    try:
        trial.insist(lambda: trial.jobs.set(job_id, payload={"value": "new"}, priority="critical"))
    except JobNotScheduled:  # An earlier try, whose response was lost, may have changed it.
        trial.record.add("value_due", job=job_id, value=trial.get(job_id).payload["value"])
        return False
    trial.record.add("value_due", job=job_id, value="new")
    return True


def _withdraw(trial: Trial, job_id: str) -> bool:
    """Cancel a job unless it has started, and return whether that was accepted."""
    try:
        trial.insist(lambda: trial.jobs.cancel(job_id, if_not_started=True))
    except (JobStarted, JobFinished):
        return False
    trial.record.add("withdrawn", job=job_id)
    return True


@action("options")
def replace_failing_jobs(scene: Scene) -> None:
    """Replace running jobs that then fail."""
    with running_trial(scene, "replacements") as trial:
        trial.start_worker()
        for job_key, fails_first in (("before", True), ("after", False)):
            other_task = trial.create({}, task="daily", job_key=job_key, delay_s=DAY_S)
            old = trial.create({"hold": True, "fail": "retry"}, job_key=job_key, retry=RetryPolicy(delays_s=[1], for_s=DAY_S))
            trial.wait_for_start(old)
            new = trial.create({}, job_key=job_key, on_conflict="replace", delay_s=DAY_S if fails_first else None)
            trial.record.add("replaced", job=old, successor=new)
            if fails_first:
                faults.let_go(trial.record, old)
                trial.wait_for(old, lambda job: job.attempt > 1)
                with suppress(JobFinished):  # an earlier try has succeeded
                    trial.insist(lambda new=new: trial.jobs.run(new))
            trial.check_end("a successor did not succeed", new, "SUCCEEDED")
            faults.let_go(trial.record, old)
            last_attempt = trial.get(old).attempt
            found = trial.wait_for(old, lambda job, last_attempt=last_attempt: job.attempt > last_attempt).status
            trial.check("a replaced job was not cancelled", old, expected="CANCELLED", found=found)
            trial.check("a job of another task was replaced", other_task, expected="SCHEDULED", found=trial.get(other_task).status)
            trial.cancel(old)
            trial.cancel(other_task)


@action("options")
def fail_children(scene: Scene) -> None:
    """Fail a child of two parents, and repair the one that dies."""
    with running_trial(scene, "parents") as trial:
        trial.start_worker()
        for when in ("ended", None):
            parent = trial.create({}, wait_for_children=True, when=when)
            children = trial.create_many([trial.new(script, parent=parent) for script in ({"fail": "until let go"}, {}, {"sleep_s": 1})])
            trial.insist(lambda parent=parent: trial.jobs.close(parent))
            if when == "ended":
                trial.check_end("a parent that accepts failures did not run", parent, "SUCCEEDED")
                continue
            trial.record.add("children_due", job=parent, children=children)
            trial.check_end("a parent outlived a failed child", parent, "DEAD")
            faults.let_go(trial.record, children[0])
            for job_id in (children[0], parent):
                trial.record.add("redriven", job=job_id, queue=trial.queue)
                with suppress(JobFinished):  # an earlier try has succeeded
                    trial.insist(lambda job_id=job_id: trial.jobs.redrive(job_id))
            trial.check_end("a repaired parent did not run", parent, "SUCCEEDED")


@action("options")
def succeed_after_a_timeout(scene: Scene) -> None:
    """Succeed after a timeout that the handler never notices."""
    with running_trial(scene, "overtime") as trial:
        trial.start_worker()
        trial.check_end("a late success did not count", trial.create({"sleep_s": 3}, timeout_s=2), "SUCCEEDED")


@action("options")
def cancel_what_a_dry_run_counted(scene: Scene) -> None:
    """Confirm a bulk cancellation after more jobs have begun to match."""
    with running_trial(scene, "bulk") as trial:
        counted = trial.create_many([trial.new({}, delay_s=DAY_S) for _ in range(30)])
        spared = [trial.create({}, task="daily", delay_s=DAY_S)]
        chosen = {"queue": trial.queue, "labels": {"task": "scripted"}}
        cursor = trial.insist(lambda: trial.jobs.change_many("cancel", dry_run=True, **chosen)).start_cursor
        spared += trial.create_many([trial.new({}, delay_s=DAY_S) for _ in range(5)])
        trial.insist(lambda: trial.jobs.change_many("cancel", start_cursor=cursor, **chosen))
        for job_ids, status in ((counted, "CANCELLED"), (spared, "SCHEDULED")):
            for job_id in job_ids:
                trial.check("a bulk action took other jobs than its dry run", job_id, expected=status, found=trial.get(job_id).status)
        for job_id in spared:
            trial.cancel(job_id)


@action("retention")
def outlive_own_retentions(scene: Scene) -> None:
    """Let jobs outlive their own retention."""
    with running_trial(scene, "retention") as trial:
        trial.start_worker()
        kept_s = {}
        for script, applies in (({}, "retention_s"), ({"fail": "fatal"}, "dead_retention_s")):
            for seconds, other_s in ((0, DAY_S), (70, 0), (DAY_S, 0)):
                retentions = {"retention_s": other_s, "dead_retention_s": other_s} | {applies: seconds}
                kept_s[_create_without_key(trial, script, retentions)] = seconds
        ends = {job_id: _end_of(trial, job_id) for job_id in kept_s}
        trial.worker.stop()
        scene.deployment.watch(lambda: _have_expired(trial, kept_s, ends), STUCK_S, pause_s=2)
        for job_id in ends:
            trial.check("a job outlived its retention", job_id, expected=DAY_S, found=kept_s[job_id])


def _create_without_key(trial: Trial, script: dict[str, Any], options: dict[str, Any]) -> str:
    """Create a job with a plain request, because the key that an SDK adds would keep it for 14 minutes."""
    retry = {"delays_s": PERSISTENT.delays_s, "max_attempts": PERSISTENT.max_attempts}
    body = json.dumps({"queue": trial.queue, "payload": script, "labels": {"task": "scripted"}, "retry": retry} | options).encode()
    return json.loads(trial.insist(lambda: trial.client.request("POST", "/v1/jobs", body)))["job_id"]


def _end_of(trial: Trial, job_id: str) -> float | None:
    """Return when a job finished, or None if a stall of the drill has let it expire unseen."""
    try:
        return trial.wait_for(job_id).finished_at.timestamp()
    except NotFound:
        return None


def _have_expired(trial: Trial, kept_s: dict[str, int], ends: dict[str, float | None]) -> bool:
    """Record the jobs that are gone and remove them from `ends`. Return whether only those that are to be kept for a day remain."""
    for job_id in list(ends):
        try:
            trial.get(job_id)
        except NotFound:
            trial.record.add("deleted", job=job_id, finished_at=ends.pop(job_id), retention_s=kept_s[job_id])
    return all(kept_s[job_id] == DAY_S for job_id in ends)


@action("retention")
def backfill_deleted_runs(scene: Scene) -> None:
    """Backfill runs that have been deleted, without and with `again`."""
    with running_trial(scene, "backfills") as trial:
        schedules, name = trial.client.schedules, trial.queue
        until = _BACKFILL_FROM + timedelta(days=_BACKFILL_DAYS)

        def backfill(*, again: bool) -> list[str]:
            trial.insist(lambda: schedules.backfill(name, _BACKFILL_FROM, until, again=again))
            return [job.job_id for job in trial.insist(lambda: schedules.runs(name)) if job.scheduled_for < until]

        options = {"cron": "0 3 * * *", "overlap": "allow", "labels": {"task": "scripted"}, "retry": PERSISTENT, "retention_s": 0}
        trial.insist(lambda: schedules.put(name, trial.queue, {}, **options))
        discarded, *expiring = runs = backfill(again=False)
        trial.check("a backfill missed runs", name, expected=_BACKFILL_DAYS, found=len(runs))
        trial.start_worker()
        ends = {job_id: _end_of(trial, job_id) for job_id in runs}
        with suppress(NotFound):  # an earlier try has succeeded
            trial.insist(lambda: trial.jobs.discard(discarded, finished=True))
        del ends[discarded]
        scene.deployment.watch(lambda: _have_expired(trial, dict.fromkeys(expiring, 0), ends), STUCK_S, pause_s=2)
        trial.check("a job outlived its retention", name, expected=[], found=list(ends))
        trial.check("a backfill repeated deleted runs", name, expected=[], found=backfill(again=False))
        trial.worker.stop()
        trial.record.add("backfilled_again", jobs=runs)
        repeated = backfill(again=True)
        trial.check("a backfill missed runs", name, expected=_BACKFILL_DAYS, found=len(repeated))
        trial.start_worker()
        for job_id in repeated:
            _end_of(trial, job_id)
        with suppress(NotFound):  # an earlier try has succeeded
            trial.insist(lambda: schedules.delete(name))
