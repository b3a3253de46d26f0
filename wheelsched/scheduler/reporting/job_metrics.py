"""Records the starts, attempts and outcomes of jobs, for `/metrics` and for the statistics of each queue."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import TypeVar

from wheelsched.core.celery_jobs import RETRY_RESULT_BYTES_MIN, retry_reason
from wheelsched.core.clock import Clock
from wheelsched.model.flows import is_flow
from wheelsched.model.rows import ClaimedJob, JobState, task_of
from wheelsched.model.states import Outcome, Status, TimingLane
from wheelsched.model.tenants import SYSTEM
from wheelsched.runtime.clock import VirtualClock
from wheelsched.runtime.metrics import Metrics
from wheelsched.scheduler.ready.queue_registry import QueueRegistry
from wheelsched.scheduler.ready.queues import QueueState
from wheelsched.scheduler.reporting.task_stats import TaskStatistics
from wheelsched.scheduler.running.leases import LeaseTracker

T = TypeVar("T")

# Plain ints, looked up once: every changed job passes through here, and each access to an enum member costs 0.1 us.
_CANCEL_REQUESTED, _DEAD, _LEASE_EXPIRED = int(Status.CANCEL_REQUESTED), int(Status.DEAD), int(Outcome.LEASE_EXPIRED)
_PRECISE = int(TimingLane.PRECISE)
_LEASED = (int(Status.RUNNING), int(Status.CANCEL_REQUESTED))
_FAILURES = frozenset({Outcome.RETRYABLE_FAILURE, Outcome.FATAL_FAILURE, Outcome.LEASE_EXPIRED, Outcome.TIMED_OUT})
_state_of, _labels_of = attrgetter("state"), attrgetter("spec.labels")


class JobMetrics:
    """Updates the node's metrics and the statistics of queues and tenants as jobs start and change state.

    `has_dead_step` says whether a flow has a step that died.
    """

    def __init__(
        self,
        metrics: Metrics,
        clock: Clock,
        queues: QueueRegistry,
        tasks: TaskStatistics,
        leases: LeaseTracker,
        has_dead_step: Callable[[JobState], bool],
        result_of: Callable[[JobState], bytes],
    ) -> None:
        self._metrics = metrics
        self._clock = clock
        self._queues = queues
        self._tasks = tasks
        self._leases = leases
        self._has_dead_step = has_dead_step
        self._result_of = result_of

    def on_started(self, queue: QueueState, jobs: list[ClaimedJob]) -> None:
        """Record attempts that were just handed out. A callback's lateness is left to `on_sent`."""
        if not jobs:
            return
        states: list[JobState] = [*map(_state_of, jobs)]
        for job in filter(_labels_of, jobs):
            # The lease is gone if this node has lost the group since the claim.
            if (task := task_of(job.spec)) and self._leases.get(job.state.job_id) is not None:
                self._tasks.on_leased(job.state, task)
        if queue.limits.strict_burst:
            queue.limits.note_started(len(states))
        hour = self._queues.hours[queue.tenant]
        hour.add("started", states[0].started_at_ms, len(states))
        queue.activity.starts.add(states[0].started_at_ms, len(states))
        queue.activity.history.started += len(states)
        if not states[0].callback:  # a claim never mixes the two kinds
            # Version 2 is the common case: created, then claimed.
            starts = [
                (state.lane, state.priority, state.started_at_ms, state.fire_at_ms)
                for state in states
                if state.version == 2 or _is_first_start(state)
            ]
            for start, count in counted(starts):
                self._add_lateness(queue, *start, count)

    def on_sent(self, queue: QueueState, state: JobState, ago_ms: int | None) -> None:
        """Record the lateness of a callback whose request was sent `ago_ms` ago in real time. If none was sent, its claim counts."""
        if _is_first_start(state) and self._queues.by_number(queue.number) is not None:
            sent_at_ms = 0 if ago_ms is None or isinstance(self._clock, VirtualClock) else self._clock.wall_ms() - ago_ms
            self._add_lateness(queue, state.lane, state.priority, max(sent_at_ms, state.started_at_ms), state.fire_at_ms, 1)

    def _add_lateness(self, queue: QueueState, lane: int, priority: int, started_at_ms: int, fire_at_ms: int, count: int) -> None:
        late_ms = max(started_at_ms - fire_at_ms, 0)
        if queue.tenant != SYSTEM:
            self._metrics.lateness.observe(lane, late_ms / 1000, count)
            if lane == _PRECISE:
                self._metrics.first_starts.add(queue.tenant, priority, late_ms, count)
        queue.activity.lateness.add(started_at_ms, late_ms, count)
        self._queues.hours[queue.tenant].lateness[lane].add(started_at_ms, late_ms, count)

    def on_succeeded(self, befores: list[JobState], afters: list[JobState]) -> None:
        """Record a batch of successes in the statistics of their tasks."""
        if self._tasks.running:
            for before, after in zip(befores, afters, strict=True):
                self._tasks.on_ended(after, has_failed=False, is_retried=self._is_retried(before, after))

    def _is_retried(self, before: JobState, after: JobState) -> bool:
        """Return whether Celery retries the task of a job that has just succeeded. The job's growth rules that out without most reads."""
        if after.stored_bytes - before.stored_bytes < RETRY_RESULT_BYTES_MIN or after.job_id not in self._tasks.running:
            return False
        return retry_reason(self._result_of(after)) is not None

    def on_change(self, before: JobState | None, after: JobState | None, queue: QueueState) -> None:
        """Record a job's creation, the end of an attempt, or the job's final status."""
        if before is None:
            self._metrics.jobs_created += 1
            return
        if after is None:
            self._tasks.forget_jobs((before.job_id,))
            return
        if before.status in _LEASED and after.status not in _LEASED:
            outcome = after.outcome
            self._metrics.attempts[outcome] += 1
            self._metrics.run_duration.observe(max(after.updated_at_ms - before.started_at_ms, 0) / 1000)
            if outcome in _FAILURES:
                self._queues.hours[queue.tenant].add("failed", after.updated_at_ms)
                queue.activity.history.failed += 1
            if outcome == _LEASE_EXPIRED:
                self._metrics.lease_expired += 1
            if after.job_id in self._tasks.running:
                self._end_task_attempt(before, after)
        if before.status <= _CANCEL_REQUESTED < after.status:
            if after.status == _DEAD:
                self._note_death(after, queue)
            self._metrics.jobs_finished.add(queue.tenant, queue.name, after.status)

    def _end_task_attempt(self, before: JobState, job: JobState) -> None:
        if job.outcome == Outcome.SUCCEEDED:
            self._tasks.on_ended(job, has_failed=False, is_retried=self._is_retried(before, job))
        elif job.outcome in _FAILURES:
            self._tasks.on_ended(job, has_failed=True, is_dead=job.status == _DEAD)
        else:
            self._tasks.forget_jobs((job.job_id,))

    def _note_death(self, job: JobState, queue: QueueState) -> None:
        """Record a dead job. A flow that died of a dead step is not a second problem, because the step has been counted as one."""
        queue.activity.history.dead += 1
        if not (is_flow(job) and self._has_dead_step(job)):
            self._queues.hours[queue.tenant].add("dead", job.updated_at_ms)
            queue.activity.deaths.add(job.updated_at_ms)
            queue.activity.last_dead_id = job.job_id


def _is_first_start(state: JobState) -> bool:
    """Return whether an attempt counts towards lateness. A snoozed job is on attempt 1 again, but it is not late."""
    return state.attempt == 1 and state.started_at_ms == state.first_started_at_ms


def counted(values: list[T]) -> Iterable[tuple[T, int]]:
    """Return each distinct value with its count.

    The values are usually all equal. That case is handled without a `Counter`, because merely creating one takes 3 us.
    """
    return ((values[0], len(values)),) if values and values.count(values[0]) == len(values) else Counter(values).items()
