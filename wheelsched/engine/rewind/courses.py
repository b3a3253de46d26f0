"""Makes a schedule continue from the true time, once its early runs have been dealt with."""

from __future__ import annotations

from msgspec.structs import replace

from wheelsched.engine.context import ApplyContext
from wheelsched.engine.rewind.job_times import JobClock
from wheelsched.engine.rules import rule
from wheelsched.engine.schedules.early_decisions import undo_ahead
from wheelsched.engine.schedules.next_occurrence import insert_next, withdraw_next
from wheelsched.engine.schedules.row_lookups import OUTDATED, is_already_created, load_at_version, load_run
from wheelsched.model import keys
from wheelsched.model.commands import Reply, RewindSchedule
from wheelsched.model.effects import ScheduleChanged
from wheelsched.model.rows import decode_skip, encode_row
from wheelsched.model.schedules import Course, Definition, SkipRow


@rule(RewindSchedule)
def rewind_schedule(context: ApplyContext, command: RewindSchedule) -> Reply:
    """Forget what a schedule has decided after `command.after_ms`, and replace its next occurrence."""
    if context.group_state.rewinding is None:
        return Reply(replayed=True)
    definition, course = load_at_version(context, command.tenant, command.name, command.version)
    if definition is None or course is None or undo_ahead(context, definition, course) or course.decided_ms != command.decided_ms:
        return Reply(OUTDATED)
    if is_already_created(context, definition.schedule_id, command.next, besides=course.next_job):
        return Reply(OUTDATED)
    definition = _correct_definition(context, definition, command.anchor_ms)
    for key, rest in command.skips:
        _shorten_skip(context, course, key, rest)
    _correct_course(course, command.after_ms, command.next.before_ms)
    if course.next_at_ms == command.next.at_ms != -1 and course.next_fire_at_ms <= _latest_start_ms(definition, course):
        job, clock = load_run(context, course.next_job), JobClock(context.group_state)  # it stays, because a user may have edited it
        job = replace(job, created_at_ms=clock.true_ms(job.created_at_ms), updated_at_ms=clock.true_ms(job.updated_at_ms))
        context.txn.put_state(job.job_id, job)
    else:
        withdraw_next(context, course)
        insert_next(context, definition, course, command.next)
    course.local = command.next.local  # also that of a paused schedule, which resumes from it
    context.txn.put_course(definition.tenant, definition.name, course)
    context.effects.append(ScheduleChanged(definition.tenant, definition.name))
    return Reply()


def _latest_start_ms(definition: Definition, course: Course) -> int:
    """Return the latest `fire_at` that the next occurrence can have, unless a wrong clock has put it off."""
    return course.next_at_ms + definition.offset_ms + definition.window_ms


def _correct_definition(context: ApplyContext, before: Definition, anchor_ms: int) -> Definition:
    clock = JobClock(context.group_state)
    after = replace(
        before,
        anchor_ms=anchor_ms,
        created_at_ms=clock.true_ms(before.created_at_ms),
        updated_at_ms=clock.true_ms(before.updated_at_ms),
        pause=before.pause and replace(before.pause, at_ms=clock.true_ms(before.pause.at_ms)),
    )
    if after != before:
        context.txn.put(keys.SCHEDULES, keys.definition_key(context.group, after.tenant, after.name), encode_row(after))
    return after


def _shorten_skip(context: ApplyContext, course: Course, key: bytes, rest: SkipRow | None) -> None:
    if (stored := context.txn.get(keys.SCHEDULES, key)) is None:
        return
    row = decode_skip(stored)
    course.skipped[row.reason] = max(course.skipped[row.reason] - row.count + (0 if rest is None else rest.count), 0)
    course.skip_row_count -= rest is None
    context.txn.put(keys.SCHEDULES, key, None if rest is None else encode_row(rest))


def _correct_course(course: Course, after_ms: int, previous_ms: int) -> None:
    """Set a schedule's progress back to `after_ms`. `previous_ms` is its last occurrence up to then, or -1."""
    course.decided_ms, course.skip_count = after_ms, 0
    if course.covered_ms > after_ms:
        course.covered_ms = previous_ms
    if course.first_from_ms > after_ms:
        course.first_from_ms = previous_ms
    if course.last_at_ms > after_ms:
        course.last_at_ms, course.last_job = -1, b""
    if course.deleted_runs and course.deleted_runs[1] > after_ms:
        course.deleted_runs = (course.deleted_runs[0], after_ms) if course.deleted_runs[0] <= after_ms else ()
