"""Commands that create, replace, pause and delete a schedule, or recompute it for new time zone data."""

from __future__ import annotations

from msgspec.structs import replace

from wheelsched.engine.blobs import free_blobs, keep_blobs, refuse_old_blobs
from wheelsched.engine.context import ApplyContext
from wheelsched.engine.flow_concurrency import ScheduleFlowConcurrencyLimiter
from wheelsched.engine.rules import rule
from wheelsched.engine.schedules.early_decisions import undo_ahead
from wheelsched.engine.schedules.next_occurrence import insert_next, is_next_due, note_local_time, withdraw_next
from wheelsched.engine.schedules.overlap import adopt_runs
from wheelsched.engine.schedules.row_lookups import (
    ALLOW,
    OCCURRENCE_DUE,
    OUTDATED,
    is_already_created,
    load_at_version,
    load_course,
    load_definition,
    load_run,
    schedule_not_found,
)
from wheelsched.engine.schedules.runs import cancel_job
from wheelsched.engine.schedules.skips import record_skipped
from wheelsched.model import keys
from wheelsched.model.audit import PauseAuditInfo
from wheelsched.model.commands import ApplyTimeZoneUpdate, DropSchedule, PauseSchedule, PutSchedule, Reply
from wheelsched.model.deleted_runs import timing_changed_ms
from wheelsched.model.effects import ScheduleChanged
from wheelsched.model.retired_limits import RetiredLimitRow, encode_retired_limit, retired_limit_key
from wheelsched.model.rows import decode_definition, decode_spec, encode_row
from wheelsched.model.schedules import Course, Definition, NextOccurrence, SkipReason, same_definition, same_timing


@rule(PutSchedule)
def put_schedule(context: ApplyContext, command: PutSchedule) -> Reply:
    """Create or replace a schedule. The reply's `count` is 1 if the schedule is new."""
    wanted = decode_definition(command.definition)
    existing = load_definition(context, wanted.tenant, wanted.name)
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
    course = load_course(context, existing)
    if undo_ahead(context, existing, course):
        return Reply(OUTDATED)
    if is_next_due(context, existing, course):
        return Reply(OCCURRENCE_DUE)
    is_new_timing = not same_timing(existing, wanted)
    if not paused and is_already_created(context, existing.schedule_id, command.next, besides=course.next_job):
        return Reply(OUTDATED)
    if not (paused or is_new_timing) and 0 <= command.next.at_ms <= course.decided_ms:
        return Reply(OUTDATED)
    if command.left_out is not None and command.left_out[0] <= course.decided_ms:
        return Reply(OUTDATED)
    waiting_ms = course.next_at_ms if paused else command.next.at_ms
    withdraw_next(context, course)
    _note_timing(context, existing, course, is_new=is_new_timing)
    if command.left_out is not None and existing.paused and (is_new_timing or not paused):
        record_skipped(context, existing, course, *command.left_out, int(SkipReason.PAUSED))
    if is_new_timing:
        # Occurrences of the new pattern that lie before this change do not count as missed.
        course.decided_ms, course.local = 0, None
        _pass_until_now(context, course, command.next.at_ms)
    elif paused != existing.paused:
        # Occurrences during a pause do not count as missed.
        _pass_until_now(context, course, waiting_ms)
    if is_new_timing or existing.shadow:
        course.first_from_ms = -1  # the first run's interval must not reach back into the old pattern or into shadow mode
    if existing.overlap == ALLOW and wanted.overlap != ALLOW:
        adopt_runs(context, course)
    free_blobs(context.txn, existing.schedule_id, existing.spec)
    definition = replace(
        wanted,
        schedule_id=existing.schedule_id,
        version=existing.version + 1,
        created_at_ms=existing.created_at_ms,
        updated_at_ms=context.time_ms,
        paused=paused,
        pause=(existing.pause or PauseAuditInfo(context.time_ms, command.author.name)) if paused else None,
        key_digest=existing.key_digest,
        fingerprint=existing.fingerprint,
    )
    _store(context, definition, course, command.next)
    _wake_parked_flows(context, definition)
    context.record_audit(command.author, definition.tenant, definition.name)
    return Reply()


