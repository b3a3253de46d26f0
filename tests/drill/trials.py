"""What the actions that try a job's own options share: a queue of their own, a worker that follows each job's script, and checks."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from tests.drill.actions import Scene
from tests.drill.operators import TRIAL_PREFIX, UNFINISHED
from tests.drill.processes import Process
from wheelsched.client import Job, NewJob, RetryPolicy
from wheelsched.core.errors import JobFinished

DAY_S: Final = 86_400
# The other lanes' faults use up attempts, and must not decide how a job ends.
PERSISTENT: Final = RetryPolicy(delays_s=[0.25], max_attempts=50)
PYTHON_WORKER: Final = (sys.executable, "-P", "-m", "wheelsched.worker", "tests.drill.programs.scripted_worker:app")
TYPESCRIPT_WORKER: Final = ("node", str(Path(__file__).with_name("programs") / "scripted_worker.cjs"))


class Trial:
    """A new queue of the first tenant, and its worker. `programs/scripted_worker.py` describes the scripts.

    The queue is new so that no claim of an earlier worker, which a frozen node may still hold, can take its jobs.
    """

    def __init__(self, scene: Scene, name: str, command: tuple[str, ...]) -> None:
        self._scene, self._deployment = scene, scene.deployment
        self.client, self.record, self.insist = scene.deployment.acme, scene.deployment.record, scene.deployment.insist
        self.jobs = self.client.jobs
        self.queue, self._since = scene.operator.new_reference(f"{TRIAL_PREFIX}{name}"), self.record.count()
        environment = scene.rng.choice(scene.deployment.python_workers).environment | {"DRILL_QUEUE": self.queue, "DRILL_TRIAL": name}
        self.worker = Process(name, command, environment, scene.deployment.folder)

    def start_worker(self) -> None:
        self._deployment.start(self.worker)

    def new(self, script: dict[str, Any], *, task: str = "scripted", **options: Any) -> NewJob:
        key = self._scene.operator.new_reference("trial")
        return NewJob(self.queue, script, **{"labels": {"task": task}, "retry": PERSISTENT, "idempotency_key": key} | options)

    def create(self, script: dict[str, Any], **options: Any) -> str:
        return self.create_many([self.new(script, **options)])[0]

    def create_many(self, jobs: list[NewJob]) -> list[str]:
        return [job.job_id for job in self.insist(lambda: self.jobs.create_many(jobs))]

    def get(self, job_id: str) -> Job:
        return self.insist(lambda: self.jobs.get(job_id))

    def cancel(self, job_id: str) -> None:
        with suppress(JobFinished):
            self.insist(lambda: self.jobs.cancel(job_id))

    def wait_for_start(self, job_id: str) -> None:
        def has_started() -> object:
            self._deployment.restart_exited(self.worker)
            return self.record.find(self._since, kind="started", job=job_id)

        self._deployment.wait(f"{job_id} of {self.queue} starts", has_started)

    def wait_for(self, job_id: str, condition: Callable[[Job], object] = lambda _: False) -> Job:
        """Return a job once it meets a condition, or has finished."""

        def read_if_ready() -> Job | None:
            self._deployment.restart_exited(self.worker)
            job = self.get(job_id)
            return job if job.status not in UNFINISHED or condition(job) else None

        return self._deployment.wait(f"{job_id} of {self.queue} advances", read_if_ready, pause_s=0.5)

    def check(self, problem: str, subject: str, *, expected: object, found: object) -> None:
        """Record what a node has reported beside what the manual promises. If they differ, the audit reports `problem`."""
        self.record.add("checked", problem=problem, job=subject, expected=expected, found=found)

    def check_end(self, problem: str, job_id: str, status: str) -> None:
        self.check(problem, job_id, expected=status, found=self.wait_for(job_id).status)


@contextmanager
def running_trial(scene: Scene, name: str, command: tuple[str, ...] = PYTHON_WORKER) -> Iterator[Trial]:
    """Yield a trial whose worker has not started yet. Afterwards, stop that worker and leave the machine to the other lanes for a while."""
    trial = Trial(scene, name, command)
    try:
        yield trial
        trial.worker.stop()
    finally:
        trial.worker.kill()
    scene.pause(2, 4)
