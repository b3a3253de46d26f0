"""Selects the jobs for a bulk change that spans several requests: those that matched the filter when it began, and still do.

The beginning is recorded as a `Mark`, a position in each group's log. Without it, a job that dies again at once would be redriven
forever. A timestamp would not work, because the nodes' clocks differ and a virtual clock stands still.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Final, NamedTuple, TypeVar

from wheelsched.cluster.replication import MultiRaft
from wheelsched.cluster.routing.paging import merged
from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.ids import group_of, key_digest, occurrence_id, order_of
from wheelsched.model import keys
from wheelsched.model.rows import JobState, decode_attempt, due_at_ms, place_of
from wheelsched.model.schedules import ScheduleRunPhase
from wheelsched.model.states import FINAL, Status
from wheelsched.runtime.pacer import paced
from wheelsched.scheduler.schedules.occurrence_calculator import OccurrenceCalculator
from wheelsched.services.bulk_preview import SelectionSummary
from wheelsched.services.job_listing import SortKeyRange
from wheelsched.services.job_matching import is_regular_run
from wheelsched.services.jobs import JobService
from wheelsched.services.result_types import JobFilter
from wheelsched.store import Store

COUNT_MAX: Final = 100_000
# These limit the scan of one group for a count, and the scan for one request's jobs, to a few seconds each.
_SCANNED_MAX: Final = 120_000
_PAGES_MAX: Final = 10
_TRANSITIONS_MAX: Final = 16

Mark = tuple[int, int, int, int]  # `order`, `event_count`, `watermark_ms` and `fencing` of a `GroupState`
_Page = tuple[list[bytes], bytes | None]  # (sort keys, cursor of the next page)
_Named = dict[bytes, tuple[str, Status]]
_Result = TypeVar("_Result")


class KeyPlace(NamedTuple):
    """Where a job stands in its key's order. `key` is the digest of its queue and job key."""

    queue: str
    key: bytes
    sort_key: bytes
    status: Status


KeyPlaces = dict[bytes, KeyPlace]  # by job id

MARKS: Final[Rpc[dict[int, Mark]]] = Rpc("bulk_marks", tuple[list[int]], dict[int, Mark], is_safe=True)
CHOOSE: Final[Rpc[_Page]] = Rpc("bulk_choose", tuple[JobFilter, list[int], list[Mark], bytes | None, int], _Page, is_safe=True)
COUNT: Final[Rpc[tuple[int, bool]]] = Rpc("bulk_count", tuple[JobFilter, int, Mark, bytes | None, int], tuple[int, bool], is_safe=True)
LOOK_UP: Final[Rpc[_Named]] = Rpc("bulk_look_up", tuple[str, list[int], list[bytes]], _Named, is_safe=True)
# These need format 7.
SUMMARISE: Final[Rpc[SelectionSummary]] = Rpc(
    "bulk_summarise", tuple[JobFilter, int, Mark, bytes | None, int], SelectionSummary, is_safe=True
)
SUMMARISE_IDS: Final[Rpc[SelectionSummary]] = Rpc("bulk_summarise_ids", tuple[str, list[int], list[bytes]], SelectionSummary, is_safe=True)
KEY_PLACES: Final[Rpc[KeyPlaces]] = Rpc("bulk_key_places", tuple[str, list[int], list[bytes]], KeyPlaces, is_safe=True)


