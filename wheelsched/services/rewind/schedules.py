"""Works out from which occurrence a schedule continues after a rewind."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from wheelsched.engine.rewind import is_affected
from wheelsched.engine.rewind.job_times import JobClock
from wheelsched.model import keys
from wheelsched.model.commands import RewindSchedule
from wheelsched.model.rewinds import RUN_AGAIN_IF_EARLY_MS, Rewinding
from wheelsched.model.rows import GroupState, decode_skip, decode_state
from wheelsched.model.schedules import SKIP_ROWS_MAX, Course, Definition, SkipRow
from wheelsched.scheduler.schedules.occurrence_calculator import OccurrenceCalculator
from wheelsched.store import Store

# A default anchor is the time of the request, which lies this close to that of its log entry.
_ANCHOR_WITHIN_MS: Final = 5_000


def plan_schedule(
    store: Store, timetable: OccurrenceCalculator, group: int, state: GroupState, tenant: str, name: str
) -> RewindSchedule | None:
    """Return the command that rewinds a schedule, or None if it needs none. Its early runs must have been corrected."""
    rewinding, found = state.rewinding, timetable.read(group, tenant, name)
    if rewinding is None or found is None or not _is_affected(store, group, state, *found):
        return None
    clock, (definition, course) = JobClock(state), found
    definition = replace(definition, anchor_ms=_true_anchor_ms(clock, definition))
    prefix = keys.skips_prefix(group, definition.schedule_id)
    skips = [(key, decode_skip(row)) for key, row in store.scan(keys.SCHEDULES, prefix, keys.prefix_end(prefix), 2 * SKIP_ROWS_MAX)]
    # The time under the wrong clock counts as an outage, so the policy for missed runs applies to it.
    settled_ms = max(
        rewinding.leap_ms,
        clock.true_ms(definition.updated_at_ms),
        _deleted_until_ms(rewinding, course),
        course.covered_ms if course.covered_ms <= rewinding.to_ms else 0,  # after a crash or a restore, the leap is dated too early
        *(row.to_ms for _, row in skips if row.to_ms <= rewinding.to_ms),
    )
    after_ms, timing = min(settled_ms, course.decided_ms), timetable.timing(definition)

    def shortened(row: SkipRow) -> SkipRow | None:
        count = timing.count(row.from_ms, after_ms + 1) if row.from_ms <= after_ms else 0
        return replace(row, to_ms=timing.last_before(after_ms + 1), count=count) if count else None

    following = timetable.next_run(definition, after_ms, besides=(course.next_job,))
    following = replace(following, at_ms=-1 if definition.paused else following.at_ms, before_ms=timing.last_before(after_ms + 1))
    later_skips = [(key, shortened(row)) for key, row in skips if row.to_ms > after_ms]
    return RewindSchedule(tenant, name, definition.version, course.decided_ms, after_ms, definition.anchor_ms, following, later_skips)


def _is_affected(store: Store, group: int, state: GroupState, definition: Definition, course: Course) -> bool:
    """Return whether the wrong clock has changed a schedule. A user, too, can have decided its occurrences ahead of their time."""
    assert state.rewinding is not None
    if definition.updated_at_ms > state.time_ms or course.decided_ms == state.rewinding.from_ms:
        return True
    row = store.get(keys.STATE, keys.state_key(group, course.next_job)) if course.next_job else None
    return course.decided_ms > state.time_ms if row is None else is_affected(state, decode_state(row))


def _true_anchor_ms(clock: JobClock, definition: Definition) -> int:
    """Return the time from which an interval counts, corrected if it was taken from the wrong clock."""
    stamps_ms = definition.created_at_ms, definition.updated_at_ms
    is_default = definition.start_ms < 0 and any(0 <= stamp_ms - definition.anchor_ms <= _ANCHOR_WITHIN_MS for stamp_ms in stamps_ms)
    return clock.true_ms(definition.anchor_ms) if is_default else definition.anchor_ms


def _deleted_until_ms(rewinding: Rewinding, course: Course) -> int:
    """Return the last occurrence that must not run again although its job has been deleted, or 0.

    One that ran less than a day early is not repeated. Nor is one from long before the wrong date, which a user must have run or cancelled,
    because nothing that a recorded leap has run is deleted by age.
    """
    last_ms = course.deleted_runs[1] if course.deleted_runs else 0
    is_recorded = rewinding.leap_ms < rewinding.to_ms
    early_ms_max = max(RUN_AGAIN_IF_EARLY_MS, (rewinding.from_ms - rewinding.to_ms) // 2 * is_recorded)
    return last_ms if last_ms - rewinding.to_ms < early_ms_max else 0
