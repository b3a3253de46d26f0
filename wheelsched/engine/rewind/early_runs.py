"""Decides what becomes of the runs that a wrong clock has fired.

A run is deleted if its occurrence should run at its true time, which creates it again with the same id and idempotency key. Any other run
stays, and the schedule passes over an occurrence that has a job. From format 9 on, one that started less than a day early keeps its period.
"""

from __future__ import annotations

from wheelsched.engine.context import CANCELLED, DISCARDED, SKIPPED, ApplyContext
from wheelsched.engine.discards import task_jobs
from wheelsched.engine.purge import forget_finished
from wheelsched.engine.rewind.job_times import JobClock, has_started, is_fired_run
from wheelsched.engine.schedules.overlap import REPLACED_DETAIL, run_ended
from wheelsched.engine.schedules.row_lookups import CATCH_UP, NEXT, ON_TIME, SET, schedule_of_run
from wheelsched.engine.schedules.runs import hold_again, withdraw
from wheelsched.model import keys
from wheelsched.model.deleted_runs import join_ranges
from wheelsched.model.flows import is_flow, is_parked_flow
from wheelsched.model.idempotency import kept_for_its_occurrence
from wheelsched.model.rewinds import RUN_AGAIN_IF_EARLY_MS, SCHEDULES
from wheelsched.model.rows import JobState, decode_attempt, is_final
from wheelsched.model.schedules import Course


def correct_run(context: ApplyContext, job: JobState) -> JobState | None:
    """Deal with a schedule's run that a wrong clock has affected. Return its state if its times remain to be corrected."""
    run, rewinding = job.run, context.group_state.rewinding
    assert run is not None and rewinding is not None
    definition, course = schedule_of_run(context, job)
    is_upcoming = run.phase == NEXT and not is_final(job)
    if course is not None and (is_upcoming or (course.ahead is not None and course.ahead.job_id == job.job_id)):
        return None  # `RewindSchedule` replaces it
    is_early = run.cause in (ON_TIME, CATCH_UP) and run.scheduled_for_ms > rewinding.leap_ms
    keeps_period = context.group_state.format >= 9 and has_started(job) and not _has_started_far_ahead(context, job)
    if is_early and keeps_period and course is not None and 0 <= run.from_ms < run.scheduled_for_ms:
        course.covered_early = join_ranges([*course.covered_early, (run.from_ms + 1, run.scheduled_for_ms)])
        context.txn.put_course(job.tenant, run.schedule, course)
    if is_early and definition is not None and course is not None and job.status != DISCARDED and _awaits_rewind(context, job):
        course.decided_ms = max(course.decided_ms, rewinding.from_ms)  # so that a new leader, too, sees that the schedule needs its rewind
        if course.covered_ms > rewinding.leap_ms and not keeps_period:
            course.covered_ms = min(course.covered_ms, run.from_ms)
        context.txn.put_course(definition.tenant, definition.name, course)
        if _should_run_again(context, job):
            _delete(context, course, job)
            return None
    if is_fired_run(job) and job.run_at_ms > context.time_ms and job.run_at_ms != job.created_at_ms and not is_parked_flow(job):
        _stop_tracking(context, course, job)
        return hold_again(context, job, SET)  # a user chose its time, and the overlap policy applies again then
    if is_early and not _has_started_far_ahead(context, job):
        return kept_for_its_occurrence(job)
    return job


def _awaits_rewind(context: ApplyContext, job: JobState) -> bool:
    """Return whether the rewind has yet to reach a run's schedule."""
    rewinding = context.group_state.rewinding
    assert rewinding is not None and job.run is not None
    return rewinding.stage == SCHEDULES and keys.course_key(context.group, job.tenant, job.run.schedule)[2:] > rewinding.cursor


def _should_run_again(context: ApplyContext, job: JobState) -> bool:
    if not is_final(job):
        return is_fired_run(job) and (job.version == 1 or not _was_changed_by_user(context, job))
    if not has_started(job):
        is_replaced = job.status == CANCELLED and _history(context, job, job.version) == ("cancel", REPLACED_DETAIL)
        return (job.status == SKIPPED or is_replaced) and not _was_changed_by_user(context, job)
    if not _has_started_far_ahead(context, job) or _was_changed_by_user(context, job):
        return False
    attempts = list(task_jobs(context, job, context.done_row(job).job)) if is_flow(job) else [job]
    return not any(_may_be_acknowledged(context, each) for each in attempts)


def _has_started_far_ahead(context: ApplyContext, job: JobState) -> bool:
    assert job.run is not None
    started_ms = JobClock(context.group_state).true_ms(job.first_started_at_ms)
    return has_started(job) and job.run.scheduled_for_ms - started_ms >= RUN_AGAIN_IF_EARLY_MS


def _may_be_acknowledged(context: ApplyContext, job: JobState) -> bool:
    return job == kept_for_its_occurrence(job) or 0 < job.fencing <= context.group_state.unrecorded_fencing


def _was_changed_by_user(context: ApplyContext, job: JobState) -> bool:
    """Return whether a user has moved, edited or started a run before its schedule did. That is the first row of its history."""
    return _history(context, job, 2)[0] in ("update", "run")


def _history(context: ApplyContext, job: JobState, version: int) -> tuple[str, str]:
    """Return the cause and the detail of the transition to one version of a job, or empty strings if it has no row."""
    stored = context.txn.get(keys.ATTEMPTS, keys.attempt_key(context.group, job.job_id, version))
    return ("", "") if stored is None else ((row := decode_attempt(stored)).cause, row.detail)


def _delete(context: ApplyContext, course: Course, job: JobState) -> None:
    if course.last_job == job.job_id:
        course.last_at_ms, course.last_job = -1, b""
    if not is_final(job):
        withdraw(context, job)
        _stop_tracking(context, course, job)
        return
    deleted_runs, done = course.deleted_runs, context.take_done(job)
    for task in list(task_jobs(context, job, done.job)) if is_flow(job) else ():
        forget_finished(context, context.take_done(task))
    forget_finished(context, done)
    course.deleted_runs = deleted_runs  # this occurrence does not count as having had a job


def _stop_tracking(context: ApplyContext, course: Course | None, job: JobState) -> None:
    """Make the overlap policy forget a run that has not started. A buffered run starts in its place only if it is really due."""
    if course is None:
        return
    assert job.run is not None
    if course.buffered == job.job_id:
        course.buffered = b""
    context.txn.put_course(job.tenant, job.run.schedule, course)
    buffered = context.txn.state(course.buffered) if course.buffered else None
    if buffered is not None and buffered.fire_at_ms > context.time_ms:
        correct_run(context, buffered)
    run_ended(context, job)
