"""Recurring schedules: one next occurrence each, and what becomes of it when its time has come.

Kept by every command here: a schedule that is not paused and has an occurrence left has exactly one job of phase NEXT
(`one_next_occurrence`), and an occurrence's job id follows from schedule and instant, so that it is made once however often it is
computed (`one_job_per_occurrence`). What takes the NEXT one away inserts its successor in the same command, so no chain breaks.

The leader computed the instants. Where a command was computed from what is no longer so, it changes nothing and is answered
`outdated`, and the leader computes again; `occurrence-due` says that the waiting occurrence has to be decided first. Neither reaches
a client.
"""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.structs import replace

from wheelsched.core.ids import occurrence_id
from wheelsched.core.invariants import invariant
from wheelsched.engine import flows
from wheelsched.engine.blobs import free_blobs, keep_blobs, refuse_old_blobs
from wheelsched.engine.context import CANCEL_REQUESTED, SCHEDULED, SKIPPED, ApplyContext, created_again, placed
from wheelsched.engine.flow_slots import FlowSlots, slots_of
from wheelsched.engine.purge import drop_attempts
from wheelsched.engine.quotas import count_due
from wheelsched.model import keys
from wheelsched.model.audit import Pause
from wheelsched.model.commands import (
    Backfill,
    Cancel,
    Create,
    DropSchedule,
    Occur,
    PauseSchedule,
    PutSchedule,
    Reply,
    Rezone,
    RunNow,
    StartRun,
)
from wheelsched.model.effects import CancelLeft, CaughtUp, JobsChanged, OccurrencesSkipped, ScheduleChanged
from wheelsched.model.flows import awaits_slot, is_flow, is_running_flow
from wheelsched.model.rows import JobState, decode_definition, decode_spec, encode_row, encode_spec, is_final, run_instant_ms, split_job
from wheelsched.model.schedules import (
    LATE_ALLOWED_MS,
    REASONS,
    SKIP_ROWS_MAX,
    Cause,
    Course,
    Definition,
    NextRun,
    Overlap,
    Phase,
    Reason,
    Run,
    SkipRow,
    Successor,
    same_definition,
    same_timing,
)

OUTDATED: Final = "outdated"
OCCURRENCE_DUE: Final = "occurrence-due"

_NEXT, _SET, _BUFFERED, _FREE, _COUNTED = (int(phase) for phase in Phase)
_ALLOW, _FORBID, _REPLACE, _BUFFER_ONE = (int(overlap) for overlap in Overlap)
_ON_TIME, _CATCH_UP, _MANUAL, _BACKFILL = (int(cause) for cause in Cause)
# Unfinished runs looked for when a schedule leaves `allow`, which keeps no account of them. From format 2 on it is also the most that
# `Course.runs` holds: the row is rewritten at each run's end, and `replace` cancels all of them in one command.
_ADOPTED_MAX: Final = 1_000
# Tasks that one `replace` cancels itself: as much work as those runs, were they plain. As flows they may have 200,000.
_REPLACED_TASKS_MAX: Final = 1_000
# Occurrences are decided fifty at a time. A flow that begins with more tasks than this is left to its timer, which takes its turn.
_WIDTH_AMONG_MANY: Final = 8
_WHY: Final = {
    Reason.OVERLAP: "an earlier run was still going (overlap: forbid)",
    Reason.BUFFER_FULL: "an earlier run was still going and another occurrence already waited (overlap: buffer_one)",
    Reason.REPLACED: "a later occurrence took its place before it started (overlap: replace)",
    Reason.MISSED: "it was due while nothing could fire (missed_runs: skip)",
    Reason.MISSED_DEADLINE: "it could only have started later than starting_deadline_s allows",
    Reason.SUPERSEDED: "it was due while nothing could fire, and a later one was (missed_runs: run_latest)",
    Reason.CATCH_UP_CAP: "more occurrences were missed than run_all catches up",
}


# --- definitions ----------------------------------------------------------------------------------------------------------------