def _note_timing(context: ApplyContext, existing: Definition, course: Course, *, is_new: bool) -> None:
    """Record when the timing last changed, before a change to the schedule replaces its `updated_at_ms`."""
    if context.group_state.format >= 9:
        course.timing_changed_ms = context.time_ms if is_new else timing_changed_ms(existing, course)


def _wake_parked_flows(context: ApplyContext, definition: Definition) -> None:
    """Wake flows that wait for the schedule's `max_concurrency`, in case the limit was raised or removed."""
    ScheduleFlowConcurrencyLimiter(context, definition.tenant, definition.name, definition.schedule_id).wake()


def _create(context: ApplyContext, command: PutSchedule, wanted: Definition) -> Reply:
    if command.if_version:
        return schedule_not_found(wanted.name)
    pause = PauseAuditInfo(context.time_ms, command.author.name) if command.paused == 1 else None
    definition = replace(wanted, version=1, created_at_ms=context.time_ms, updated_at_ms=context.time_ms, paused=bool(pause), pause=pause)
    course = Course(definition.schedule_id, 1, context.stamp_ms, deleted_runs=() if context.group_state.format >= 8 else None)
    _store(context, definition, course, command.next)
    context.record_audit(command.author, definition.tenant, definition.name)
    return Reply(count=1)


def _create_again(existing: Definition, wanted: Definition) -> Reply:
    if not wanted.key_digest or wanted.key_digest != existing.key_digest:
        return Reply("name-taken", f"schedule {existing.name} already exists; use PUT to replace it or PATCH to change it")
    if wanted.fingerprint != existing.fingerprint:
        return Reply(
            "idempotency-key-reused", f"schedule {existing.name} was created with this Idempotency-Key and a different body; use a new key"
        )
    return Reply(replayed=True)


def _store(context: ApplyContext, definition: Definition, course: Course, following: NextOccurrence) -> None:
    """Write a schedule's definition and progress and, unless it is paused, create the job for its next occurrence, `following`."""
    course.version = definition.version
    course.zone = definition.zone
    course.skip_count = 0  # start a new `SkipRow`, because later skips may belong to another pattern
    context.txn.put(keys.SCHEDULES, keys.definition_key(context.group, definition.tenant, definition.name), encode_row(definition))
    keep_blobs(context.txn, definition.schedule_id, definition.spec)
    # A new jitter or window may put the start in the past, which must not count as lateness.
    insert_next(context, definition, course, NextOccurrence() if definition.paused else following, earliest_ms=context.stamp_ms)
    context.effects.append(ScheduleChanged(definition.tenant, definition.name))


@rule(DropSchedule)
def drop_schedule(context: ApplyContext, command: DropSchedule) -> Reply:
    """Delete a schedule.

    Runs that have already fired continue. Runs that a user scheduled for a specific time still fire at that time. From
    format 8 on, they all keep the schedule's `max_concurrency`.
    """
    definition = load_definition(context, command.tenant, command.name)
    if definition is None:
        return schedule_not_found(command.name)
    course = load_course(context, definition)
    if is_next_due(context, definition, course):
        return Reply(OCCURRENCE_DUE)
    if course.buffered:
        # Cancel the buffered run instead of withdrawing it, because a user may have requested it and been given its id.
        cancel_job(context, load_run(context, course.buffered), actor=command.author.name, detail="its schedule was deleted")
    forget_schedule(context, definition)
    if context.group_state.format >= 8 and definition.max_concurrency >= 0 and context.has_runs(definition.schedule_id):
        limit = RetiredLimitRow(definition.max_concurrency, counts_flows=bool(decode_spec(definition.spec).graph))
        key = retired_limit_key(context.group, command.tenant, command.name, definition.schedule_id)
        context.txn.put(keys.SCHEDULES, key, encode_retired_limit(limit))
    _wake_parked_flows(context, definition)
    context.record_audit(command.author, command.tenant, command.name)
    return Reply()


