"""Record the occurrences that do not run, either as SKIPPED jobs or as compact `SkipRow` ranges."""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.structs import replace

from wheelsched.engine.context import SKIPPED, ApplyContext
from wheelsched.engine.schedules.row_lookups import SET
from wheelsched.engine.schedules.runs import withdraw
from wheelsched.model import keys
from wheelsched.model.effects import OccurrencesSkipped
from wheelsched.model.rows import JobState, encode_row
from wheelsched.model.schedules import REASONS, SKIP_ROWS_MAX, Course, Definition, SkipReason, SkipRow

_WHY: Final = {
    SkipReason.OVERLAP: "an earlier run was still going (overlap: forbid)",
    SkipReason.BUFFER_FULL: "an earlier run was still going and another occurrence already waited (overlap: buffer_one)",
    SkipReason.REPLACED: "a later occurrence took its place before it started (overlap: replace)",
    SkipReason.MISSED: "it was due while nothing could fire (missed_runs: skip)",
    SkipReason.MISSED_DEADLINE: "it could only have started later than starting_deadline_s allows",
    SkipReason.SUPERSEDED: "it was due while nothing could fire, and a later one was (missed_runs: run_latest)",
    SkipReason.CATCH_UP_CAP: "more occurrences were missed than run_all catches up",
}


def skip_occurrence(
    context: ApplyContext, definition: Definition, course: Course, before: JobState | None, at_ms: int, reason: int, *, record: bool = True
) -> None:
    """Skip one occurrence of a schedule. `before` is the occurrence's job, or None if it has none.

    If there is a job, it becomes SKIPPED. If there is none, the skip is recorded in a `SkipRow`, unless `record` is False.

    The exception is `SkipReason.SHADOW`, for a schedule that only records what it would have run. The job is then deleted, and the
    occurrence is handled as if it had no job.
    """
    if before is not None and reason != SkipReason.SHADOW:
        skip_job(context, before, reason)
        count_skipped(context, definition, course, reason, 1, at_ms, at_ms)
        course.skip_count = 0  # a `SkipRow` must not span an occurrence that has a job
        return
    was_moved = False
    if before is not None:
        was_moved = before.run is not None and before.run.phase == SET
        withdraw(context, before)
    if record:
        record_skipped(context, definition, course, at_ms, at_ms, 1, reason, alone=was_moved)
    else:
        count_skipped(context, definition, course, reason, 1, at_ms, at_ms)


def record_skipped(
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
    """Record `count` skipped occurrences that have no job, from `first_ms` to `last_ms`, in a `SkipRow`.

    The schedule's latest `SkipRow` is extended if it has the same reason and no run lies in between. Otherwise a new row is written.

    `alone` forces a separate row, which later skips do not extend. Use it for a run that a user rescheduled, because such a run is skipped
    out of order.
    """
    if not alone and course.skip_count and course.skip_reason == reason and course.last_at_ms < course.skip_from_ms <= first_ms:
        row = SkipRow(course.skip_from_ms, last_ms, course.skip_count + count, reason)
    else:
        row = SkipRow(first_ms, last_ms, count, reason)
        _evict_oldest_row(context, definition, course)
    if not alone:
        course.skip_from_ms, course.skip_count, course.skip_reason = row.from_ms, row.count, reason
    key = keys.skip_key(context.group, definition.schedule_id, row.from_ms, course.version)
    context.txn.put(keys.SCHEDULES, key, encode_row(row))
    count_skipped(context, definition, course, reason, count, first_ms, last_ms)


def _evict_oldest_row(context: ApplyContext, definition: Definition, course: Course) -> None:
    course.skip_row_count += 1
    if course.skip_row_count > SKIP_ROWS_MAX:
        prefix = keys.skips_prefix(context.group, definition.schedule_id)
        for key, _ in context.txn.scan(keys.SCHEDULES, prefix, keys.prefix_end(prefix), 1):
            context.txn.delete(keys.SCHEDULES, key)
            course.skip_row_count -= 1


def count_skipped(
    context: ApplyContext, definition: Definition, course: Course, reason: int, count: int, first_ms: int, last_ms: int
) -> None:
    course.skipped += [0] * (len(SkipReason) - len(course.skipped))
    course.skipped[reason] += count
    context.effects.append(OccurrencesSkipped(definition.tenant, definition.name, reason, count, first_ms, last_ms))


def skip_job(context: ApplyContext, before: JobState, reason: int) -> None:
    assert before.run is not None
    error = msgspec.json.encode({"code": REASONS[reason], "message": _WHY[SkipReason(reason)]})
    after = replace(
        before, status=SKIPPED, version=before.version + 1, held=False, finished_at_ms=context.time_ms, updated_at_ms=context.time_ms
    )
    context.record_event("skip", before, after, actor=f"schedule {before.run.schedule}", error=error, detail=REASONS[reason])
    context.finish("skip", before, after, error=error)
