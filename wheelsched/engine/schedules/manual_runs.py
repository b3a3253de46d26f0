"""Commands by which a user starts a run of a schedule, or runs, moves or cancels a run that is still waiting."""

from __future__ import annotations

from msgspec.structs import replace

from wheelsched.core.own_labels import with_payload_details
from wheelsched.engine import flows
from wheelsched.engine.blobs import refuse_old_blobs
from wheelsched.engine.context import ApplyContext, created_again
from wheelsched.engine.quotas import count_due
from wheelsched.engine.rules import rule
from wheelsched.engine.schedules.next_occurrence import insert_successor, is_valid_successor, take_next
from wheelsched.engine.schedules.overlap import admit_manual_run, count_again, reject_manual_run, run_ended
from wheelsched.engine.schedules.row_lookups import (
    BUFFERED,
    FREE,
    MANUAL,
    NEXT,
    OUTDATED,
    SET,
    load_course,
    load_definition,
    schedule_not_found,
    schedule_of_run,
)
from wheelsched.engine.schedules.runs import assign_interval, create_run, note_started, rewrite_rows
from wheelsched.engine.stable_keys import with_key_of
from wheelsched.model.commands import Reply, RunNow, StartManualRun
from wheelsched.model.flows import is_flow
from wheelsched.model.rows import JobState, decode_spec, encode_spec
from wheelsched.model.schedules import Run, SuccessorOccurrence


@rule(StartManualRun)
def start_run(context: ApplyContext, command: StartManualRun) -> Reply:
    """Start a manual run of a schedule, either now or at the requested time."""
    if (existing := context.txn.state(command.job_id)) is not None:
        return created_again(context, existing, command.fingerprint)
    definition = load_definition(context, command.tenant, command.name)
    if definition is None:
        return schedule_not_found(command.name)
    course = load_course(context, definition)
    if command.payload is not None:
        options = replace(decode_spec(definition.spec), payload_ref=command.payload_ref)
        if command.payload_details is not None and context.group_state.format >= 9:
            options = replace(options, labels=with_payload_details(options.labels, command.payload_details))
        spec = encode_spec(options)
        if refusal := refuse_old_blobs(context.stamp_ms, spec, before=definition.spec):
            return refusal
        definition = replace(definition, spec=spec)
    at_ms = command.run_at_ms if command.run_at_ms != -1 else context.stamp_ms + command.delay_ms
    at_ms = max(at_ms, context.stamp_ms)
    is_due = at_ms == context.stamp_ms
    if is_due and (refusal := reject_manual_run(context, definition, course)) is not None:
        return refusal
    is_counted = command.minute_max and context.group_state.format >= 2
    if is_counted and (refusal := count_due(context, command.tenant, at_ms, command.minute_max)):
        return refusal
    phase = admit_manual_run(context, definition, course) if is_due else SET
    run = Run(definition.schedule_id, definition.name, -1, phase, MANUAL, from_ms=command.interval[0], to_ms=command.interval[1])
    if command.traceparent:
        definition = replace(definition, spec=encode_spec(replace(decode_spec(definition.spec), traceparent=command.traceparent)))
    key_at_ms = command.run_at_ms if command.fingerprint else 0
    is_delayed = command.run_at_ms == -1 and not is_due
    state = create_run(
        context,
        definition,
        run,
        command.job_id,
        at_ms,
        command.payload,
        fingerprint=command.fingerprint,
        key_at_ms=key_at_ms,
        is_delayed=is_delayed,
    )
    if phase != SET:
        note_started(course, state)
        context.txn.put_course(definition.tenant, definition.name, course)
    return Reply(state=flows.begin_if_due(context, state))


def run_held(context: ApplyContext, command: RunNow, before: JobState) -> Reply:
    """Apply `RunNow` to a schedule's run that has not fired yet: start it now if the overlap policy allows.

    If the run was the schedule's next occurrence, also create the job for the occurrence after it.
    """
    run = before.run
    assert run is not None
    if before.attempt:
        return Reply(state=_run_at_once(context, command, before, replace(run, phase=count_again(context, before))))
    definition, course = schedule_of_run(context, before)
    if run.phase == BUFFERED and course is not None:
        return Reply("concurrency-limit", f"an earlier run of {run.schedule} is in progress, and this run must wait for it to finish")
    if run.phase == NEXT and not is_valid_successor(context, definition, course, before, command.successor):
        return Reply(OUTDATED, state=before)
    phase = FREE
    if definition is not None and course is not None:
        if (refusal := reject_manual_run(context, definition, course)) is not None:
            return replace(refusal, state=before)
        if run.phase == NEXT:
            take_next(context, course)
            course.decided_ms = max(course.decided_ms, run.scheduled_for_ms)
        phase = admit_manual_run(context, definition, course)
        if run.phase == NEXT:
            run = assign_interval(course, run)
    after = _run_at_once(context, command, before, replace(run, phase=phase))
    if definition is not None and course is not None:
        note_started(course, after)
        if run.phase == NEXT:
            assert command.successor is not None
            insert_successor(context, definition, course, before, command.successor.next)
        context.txn.put_course(definition.tenant, definition.name, course)
    return Reply(state=flows.begin_if_due(context, after))


def _run_at_once(context: ApplyContext, command: RunNow, before: JobState, run: Run) -> JobState:
    after = replace(
        with_key_of(context, before, before),
        fire_at_ms=context.stamp_ms,
        held=run.phase == BUFFERED or is_flow(before),
        version=before.version + 1,
        updated_at_ms=context.time_ms,
        run=run,
        change=command.dedup_id,
    )
    rewrite_rows(context, before, after)
    context.record_event("run", before, after, actor=command.actor)
    context.change("run", before, after)
    return after


def move(context: ApplyContext, before: JobState, successor: SuccessorOccurrence | None) -> Run | None:
    """Prepare to reschedule `before`, a run of a schedule. Return the `Run` to store in the job's state.

    The overlap policy is applied when the new time comes. If the run was the schedule's next occurrence, a job is created for `successor`,
    the occurrence after it. Return None if the schedule has changed since the leader computed `successor`.
    """
    run = before.run
    assert run is not None
    definition, course = schedule_of_run(context, before)
    if course is not None and is_valid_successor(context, definition, course, before, successor):
        run = assign_interval(course, run)  # assign it now, because the successor may run first
    if not take_away(context, before, successor):
        return None
    # The run may have been admitted without having fired yet, so stop counting it for overlap.
    run_ended(context, before)
    return replace(run, phase=SET)


def take_away(context: ApplyContext, before: JobState, successor: SuccessorOccurrence | None) -> bool:
    """Make a schedule stop tracking its waiting run `before`, which is about to be cancelled or rescheduled.

    If the run was the schedule's next occurrence, create the job for `successor`, the occurrence after it. If the schedule has changed
    since the leader computed `successor`, change nothing and return False.

    Return True in every other case, including for a job that is not a schedule's waiting run.
    """
    run = before.run
    if run is None or run.phase not in (NEXT, BUFFERED):
        return True
    definition, course = schedule_of_run(context, before)
    if definition is None or course is None:
        return True
    if run.phase == BUFFERED:
        course.buffered = b""
    elif not is_valid_successor(context, definition, course, before, successor):
        return False
    else:
        assert successor is not None
        take_next(context, course)
        course.decided_ms = max(course.decided_ms, run.scheduled_for_ms)
        course.skip_count = 0
        insert_successor(context, definition, course, before, successor.next)
    context.txn.put_course(definition.tenant, definition.name, course)
    return True
