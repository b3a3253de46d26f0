"""Works out which of a job's times a wrong clock has set, and what they should have been."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from wheelsched.core.ids import order_of
from wheelsched.core.limits import CLOCK_STEP_BACK_MS_MAX, KEEP_KEYED_MS
from wheelsched.engine.context import RETRYING, SCHEDULED, SUCCEEDED, placed
from wheelsched.engine.schedules.row_lookups import BUFFERED
from wheelsched.model.fan_out import OPEN, link_of
from wheelsched.model.rewinds import Rewinding
from wheelsched.model.rows import GroupState, JobState, delay_from_ms, idempotency_instant_ms

_CREATED_AND_UNCHANGED: Final = 1  # a version


def is_affected(state: GroupState, job: JobState) -> bool:
    """Return whether the rewind in progress has yet to correct a job."""
    _, limit_ms = _rewind_and_limit(state, job)
    if job.updated_at_ms > limit_ms or job.created_at_ms > limit_ms:
        return True
    # Neither firing a schedule's run nor a claim during the rewind leaves a wrong timestamp.
    return job.fire_at_ms > state.time_ms and job.status < SUCCEEDED and (is_fired_run(job) or _has_run(job))


def is_fired_run(job: JobState) -> bool:
    """Return whether a job is a run that its schedule has let through or buffered, and that has not started."""
    run = job.run
    return run is not None and bool(run.schedule_id) and run.phase >= BUFFERED and job.status == SCHEDULED and not has_started(job)


def has_started(job: JobState) -> bool:
    return bool(job.attempt or job.first_started_at_ms)


def _has_run(job: JobState) -> bool:
    """Return whether a job's `fire_at` must lie in the past. A job that waits after a redrive has a new one."""
    return job.status != SCHEDULED or (job.run is not None and bool(job.run.flow) and job.first_started_at_ms > 0)


def _rewind_and_limit(state: GroupState, job: JobState) -> tuple[Rewinding, int]:
    """Return the rewind that converts a job's timestamps, and the time beyond which they are wrong.

    For a job that has not changed since before a rewind, both stay the same even if that rewind is interrupted. All such jobs thus keep
    their order, whenever each of them is corrected.
    """
    assert state.rewinding is not None
    if job.version == _CREATED_AND_UNCHANGED:
        for rewinding in (*state.rewinding.interrupted, state.rewinding):
            if order_of(job.serial) <= rewinding.order:
                return rewinding, rewinding.to_ms
    return state.rewinding, state.time_ms


