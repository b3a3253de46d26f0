"""Decide a schedule's next occurrence shortly before it is due, and undo that decision if the schedule changes first.

Deciding an occurrence writes about ten rows, which is too slow if thousands are due in the same second. A run that was *decided ahead* is
an ordinary waiting job, so the watermark fires it at no further cost. Its successor exists already, and `Course.ahead` remembers the run
until its time comes (see `load_course`).
"""

from __future__ import annotations

from msgspec.structs import replace

from wheelsched.engine.context import ApplyContext
from wheelsched.engine.schedules.common import ALLOW, FREE, NEXT, OUTDATED, is_already_created, load_at_version, load_run, schedule_of_run
from wheelsched.engine.schedules.next_occurrence import insert_successor, take_next
from wheelsched.engine.schedules.runs import assign_interval, hold_again, uncovered_from_ms, withdraw
from wheelsched.model.commands import DecideOccurrenceEarly, Reply
from wheelsched.model.effects import JobsChanged
from wheelsched.model.flows import is_flow
from wheelsched.model.rows import JobState
from wheelsched.model.schedules import Course, Definition, EarlyDecidedRun, MissedRunPolicy
from wheelsched.model.states import Lane


def may_decide_ahead(definition: Definition, state: JobState) -> bool:
    """Return whether a schedule's next occurrence, whose job is `state`, may be turned into an ordinary waiting job before it is due.

    That requires the occurrence to be certain to run: no overlap policy, missed-run policy, deadline or shadow mode may be able to skip it,
    and it must not be a flow. A job with a start window does not qualify either, because nobody expects it at an exact time.
    """
    return (
        definition.overlap == ALLOW
        and definition.missed != MissedRunPolicy.SKIP
        and definition.starting_deadline_ms < 0
        and not definition.shadow
        and state.start_deadline_ms < 0
        and state.lane == Lane.PRECISE
        and not is_flow(state)
    )


def decide_ahead(context: ApplyContext, command: DecideOccurrenceEarly) -> Reply:
    """Turn a schedule's next occurrence into an ordinary waiting job before it is due, and insert the occurrence after it.

    If the command is rejected, the occurrence is decided at its time as usual.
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
    course.ahead = EarlyDecidedRun(before.job_id, command.at_ms, before.fire_at_ms, course.decided_ms, course.covered_ms)
    course.decided_ms = max(course.decided_ms, command.at_ms)
    # As for a run that fires on time, the job row still says `held`, which makes the loader read the state.
    after = replace(before, held=False, run=replace(assign_interval(course, before.run), phase=FREE))
    context.txn.put_state(after.job_id, after)
    context.effects.append(JobsChanged("decide_ahead", [before], [after]))
    insert_successor(context, definition, course, before, command.next)
    return Reply()


def _is_up_to_date(context: ApplyContext, course: Course, command: DecideOccurrenceEarly) -> bool:
    """Return whether a `DecideOccurrenceEarly` command still fits the schedule's progress (`course`), which may have changed since it was
    proposed.

    The command must name the schedule's next occurrence, that occurrence must not be due yet, and `undo_ahead` must be able to reverse the
    decision.
    """
    return (
        course.ahead is None
        and 0 <= course.next_at_ms == command.at_ms < command.next.at_ms
        # A job that is not held counts as fired if the watermark has passed it, as it may have after a clock step (`never_early`).
        and course.next_fire_at_ms > max(context.stamp_ms, context.group_state.watermark_ms)
        and uncovered_from_ms(course, command.at_ms) < command.at_ms
        # Otherwise the successor would mark the schedule as checked against time zone data that may move this occurrence.
        and command.next.zone_digest == course.zone_digest
        and not is_already_created(context, course.schedule_id, command.next)
    )


def undo_ahead(context: ApplyContext, definition: Definition, course: Course) -> bool:
    """Reverse `decide_ahead`, which turned a schedule's next occurrence into an ordinary waiting job before it was due.

    That job becomes the schedule's next occurrence again, and the job for the occurrence after it is deleted. Return False, and change
    nothing, if the schedule has no such job that is still waiting for its time.
    """
    if course.ahead is None:
        return False
    withdraw(context, load_run(context, course.next_job))
    course.rewind()
    hold_again(context, load_run(context, course.next_job), NEXT)
    context.txn.put_course(definition.tenant, definition.name, course)
    return True


def is_ahead(context: ApplyContext, state: JobState) -> bool:
    """Return whether a job is a schedule's run that is not due yet, but that `decide_ahead` has already made an ordinary waiting job."""
    run = state.run
    if run is None or not run.schedule_id or run.phase != FREE or state.fire_at_ms <= context.stamp_ms:
        return False
    _, course = schedule_of_run(context, state)
    return course is not None and course.ahead is not None and course.ahead.job_id == state.job_id


def detach_ahead(context: ApplyContext, before: JobState, phase: int) -> JobState:
    """Prepare for a user's change to a run that `decide_ahead` has already made an ordinary waiting job. Return the run's new state.

    `phase` is `RunPhase.SET` if the run will be moved or run now, and `RunPhase.NEXT` if it will be cancelled.

    The schedule ends up as if the run had never been decided early. The job for the following occurrence stays. After a cancellation, that
    job also covers the cancelled run's time interval.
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
