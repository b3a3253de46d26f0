"""Constants and row lookups that the schedule rules share."""

from __future__ import annotations

from typing import Final

from wheelsched.core.ids import occurrence_id
from wheelsched.core.invariants import invariant
from wheelsched.engine.context import ApplyContext
from wheelsched.model import keys
from wheelsched.model.commands import Reply
from wheelsched.model.rows import JobState, decode_definition
from wheelsched.model.schedules import Course, Definition, NextOccurrence, Overlap, ScheduleRunCause, ScheduleRunPhase

OUTDATED: Final = "outdated"
OCCURRENCE_DUE: Final = "occurrence-due"
NEXT, SET, BUFFERED, FREE, COUNTED = (int(phase) for phase in ScheduleRunPhase)
ALLOW, FORBID, REPLACE, BUFFER_ONE = (int(overlap) for overlap in Overlap)
ON_TIME, CATCH_UP, MANUAL, BACKFILL = (int(cause) for cause in ScheduleRunCause)


def load_definition(context: ApplyContext, tenant: str, name: str) -> Definition | None:
    row = context.txn.get(keys.SCHEDULES, keys.definition_key(context.group, tenant, name))
    return None if row is None else decode_definition(row)


def load_course(context: ApplyContext, definition: Definition) -> Course:
    """Return a schedule's progress row (`Course`), brought up to date.

    The row can be out of date if a run was turned into an ordinary waiting job before it was due (`course.ahead`). The watermark fires such
    a run, so no command updates the row at that moment. If the run has since become due, this function records it as the schedule's last
    run and clears `ahead`.
    """
    course = context.txn.course(definition.tenant, definition.name)
    if course is None:
        invariant(False, "course_of_schedule", schedule=definition.name)
    assert course is not None
    if course.note_time(max(context.stamp_ms, context.group_state.fired_ms)):
        context.txn.put_course(definition.tenant, definition.name, course)
    return course


def load_at_version(context: ApplyContext, tenant: str, name: str, version: int) -> tuple[Definition | None, Course | None]:
    """Return a schedule's definition and progress, or `(None, None)` if it does not exist at this version."""
    definition = load_definition(context, tenant, name)
    if definition is None or definition.version != version:
        return None, None
    return definition, load_course(context, definition)


def schedule_of_run(context: ApplyContext, state: JobState) -> tuple[Definition | None, Course | None]:
    """Return the definition and progress of the schedule that created this job.

    Return `(None, None)` if that schedule was deleted, even if a new one has its name.
    """
    run = state.run
    assert run is not None
    definition = load_definition(context, state.tenant, run.schedule)
    if definition is None or definition.schedule_id != run.schedule_id:
        return None, None
    return definition, load_course(context, definition)


def load_run(context: ApplyContext, job_id: bytes) -> JobState:
    state = context.txn.state(job_id)
    if state is None:
        invariant(False, "state_of_run")
    assert state is not None
    return state


def schedule_not_found(name: str) -> Reply:
    return Reply("not-found", f"schedule {name} not found")


def is_already_created(context: ApplyContext, schedule_id: bytes, following: NextOccurrence, *, besides: bytes = b"") -> bool:
    """Return whether a job already exists for the schedule's occurrence `following`. The job with the id `besides` does not count.

    An upcoming occurrence can already have a job after a backfill, or if the clock was set back.
    """
    is_other = following.at_ms != -1 and occurrence_id(schedule_id, following.at_ms) != besides
    return is_other and has_job(context, schedule_id, following.at_ms)


def has_job(context: ApplyContext, schedule_id: bytes, at_ms: int) -> bool:
    return context.txn.state(occurrence_id(schedule_id, at_ms)) is not None
