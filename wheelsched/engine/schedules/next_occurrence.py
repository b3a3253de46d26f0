"""Maintain the one job that a schedule holds for its next occurrence (the `one_next_occurrence` invariant)."""

from __future__ import annotations

from wheelsched.core.ids import occurrence_id
from wheelsched.core.invariants import invariant
from wheelsched.engine.context import ApplyContext, placed
from wheelsched.engine.schedules.row_lookups import NEXT, ON_TIME, SET, is_already_created, load_run
from wheelsched.engine.schedules.runs import create_run, hold_again, uncovered_from_ms, withdraw
from wheelsched.model.rows import JobState
from wheelsched.model.schedules import Course, Definition, NextOccurrence, Run, SuccessorOccurrence


def insert_next(context: ApplyContext, definition: Definition, course: Course, following: NextOccurrence, *, earliest_ms: int = 0) -> None:
    """Create the job for a schedule's next occurrence, `following`. The job is due no earlier than `earliest_ms`.

    No job is created if the schedule has run out of occurrences (`following.at_ms` is -1). The schedule must not already have a job for its
    next occurrence.
    """
    assert course.next_at_ms == -1
    context.txn.put_course(definition.tenant, definition.name, course)
    if following.zone_version:
        course.zone_version, course.zone_digest = following.zone_version, following.zone_digest
    if not definition.paused:
        note_local_time(context, course, following)
    if following.at_ms == -1:
        return
    job_id = occurrence_id(definition.schedule_id, following.at_ms)
    _, fire_at_ms = placed(job_id, following.at_ms + definition.offset_ms, definition.window_ms)
    fire_at_ms = max(fire_at_ms, earliest_ms)
    if course.first_from_ms == -1:
        course.first_from_ms = following.before_ms
    from_ms = uncovered_from_ms(course, following.at_ms)  # provisional; `assign_interval` sets the final value
    run = Run(definition.schedule_id, definition.name, following.at_ms, NEXT, ON_TIME, from_ms, following.nominal)
    create_run(context, definition, run, job_id, fire_at_ms, None)
    course.next_at_ms, course.next_fire_at_ms, course.next_job = following.at_ms, fire_at_ms, job_id


def note_local_time(context: ApplyContext, course: Course, following: NextOccurrence) -> None:
    if context.group_state.format >= 8:
        course.local = following.local


def insert_successor(context: ApplyContext, definition: Definition, course: Course, before: JobState, following: NextOccurrence) -> None:
    """Create the job for a schedule's occurrence `following`, which comes after the run `before`.

    The new job's due time has a lower bound: the due time of `before`, or now if that is earlier.

    The bound matters if the start windows of the two runs overlap. The time picked for the new job may then lie before the due time of
    `before`, and without the bound the new job would count as late from the start. Any delay in processing `before` after it came due does
    count as lateness.
    """
    earliest_ms = min(before.fire_at_ms, context.stamp_ms) if context.group_state.format >= 2 else 0
    insert_next(context, definition, course, following, earliest_ms=earliest_ms)


def is_valid_successor(
    context: ApplyContext, definition: Definition | None, course: Course | None, before: JobState, successor: SuccessorOccurrence | None
) -> bool:
    """Return whether `before` is the schedule's next occurrence, and `successor` is still the right occurrence to follow it.

    The leader computes `successor` before it proposes a command, and the schedule may have changed since.
    """
    return (
        successor is not None
        and definition is not None
        and course is not None
        and course.next_job == before.job_id
        and successor.version == definition.version
        and successor.at_ms == course.next_at_ms
        and not is_already_created(context, definition.schedule_id, successor.next)
    )


def take_next(context: ApplyContext, course: Course) -> JobState:
    """Clear the next occurrence from a schedule's progress (`course`), and return the state of its job. That job is unchanged.

    The run before it may still be waiting too, if it was turned into an ordinary job ahead of its time (`course.ahead`). Undoing that early
    decision needs the next occurrence, so it is no longer possible. The earlier run is therefore treated from now on as if a user had
    scheduled it for its time.
    """
    if course.ahead is not None:
        hold_again(context, load_run(context, course.ahead.job_id), SET)
        course.ahead = None
    before = load_run(context, course.next_job)
    invariant(before.run is not None and before.run.phase == NEXT, "one_next_occurrence", at_ms=course.next_at_ms)
    course.next_at_ms, course.next_fire_at_ms, course.next_job = -1, -1, b""
    return before


def withdraw_next(context: ApplyContext, course: Course) -> None:
    if course.next_at_ms != -1:
        withdraw(context, take_next(context, course))


def is_next_due(context: ApplyContext, definition: Definition, course: Course) -> bool:
    """Return whether the next occurrence is due but not yet processed, in which case changing the schedule would lose it."""
    return not definition.paused and course.next_at_ms != -1 and course.next_fire_at_ms <= context.stamp_ms
