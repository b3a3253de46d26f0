"""Lets a backfill recognise runs by their local times, because other time zone data may have put them at other instants."""

from __future__ import annotations

from typing import Final

from wheelsched.model import keys
from wheelsched.model.rows import decode_state
from wheelsched.model.schedules import UNMOVED, Definition
from wheelsched.runtime.pacer import paced
from wheelsched.scheduler.schedules.occurrence_calculator import OccurrenceCalculator
from wheelsched.store import Store
from wheelsched.store.scanning import scan_rows

_SHIFT_MS_MAX: Final = 26 * 3_600_000  # from UTC-12 to UTC+14
_SCAN: Final = 200

Occurrence = tuple[int, int, str]  # as in `BackfillSchedule.instants`


class StoredOccurrences:
    """The local times and instants of the runs that a schedule has in or near the range of one backfill."""

    def __init__(self, store: Store, timetable: OccurrenceCalculator, group: int) -> None:
        self._store = store
        self._timetable = timetable
        self._group = group
        self._is_loaded = False
        self._by_local_time: dict[str, int] = {}
        self._instants: set[int] = set()

    async def load_once(self, definition: Definition, from_ms: int, until_ms: int) -> None:
        if self._is_loaded or not self._timetable.has_local_times(self._timetable.timing(definition)):
            return
        self._is_loaded = True
        # The list is ordered by start, and a run that was moved or backfilled can be anywhere in it.
        listed = scan_rows(self._store, keys.SCHEDULES, keys.runs_prefix(self._group, definition.schedule_id), size=_SCAN)
        async for key, _ in paced(listed, definition.tenant):
            if from_ms - _SHIFT_MS_MAX <= keys.instant_in_run_key(key) < until_ms + _SHIFT_MS_MAX:
                row = self._store.get(keys.STATE, keys.state_key(self._group, keys.parse_run_key(key)[1]))
                run = None if row is None else decode_state(row).run
                if run is not None and run.nominal:
                    self._by_local_time[run.nominal.removeprefix(UNMOVED)] = run.scheduled_for_ms
                    self._instants.add(run.scheduled_for_ms)

    def match(self, occurrences: list[Occurrence]) -> list[Occurrence]:
        """Give each occurrence the instant of the run that has its local time. If it has none, avoid the instants of the other runs."""
        return [(self._instant_ms(at_ms, nominal), from_ms, nominal) for at_ms, from_ms, nominal in occurrences]

    def _instant_ms(self, at_ms: int, nominal: str) -> int:
        if (stored_ms := self._by_local_time.get(nominal.removeprefix(UNMOVED))) is not None:
            return stored_ms
        while at_ms in self._instants:
            at_ms += 1
        return at_ms