def put_schedule(context: ApplyContext, command: PutSchedule) -> Reply:
    """Create or replace. `count` of the reply is 1 where it was created."""
    wanted = decode_definition(command.definition)
    existing = _definition(context, wanted.tenant, wanted.name)
    if existing is not None and command.create:
        return _create_again(existing, wanted)
    if refusal := refuse_old_blobs(context.stamp_ms, wanted.spec, before=existing.spec if existing else b"", under="/job_template"):
        return refusal
    if existing is None:
        return _create(context, command, wanted)
    if command.if_version and command.if_version != existing.version:
        detail = f"schedule {existing.name} is at version {existing.version}, not {command.if_version}; fetch it again and retry"
        return Reply("version-mismatch", detail)
    paused = existing.paused if command.paused == -1 else bool(command.paused)
    if same_definition(existing, wanted) and paused == existing.paused:
        return Reply(replayed=True)
    course = _course(context, existing)
    if _is_due(context, existing, course):
        return Reply(OCCURRENCE_DUE)
    is_new_timing = not same_timing(existing, wanted)
    if not paused and _is_taken(context, existing.schedule_id, command.next, besides=course.next_job):
        return Reply(OUTDATED)
    if not (paused or is_new_timing) and 0 <= command.next.at_ms <= course.decided_ms:
        return Reply(OUTDATED)
    if command.left_out is not None and command.left_out[0] <= course.decided_ms:
        return Reply(OUTDATED)
    waiting_ms = course.next_at_ms if paused else command.next.at_ms
    _withdraw_next(context, course)
    if command.left_out is not None and existing.paused and (is_new_timing or not paused):
        _leave_out(context, existing, course, *command.left_out, int(Reason.PAUSED))
    if is_new_timing:
        # Instants of a pattern before its own version began are not missed ones.
        course.decided_ms = 0
        _pass_until_now(context, course, command.next.at_ms)
    elif paused != existing.paused:
        # Nor are those while it stood still.
        _pass_until_now(context, course, waiting_ms)
    if is_new_timing or existing.shadow:
        course.first_from_ms = -1  # a first run covers neither what another pattern had nor what was only watched
    if existing.overlap == _ALLOW and wanted.overlap != _ALLOW:
        _adopt_runs(context, course)
    free_blobs(context.txn, existing.schedule_id, existing.spec)
    definition = replace(
        wanted,
        schedule_id=existing.schedule_id,
        version=existing.version + 1,
        created_at_ms=existing.created_at_ms,
        updated_at_ms=context.time_ms,
        paused=paused,
        pause=(existing.pause or Pause(context.time_ms, command.author.name)) if paused else None,
        key_digest=existing.key_digest,
        fingerprint=existing.fingerprint,
    )
    _store(context, definition, course, command.next)
    _wake_parked_flows(context, definition)
    context.note(command.author, definition.tenant, definition.name)
    return Reply()


def _wake_parked_flows(context: ApplyContext, definition: Definition) -> None:
    """Let flows start if the schedule's limit was raised or is gone."""
    FlowSlots(context, definition.tenant, definition.name, definition.schedule_id).wake()


def _create(context: ApplyContext, command: PutSchedule, wanted: Definition) -> Reply:
    if command.if_version:
        return _no_schedule(wanted.name)
    pause = Pause(context.time_ms, command.author.name) if command.paused == 1 else None
    definition = replace(wanted, version=1, created_at_ms=context.time_ms, updated_at_ms=context.time_ms, paused=bool(pause), pause=pause)
    course = Course(definition.schedule_id, 1, context.stamp_ms)
    _store(context, definition, course, command.next)
    context.note(command.author, definition.tenant, definition.name)
    return Reply(count=1)


def _create_again(existing: Definition, wanted: Definition) -> Reply:
    if not wanted.key_digest or wanted.key_digest != existing.key_digest:
        return Reply("name-taken", f"schedule {existing.name} already exists; use PUT to replace it or PATCH to change it")
    if wanted.fingerprint != existing.fingerprint:
        return Reply(
            "idempotency-key-reused", f"schedule {existing.name} was created with this Idempotency-Key and a different body; use a new key"
        )
    return Reply(replayed=True)


def _store(context: ApplyContext, definition: Definition, course: Course, following: NextRun) -> None:
    """Write the definition, and the waiting occurrence where it is to have one."""
    course.version = definition.version
    course.zone = definition.zone
    course.skip_count = 0  # what is left out from now on may be of another pattern
    context.txn.put(keys.SCHEDULES, keys.definition_key(context.group, definition.tenant, definition.name), encode_row(definition))
    keep_blobs(context.txn, definition.schedule_id, definition.spec)
    # By a new jitter or window it might have been to start before now: it is not late for that.
    _insert_next(context, definition, course, NextRun() if definition.paused else following, earliest_ms=context.stamp_ms)
    context.effects.append(ScheduleChanged(definition.tenant, definition.name))


def drop_schedule(context: ApplyContext, command: DropSchedule) -> Reply:
    """Delete; runs that were fired go on, and those set by hand fire at their time."""
    definition = _definition(context, command.tenant, command.name)
    if definition is None:
        return _no_schedule(command.name)
    course = _course(context, definition)
    if _is_due(context, definition, course):
        return Reply(OCCURRENCE_DUE)
    if course.buffered:
        # No occurrence to come, but a run that somebody may have asked for and was told of.
        cancel_job(context, _state(context, course.buffered), actor=command.author.name, detail="its schedule was deleted")
    forget_schedule(context, definition)
    _wake_parked_flows(context, definition)
    context.note(command.author, command.tenant, command.name)
    return Reply()


def forget_schedule(context: ApplyContext, definition: Definition) -> None:
    """All its rows go, and the occurrence that waits, whether it has come or not. Its other runs go on."""
    txn, group, tenant, name = context.txn, context.group, definition.tenant, definition.name
    _withdraw_next(context, _course(context, definition))
    txn.delete(keys.SCHEDULES, keys.definition_key(group, tenant, name))
    txn.put_course(tenant, name, None)
    free_blobs(txn, definition.schedule_id, definition.spec)
    prefix = keys.skips_prefix(group, definition.schedule_id)
    txn.delete_range(keys.SCHEDULES, prefix, keys.prefix_end(prefix))
    context.effects.append(ScheduleChanged(tenant, name))


