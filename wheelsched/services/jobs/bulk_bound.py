"""Decides whether a job lies within a bulk action's bound, which means that it already matched the filter when the action was previewed.

The bound is a `Mark`, a position in each group's log. Without it, an action would take jobs that its preview did not show, and a job that
dies again at once would be redriven forever. A timestamp alone would not work, because the nodes' clocks differ and a virtual clock stands
still.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from msgspec.structs import replace

from wheelsched.core.ids import group_of, occurrence_id, order_of
from wheelsched.model import keys
from wheelsched.model.rows import AttemptRow, GroupState, JobState, decode_attempt
from wheelsched.model.schedules import ScheduleRunPhase
from wheelsched.model.states import Status
from wheelsched.scheduler.schedules.occurrence_calculator import OccurrenceCalculator
from wheelsched.services.jobs.job_matching import is_regular_run
from wheelsched.services.jobs.service import JobService
from wheelsched.services.result_types import JobFilter, JobRecord
from wheelsched.store import Store

# How many of a job's versions are read back from its history: first a few, and more if those all came after the mark.
_VERSION_SPANS: Final = (16, 400)
_MANUAL_CAUSES: Final = ("update", "run", "redrive")


class Mark(NamedTuple):
    """The counters of a `GroupState` at one position in its log."""

    order: int
    event_count: int
    watermark_ms: int
    fencing: int
    time_ms: int = 2**62

    @classmethod
    def of(cls, state: GroupState) -> Mark:
        return cls(state.order, state.event_count, state.watermark_ms, state.fencing, state.time_ms)

    def follows(self, row: AttemptRow) -> bool:
        """Return whether a transition was recorded before this mark.

        Format 0 had no events, so its rows have the count 0, as their group does until its first event. Only their time can order those.
        """
        return row.event_count < self.event_count or (row.event_count == 0 and row.at_ms < self.time_ms)


class BulkBound:
    """Reconstructs from a job's history what it was like at a mark. This node must lead the job's group."""

    def __init__(self, store: Store, jobs: JobService, timetable: OccurrenceCalculator, group_count: int) -> None:
        self._store = store
        self._jobs = jobs
        self._timetable = timetable
        self._group_count = group_count

    def covers(self, mark: Mark, record: JobRecord, wanted: JobFilter) -> bool:
        """Return whether a job that matches the filter now also matched at `mark`.

        A job that has been updated, run early or redriven since is never covered, because its earlier labels, payload and time are gone.
        """
        state = record.state
        if order_of(state.serial) > mark.order or self._was_created_ahead(mark, state):
            return False
        if not wanted.upcoming_runs and state.fire_at_ms > mark.watermark_ms and is_regular_run(state):
            return False  # it has become due since
        if state.version == 1:
            return _status_at(mark, record, [], []) in wanted.statuses
        has_error_filter = bool(wanted.error or wanted.error_group)
        earlier, later = self._history(mark, state, needs_error=has_error_filter)
        if any(row.cause in _MANUAL_CAUSES for row in later) or _status_at(mark, record, earlier, later) not in wanted.statuses:
            return False
        if has_error_filter and any(row.error for row in later):
            error = next((row.error for row in reversed(earlier) if row.error), b"")
            return self._jobs.has_wanted_content(wanted, replace(record, error=error))
        return True

    def _history(self, mark: Mark, state: JobState, *, needs_error: bool) -> tuple[list[AttemptRow], list[AttemptRow]]:
        """Return a job's last transitions before `mark`, back to one with an error if that is needed, and those after it."""
        prefix = keys.state_key(group_of(state.job_id, self._group_count), state.job_id)
        for span in _VERSION_SPANS:
            start = prefix + max(state.version - span, 0).to_bytes(4, "big")
            rows = [decode_attempt(row) for _, row in self._store.scan(keys.ATTEMPTS, start, keys.prefix_end(prefix), span + 1)]
            earlier = [row for row in rows if mark.follows(row)]
            if state.version <= span or any(row.error or not needs_error for row in earlier):
                break
        return earlier, rows[len(earlier) :]

    def _was_created_ahead(self, mark: Mark, state: JobState) -> bool:
        """Return whether a job existed at `mark` only because its schedule's previous occurrence had been decided ahead of its time.

        A filter must not match such a job. Otherwise its result would depend on how many other schedules are due in the same second.
        """
        run = state.run
        if run is None or not run.schedule_id or run.phase != ScheduleRunPhase.NEXT or state.status != Status.SCHEDULED:
            return False
        group = group_of(state.job_id, self._group_count)
        if (found := self._timetable.read(group, state.tenant, run.schedule)) is None:
            return False
        definition, course = found
        if course.ahead is not None:
            return course.ahead.fire_at_ms > mark.watermark_ms
        # An earlier request of this bulk change may have cancelled or run the previous occurrence, which clears `course.ahead`. That
        # occurrence's first transition then comes after the mark.
        previous_ms = self._timetable.timing(definition).last_before(run.scheduled_for_ms)
        if previous_ms + definition.offset_ms <= mark.watermark_ms:
            return False
        row = self._store.get(keys.ATTEMPTS, keys.attempt_key(group, occurrence_id(run.schedule_id, previous_ms), 2))
        return row is not None and not mark.follows(decode_attempt(row))


def _status_at(mark: Mark, record: JobRecord, earlier: list[AttemptRow], later: list[AttemptRow]) -> Status:
    """Return the status that a job had at `mark`, given its recorded transitions before and after it.

    A job's history does not record when it became due, was claimed or succeeded. So its due time is compared with the mark's watermark,
    its fencing token with the mark's latest token, and its end with the mark's time.
    """
    state = record.state
    status, fencing = (Status(later[0].before), later[0].fencing or state.fencing) if later else (record.status, state.fencing)
    if status is Status.SUCCEEDED and not later and (fencing > mark.fencing or state.finished_at_ms > mark.time_ms):
        status = Status.RUNNING
    if status is Status.QUEUED or (status is Status.RUNNING and fencing > mark.fencing):
        retry_at_ms = earlier[-1].next_attempt_at_ms if earlier else 0
        if (retry_at_ms or state.fire_at_ms) <= mark.watermark_ms:
            return Status.QUEUED
        return Status.RETRYING if retry_at_ms else Status.SCHEDULED
    return status
