"""The last hour's attempts of each task, which is the value of a job's `task` label.

As with `queue_stats.py`, a node records what happened in the groups that it led at the time, in memory only, and no scheduling decision
depends on it. A job's state does not include its labels, so the task of each running job is remembered from the start of its attempt.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from math import log2
from typing import Final

import msgspec

from wheelsched.model.rows import JobState
from wheelsched.runtime.metrics import RUN_BOUNDS_S, Histogram

STEP_MS: Final = 300_000
# The current step is incomplete, so twelve more are needed to cover a whole hour.
STEP_COUNT: Final = 13
# Clients choose the names, and a busy task takes about 10 KB. A queue's tasks beyond these limits are counted together as `OTHER_TASKS`.
TASKS_OF_TENANT_MAX = 1_000
TASKS_MAX = 10_000
OTHER_TASKS: Final = ""
# With four bins for each doubling of the duration, a quantile is within 10% of the true value.
_BINS_PER_DOUBLING: Final = 4


class TaskTotals(msgspec.Struct, array_like=True):
    """The attempts of one task that succeeded or failed in some period. `durations` counts them by the bin of their duration."""

    succeeded: int = 0
    failed: int = 0
    dead: int = 0
    total_ms: int = 0
    shortest_ms: int = 1 << 62
    longest_ms: int = 0
    last_at_ms: int = 0
    durations: dict[int, int] = {}
    retried: int = 0  # the successes whose Celery task is retried by another job

    def add(self, other: TaskTotals) -> None:
        self.succeeded += other.succeeded
        self.failed += other.failed
        self.dead += other.dead
        self.retried += other.retried
        self.total_ms += other.total_ms
        self.shortest_ms = min(self.shortest_ms, other.shortest_ms)
        self.longest_ms = max(self.longest_ms, other.longest_ms)
        self.last_at_ms = max(self.last_at_ms, other.last_at_ms)
        for index, count in other.durations.items():
            self.durations[index] = self.durations.get(index, 0) + count

    def quantile_ms(self, share: float) -> int:
        """Estimate the duration within which this share of the attempts ended."""
        left = share * (self.succeeded + self.failed)
        for index, count in sorted(self.durations.items()):
            left -= count
            if left <= 0:
                middle_ms: float = 2 ** ((index + 0.5) / _BINS_PER_DOUBLING) if index >= 0 else 0
                return min(max(round(middle_ms), self.shortest_ms), self.longest_ms)
        return self.longest_ms


class TaskHistory:
    """One task's running jobs, and its totals for each recent step in which an attempt ended.

    `failed`, `dead` and `duration` are for the metrics, and cover the whole time for which the task has been tracked.
    """

    __slots__ = ("dead", "duration", "failed", "running", "steps")

    def __init__(self) -> None:
        self.running = self.failed = self.dead = 0
        self.duration = Histogram(RUN_BOUNDS_S)
        self.steps: dict[int, TaskTotals] = {}

    def totals(self, now_ms: int) -> TaskTotals:
        totals, first = TaskTotals(), first_step(now_ms)
        for step, part in self.steps.items():
            if step >= first:
                totals.add(part)
        return totals

    def is_idle(self, now_ms: int) -> bool:
        """Return whether the task has no running job, and no attempt has ended in the last hour."""
        return not self.running and max(self.steps, default=-1) < first_step(now_ms)


def first_step(now_ms: int) -> int:
    return now_ms // STEP_MS - STEP_COUNT + 1


class TaskStatistics:
    """Counts the attempts of each tenant's tasks, for `GET /v1/tasks` and for the metrics.

    `running` has the history of each leased job's task, by job id. It is empty if no such job has a task, so callers on hot paths
    check it first.
    """

    def __init__(self) -> None:
        self._histories: dict[str, dict[str, dict[str, TaskHistory]]] = {}  # by tenant, queue and task
        self._counts: Counter[str] = Counter()  # by tenant
        self._count = 0
        self._swept_step = 0
        self.running: dict[bytes, TaskHistory] = {}

    def on_leased(self, job: JobState, task: str) -> None:
        """Remember the task of a job whose attempt has started, or has been taken over from an earlier leader."""
        if job.job_id in self.running:
            return
        history = self._histories.get(job.tenant, {}).get(job.queue, {}).get(task) or self._add(job, task)
        history.running += 1
        self.running[job.job_id] = history

    def on_ended(self, job: JobState, *, has_failed: bool, is_dead: bool = False, is_retried: bool = False) -> None:
        """Count an attempt that has succeeded or failed, if its job has a task. `job` is the state after the attempt."""
        if (history := self.running.pop(job.job_id, None)) is None:
            return
        history.running -= 1
        at_ms = job.updated_at_ms
        ran_ms, step = max(at_ms - job.started_at_ms, 0), at_ms // STEP_MS
        if (totals := history.steps.get(step)) is None:
            # This also drops the steps that are in the future because the clock was set back.
            history.steps = {old: part for old, part in history.steps.items() if step - STEP_COUNT < old <= step + 1}
            totals = history.steps[step] = TaskTotals()
        totals.succeeded += not has_failed
        totals.failed += has_failed
        totals.dead += is_dead
        totals.retried += is_retried
        totals.total_ms += ran_ms
        totals.shortest_ms = min(totals.shortest_ms, ran_ms)
        totals.longest_ms = max(totals.longest_ms, ran_ms)
        totals.last_at_ms = at_ms
        index = int(log2(ran_ms) * _BINS_PER_DOUBLING) if ran_ms else -1
        totals.durations[index] = totals.durations.get(index, 0) + 1
        history.failed += has_failed
        history.dead += is_dead
        history.duration.observe(ran_ms / 1000)

    def forget_jobs(self, job_ids: Iterable[bytes]) -> None:
        """Stop tracking attempts that neither succeeded nor failed here, such as those that were released or have a new leader."""
        for job_id in job_ids:
            if (found := self.running.pop(job_id, None)) is not None:
                found.running -= 1

    def forget_queue(self, tenant: str, queue: str) -> None:
        for task in list(self._histories.get(tenant, {}).get(queue, ())):
            self._remove(tenant, queue, task)

    def tenants(self) -> list[str]:
        return list(self._histories)

    def of_tenant(self, tenant: str) -> Iterator[tuple[str, str, TaskHistory]]:
        """Yield the queue, name and history of each of a tenant's tasks."""
        return ((queue, task, history) for queue, tasks in self._histories.get(tenant, {}).items() for task, history in tasks.items())

    def _add(self, job: JobState, task: str) -> TaskHistory:
        """Return a new history for a task, or the history of the queue's other tasks if there are too many."""
        self.sweep(job.updated_at_ms)
        if self._counts[job.tenant] >= TASKS_OF_TENANT_MAX or self._count >= TASKS_MAX:
            task = OTHER_TASKS
        tasks = self._histories.setdefault(job.tenant, {}).setdefault(job.queue, {})
        if task not in tasks:
            tasks[task] = TaskHistory()
            self._counts[job.tenant] += 1
            self._count += 1
        return tasks[task]

    def sweep(self, now_ms: int) -> None:
        """Remove the tasks that have been idle for an hour, at most once in each step."""
        if self._swept_step != now_ms // STEP_MS:
            self._swept_step = now_ms // STEP_MS
            for tenant in list(self._histories):
                for queue, task, history in list(self.of_tenant(tenant)):
                    if history.is_idle(now_ms):
                        self._remove(tenant, queue, task)

    def _remove(self, tenant: str, queue: str, task: str) -> None:
        queues = self._histories[tenant]
        del queues[queue][task]
        self._count -= 1
        self._counts[tenant] -= 1
        if not queues[queue]:
            del queues[queue]
        if not queues:
            del self._histories[tenant], self._counts[tenant]
