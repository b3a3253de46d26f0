"""Keeps each schedule's record of its deleted runs (`model/deleted_runs.py`), and reads it for a backfill."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

from wheelsched.engine.transaction import StateReader, Transaction
from wheelsched.model import keys
from wheelsched.model.deleted_runs import deleted_among, note_deleted, unproven_until_ms
from wheelsched.model.rows import JobState, decode_definition, decode_skip
from wheelsched.model.schedules import SKIP_ROWS_MAX, Course, Definition, ScheduleRunCause, SkipRow


def on_delete(txn: Transaction, job: JobState) -> None:
    """Record that a finished job is being deleted, if it is an occurrence of a schedule that still exists."""
    run = job.run
    if run is None or not run.schedule_id or run.scheduled_for_ms < 0:
        return
    course = txn.course(job.tenant, run.schedule)
    if course is None or course.schedule_id != run.schedule_id:
        return
    if (
        job.first_started_at_ms
        and run.scheduled_for_ms > max(course.decided_ms, job.finished_at_ms)
        and run.cause != ScheduleRunCause.BACKFILL
    ):
        return  # it ran under a wrong clock, and the schedule has been rewound since

    def definition() -> Definition:
        row = txn.get(keys.SCHEDULES, keys.definition_key(txn.group, job.tenant, run.schedule))
        assert row is not None
        return decode_definition(row)

    note_deleted(course, run, definition)
    txn.put_course(job.tenant, run.schedule, course)


def find_deleted(rows: StateReader | Transaction, group: int, definition: Definition, course: Course, times: Sequence[int]) -> set[int]:
    """Return those of a schedule's occurrences `times` that have had a job, if they have none now."""
    return deleted_among(definition, course, times, partial(_skips, rows, group, definition))


def find_unproven_until_ms(rows: StateReader, group: int, definition: Definition, course: Course) -> int:
    """Return the time up to which `find_deleted` may also return occurrences that never had a job."""
    return unproven_until_ms(definition, course, partial(_skips, rows, group, definition))


def _skips(rows: StateReader | Transaction, group: int, definition: Definition) -> Iterator[SkipRow]:
    prefix = keys.skips_prefix(group, definition.schedule_id)
    return (decode_skip(row) for _, row in rows.scan(keys.SCHEDULES, prefix, keys.prefix_end(prefix), SKIP_ROWS_MAX))
