"""Records the starts, attempts and outcomes of jobs, for `/metrics` and for the statistics of each queue."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import TypeVar

from wheelsched.model.rows import JobState
from wheelsched.model.states import Outcome, Status
from wheelsched.model.tenants import SYSTEM
from wheelsched.runtime.metrics import Metrics
from wheelsched.scheduler.queue_registry import QueueRegistry
from wheelsched.scheduler.queues import QueueState

T = TypeVar("T")

# Plain ints, looked up once: every changed job passes through here, and each access to an enum member costs 0.1 us.
_CANCEL_REQUESTED, _DEAD, _LEASE_EXPIRED = int(Status.CANCEL_REQUESTED), int(Status.DEAD), int(Outcome.LEASE_EXPIRED)
_LEASED = (int(Status.RUNNING), int(Status.CANCEL_REQUESTED))
_FAILURES = frozenset({Outcome.RETRYABLE_FAILURE, Outcome.FATAL_FAILURE, Outcome.LEASE_EXPIRED, Outcome.TIMED_OUT})


class JobMetrics:
    """Updates the node's metrics and the statistics of queues and tenants as jobs start and change state."""

    def __init__(self, metrics: Metrics, queues: QueueRegistry) -> None:
        self._metrics = metrics
        self._queues = queues

    def on_started(self, queue: QueueState, states: list[JobState]) -> None:
        """Record attempts that were just handed out. Only a job's first attempt counts towards lateness."""
        if not states:
            return
        if queue.limits.strict_burst:
            queue.limits.note_started(len(states))
        hour = self._queues.hours[queue.tenant]
        hour.add("started", states[0].started_at_ms, len(states))
        queue.activity.starts.add(states[0].started_at_ms, len(states))
        queue.activity.history.started += len(states)
        # A snoozed job is on attempt 1 again, but it is not late. Version 2 is the common case: created, then claimed.
        starts = counted(
            [
                (state.lane, state.started_at_ms, state.fire_at_ms)
                for state in states
                if state.version == 2 or (state.attempt == 1 and state.started_at_ms == state.first_started_at_ms)
            ]
        )
        for (lane, started_at_ms, fire_at_ms), count in starts:
            late_ms = max(started_at_ms - fire_at_ms, 0)
            if queue.tenant != SYSTEM:
                self._metrics.lateness.observe(lane, late_ms / 1000, count)
            queue.activity.lateness.add(started_at_ms, late_ms, count)
            hour.lateness[lane].add(started_at_ms, late_ms, count)

    def on_change(self, before: JobState | None, after: JobState | None, queue: QueueState) -> None:
        """Record a job's creation, the end of an attempt, or the job's final status."""
        if before is None:
            self._metrics.jobs_created += 1
        if after is None or before is None:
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
        if before.status <= _CANCEL_REQUESTED < after.status:
            if after.status == _DEAD:
                self._queues.hours[queue.tenant].add("dead", after.updated_at_ms)
                queue.activity.deaths.add(after.updated_at_ms)
                queue.activity.history.dead += 1
                queue.activity.last_dead_id = after.job_id
            self._metrics.jobs_finished.add(queue.tenant, queue.name, after.status)


def counted(values: list[T]) -> Iterable[tuple[T, int]]:
    """Return each distinct value with its count.

    The values are usually all equal. That case is handled without a `Counter`, because merely creating one takes 3 us.
    """
    return ((values[0], len(values)),) if values and values.count(values[0]) == len(values) else Counter(values).items()