def pause_schedule(context: ApplyContext, command: PauseSchedule) -> Reply:
    definition = _definition(context, command.tenant, command.name)
    if definition is None:
        return _no_schedule(command.name)
    if definition.paused == command.paused:
        return Reply(replayed=True)
    course = _course(context, definition)
    if command.paused:
        if _is_due(context, definition, course):
            return Reply(OCCURRENCE_DUE)
        waiting_ms = course.next_at_ms
        _withdraw_next(context, course)
        _pass_until_now(context, course, waiting_ms)
    else:
        if command.version != definition.version or _is_taken(context, definition.schedule_id, command.next):
            return Reply(OUTDATED)
        if command.left_out is not None:
            _leave_out(context, definition, course, *command.left_out, int(Reason.PAUSED))
        _pass_until_now(context, course, command.next.at_ms)
    pause = Pause(context.time_ms, command.author.name, command.note) if command.paused else None
    definition = replace(definition, paused=command.paused, pause=pause, version=definition.version + 1, updated_at_ms=context.time_ms)
    _store(context, definition, course, command.next)
    context.note(command.author, command.tenant, command.name)
    return Reply()


def _pass_until_now(context: ApplyContext, course: Course, waiting_ms: int) -> None:
    """What has come by now is decided, but for an occurrence that waits for its start. What was run or cancelled ahead of its time stays
    so."""
    until_ms = context.stamp_ms if waiting_ms == -1 else min(context.stamp_ms, waiting_ms - 1)
    course.decided_ms = max(course.decided_ms, until_ms)


def rezone(context: ApplyContext, command: Rezone) -> Reply:
    """The waiting occurrence at its instant by other time-zone data; only a newer version is proposed, so nodes take no turns."""
    definition, course = _find(context, command.tenant, command.name, command.version)
    if definition is None or course is None or course.next_at_ms != command.at_ms or definition.paused:
        return Reply(OUTDATED)
    following = command.next
    if following.at_ms == course.next_at_ms:
        course.zone_version, course.zone_digest = following.zone_version, following.zone_digest
        context.txn.put_course(command.tenant, command.name, course)
        return Reply(replayed=True)
    if _is_taken(context, definition.schedule_id, following):
        return Reply(OUTDATED)
    _withdraw_next(context, course)
    _insert_next(context, definition, course, following)
    return Reply()


# --- occurrences ----------------------------------------------------------------------------------------------------------------


def occur(context: ApplyContext, command: Occur) -> Reply:
    """Decide the waiting occurrence, and with it what was missed since; insert its successor."""
    definition, course = _find(context, command.tenant, command.name, command.version)
    if definition is None or course is None or definition.paused or course.next_at_ms != command.at_ms:
        return Reply(OUTDATED)
    if _is_taken(context, definition.schedule_id, command.next):
        return Reply(OUTDATED)
    before = _take_next(context, course)
    course.decided_ms = max(course.decided_ms, command.at_ms, command.decided_ms)
    cause = _CATCH_UP if command.missed else _ON_TIME
    runs, reason = command.runs, command.reason
    if not command.missed and _is_too_late(context, definition, before.fire_at_ms, LATE_ALLOWED_MS):
        runs, reason = [], int(Reason.MISSED_DEADLINE)
    if not runs or runs[0][0] != command.at_ms:
        _leave(context, definition, course, before, command.at_ms, reason)
    for first_ms, last_ms, count, why in command.left_out:
        _leave_out(context, definition, course, first_ms, last_ms, count, why)
    for place, (at_ms, nominal) in enumerate(runs):
        state = before if at_ms == command.at_ms else None
        if state is None and _has_job(context, definition.schedule_id, at_ms):
            continue  # a client was there first: what was missed can be backfilled before it is decided
        if definition.overlap == _REPLACE and place < len(runs) - 1:
            _leave(context, definition, course, state, at_ms, int(Reason.REPLACED))
        else:
            _offer(context, definition, course, state, at_ms, nominal, cause)
    _insert_successor(context, definition, course, before, command.next)
    return Reply()


def offer_set(context: ApplyContext, before: JobState) -> None:
    """A run that was set to a time of its own is due: overlap is decided now. One that was redriven starts whatever else goes on."""
    run = before.run
    assert run is not None
    definition, course = _of_run(context, before)
    if definition is None or course is None or before.attempt:
        flows.begin_if_due(context, _start(context, before, run, _count_again(context, before)))
        return
    _offer(context, definition, course, before, run.scheduled_for_ms, run.nominal, run.cause)
    context.txn.put_course(definition.tenant, definition.name, course)


