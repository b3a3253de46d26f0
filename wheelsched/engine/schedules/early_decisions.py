"""Decide a schedule's next occurrence shortly before it is due, and undo that decision if the schedule changes first.

Deciding an occurrence writes about ten rows, which is too slow if thousands are due in the same second. A run that was *decided ahead* is
an ordinary waiting job, so the watermark fires it at no further cost. Its successor exists already, and `Course.ahead` remembers the run
until its time comes (see `load_course`).
"""

from __future__ import annotations

from msgspec.structs import replace

from wheelsched.engine.context import ApplyContext
from wheelsched.engine.rules import rule
from wheelsched.engine.schedules.next_occurrence import insert_successor, take_next
from wheelsched.engine.schedules.row_lookups import (
    ALLOW,
    FREE,
    NEXT,
    OUTDATED,
    is_already_created,
    load_at_version,
    load_run,
    schedule_of_run,
)
from wheelsched.engine.schedules.runs import assign_interval, hold_again, uncovered_from_ms, withdraw
from wheelsched.model.commands import CreateOccurrenceJobEarly, Reply
from wheelsched.model.effects import JobsChanged
from wheelsched.model.flows import is_flow
from wheelsched.model.rows import JobState
from wheelsched.model.schedules import Course, Definition, EarlyOccurrenceJobRecord, MissedRunPolicy
from wheelsched.model.states import TimingLane


def may_decide_ahead(definition: Definition, state: JobState) -> bool:
    """Return whether a schedule's next occurrence may be turned into an ordinary waiting job before it is due. `state` is its job.

    The occurrence must be certain to run. So the schedule must allow overlap, must not skip missed runs and must not be in shadow mode (a
    dry run). Neither the schedule nor the job may have a start deadline.

    Flows never qualify. Nor do jobs with a start window, because nobody expects them at an exact time.
    """
    return (
        definition.overlap == ALLOW
        and definition.missed != MissedRunPolicy.SKIP
        and definition.starting_deadline_ms < 0
        and not definition.shadow
        and state.start_deadline_ms < 0
        and state.lane == TimingLane.PRECISE
        and not is_flow(state)
    )


@rule(CreateOccurrenceJobEarly)
def decide_ahead(context: ApplyContext, command: CreateOccurrenceJobEarly) -> Reply:
    """Turn a schedule's next occurrence into an ordinary waiting job before it is due, and create the job for the occurrence after it.

    The watermark then fires the job, which saves work at the due time. If this command is rejected, the occurrence is simply processed when
    it comes due.
    """
    if context.group_state.format < 2:
        return Reply(OUTDATED)
    definition, course = load_at_version(context, command.tenant, command.name, command.version)
    if definition is None or course is None or not _is_up_to_date(context, course, command):
        return Reply(OUTDATED)
    if not may_decide_ahead(definition, load_run(context, course.next_job)):
        return Reply(OUTDATED)
    before = take_next(context, course)
    assert before.run is not None
    course.ahead = EarlyOccurrenceJobRecord(before.job_id, command.at_ms, before.fire_at_ms, course.decided_ms, course.covered_ms)
    course.decided_ms, course.ahead_local = max(course.decided_ms, command.at_ms), course.local
    # As for a run that fires on time, the job row still says `held`, which makes the loader read the state.
    after = replace(before, held=False, run=replace(assign_interval(course, before.run), phase=FREE))
    context.txn.put_state(after.job_id, after)
    context.effects.append(JobsChanged("decide_ahead", [before], [after]))
    insert_successor(context, definition, course, before, command.next)
    return Reply()


def _is_up_to_date(context: ApplyContext, course: Course, command: CreateOccurrenceJobEarly) -> bool:
    """Return whether a command to decide an occurrence early is still valid. The schedule may have changed since it was proposed.

    The command must name the schedule's next occurrence according to `course`, the schedule's progress. That occurrence must not be due
    yet. It must also be possible to undo the decision later.
    """
    return (
        course.ahead is None
        and 0 <= course.next_at_ms == command.at_ms < command.next.at_ms
        # A job that is not held counts as fired if the watermark has passed it, as it may have after a clock step (`never_early`).
        and course.next_fire_at_ms > max(context.stamp_ms, context.group_state.fired_ms)
        and uncovered_from_ms(course, command.at_ms) < command.at_ms
        # Otherwise the successor would mark the schedule as checked against time zone data that may move this occurrence.
        and command.next.zone_digest == course.zone_digest
        and not is_already_created(context, course.schedule_id, command.next)
    )


def undo_ahead(context: ApplyContext, definition: Definition, course: Course) -> bool:
    """Undo the early decision that turned a schedule's next occurrence into an ordinary waiting job before it was due.

    That job becomes the schedule's next occurrence again, and the job for the occurrence after it is deleted. Return True if a decision was
    undone, or False if the schedule had none to undo.
    """
    if course.ahead is None:
        return False
    withdraw(context, load_run(context, course.next_job))
    course.rewind()
    hold_again(context, load_run(context, course.next_job), NEXT)
    context.txn.put_course(definition.tenant, definition.name, course)
    return True


def is_ahead(context: ApplyContext, state: JobState) -> bool:
    """Return whether a job is a schedule's run that was decided early and is not due yet.

    To decide a run early is to turn it into an ordinary waiting job, which the watermark fires (see `decide_ahead`).
    """
    run = state.run
    if run is None or not run.schedule_id or run.phase != FREE or state.fire_at_ms <= context.stamp_ms:
        return False
    _, course = schedule_of_run(context, state)
    return course is not None and course.ahead is not None and course.ahead.job_id == state.job_id


def detach_ahead(context: ApplyContext, before: JobState, phase: int) -> JobState:
    """Put a run that was decided early back under its schedule's control, because a user is about to change it. Return its new state.

    A run that was decided early became an ordinary waiting job before it was due. Pass `ScheduleRunPhase.SET` as `phase` if the run will be
    rescheduled or run now, and `ScheduleRunPhase.NEXT` if it will be cancelled.

    After the user's change, the schedule is in the same state as if the run had never been decided early. The job for the following
    occurrence stays. If the run is cancelled, that job takes over its data interval (the period that it was meant to process).
    """
    definition, course = schedule_of_run(context, before)
    assert definition is not None and course is not None and course.ahead is not None
    if phase == NEXT:
        course.covered_ms = course.ahead.covered_ms
        successor = load_run(context, course.next_job)
        assert successor.run is not None
        run = replace(successor.run, from_ms=uncovered_from_ms(course, course.next_at_ms))
        context.txn.put_state(successor.job_id, replace(successor, run=run))
    course.ahead, course.skip_count = None, 0
    context.txn.put_course(definition.tenant, definition.name, course)
    return hold_again(context, before, phase)
