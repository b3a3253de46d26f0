"""Turn the occurrences of a schedule into runs: on time, as a catch-up after downtime, or as a backfill."""

from __future__ import annotations

from wheelsched.core.ids import occurrence_id
from wheelsched.engine.context import DISCARDED, ApplyContext
from wheelsched.engine.deleted_runs import find_deleted
from wheelsched.engine.purge import forget_finished
from wheelsched.engine.rules import rule
from wheelsched.engine.schedules.early_decisions import undo_ahead
from wheelsched.engine.schedules.next_occurrence import insert_successor, take_next
from wheelsched.engine.schedules.overlap import is_too_late, offer_run
from wheelsched.engine.schedules.row_lookups import (
    BACKFILL,
    BUFFER_ONE,
    CATCH_UP,
    FORBID,
    ON_TIME,
    OUTDATED,
    REPLACE,
    has_job,
    is_already_created,
    load_at_version,
    load_definition,
    schedule_not_found,
)
from wheelsched.engine.schedules.skips import record_skipped, skip_occurrence
from wheelsched.model.commands import BackfillSchedule, ProcessOccurrence, Reply
from wheelsched.model.schedules import LATE_ALLOWED_MS, Course, Definition, SkipReason


@rule(ProcessOccurrence)
def occur(context: ApplyContext, command: ProcessOccurrence) -> Reply:
    """Run or skip the due occurrence and any that were missed since, then insert the next occurrence."""
    definition, course = load_at_version(context, command.tenant, command.name, command.version)
    if definition is None or course is None or definition.paused or course.next_at_ms != command.at_ms:
        return Reply(OUTDATED)
    if is_already_created(context, definition.schedule_id, command.next):
        return Reply(OUTDATED)
    before = take_next(context, course)
    course.decided_ms = max(course.decided_ms, command.at_ms, command.decided_ms)
    cause = CATCH_UP if command.missed else ON_TIME
    runs, reason = command.runs, command.reason
    if not command.missed and is_too_late(context, definition, before.fire_at_ms, LATE_ALLOWED_MS):
        runs, reason = [], int(SkipReason.MISSED_DEADLINE)
    if not runs or runs[0][0] != command.at_ms:
        skip_occurrence(context, definition, course, before, command.at_ms, reason)
    for first_ms, last_ms, count, why in command.left_out:
        record_skipped(context, definition, course, first_ms, last_ms, count, why)
    for index, (at_ms, nominal) in enumerate(runs):
        state = before if at_ms == command.at_ms else None
        if state is None and has_job(context, definition.schedule_id, at_ms):
            continue  # a client has already backfilled this missed occurrence
        if definition.overlap == REPLACE and index < len(runs) - 1:
            skip_occurrence(context, definition, course, state, at_ms, int(SkipReason.REPLACED))
        else:
            offer_run(context, definition, course, state, at_ms, nominal, cause)
    insert_successor(context, definition, course, before, command.next)
    return Reply()


@rule(BackfillSchedule)
def backfill(context: ApplyContext, command: BackfillSchedule) -> Reply:
    """Create a run for each given time that has never had a job, subject to the overlap policy.

    The reply's `counts` is (runs created, occurrences skipped, occurrences that already had a job).
    """
    definition, course = load_at_version(context, command.tenant, command.name, command.version)
    if definition is None or course is None:
        return schedule_not_found(command.name) if load_definition(context, command.tenant, command.name) is None else Reply(OUTDATED)
    undo_ahead(context, definition, course)  # the backfill may cover a part of that run's interval
    made = left_out = had = 0
    deleted: set[int] = set()
    if context.group_state.format >= 8 and not command.again:
        deleted = find_deleted(context.txn, context.group, definition, course, [at_ms for at_ms, _, _ in command.instants])
    for at_ms, from_ms, nominal in command.instants:
        job = context.txn.state(occurrence_id(definition.schedule_id, at_ms)) if command.again else None
        if job is not None and job.status == DISCARDED:
            forget_finished(context, context.take_done(job))  # only format 9 leaves an occurrence's tombstone
        if at_ms in deleted or has_job(context, definition.schedule_id, at_ms):
            had += 1
        elif offer_run(context, definition, course, None, at_ms, nominal, BACKFILL, from_ms=from_ms) is None:
            left_out += 1
        else:
            made += 1
    context.txn.put_course(definition.tenant, definition.name, course)
    if made:
        context.record_audit(command.author, command.tenant, command.name)
    return Reply(counts=(made, left_out, had))


def backfill_room(definition: Definition, course: Course, wanted: int) -> int:
    """Return how many of `wanted` runs a backfill would create now. The overlap policy or shadow mode would skip the rest."""
    if definition.shadow:
        return 0
    if definition.overlap == FORBID:
        return 0 if course.runs else min(wanted, 1)
    if definition.overlap == BUFFER_ONE:
        return 0 if course.buffered else min(wanted, 1 if course.runs else 2)
    return wanted