def forget_schedule(context: ApplyContext, definition: Definition) -> None:
    """Delete a schedule's rows and the job for its next occurrence, even if that is already due. Its other runs continue."""
    txn, group, tenant, name = context.txn, context.group, definition.tenant, definition.name
    course = load_course(context, definition)
    undo_ahead(context, definition, course)
    withdraw_next(context, course)
    txn.delete(keys.SCHEDULES, keys.definition_key(group, tenant, name))
    txn.put_course(tenant, name, None)
    free_blobs(txn, definition.schedule_id, definition.spec)
    prefix = keys.skips_prefix(group, definition.schedule_id)
    txn.delete_range(keys.SCHEDULES, prefix, keys.prefix_end(prefix))
    context.effects.append(ScheduleChanged(tenant, name))


@rule(PauseSchedule)
def pause_schedule(context: ApplyContext, command: PauseSchedule) -> Reply:
    """Pause or resume a schedule. Pausing deletes the job for its next occurrence, and resuming records the occurrences skipped."""
    definition = load_definition(context, command.tenant, command.name)
    if definition is None:
        return schedule_not_found(command.name)
    if definition.paused == command.paused:
        return Reply(replayed=True)
    course = load_course(context, definition)
    if command.paused:
        undo_ahead(context, definition, course)
        if is_next_due(context, definition, course):
            return Reply(OCCURRENCE_DUE)
        waiting_ms = course.next_at_ms
        withdraw_next(context, course)
        _pass_until_now(context, course, waiting_ms)
    else:
        if command.version != definition.version or is_already_created(context, definition.schedule_id, command.next):
            return Reply(OUTDATED)
        if command.left_out is not None:
            record_skipped(context, definition, course, *command.left_out, int(SkipReason.PAUSED))
        _pass_until_now(context, course, command.next.at_ms)
    _note_timing(context, definition, course, is_new=False)
    pause = PauseAuditInfo(context.time_ms, command.author.name, command.note) if command.paused else None
    definition = replace(definition, paused=command.paused, pause=pause, version=definition.version + 1, updated_at_ms=context.time_ms)
    _store(context, definition, course, command.next)
    context.record_audit(command.author, command.tenant, command.name)
    return Reply()


def _pass_until_now(context: ApplyContext, course: Course, waiting_ms: int) -> None:
    """Advance `course.decided_ms` to now, so that the schedule's earlier occurrences are not later treated as missed.

    `decided_ms` is the time up to which all occurrences count as handled. It never moves back, so an occurrence that was run or cancelled
    ahead of its time does not come up again.

    `waiting_ms` is the time of an occurrence that has yet to start, or -1 for none. `decided_ms` is not advanced as far as that time.
    """
    until_ms = context.stamp_ms if waiting_ms == -1 else min(context.stamp_ms, waiting_ms - 1)
    course.decided_ms = max(course.decided_ms, until_ms)


@rule(ApplyTimeZoneUpdate)
def rezone(context: ApplyContext, command: ApplyTimeZoneUpdate) -> Reply:
    """Move a schedule's next occurrence to its time under new time zone data.

    Leaders propose this only for data that is newer than the schedule's, so nodes with different data cannot undo each other's change.
    """
    definition, course = load_at_version(context, command.tenant, command.name, command.version)
    if definition is None or course is None or course.next_at_ms != command.at_ms or definition.paused:
        return Reply(OUTDATED)
    if undo_ahead(context, definition, course):
        return Reply(OUTDATED)
    following = command.next
    if following.at_ms == course.next_at_ms:
        course.zone_version, course.zone_digest = following.zone_version, following.zone_digest
        note_local_time(context, course, following)
        context.txn.put_course(command.tenant, command.name, course)
        return Reply(replayed=True)
    if is_already_created(context, definition.schedule_id, following):
        return Reply(OUTDATED)
    # A run that moves into the past is due now, and does not count as late or missed. Only format 8 has `course.local`.
    earliest_ms = 0 if course.local is None else min(course.next_fire_at_ms, context.stamp_ms)
    withdraw_next(context, course)
    insert_next(context, definition, course, following, earliest_ms=earliest_ms)
    return Reply()
