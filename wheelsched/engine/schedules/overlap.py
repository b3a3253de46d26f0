"""Enforce the overlap policy, which decides what happens to a run that comes due while an earlier run is unfinished."""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.structs import replace

from wheelsched.core.ids import occurrence_id
from wheelsched.engine import flows
from wheelsched.engine.context import CANCEL_REQUESTED, SCHEDULED, SKIPPED, ApplyContext, placed
from wheelsched.engine.schedules.row_lookups import (
    ALLOW,
    BACKFILL,
    BUFFER_ONE,
    BUFFERED,
    CATCH_UP,
    COUNTED,
    FORBID,
    FREE,
    MANUAL,
    REPLACE,
    SET,
    load_definition,
    load_run,
    schedule_of_run,
)
from wheelsched.engine.schedules.runs import assign_interval, cancel_job, create_run, has_begun_as_flow, note_started, start_held
from wheelsched.engine.schedules.skips import count_skipped, skip_job, skip_occurrence
from wheelsched.model import keys
from wheelsched.model.commands import Cancel, Reply
from wheelsched.model.effects import JobsChanged, MissedRunCreated, OverlapCancelDeferred
from wheelsched.model.flows import is_running_flow
from wheelsched.model.rows import JobState, is_final
from wheelsched.model.schedules import Course, Definition, Run, SkipReason

# How many recent runs are examined when a schedule switches away from `allow`, which does not track its runs. From format 2 on this also
# caps `Course.runs`, because that row is rewritten whenever a run ends and `replace` cancels all of them in one command.
_ADOPTED_MAX: Final = 1_000
# The most flow tasks that `replace` cancels within one command. This equals the work for 1,000 plain runs, whereas 1,000 flows could have
# 200,000 tasks.
_REPLACED_TASKS_MAX: Final = 1_000
# Occurrences are processed fifty at a time. To bound that work, a flow that starts with more tasks than this is left to its timer.
_BATCHED_FLOW_WIDTH_MAX: Final = 8
REPLACED_DETAIL: Final = "replaced by a later run"


def offer_set(context: ApplyContext, before: JobState) -> None:
    """Apply the overlap policy to a run that a user set to a specific time (`ScheduleRunPhase.SET`), now that it is due.

    A redriven run starts regardless of the policy.
    """
    run = before.run
    assert run is not None
    definition, course = schedule_of_run(context, before)
    if definition is None or course is None or before.attempt:
        flows.begin_if_due(context, start_held(context, before, run, count_again(context, before)))
        return
    offer_run(context, definition, course, before, run.scheduled_for_ms, run.nominal, run.cause)
    context.txn.put_course(definition.tenant, definition.name, course)


def offer_run(
    context: ApplyContext,
    definition: Definition,
    course: Course,
    before: JobState | None,
    at_ms: int,
    nominal: str,
    cause: int,
    *,
    from_ms: int = -1,
    payload: bytes | None = None,
) -> JobState | None:
    """Start, buffer or skip a due run according to the overlap policy. Return its state, or None if it was skipped.

    A buffered run waits for the schedule's earlier run to end. The rules are specified in tests/vectors/README.md, under "Offering".

    `before`: the run's job, or None if it has none yet.
    `at_ms`: the time of the occurrence.
    `nominal`: the occurrence's intended local time, if a daylight saving or other clock change skipped that time. Otherwise empty.
    `cause`: why the run is created, a `ScheduleRunCause`.
    `from_ms`: for a backfill, the start of the period that the run is meant to process.
    """
    if definition.shadow and cause != MANUAL:
        skip_occurrence(context, definition, course, before, at_ms, int(SkipReason.SHADOW), record=cause != BACKFILL)
        return None
    overlap = definition.overlap
    if overlap == FORBID and course.runs:
        skip_occurrence(context, definition, course, before, at_ms, int(SkipReason.OVERLAP), record=cause != BACKFILL)
        return None
    phase = FREE if overlap == ALLOW else COUNTED
    if overlap == REPLACE:
        _replace_runs(context, definition, course)
    elif overlap == BUFFER_ONE and (course.runs or course.buffered):
        _drop_late_buffered(context, definition, course)
        if course.buffered:
            skip_occurrence(context, definition, course, before, at_ms, int(SkipReason.BUFFER_FULL), record=cause != BACKFILL)
            return None
        phase = BUFFERED
    if cause == CATCH_UP:
        context.effects.append(MissedRunCreated())
    run = Run(definition.schedule_id, definition.name, at_ms, phase, cause, from_ms, nominal)
    if before is not None and before.run is not None:
        run = replace(before.run, cause=cause)
    is_batched = run.phase != SET
    if is_batched:
        run = assign_interval(course, run)
    if before is None:
        job_id, fire_at_ms = occurrence_id(definition.schedule_id, at_ms), context.stamp_ms
        if cause == CATCH_UP and phase == BUFFERED:
            # Measure lateness from the occurrence's own time, as for a missed occurrence that already had a job.
            fire_at_ms = placed(job_id, at_ms + definition.offset_ms, definition.window_ms)[1]
        state = create_run(context, definition, run, job_id, fire_at_ms, payload)
    else:
        state = start_held(context, before, run, phase)
    note_started(course, state)
    assert state.run is not None
    # One command may catch up or backfill a hundred runs.
    width_max = 1 if cause in (CATCH_UP, BACKFILL) and context.group_state.format >= 2 else _BATCHED_FLOW_WIDTH_MAX
    return state if is_batched and state.run.flow_width > width_max else flows.begin_if_due(context, state)


