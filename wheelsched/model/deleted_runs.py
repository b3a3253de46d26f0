"""How a schedule remembers the occurrences whose jobs have been deleted, so that a backfill does not repeat them. Since format 8.

Every occurrence that the schedule has reached has a job, had one, or is in a `SkipRow`. So one range in its `Course` covers the deleted
runs, and the skip rows are the exceptions. A backfill can create runs anywhere, so those have exact ranges of their own.

A range holds only for the timing under which its runs were made. `unproven_until_ms` says where it may include occurrences that never ran.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from wheelsched.model.schedules import SKIP_ROWS_MAX, Course, Definition, Run, ScheduleRunCause, SkipRow

# Beyond this many separate ranges of backfilled runs, the two nearest are joined. The occurrences between them then count as deleted.
BACKFILL_RANGES_MAX: Final = 32


def deleted_range(definition: Definition, course: Course) -> tuple[int, ...]:
    """Return the first and last occurrence whose run may have been deleted, or an empty tuple.

    A schedule from before format 8 has no record, so any run that it has reached may have been deleted.
    """
    return (definition.created_at_ms, course.decided_ms) if course.deleted_runs is None else course.deleted_runs


def note_deleted(course: Course, run: Run, definition: Callable[[], Definition]) -> None:
    """Record in `course` that the job of an occurrence is being deleted. `definition` reads the schedule's definition."""
    at_ms = run.scheduled_for_ms
    if run.cause == ScheduleRunCause.BACKFILL:
        course.deleted_backfills = join_ranges([*course.deleted_backfills, (min(run.from_ms + 1, at_ms), at_ms)])
        return
    known = deleted_range(definition(), course) if course.deleted_runs is None else course.deleted_runs
    course.deleted_runs = min([at_ms, *known]), max([at_ms, *known])


def join_ranges(ranges: list[tuple[int, int]]) -> tuple[tuple[int, int], ...]:
    joined: list[tuple[int, int]] = []
    for first_ms, last_ms in sorted(ranges):
        if joined and first_ms <= joined[-1][1] + 1:
            joined[-1] = joined[-1][0], max(joined[-1][1], last_ms)
        else:
            joined.append((first_ms, last_ms))
    if len(joined) > BACKFILL_RANGES_MAX:
        index = min(range(len(joined) - 1), key=lambda index: joined[index + 1][0] - joined[index][1])
        joined[index : index + 2] = [(joined[index][0], joined[index + 1][1])]
    return tuple(joined)


def timing_changed_ms(definition: Definition, course: Course) -> int:
    """Return the latest time at which a schedule's timing may have changed, or 0 if it never has."""
    if course.timing_changed_ms >= 0:
        return min(course.timing_changed_ms, definition.updated_at_ms)  # a rewind corrects only the definition's time
    return definition.updated_at_ms if definition.version > 1 else 0


def unproven_until_ms(definition: Definition, course: Course, skips: Callable[[], Iterable[SkipRow]]) -> int:
    """Return the time up to which an occurrence that counts as deleted may never have had a job.

    It may not have been an occurrence under the timing of its day, its skip row may be gone, or it may lie between two joined ranges.
    """
    until_ms = timing_changed_ms(definition, course)
    if course.skip_row_count >= SKIP_ROWS_MAX:
        until_ms = max(until_ms, min((skip.from_ms for skip in skips()), default=0))
    if len(course.deleted_backfills) >= BACKFILL_RANGES_MAX:
        until_ms = max(until_ms, course.deleted_backfills[-1][1])
    return until_ms


def deleted_among(definition: Definition, course: Course, times: Sequence[int], skips: Callable[[], Iterable[SkipRow]]) -> set[int]:
    """Return those of the occurrences `times` that have had a job, if they have none now. `skips` reads the schedule's skip rows."""
    bounds = deleted_range(definition, course)
    deleted = {at_ms for at_ms in times if bounds and bounds[0] <= at_ms <= bounds[1]}
    if deleted:
        first_ms, last_ms = min(deleted), max(deleted)
        for skip in skips():
            if skip.from_ms <= last_ms and skip.to_ms >= first_ms:
                deleted = {at_ms for at_ms in deleted if not skip.from_ms <= at_ms <= skip.to_ms}
    return deleted | {at_ms for at_ms in times for first_ms, last_ms in course.deleted_backfills if first_ms <= at_ms <= last_ms}
