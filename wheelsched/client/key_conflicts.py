"""Warns when a job key makes one task's job replace, or give way to, the job of another task on the same queue."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterable, Mapping
from typing import Final

from wheelsched.client.calls import Calls
from wheelsched.client.types import Job
from wheelsched.core.errors import Forbidden, WheelschedError

log = logging.getLogger("wheelsched.client")

_NAME_LABEL: Final = "task"
_REMEMBERED_MAX: Final = 1_000
# The jobs have been created, so a warning must not hold up the caller.
_LOOKUPS_MAX: Final = 5
_LOOKUPS_S: Final = 2.0


class KeyConflicts:
    """Logs one warning for each pair of tasks.

    A response has only the ids of the replaced jobs. The tasks of recent jobs are remembered, and others are read if the token allows.
    """

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._lock = threading.Lock()
        self._tasks: dict[str, str] = {}  # by job id
        self._warned: set[tuple[str, str, str]] = set()
        self._may_read = True

    async def check(self, created: Iterable[tuple[str | None, Job]]) -> None:
        """Look at the responses to creates that had a job key. Each comes with the task that its request named."""
        lookups_left, until_s = _LOOKUPS_MAX, time.monotonic() + _LOOKUPS_S
        for task, job in created:
            if task is None:
                continue
            if job.conflict is not None:
                self._warn(job, task, job.labels.get(_NAME_LABEL), "was not created, because of")
                continue
            for job_id in job.replaced:
                if (other := self._tasks.get(job_id)) is None and self._may_read and lookups_left:
                    lookups_left -= 1
                    other = await self._read_task(job_id, until_s)
                self._warn(job, task, other, "has replaced")
            with self._lock:
                self._tasks[job.job_id] = task
                if len(self._tasks) > _REMEMBERED_MAX:
                    del self._tasks[next(iter(self._tasks))]

    async def _read_task(self, job_id: str, until_s: float) -> str | None:
        try:
            return (await self._calls.ask("GET", f"/v1/jobs/{job_id}", Job, until_s=until_s)).labels.get(_NAME_LABEL)
        except WheelschedError as error:
            self._may_read &= not isinstance(error, Forbidden)
            return None

    def _warn(self, job: Job, task: str, other: str | None, outcome: str) -> None:
        if other is None or other == task or (job.queue, task, other) in self._warned or len(self._warned) >= _REMEMBERED_MAX:
            return
        self._warned.add((job.queue, task, other))
        log.warning(
            "a job of %r %s a job of %r with the same job_key. All tasks of the queue %r share its keys; "
            "if these should not conflict, put the task's name into the key",
            task,
            outcome,
            other,
            job.queue,
        )


def task_in(labels: object) -> str | None:
    """Return the task that a new job's labels name."""
    return labels.get(_NAME_LABEL) if isinstance(labels, Mapping) else None