def _offer(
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
    """Start it, let it wait, or leave it out, as the overlap policy says (tests/vectors/README.md, "Offering"). None: left out."""
    if definition.shadow and cause != _MANUAL:
        _leave(context, definition, course, before, at_ms, int(Reason.SHADOW), record=cause != _BACKFILL)
        return None
    overlap = definition.overlap
    if overlap == _FORBID and course.runs:
        _leave(context, definition, course, before, at_ms, int(Reason.OVERLAP), record=cause != _BACKFILL)
        return None
    phase = _FREE if overlap == _ALLOW else _COUNTED
    if overlap == _REPLACE:
        _replace_runs(context, definition, course)
    elif overlap == _BUFFER_ONE and (course.runs or course.buffered):
        _drop_late_buffered(context, definition, course)
        if course.buffered:
            _leave(context, definition, course, before, at_ms, int(Reason.BUFFER_FULL), record=cause != _BACKFILL)
            return None
        phase = _BUFFERED
    if cause == _CATCH_UP:
        context.effects.append(CaughtUp())
    run = Run(definition.schedule_id, definition.name, at_ms, phase, cause, from_ms, nominal)
    if before is not None and before.run is not None:
        run = replace(before.run, cause=cause)
    is_among_many = run.phase != _SET
    if is_among_many:
        run = _covering(course, run)
    if before is None:
        job_id, fire_at_ms = occurrence_id(definition.schedule_id, at_ms), context.stamp_ms
        if cause == _CATCH_UP and phase == _BUFFERED:
            # How late it is counts from its own time, as with one that had a job when it was missed.
            fire_at_ms = placed(job_id, at_ms + definition.offset_ms, definition.window_ms)[1]
        state = _create_run(context, definition, run, job_id, fire_at_ms, payload)
    else:
        state = _start(context, before, run, phase)
    _note_started(course, state)
    assert state.run is not None
    # One command may catch up or backfill a hundred runs.
    width_max = 1 if cause in (_CATCH_UP, _BACKFILL) and context.group_state.format >= 2 else _WIDTH_AMONG_MANY
    return state if is_among_many and state.run.flow_width > width_max else flows.begin_if_due(context, state)


def _uncovered_from_ms(course: Course, at_ms: int) -> int:
    """Where the interval of an occurrence begins that is decided now. It is empty where a later one was run ahead of its time."""
    return min(course.covered_ms if course.covered_ms >= 0 else course.first_from_ms, at_ms)


def _covering(course: Course, run: Run) -> Run:
    """An occurrence is going to run, and takes what no run has covered. A backfilled one brings its interval along, which counts only
    where it leaves no gap."""
    from_ms = _uncovered_from_ms(course, run.scheduled_for_ms)
    if run.cause != _BACKFILL:
        run = replace(run, from_ms=from_ms)
    if run.from_ms <= from_ms < run.scheduled_for_ms:
        course.covered_ms = run.scheduled_for_ms
    return run


def _note_started(course: Course, state: JobState) -> None:
    run = state.run
    assert run is not None
    if run.phase == _BUFFERED:
        course.buffered = state.job_id
    elif run.phase == _COUNTED:
        course.runs.append(state.job_id)
    course.last_at_ms, course.last_job = run_instant_ms(state), state.job_id


def _create_run(
    context: ApplyContext,
    definition: Definition,
    run: Run,
    job_id: bytes,
    fire_at_ms: int,
    payload: bytes | None,
    *,
    fingerprint: bytes = b"",
) -> JobState:
    """A job for a run, from the template. Held, unless it starts now."""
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
    state = replace(context.new_job(wanted, fire_at_ms), fire_at_ms=fire_at_ms, held=run.phase <= _BUFFERED, run=run)
    if spec.graph:
        state = flows.held(state, spec)
    context.put_job(state, definition.spec, payload)
    context.change("create", None, state)
    return state


def _start(context: ApplyContext, before: JobState, run: Run, phase: int) -> JobState:
    """A held run starts, or begins to wait in the buffer. One on time keeps its instant; one that comes later starts now."""
    run = replace(run, phase=phase)
    if phase == _BUFFERED:
        after = replace(before, run=run)
        context.change("buffer", before, after)
        return after
    if run.cause == _CATCH_UP or (before.run is not None and before.run.phase == _BUFFERED):
        after = _moved(context, before, replace(before, held=is_flow(before), run=run, fire_at_ms=context.stamp_ms))
    else:
        after = replace(before, held=is_flow(before), run=run)
    context.txn.put_state(after.job_id, after)
    context.effects.append(JobsChanged("fire", [before], [after]))
    return after


def _moved(context: ApplyContext, before: JobState, after: JobState) -> JobState:
    spec, payload = split_job(context.job_row(before))
    context.drop_job(before)
    context.put_job(after, spec, payload)
    return after


def run_ended(context: ApplyContext, state: JobState) -> None:
    """A run is finished, or postponed before it fired: it counts no more, and one that waited for it starts."""
    run = state.run
    assert run is not None
    if run.flow:
        flows.pass_slot_on(context, state)
    if run.phase != _COUNTED and state.status != SKIPPED:
        return
    course = context.txn.course(state.tenant, run.schedule)
    if course is None or course.schedule_id != run.schedule_id:
        return
    context.txn.put_course(state.tenant, run.schedule, course)
    if state.status == SKIPPED and course.covered_ms == run.scheduled_for_ms >= 0:
        course.covered_ms = run.from_ms  # it was no run after all: the next one covers it
    if state.job_id not in course.runs:
        return
    course.runs.remove(state.job_id)
    if course.buffered and not course.runs:
        definition = _definition(context, state.tenant, run.schedule)
        assert definition is not None
        _start_buffered(context, definition, course)


def redriven(context: ApplyContext, state: JobState) -> JobState:
    """A dead run that is to run again, as it waits. It counts from its firing on, so one that is due later is held until then."""
    assert state.run is not None
    if state.fire_at_ms > context.stamp_ms:
        return replace(state, held=True, run=replace(state.run, phase=_SET))
    return replace(state, run=replace(state.run, phase=_count_again(context, state)))


def _count_again(context: ApplyContext, state: JobState) -> int:
    """The phase of a run that starts whatever else goes on: it counts where the policy keeps an account."""
    definition, course = _of_run(context, state)
    if definition is None or course is None or definition.overlap == _ALLOW or _counts_too_many(context, course):
        return _FREE
    course.runs.append(state.job_id)
    context.txn.put_course(definition.tenant, definition.name, course)
    return _COUNTED


def _counts_too_many(context: ApplyContext, course: Course) -> bool:
    return len(course.runs) >= _ADOPTED_MAX and context.group_state.format >= 2


def _start_buffered(context: ApplyContext, definition: Definition, course: Course) -> None:
    _drop_late_buffered(context, definition, course)
    if not course.buffered:
        return
    before = _state(context, course.buffered)
    assert before.run is not None
    course.buffered = b""
    # It is due at the stamp: the next sweep's Fire passes it.
    course.runs.append(before.job_id)
    flows.begin_if_due(context, _start(context, before, before.run, _COUNTED))


def _drop_late_buffered(context: ApplyContext, definition: Definition, course: Course) -> None:
    if not course.buffered:
        return
    before = _state(context, course.buffered)
    assert before.run is not None
    if before.run.cause in (_MANUAL, _BACKFILL):
        return  # somebody asked for it, whatever its time, and was told that there is one
    if _is_too_late(context, definition, before.fire_at_ms, 0):
        course.buffered = b""
        _leave(context, definition, course, before, before.fire_at_ms, int(Reason.MISSED_DEADLINE))


def _is_too_late(context: ApplyContext, definition: Definition, due_ms: int, allowed_ms: int) -> bool:
    deadline_ms = definition.starting_deadline_ms
    return deadline_ms >= 0 and context.stamp_ms - due_ms > max(deadline_ms, allowed_ms)


def _replace_runs(context: ApplyContext, definition: Definition, course: Course) -> None:
    """Every run that is going ends now; one that was fired at this very instant does not count as started, nor does one that waits
    for their end since the policy was `buffer_one`."""
    going, course.runs = course.runs, []
    if course.buffered:
        going.append(course.buffered)
        course.buffered = b""
    actor, task_count = f"schedule {definition.name}", 0
    for job_id in going:
        before = context.txn.state(job_id)
        if before is None or is_final(before) or context.seen(before) == CANCEL_REQUESTED:
            continue
        waits = before.attempt == 0 and before.status == SCHEDULED and not _has_begun_as_flow(before)
        if waits and (before.held or before.fire_at_ms == context.stamp_ms):
            _skip_job(context, before, int(Reason.REPLACED))
            _count_skipped(context, definition, course, int(Reason.REPLACED), 1, before.fire_at_ms, before.fire_at_ms)
        elif before.run is not None and is_running_flow(before) and (task_count := task_count + before.run.flow_size) > _REPLACED_TASKS_MAX:
            _cancel_later(context, Cancel(job_id, before.tenant, actor))
        else:
            cancel_job(context, before, actor=actor, detail="replaced by a later run")


def _cancel_later(context: ApplyContext, command: Cancel) -> None:
    """Leave a cancellation to a later entry. The row lets the next leader propose it if this one does not get to."""
    if context.group_state.format >= 2:
        context.txn.put(keys.SCHEDULES, keys.pending_cancel_key(context.group, command.job_id), msgspec.msgpack.encode(command))
    context.effects.append(CancelLeft(command))


def forget_pending_cancel(context: ApplyContext, job_id: bytes) -> None:
    """Delete the row of `_cancel_later`, if there is one: the cancellation is being applied, whatever its outcome."""
    key = keys.pending_cancel_key(context.group, job_id)
    if context.group_state.format >= 2 and context.txn.get(keys.SCHEDULES, key) is not None:
        context.txn.delete(keys.SCHEDULES, key)


# --- runs by hand ---------------------------------------------------------------------------------------------------------------


def start_run(context: ApplyContext, command: StartRun) -> Reply:
    """A run now, or at a time of its own."""
    if (existing := context.txn.state(command.job_id)) is not None:
        return created_again(existing, command.fingerprint)
    definition = _definition(context, command.tenant, command.name)
    if definition is None:
        return _no_schedule(command.name)
    course = _course(context, definition)
    if command.payload is not None:
        spec = encode_spec(replace(decode_spec(definition.spec), payload_ref=command.payload_ref))
        if refusal := refuse_old_blobs(context.stamp_ms, spec, before=definition.spec):
            return refusal
        definition = replace(definition, spec=spec)
    at_ms = command.run_at_ms if command.run_at_ms != -1 else context.stamp_ms + command.delay_ms
    at_ms = max(at_ms, context.stamp_ms)
    is_due = at_ms == context.stamp_ms
    if is_due and (refusal := _refusal_by_hand(context, definition, course)) is not None:
        return refusal
    is_counted = command.minute_max and context.group_state.format >= 2
    if is_counted and (refusal := count_due(context, command.tenant, at_ms, command.minute_max)):
        return refusal
    phase = _free_phase(context, definition, course) if is_due else _SET
    run = Run(definition.schedule_id, definition.name, -1, phase, _MANUAL, from_ms=command.interval[0], to_ms=command.interval[1])
    if command.traceparent:
        definition = replace(definition, spec=encode_spec(replace(decode_spec(definition.spec), traceparent=command.traceparent)))
    state = _create_run(context, definition, run, command.job_id, at_ms, command.payload, fingerprint=command.fingerprint)
    if phase != _SET:
        _note_started(course, state)
        context.txn.put_course(definition.tenant, definition.name, course)
    return Reply(state=flows.begin_if_due(context, state))


def _refusal_by_hand(context: ApplyContext, definition: Definition, course: Course) -> Reply | None:
    if definition.overlap == _FORBID and course.runs:
        return Reply(
            "concurrency-limit", f"a run of {definition.name} is in progress and overlap is forbid; wait for it to finish, or cancel it"
        )
    if definition.overlap == _BUFFER_ONE and course.runs:
        _drop_late_buffered(context, definition, course)
        if course.buffered:
            return Reply(
                "concurrency-limit",
                f"a run of {definition.name} is in progress and another is already waiting (overlap is buffer_one); retry when it has "
                "finished",
            )
    return None


def _free_phase(context: ApplyContext, definition: Definition, course: Course) -> int:
    """The phase of a run that starts now and that nothing forbids."""
    if definition.overlap == _ALLOW:
        return _FREE
    if definition.overlap == _REPLACE:
        _replace_runs(context, definition, course)
    return _BUFFERED if definition.overlap == _BUFFER_ONE and course.runs else _COUNTED


def run_held(context: ApplyContext, command: RunNow, before: JobState) -> Reply:
    """`:run` of a run that is held: it starts now, and where it was the next one its successor stands."""
    run = before.run
    assert run is not None
    if before.attempt:
        return Reply(state=_run_at_once(context, command, before, replace(run, phase=_count_again(context, before))))
    definition, course = _of_run(context, before)
    if run.phase == _BUFFERED and course is not None:
        return Reply("concurrency-limit", f"an earlier run of {run.schedule} is in progress, and this run must wait for it to finish")
    if run.phase == _NEXT and not _succeeds(context, definition, course, before, command.successor):
        return Reply(OUTDATED, state=before)
    phase = _FREE
    if definition is not None and course is not None:
        if (refusal := _refusal_by_hand(context, definition, course)) is not None:
            return replace(refusal, state=before)
        if run.phase == _NEXT:
            _take_next(context, course)
            course.decided_ms = max(course.decided_ms, run.scheduled_for_ms)
        phase = _free_phase(context, definition, course)
        if run.phase == _NEXT:
            run = _covering(course, run)
    after = _run_at_once(context, command, before, replace(run, phase=phase))
    if definition is not None and course is not None:
        _note_started(course, after)
        if run.phase == _NEXT:
            assert command.successor is not None
            _insert_successor(context, definition, course, before, command.successor.next)
        context.txn.put_course(definition.tenant, definition.name, course)
    return Reply(state=flows.begin_if_due(context, after))


def _run_at_once(context: ApplyContext, command: RunNow, before: JobState, run: Run) -> JobState:
    after = replace(
        before,
        fire_at_ms=context.stamp_ms,
        held=run.phase == _BUFFERED or is_flow(before),
        version=before.version + 1,
        updated_at_ms=context.time_ms,
        run=run,
        change=command.dedup_id,
    )
    _moved(context, before, after)
    context.record_event("run", before, after, actor=command.actor)
    context.change("run", before, after)
    return after


def move(context: ApplyContext, before: JobState, successor: Successor | None) -> Run | None:
    """A run gets a time of its own, at which overlap is decided; None: the command is outdated."""
    run = before.run
    assert run is not None
    definition, course = _of_run(context, before)
    if course is not None and _succeeds(context, definition, course, before, successor):
        run = _covering(course, run)  # now, for its successor may come first
    if not take_away(context, before, successor):
        return None
    # It may have started, and not fired yet: it counts no more.
    run_ended(context, before)
    return replace(run, phase=_SET)


def take_away(context: ApplyContext, before: JobState, successor: Successor | None) -> bool:
    """Before a held run is cancelled or moved: its place in the schedule's course is given up. False: the command is outdated."""
    run = before.run
    if run is None or run.phase not in (_NEXT, _BUFFERED):
        return True
    definition, course = _of_run(context, before)
    if definition is None or course is None:
        return True
    if run.phase == _BUFFERED:
        course.buffered = b""
    elif not _succeeds(context, definition, course, before, successor):
        return False
    else:
        assert successor is not None
        _take_next(context, course)
        course.decided_ms = max(course.decided_ms, run.scheduled_for_ms)
        course.skip_count = 0
        _insert_successor(context, definition, course, before, successor.next)
    context.txn.put_course(definition.tenant, definition.name, course)
    return True


def _succeeds(
    context: ApplyContext, definition: Definition | None, course: Course | None, before: JobState, successor: Successor | None
) -> bool:
    """Whether the successor that came with a command was computed from what is so now."""
    return (
        successor is not None
        and definition is not None
        and course is not None
        and course.next_job == before.job_id
        and successor.version == definition.version
        and successor.at_ms == course.next_at_ms
        and not _is_taken(context, definition.schedule_id, successor.next)
    )


def backfill(context: ApplyContext, command: Backfill) -> Reply:
    """A run for each instant without a job, subject to overlap; `counts` says what became of them."""
    definition, course = _find(context, command.tenant, command.name, command.version)
    if definition is None or course is None:
        return _no_schedule(command.name) if _definition(context, command.tenant, command.name) is None else Reply(OUTDATED)
    made = left_out = had = 0
    for at_ms, from_ms, nominal in command.instants:
        if _has_job(context, definition.schedule_id, at_ms):
            had += 1
        elif _offer(context, definition, course, None, at_ms, nominal, _BACKFILL, from_ms=from_ms) is None:
            left_out += 1
        else:
            made += 1
    context.txn.put_course(definition.tenant, definition.name, course)
    if made:
        context.note(command.author, command.tenant, command.name)
    return Reply(counts=(made, left_out, had))


def backfill_room(definition: Definition, course: Course, wanted: int) -> int:
    """How many of `wanted` runs a backfill would make now; `_offer` leaves out the others."""
    if definition.shadow:
        return 0
    if definition.overlap == _FORBID:
        return 0 if course.runs else min(wanted, 1)
    if definition.overlap == _BUFFER_ONE:
        return 0 if course.buffered else min(wanted, 1 if course.runs else 2)
    return wanted


# --- what was left out ----------------------------------------------------------------------------------------------------------


def _leave(
    context: ApplyContext, definition: Definition, course: Course, before: JobState | None, at_ms: int, reason: int, *, record: bool = True
) -> None:
    """An occurrence does not run: one that has a job is SKIPPED, any other is a record."""
    if before is not None and reason != Reason.SHADOW:
        _skip_job(context, before, reason)
        _count_skipped(context, definition, course, reason, 1, at_ms, at_ms)
        course.skip_count = 0  # no record reaches over an occurrence that has a job
        return
    was_moved = False
    if before is not None:
        was_moved = before.run is not None and before.run.phase == _SET
        withdraw(context, before)
    if record:
        _leave_out(context, definition, course, at_ms, at_ms, 1, reason, alone=was_moved)
    else:
        _count_skipped(context, definition, course, reason, 1, at_ms, at_ms)


def _leave_out(
    context: ApplyContext,
    definition: Definition,
    course: Course,
    first_ms: int,
    last_ms: int,
    count: int,
    reason: int,
    *,
    alone: bool = False,
) -> None:
    """Record occurrences without rows; the record before is extended where it says the same and no job lies in between. `alone`: of
    one that had been moved, which comes after later ones; theirs goes on without it."""
    if not alone and course.skip_count and course.skip_reason == reason and course.last_at_ms < course.skip_from_ms <= first_ms:
        row = SkipRow(course.skip_from_ms, last_ms, course.skip_count + count, reason)
    else:
        row = SkipRow(first_ms, last_ms, count, reason)
        _make_room_for_record(context, definition, course)
    if not alone:
        course.skip_from_ms, course.skip_count, course.skip_reason = row.from_ms, row.count, reason
    key = keys.skip_key(context.group, definition.schedule_id, row.from_ms, course.version)
    context.txn.put(keys.SCHEDULES, key, encode_row(row))
    _count_skipped(context, definition, course, reason, count, first_ms, last_ms)


def _make_room_for_record(context: ApplyContext, definition: Definition, course: Course) -> None:
    course.skip_row_count += 1
    if course.skip_row_count > SKIP_ROWS_MAX:
        prefix = keys.skips_prefix(context.group, definition.schedule_id)
        for key, _ in context.txn.scan(keys.SCHEDULES, prefix, keys.prefix_end(prefix), 1):
            context.txn.delete(keys.SCHEDULES, key)
            course.skip_row_count -= 1


def _count_skipped(
    context: ApplyContext, definition: Definition, course: Course, reason: int, count: int, first_ms: int, last_ms: int
) -> None:
    course.skipped += [0] * (len(Reason) - len(course.skipped))
    course.skipped[reason] += count
    context.effects.append(OccurrencesSkipped(definition.tenant, definition.name, reason, count, first_ms, last_ms))


def _skip_job(context: ApplyContext, before: JobState, reason: int) -> None:
    assert before.run is not None
    error = msgspec.json.encode({"code": REASONS[reason], "message": _WHY[Reason(reason)]})
    after = replace(
        before, status=SKIPPED, version=before.version + 1, held=False, finished_at_ms=context.time_ms, updated_at_ms=context.time_ms
    )
    context.record_event("skip", before, after, actor=f"schedule {before.run.schedule}", error=error, detail=REASONS[reason])
    context.finish("skip", before, after, error=error)


def cancel_job(context: ApplyContext, before: JobState, *, actor: str, detail: str = "") -> JobState:
    """Any job that has not finished, and is not being cancelled."""
    if _has_begun_as_flow(before):
        return flows.cancel(context, before, actor=actor, detail=detail)
    return context.cancel(before, actor=actor, detail=detail)


def _has_begun_as_flow(state: JobState) -> bool:
    """Return whether an unfinished job is a flow that is running, or that ran before and waits to run again."""
    return is_running_flow(state) or (awaits_slot(state) and state.first_started_at_ms > 0)


# --- the waiting occurrence -----------------------------------------------------------------------------------------------------


def _insert_next(context: ApplyContext, definition: Definition, course: Course, following: NextRun, *, earliest_ms: int = 0) -> None:
    """Write the one next occurrence; there is none before."""
    assert course.next_at_ms == -1
    context.txn.put_course(definition.tenant, definition.name, course)
    if following.zone_version:
        course.zone_version, course.zone_digest = following.zone_version, following.zone_digest
    if following.at_ms == -1:
        return
    job_id = occurrence_id(definition.schedule_id, following.at_ms)
    _, fire_at_ms = placed(job_id, following.at_ms + definition.offset_ms, definition.window_ms)
    fire_at_ms = max(fire_at_ms, earliest_ms)
    if course.first_from_ms == -1:
        course.first_from_ms = following.before_ms
    from_ms = _uncovered_from_ms(course, following.at_ms)  # as far as is known now: it is settled when the occurrence is decided
    run = Run(definition.schedule_id, definition.name, following.at_ms, _NEXT, _ON_TIME, from_ms, following.nominal)
    _create_run(context, definition, run, job_id, fire_at_ms, None)
    course.next_at_ms, course.next_fire_at_ms, course.next_job = following.at_ms, fire_at_ms, job_id


def _insert_successor(context: ApplyContext, definition: Definition, course: Course, before: JobState, following: NextRun) -> None:
    """Write the occurrence that follows `before`.

    If windows overlap, its own place in the window may have passed while `before` was waiting. That must not count as lateness, so
    it is due when `before` was, at the earliest. If `before` itself was decided late, that delay still counts."""
    earliest_ms = min(before.fire_at_ms, context.stamp_ms) if context.group_state.format >= 2 else 0
    _insert_next(context, definition, course, following, earliest_ms=earliest_ms)


def _is_taken(context: ApplyContext, schedule_id: bytes, following: NextRun, *, besides: bytes = b"") -> bool:
    """Whether the occurrence has a job already: backfilled, or run before the clock was set back."""
    is_other = following.at_ms != -1 and occurrence_id(schedule_id, following.at_ms) != besides
    return is_other and _has_job(context, schedule_id, following.at_ms)


def _has_job(context: ApplyContext, schedule_id: bytes, at_ms: int) -> bool:
    return context.txn.state(occurrence_id(schedule_id, at_ms)) is not None


def _take_next(context: ApplyContext, course: Course) -> JobState:
    """The waiting occurrence, no longer the next one."""
    before = _state(context, course.next_job)
    invariant(before.run is not None and before.run.phase == _NEXT, "one_next_occurrence", at_ms=course.next_at_ms)
    course.next_at_ms, course.next_fire_at_ms, course.next_job = -1, -1, b""
    return before


def _withdraw_next(context: ApplyContext, course: Course) -> None:
    if course.next_at_ms != -1:
        withdraw(context, _take_next(context, course))


def withdraw(context: ApplyContext, before: JobState) -> None:
    """Its rows go, as though never made, so that the same instant can be inserted again."""
    job_row = context.job_row(before)
    context.drop_job(before)
    drop_attempts(context, before)
    if (slots := slots_of(context, before)) is not None:
        slots.release(before)
    context.forget("withdraw", before, job_row)


def _is_due(context: ApplyContext, definition: Definition, course: Course) -> bool:
    """The waiting occurrence has come and was not decided yet: a change now would lose it."""
    return not definition.paused and course.next_at_ms != -1 and course.next_fire_at_ms <= context.stamp_ms


def _adopt_runs(context: ApplyContext, course: Course) -> None:
    """Runs that were fired under `allow` and go on are counted from now on."""
    for key in context.txn.newest(keys.SCHEDULES, keys.runs_prefix(context.group, course.schedule_id), _ADOPTED_MAX):
        _, job_id = keys.parse_run_key(key)
        state = context.txn.state(job_id)
        if state is None or state.run is None or state.run.phase != _FREE or is_final(state) or _counts_too_many(context, course):
            continue
        counted = replace(state, run=replace(state.run, phase=_COUNTED))
        context.txn.put_state(job_id, counted)
        context.effects.append(JobsChanged("adopt", [state], [counted]))
        course.runs.append(job_id)


def _definition(context: ApplyContext, tenant: str, name: str) -> Definition | None:
    row = context.txn.get(keys.SCHEDULES, keys.definition_key(context.group, tenant, name))
    return None if row is None else decode_definition(row)


def _course(context: ApplyContext, definition: Definition) -> Course:
    course = context.txn.course(definition.tenant, definition.name)
    if course is None:
        invariant(False, "course_of_schedule", schedule=definition.name)
    assert course is not None
    return course


def _find(context: ApplyContext, tenant: str, name: str, version: int) -> tuple[Definition | None, Course | None]:
    """Both, where the definition stands at this version."""
    definition = _definition(context, tenant, name)
    if definition is None or definition.version != version:
        return None, None
    return definition, _course(context, definition)


def _of_run(context: ApplyContext, state: JobState) -> tuple[Definition | None, Course | None]:
    """The schedule a run belongs to; none where it was deleted, also if another has its name now."""
    run = state.run
    assert run is not None
    definition = _definition(context, state.tenant, run.schedule)
    if definition is None or definition.schedule_id != run.schedule_id:
        return None, None
    return definition, _course(context, definition)


def _state(context: ApplyContext, job_id: bytes) -> JobState:
    state = context.txn.state(job_id)
    if state is None:
        invariant(False, "state_of_run")
    assert state is not None
    return state


def _no_schedule(name: str) -> Reply:
    return Reply("not-found", f"schedule {name} not found")
