"""The action that signals waiting jobs early, late and twice."""

from __future__ import annotations

from typing import Final

from tests.drill.actions import Scene, action
from tests.drill.trials import DAY_S, Trial, running_trial
from wheelsched.core.errors import WaitEnded

_SHORT_S: Final = 1


@action("options")
def signal_waiting_jobs(scene: Scene) -> None:
    """Signal jobs early, late and twice, and restart their worker."""
    with running_trial(scene, "waits") as trial:
        scripts = [{"waits": {"approved": DAY_S, "paid": timeout_s}} for timeout_s in (_SHORT_S, DAY_S, _SHORT_S, _SHORT_S) * 3]
        since, job_ids = trial.record.count(), trial.create_many([trial.new(script, task="waiting") for script in scripts])
        early, twice, racing, late = (job_ids[first::4] for first in range(4))
        for job_id in early:
            _signal(trial, job_id, "paid", "early")
        trial.start_worker()
        for job_id in job_ids:
            trial.wait_for(job_id, lambda job: job.waiting_for == "approved")
        for end, *own in zip((trial.worker.stop, trial.worker.kill, None), early, twice, racing, late, strict=True):
            for job_id in own:
                _signal(trial, job_id, "approved", "yes")
            if end is not None:
                end()
                trial.start_worker()
            scene.see(since, kind="waiting", job=own[2], name="paid")
            scene.pause(0.8 * _SHORT_S, 1.1 * _SHORT_S)
            _signal(trial, own[2], "paid", "racing")
            for value in ("first", "first", "second"):
                _signal(trial, own[1], "paid", value)
        for job_id in job_ids:
            trial.check_end("a job that waited did not succeed", job_id, "SUCCEEDED")
            trial.record.add("waits_due", job=job_id, names=["approved", "paid"])
        for job_id in late:
            _signal(trial, job_id, "paid", "late")


def _signal(trial: Trial, job_id: str, name: str, value: str) -> None:
    """Send a signal, and record whether the node has promised that its wait gets this value."""
    try:
        is_accepted = trial.insist(lambda: trial.jobs.signal(job_id, name, value))
    except WaitEnded:
        is_accepted = False
    trial.record.add("signalled", job=job_id, name=name, value=value, is_accepted=is_accepted)