def reject_manual_run(context: ApplyContext, definition: Definition, course: Course) -> Reply | None:
    """Return a rejection if the overlap policy does not allow a manual run now, or None."""
    if definition.overlap == FORBID and course.runs:
        return Reply(
            "concurrency-limit", f"a run of {definition.name} is in progress and overlap is forbid; wait for it to finish, or cancel it"
        )
    if definition.overlap == BUFFER_ONE and course.runs:
        _drop_late_buffered(context, definition, course)
        if course.buffered:
            return Reply(
                "concurrency-limit",
                f"a run of {definition.name} is in progress and another is already waiting (overlap is buffer_one); retry when it has "
                "finished",
            )
    return None


def admit_manual_run(context: ApplyContext, definition: Definition, course: Course) -> int:
    """Apply the overlap policy to a manual run that is due now, and return the run's `ScheduleRunPhase`.

    The phase is BUFFERED if the run must wait for an earlier run. Otherwise it is FREE if the schedule allows overlap, and COUNTED if the
    schedule must track the run. Under the policy `replace`, the earlier runs are cancelled or skipped.

    Call this only if `reject_manual_run` has allowed the run.
    """
    if definition.overlap == ALLOW:
        return FREE
    if definition.overlap == REPLACE:
        _replace_runs(context, definition, course)
    return BUFFERED if definition.overlap == BUFFER_ONE and course.runs else COUNTED


def run_ended(context: ApplyContext, state: JobState) -> None:
    """Remove a run from its schedule's list of unfinished runs, because it has finished or was postponed before it fired.

    Under the overlap policy `buffer_one`, another run may be waiting for that list to become empty. If it is now empty, start the waiting
    run.
    """
    run = state.run
    assert run is not None
    if run.flow:
        flows.pass_slot_on(context, state)
    if run.phase != COUNTED and state.status != SKIPPED:
        return
    course = context.txn.course(state.tenant, run.schedule)
    if course is None or course.schedule_id != run.schedule_id:
        return
    context.txn.put_course(state.tenant, run.schedule, course)
    if state.status == SKIPPED and course.covered_ms == run.scheduled_for_ms >= 0:
        course.covered_ms = run.from_ms  # the run was skipped, so the next run covers its interval
    if state.job_id not in course.runs:
        return
    course.runs.remove(state.job_id)
    if course.buffered and not course.runs:
        definition = load_definition(context, state.tenant, run.schedule)
        assert definition is not None
        _start_buffered(context, definition, course)


def redriven(context: ApplyContext, state: JobState) -> JobState:
    """Update the overlap tracking for a schedule's run that is being redriven (run again), and return the run's new state.

    The overlap policy takes a run into account only from the moment it fires. If the run is already due, it is added to its schedule's
    unfinished runs now. Otherwise it is marked `held`: the watermark ignores it, and it is added when a `Fire` command fires it by id.
    """
    assert state.run is not None
    if state.fire_at_ms > context.stamp_ms:
        return replace(state, held=True, run=replace(state.run, phase=SET))
    return replace(state, run=replace(state.run, phase=count_again(context, state)))


def count_again(context: ApplyContext, state: JobState) -> int:
    """Add a run to its schedule's list of unfinished runs, without applying the overlap policy to it.

    This is for runs that start regardless of the policy, such as redriven runs. Later runs must still see them as overlapping.

    Return `ScheduleRunPhase.COUNTED` if the run was added, and `ScheduleRunPhase.FREE` if not. A run is not added if the schedule was
    deleted, allows overlap or already tracks too many runs.
    """
    definition, course = schedule_of_run(context, state)
    if definition is None or course is None or definition.overlap == ALLOW or _counts_too_many(context, course):
        return FREE
    course.runs.append(state.job_id)
    context.txn.put_course(definition.tenant, definition.name, course)
    return COUNTED