class BulkJobSelector:
    """Finds and counts the jobs that a bulk change, such as cancelling every job that matches a filter, applies to in all groups."""

    def __init__(self, store: Store, replicas: MultiRaft, jobs: JobService, timetable: OccurrenceCalculator, leaders: LeaderRouter) -> None:
        self._store = store
        self._replicas = replicas
        self._jobs = jobs
        self._timetable = timetable
        self._leaders = leaders
        self._group_count = leaders.group_count
        leaders.serve(MARKS, self._marks_here)
        leaders.serve(CHOOSE, self._choose_here)
        leaders.serve(COUNT, self._count_here)
        leaders.serve(LOOK_UP, self._look_up_here)
        leaders.serve(SUMMARISE, self._summarise_here)
        leaders.serve(SUMMARISE_IDS, self._summarise_ids_here)
        leaders.serve(KEY_PLACES, self._key_places_here)

    async def marks(self) -> list[Mark]:
        """Return the current log position (`Mark`) of every group, indexed by group. A bulk change records these when it begins."""
        parts = await self._leaders.ask_all(MARKS, lambda groups: (groups,))
        return [mark for _, mark in sorted(item for part in parts for item in part.items())]

    async def choose(self, wanted: JobFilter, marks: list[Mark], cursor: bytes | None, limit: int) -> tuple[list[bytes], bytes | None]:
        """Return the ids of the next jobs of a bulk change in `fire_at` order, and the next cursor (None at the end).

        A job is chosen if it matches `wanted` now and also did at `marks`, the log positions at which the change began. Fewer than `limit`
        ids are returned if matches are sparse.
        """
        sort_keys: list[bytes] = []

        def arguments(groups: list[int]) -> tuple[object, ...]:
            return wanted, groups, marks, cursor, limit - len(sort_keys)

        for _ in range(_PAGES_MAX):
            found, cursor = merged(await self._leaders.ask_all(CHOOSE, arguments), bytes, limit - len(sort_keys))
            sort_keys += found
            if cursor is None or len(sort_keys) == limit:
                break
        return [keys.parse_place(sort_key)[2] for sort_key in sort_keys], cursor

    async def count(self, wanted: JobFilter, marks: list[Mark], cursor: bytes | None) -> tuple[int, bool]:
        """Count the jobs after `cursor` that a bulk change applies to. Return (the count, at most `COUNT_MAX`; whether it is exact).

        A job counts if it matches `wanted` now and also did at `marks`, the log positions at which the change began.
        """
        total, is_exact = 0, True
        for group, mark in enumerate(marks):
            count, is_all = await self._leaders.ask(group, COUNT, wanted, group, mark, cursor, COUNT_MAX - total)
            total, is_exact = total + count, is_exact and is_all
            if total > COUNT_MAX:
                return COUNT_MAX, False
        return total, is_exact

    async def summarise(self, wanted: JobFilter, marks: list[Mark], cursor: bytes | None) -> SelectionSummary:
        """Describe the jobs that `count` counts."""
        total = SelectionSummary()
        for group, mark in enumerate(marks):
            total.add(await self._leaders.ask(group, SUMMARISE, wanted, group, mark, cursor, COUNT_MAX - total.count))
            if total.count > COUNT_MAX:
                total.count = COUNT_MAX
                break
        return total

    async def summarise_ids(self, tenant: str, job_ids: list[bytes]) -> SelectionSummary:
        total = SelectionSummary()
        for part in await self._ask_about(SUMMARISE_IDS, tenant, job_ids):
            total.add(part)
        return total

    async def key_places(self, tenant: str, job_ids: list[bytes]) -> KeyPlaces:
        """Return the place of each of these jobs that has a key."""
        parts = await self._ask_about(KEY_PLACES, tenant, job_ids)
        return {job_id: place for part in parts for job_id, place in part.items()}

    async def look_up(self, tenant: str, job_ids: list[bytes]) -> _Named:
        """Return the queue and status of each of these jobs, omitting those that do not exist."""
        parts = await self._ask_about(LOOK_UP, tenant, job_ids)
        return {job_id: found for part in parts for job_id, found in part.items()}

    async def _ask_about(self, call: Rpc[_Result], tenant: str, job_ids: list[bytes]) -> list[_Result]:
        """Ask only the leaders of these jobs, so that they can be changed while another group is unavailable."""
        holding = sorted({group_of(job_id, self._group_count) for job_id in job_ids})
        return await self._leaders.ask_all(call, lambda groups: (tenant, groups, job_ids), only=holding)

    # At the leaders.

    async def _marks_here(self, groups: Sequence[int]) -> dict[int, Mark]:
        self._leaders.require(*groups)
        states = {group: self._replicas.group_state(group) for group in groups}
        return {group: (state.order, state.event_count, state.watermark_ms, state.fencing) for group, state in states.items()}

    async def _choose_here(self, wanted: JobFilter, groups: Sequence[int], marks: list[Mark], cursor: bytes | None, limit: int) -> _Page:
        page = await self._jobs.page_here(wanted, groups, cursor, limit)
        return [
            place_of(record.state)
            async for record in paced(page.jobs, wanted.tenant)
            if self._matched_at(marks[group_of(record.state.job_id, self._group_count)], record.state, wanted)
        ], page.cursor

    async def _count_here(self, wanted: JobFilter, group: int, mark: Mark, cursor: bytes | None, most: int) -> tuple[int, bool]:
        summary = await self._summarise_here(wanted, group, mark, cursor, most)
        return summary.count, summary.is_exact

    async def _summarise_here(self, wanted: JobFilter, group: int, mark: Mark, cursor: bytes | None, most: int) -> SelectionSummary:
        summary, scanned = SelectionSummary(), 0
        async for record in self._jobs.each(wanted, [group], SortKeyRange.of(wanted, cursor)):
            if record is not None and (
                not self._was_created_ahead(mark, record.state) if cursor is None else self._matched_at(mark, record.state, wanted)
            ):
                summary.add_job(record)
            scanned += 1
            if summary.count > most or scanned > _SCANNED_MAX:
                summary.is_exact = False
                break
        return summary

    def _matched_at(self, mark: Mark, state: JobState, wanted: JobFilter) -> bool:
        """Return whether a job that matches the filter now also matched at `mark`, the log position at which the bulk change began.

        The job must have existed then with a wanted status, and must not have been updated, run early or redriven since.
        """
        order, event_count, watermark_ms, fencing = mark
        if order_of(state.serial) > order or not _could_be(wanted.statuses, state, watermark_ms, fencing):
            return False
        if self._was_created_ahead(mark, state):
            return False
        if not wanted.upcoming_runs and state.fire_at_ms > watermark_ms and is_regular_run(state):
            return False  # it has become due since
        if state.version == 1:
            return True
        prefix = keys.state_key(group_of(state.job_id, self._group_count), state.job_id)
        start = prefix + max(state.version - _TRANSITIONS_MAX, 0).to_bytes(4, "big")
        rows = [decode_attempt(row) for _, row in self._store.scan(keys.ATTEMPTS, start, keys.prefix_end(prefix), _TRANSITIONS_MAX + 1)]
        later = [row for row in rows if row.event_count >= event_count]
        return all(row.before in wanted.statuses and row.cause not in ("update", "run", "redrive") for row in later)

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
        _, event_count, watermark_ms, _ = mark
        if course.ahead is not None:
            return course.ahead.fire_at_ms > watermark_ms
        # An earlier request of this bulk change may have cancelled or run the previous occurrence, which clears `course.ahead`. That
        # occurrence's first transition then comes after the mark.
        previous_ms = self._timetable.timing(definition).last_before(run.scheduled_for_ms)
        if previous_ms + definition.offset_ms <= watermark_ms:
            return False
        row = self._store.get(keys.ATTEMPTS, keys.attempt_key(group, occurrence_id(run.schedule_id, previous_ms), 2))
        return row is not None and decode_attempt(row).event_count >= event_count

    async def _look_up_here(self, tenant: str, groups: Sequence[int], job_ids: list[bytes]) -> _Named:
        return {state.job_id: (state.queue, self._jobs.status_here(state)) async for state in self._states_here(tenant, groups, job_ids)}

    async def _key_places_here(self, tenant: str, groups: Sequence[int], job_ids: list[bytes]) -> KeyPlaces:
        return {
            state.job_id: KeyPlace(
                state.queue, key_digest(tenant, state.queue, state.job_key), place_of(state), self._jobs.status_here(state)
            )
            async for state in self._states_here(tenant, groups, job_ids)
            if state.job_key
        }

    async def _summarise_ids_here(self, tenant: str, groups: Sequence[int], job_ids: list[bytes]) -> SelectionSummary:
        summary, wanted = SelectionSummary(), JobFilter(tenant, is_basic=True)
        async for state in self._states_here(tenant, groups, job_ids):
            if (record := self._jobs.matching(wanted, place_of(state), None)) is not None:
                summary.add_job(record)
        return summary

    async def _states_here(self, tenant: str, groups: Sequence[int], job_ids: list[bytes]) -> AsyncIterator[JobState]:
        async for job_id in paced(job_ids, tenant):
            if (group := group_of(job_id, self._group_count)) in groups:
                self._leaders.require(group)
                if (state := self._jobs.state_here(tenant, job_id)) is not None:
                    yield state


def _could_be(statuses: frozenset[Status], state: JobState, watermark_ms: int, fencing: int) -> bool:
    """Return whether a job may have had one of `statuses` when a bulk change began.

    `watermark_ms` and `fencing` are the group's watermark and latest fencing token at that time. A job's history does not record when it
    became due or was claimed. So its due time is compared with `watermark_ms`, and its fencing token with `fencing`, to tell whether either
    happened after the change began.
    """
    if state.status == Status.SUCCEEDED and state.fencing > fencing:
        return False  # a success writes no history row either, and this job was claimed after the mark
    if state.status in FINAL or state.held:
        return True
    if state.fire_at_ms > watermark_ms:
        return Status.SCHEDULED in statuses
    if state.fencing > fencing:
        return Status.QUEUED in statuses or Status.RETRYING in statuses
    return state.status != Status.RETRYING or due_at_ms(state) <= watermark_ms or Status.RETRYING in statuses
