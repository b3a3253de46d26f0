"""Extends a job's retry policy: a new step or wait starts it again, and time in an uncounted snooze is left out of `retry.for_s`."""

from __future__ import annotations

from msgspec.structs import replace

from wheelsched.core.limits import RETRY_RESTARTS_MAX
from wheelsched.model.rows import JobState
from wheelsched.model.waits import FROM_NEXT_FAILURE, RetryProgress


def restarted(job: JobState, progress: RetryProgress) -> RetryProgress:
    """Return `progress` with the retry policy started again, so that the running attempt counts as the first.

    An attempt that was claimed as the last stays the last, because its handler may be compensating for the job's failure.
    """
    failure_count = job.attempt - 1 - job.attempt_base
    is_last = failure_count - progress.earned_attempts + 1 >= job.max_attempts
    restart_count = progress.restart_count + (failure_count > progress.earned_attempts)
    if is_last or restart_count > RETRY_RESTARTS_MAX:
        return progress
    return RetryProgress(failure_count, restart_count, FROM_NEXT_FAILURE)


def after_snooze(job: JobState, progress: RetryProgress, now_ms: int) -> RetryProgress:
    """Return `progress` for a job with a retry period whose running attempt ends in an uncounted snooze."""
    if progress.period_from_ms == FROM_NEXT_FAILURE:
        return progress
    return replace(_without_last_snooze(job, progress), snoozed_at_ms=now_ms)


def after_failure(job: JobState, progress: RetryProgress, now_ms: int) -> RetryProgress:
    """Return `progress` for a job with a retry period whose running attempt has failed."""
    if progress.period_from_ms == FROM_NEXT_FAILURE:
        return replace(progress, period_from_ms=now_ms)
    return _without_last_snooze(job, progress)


def _without_last_snooze(job: JobState, progress: RetryProgress) -> RetryProgress:
    """Move the period's start by the length of the last snooze. That is known only now, because a snooze can be ended early."""
    if not progress.snoozed_at_ms:
        return progress
    snoozed_ms = max(job.started_at_ms - progress.snoozed_at_ms, 0)
    return replace(progress, period_from_ms=(progress.period_from_ms or job.first_started_at_ms) + snoozed_ms, snoozed_at_ms=0)