def _counts_too_many(context: ApplyContext, course: Course) -> bool:
    return len(course.runs) >= _ADOPTED_MAX and context.group_state.format >= 2


def adopt_runs(context: ApplyContext, course: Course) -> None:
    """Add a schedule's recent unfinished runs to `course.runs`, the list that the overlap policy checks.

    Call this when the policy changes from `allow` to another, because runs are not tracked under `allow`.
    """
    for key in context.txn.newest(keys.SCHEDULES, keys.runs_prefix(context.group, course.schedule_id), _ADOPTED_MAX):
        _, job_id = keys.parse_run_key(key)
        state = context.txn.state(job_id)
        if state is None or state.run is None or state.run.phase != FREE or is_final(state) or _counts_too_many(context, course):
            continue
        counted = replace(state, run=replace(state.run, phase=COUNTED))
        context.txn.put_state(job_id, counted)
        context.effects.append(JobsChanged("adopt", [state], [counted]))
        course.runs.append(job_id)


def _start_buffered(context: ApplyContext, definition: Definition, course: Course) -> None:
    _drop_late_buffered(context, definition, course)
    if not course.buffered:
        return
    before = load_run(context, course.buffered)
    assert before.run is not None
    course.buffered = b""
    # The run becomes due at the stamp, so the next sweep's `Fire` makes it QUEUED.
    course.runs.append(before.job_id)
    flows.begin_if_due(context, start_held(context, before, before.run, COUNTED))


def _drop_late_buffered(context: ApplyContext, definition: Definition, course: Course) -> None:
    if not course.buffered:
        return
    before = load_run(context, course.buffered)
    assert before.run is not None
    if before.run.cause in (MANUAL, BACKFILL):
        return  # a user requested this run regardless of its time, and was told that it exists
    if is_too_late(context, definition, before.fire_at_ms, 0):
        course.buffered = b""
        skip_occurrence(context, definition, course, before, before.fire_at_ms, int(SkipReason.MISSED_DEADLINE))


def is_too_late(context: ApplyContext, definition: Definition, due_ms: int, allowed_ms: int) -> bool:
    deadline_ms = definition.starting_deadline_ms
    return deadline_ms >= 0 and context.stamp_ms - due_ms > max(deadline_ms, allowed_ms)


def _replace_runs(context: ApplyContext, definition: Definition, course: Course) -> None:
    """Cancel a schedule's unfinished runs to make way for a new run, as the overlap policy `replace` requires.

    A run that has had no chance to start becomes SKIPPED instead. That applies to a run that fired at this log entry's timestamp, and to a
    run that has been waiting for its turn since the policy was `buffer_one`.
    """
    going, course.runs = course.runs, []
    if course.buffered:
        going.append(course.buffered)
        course.buffered = b""
    actor, task_count = f"schedule {definition.name}", 0
    for job_id in going:
        before = context.txn.state(job_id)
        if before is None or is_final(before) or context.visible_status(before) == CANCEL_REQUESTED:
            continue
        waits = before.attempt == 0 and before.status == SCHEDULED and not has_begun_as_flow(before)
        if waits and (before.held or before.fire_at_ms == context.stamp_ms):
            skip_job(context, before, int(SkipReason.REPLACED))
            count_skipped(context, definition, course, int(SkipReason.REPLACED), 1, before.fire_at_ms, before.fire_at_ms)
        elif before.run is not None and is_running_flow(before) and (task_count := task_count + before.run.flow_size) > _REPLACED_TASKS_MAX:
            _cancel_later(context, Cancel(job_id, before.tenant, actor))
        else:
            cancel_job(context, before, actor=actor, detail=REPLACED_DETAIL)


def _cancel_later(context: ApplyContext, command: Cancel) -> None:
    """Ask the leader to propose this `Cancel` in a later log entry.

    The command is also stored in a row, so that a new leader can propose it after a failover.
    """
    if context.group_state.format >= 2:
        context.txn.put(keys.SCHEDULES, keys.pending_cancel_key(context.group, command.job_id), msgspec.msgpack.encode(command))
    context.effects.append(OverlapCancelDeferred(command))


def forget_pending_cancel(context: ApplyContext, job_id: bytes) -> None:
    """Delete the row that records a deferred cancellation of this job, if any. Call this when a `Cancel` is applied, even if it fails."""
    key = keys.pending_cancel_key(context.group, job_id)
    if context.group_state.format >= 2 and context.txn.get(keys.SCHEDULES, key) is not None:
        context.txn.delete(keys.SCHEDULES, key)