class JobClock:
    """Converts the times of one job, or of another row if `job` is None."""

    def __init__(self, state: GroupState, job: JobState | None = None) -> None:
        assert state.rewinding is not None
        self._state = state
        self._rewinding, self._limit_ms = (state.rewinding, state.time_ms) if job is None else _rewind_and_limit(state, job)
        self._delay_from_ms = 0 if job is None else delay_from_ms(job)

    def is_wrong(self, stamp_ms: int) -> bool:
        return stamp_ms > self._limit_ms

    def true_ms(self, stamp_ms: int) -> int:
        """Return the true time of something that has happened."""
        return self._rewinding.true_ms(stamp_ms) if stamp_ms > self._limit_ms else stamp_ms

    def moved_ms(self, due_ms: int, from_ms: int) -> int:
        """Return the true end of a delay that began at the stamp `from_ms`."""
        if due_ms == from_ms:
            return self.true_ms(due_ms)
        if not self.is_wrong(from_ms):
            return due_ms
        began_ms = self._rewinding.shown_at_ms(from_ms)
        if from_ms != self._delay_from_ms:  # any other stamp may be the group's time, which can have stood still
            began_ms = max(began_ms, self._rewinding.true_ms(from_ms))
        return max(due_ms - from_ms + began_ms, 0)

    def corrected(self, job: JobState, window_ms: int) -> JobState:
        """Return the job's state with true times. A job that may have reached a worker keeps its idempotency key."""
        run_at_ms, fire_at_ms = self._due_times(job, window_ms)
        has_used_key = job.fencing or job.first_started_at_ms
        return replace(
            job,
            run_at_ms=run_at_ms,
            fire_at_ms=fire_at_ms,
            key_at_ms=idempotency_instant_ms(job) if has_used_key and fire_at_ms != job.fire_at_ms else job.key_at_ms,
            next_attempt_at_ms=self._next_start_ms(job, job.next_attempt_at_ms) if job.status == RETRYING else job.next_attempt_at_ms,
            created_at_ms=self.true_ms(job.created_at_ms),
            updated_at_ms=self.true_ms(job.updated_at_ms),
            first_started_at_ms=self.true_ms(job.first_started_at_ms),
            started_at_ms=self.true_ms(job.started_at_ms),
            finished_at_ms=self.true_ms(job.finished_at_ms),
            lease_expires_at_ms=self._lease_end_ms(job),
            keep_until_ms=self._keep_until_ms(job),
        )

    def _due_times(self, job: JobState, window_ms: int) -> tuple[int, int]:
        """Return the job's true `(run_at_ms, fire_at_ms)`."""
        from_ms = 0 if has_started(job) else delay_from_ms(job)
        # A claim erases the record of a delay. But if a job was created and claimed under the wrong clock, its time came from that clock.
        if not from_ms and (job.run_at_ms == job.created_at_ms or (job.fencing and job.run_at_ms > job.created_at_ms)):
            from_ms = job.created_at_ms
        run_at_ms = self.moved_ms(job.run_at_ms, from_ms)
        if job.status == SCHEDULED and has_started(job) and not _has_run(job):
            return run_at_ms, self._next_start_ms(job, job.fire_at_ms)
        if has_started(job) or SCHEDULED < job.status < SUCCEEDED:
            return run_at_ms, self._past_fire_at_ms(job)
        return run_at_ms, self._first_start_ms(job, run_at_ms, window_ms)

    def _past_fire_at_ms(self, job: JobState) -> int:
        """Return the `fire_at_ms` of a job that has started. The loader expects every such job at or below the watermark."""
        if job.fire_at_ms <= self._limit_ms:
            return job.fire_at_ms
        return min(self._rewinding.true_ms(job.fire_at_ms), self._state.watermark_ms)

    def _first_start_ms(self, job: JobState, run_at_ms: int, window_ms: int) -> int:
        """Return the `fire_at_ms` of a job that has never started. `run_at_ms` is its true one."""
        if (link := link_of(job)).stage == OPEN:
            return self.moved_ms(job.fire_at_ms, job.fire_at_ms - link.close_within_ms)
        if job.run_at_ms <= job.fire_at_ms <= job.run_at_ms + window_ms:
            return job.fire_at_ms - job.run_at_ms + run_at_ms
        if not self.is_wrong(job.fire_at_ms):
            return job.fire_at_ms
        # The time is not the job's own. It was run on request, was due at its creation, or had to wait for its key or its children.
        moved_ms = self.moved_ms(job.fire_at_ms, job.updated_at_ms if self.is_wrong(job.updated_at_ms) else job.fire_at_ms)
        if job.fire_at_ms <= job.updated_at_ms:
            moved_ms = self.true_ms(job.fire_at_ms)
        if job.fire_at_ms < job.run_at_ms or (job.job_key and run_at_ms <= self._rewinding.to_ms):
            return moved_ms  # A time that has passed need not hold a job back, which could put it behind its key's next job.
        return max(moved_ms, run_at_ms if job.job_key else placed(job.job_id, run_at_ms, window_ms)[1])

    def _next_start_ms(self, job: JobState, due_ms: int) -> int:
        """Return when a job is due after a failure, a release or a redrive."""
        if due_ms == job.updated_at_ms:
            return self.true_ms(due_ms)
        if from_ms := delay_from_ms(job):
            return self.moved_ms(due_ms, from_ms)
        if due_ms >= job.updated_at_ms - CLOCK_STEP_BACK_MS_MAX:
            return self.moved_ms(due_ms, job.updated_at_ms)
        # It was released or, if it is held, delayed in an older format after the clock had been corrected.
        return due_ms if job.held else self.true_ms(due_ms)

    def _lease_end_ms(self, job: JobState) -> int:
        if from_ms := delay_from_ms(job):
            return -self.true_ms(from_ms)
        return self.moved_ms(job.lease_expires_at_ms, job.lease_expires_at_ms - job.lease_ms)

    def _keep_until_ms(self, job: JobState) -> int:
        if job.run is not None and job.keep_until_ms == job.run.scheduled_for_ms:
            return job.keep_until_ms
        return min(job.keep_until_ms, self._state.time_ms + KEEP_KEYED_MS)
