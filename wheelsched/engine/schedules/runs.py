"""Create, start, cancel and withdraw the jobs of a schedule, and track the time interval that each run covers."""

from __future__ import annotations

from msgspec.structs import replace

from wheelsched.core.invariants import invariant
from wheelsched.engine import flows
from wheelsched.engine.context import ApplyContext, placed
from wheelsched.engine.flow_concurrency import slots_of
from wheelsched.engine.purge import drop_attempts
from wheelsched.engine.schedules.row_lookups import BACKFILL, BUFFERED, CATCH_UP, COUNTED
from wheelsched.engine.stable_keys import with_key_at, with_key_of
from wheelsched.model.commands import Create
from wheelsched.model.effects import JobsChanged
from wheelsched.model.flows import awaits_slot, is_flow, is_running_flow
from wheelsched.model.rows import JobState, decode_spec, run_instant_ms, split_job
from wheelsched.model.schedules import Course, Definition, Run, ScheduleRunCause


def uncovered_from_ms(course: Course, at_ms: int) -> int:
    """Return the start of the data interval (the period that a run is meant to process) for the occurrence at `at_ms`.

    That is normally where the previous run's interval ended. If a run that started early has covered the occurrence, return `at_ms`, which
    makes the interval empty.
    """
    from_ms = course.covered_ms if course.covered_ms >= 0 else course.first_from_ms
    for first_ms, last_ms in course.covered_early:
        if first_ms <= at_ms:
            from_ms = max(from_ms, last_ms)
    return min(from_ms, at_ms)


def assign_interval(course: Course, run: Run) -> Run:
    """Return a copy of `run` with its data interval set. That is the period that the run is meant to process.

    The interval starts where the previous run's ended, and ends at this run's occurrence. `course.covered_ms`, where the next interval will
    start, advances to that end.

    A backfilled run keeps the interval that it already has. It advances `covered_ms` only if no uncovered period lies before its interval.
    """
    from_ms = uncovered_from_ms(course, run.scheduled_for_ms)
    if run.cause != BACKFILL:
        run = replace(run, from_ms=from_ms)
    if run.from_ms <= from_ms < run.scheduled_for_ms:
        course.covered_ms = run.scheduled_for_ms
    return run


def note_started(course: Course, state: JobState) -> None:
    """Record in the schedule's progress (`course`) that a run has started, or is waiting for an earlier run to end."""
    run = state.run
    assert run is not None
    if run.phase == BUFFERED:
        course.buffered = state.job_id
    elif run.phase == COUNTED:
        course.runs.append(state.job_id)
    course.last_at_ms, course.last_job = run_instant_ms(state), state.job_id


def create_run(
    context: ApplyContext,
    definition: Definition,
    run: Run,
    job_id: bytes,
    fire_at_ms: int,
    payload: bytes | None,
    *,
    fingerprint: bytes = b"",
    key_at_ms: int = 0,
    is_delayed: bool = False,
) -> JobState:
    """Create and store a run's job from the schedule's template. If `payload` is None, the template's payload is used.

    Unless the run starts now, the job is marked `held`, so that the watermark does not fire it. `key_at_ms` is the time for a manual
    run's idempotency key. An occurrence gets the key that it would have had on time, unless it is backfilled on purpose.
    """
    invariant(context.txn.state(job_id) is None, "one_job_per_occurrence", schedule=definition.name, at_ms=run.scheduled_for_ms)
    spec = decode_spec(definition.spec)
    payload = definition.payload if payload is None else payload
    wanted = Create(
        job_id,
        definition.tenant,
        definition.queue,
        definition.priority,
        -1,
        0,
        definition.window_ms,
        0,
        definition.spec,
        payload,
        fingerprint,
    )
    state = replace(context.new_job(wanted, fire_at_ms), fire_at_ms=fire_at_ms, held=run.phase <= BUFFERED, run=run)
    if run.cause in (ScheduleRunCause.ON_TIME, CATCH_UP):
        key_at_ms = placed(job_id, run.scheduled_for_ms + definition.offset_ms, definition.window_ms)[1]
    if key_at_ms != fire_at_ms:
        state = with_key_at(context, state, key_at_ms)
    if is_delayed:
        state = context.delayed(state, context.stamp_ms)
    if spec.graph:
        state = flows.held(state, spec)
    context.put_job(state, definition.spec, payload)
    context.change("create", None, state)
    return state


def start_held(context: ApplyContext, before: JobState, run: Run, phase: int) -> JobState:
    """Fire a schedule's waiting run or, if `phase` is BUFFERED, make it wait for an earlier run to end. Return its new state.

    An on-time run keeps its `fire_at`. A run that was missed, or that waited for an earlier run, becomes due now.
    """
    run = replace(run, phase=phase)
    if phase == BUFFERED:
        after = replace(before, run=run)
        context.change("buffer", before, after)
        return after
    if run.cause == CATCH_UP or (before.run is not None and before.run.phase == BUFFERED):
        after = replace(before, held=is_flow(before), run=run, fire_at_ms=context.stamp_ms)
        after = rewrite_rows(context, before, with_key_of(context, after, before))
    else:
        after = replace(before, held=is_flow(before), run=run)
    context.txn.put_state(after.job_id, after)
    context.effects.append(JobsChanged("fire", [before], [after]))
    return after


def hold_again(context: ApplyContext, before: JobState, phase: int) -> JobState:
    """Mark a schedule's run as `held`, so that the watermark no longer fires it. Return the run's new state.

    This is for a run that was turned into an ordinary waiting job before it was due, and that its schedule must now control again. `phase`
    is the run's new `ScheduleRunPhase`.
    """
    assert before.run is not None
    after = replace(before, held=True, run=replace(before.run, phase=phase))
    context.mark_held(before, after)
    context.txn.put_state(after.job_id, after)
    context.effects.append(JobsChanged("hold_again", [before], [after]))
    return after


def rewrite_rows(context: ApplyContext, before: JobState, after: JobState) -> JobState:
    """Move a job's rows to the keys for its new `fire_at`, and return `after`."""
    spec, payload = split_job(context.job_row(before))
    context.drop_job(before)
    context.put_job(after, spec, payload)
    return after


def cancel_job(context: ApplyContext, before: JobState, *, actor: str, detail: str = "") -> JobState:
    """Cancel a job or a flow. It must be unfinished, and its cancellation must not have been requested already."""
    if has_begun_as_flow(before):
        return flows.cancel(context, before, actor=actor, detail=detail)
    return context.cancel(before, actor=actor, detail=detail)


def has_begun_as_flow(state: JobState) -> bool:
    """Return whether an unfinished job is a flow that is running, or that ran before and waits to run again."""
    return is_running_flow(state) or (awaits_slot(state) and state.first_started_at_ms > 0)


def withdraw(context: ApplyContext, before: JobState) -> None:
    """Delete an unfinished job as if it had never been created, so that the same occurrence can be inserted again."""
    job_row = context.job_row(before)
    context.drop_job(before)
    drop_attempts(context, before)
    if (slots := slots_of(context, before)) is not None:
        slots.release(before)
    context.forget("withdraw", before, job_row)
