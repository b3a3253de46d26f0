"""Lists jobs by their latest change, newest first.

No index orders jobs that way, so this reads the event feed backwards, and lists each job at the event that gave it its current version.
A job whose events have all expired (`feed.keep_s`) is not listed.
"""

from __future__ import annotations

import heapq
import struct
from collections.abc import Iterator, Sequence
from typing import Final

from wheelsched.cluster.routing.paging import PageByteBudget, merged
from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.model import events, keys
from wheelsched.model.rows import JobState, place_of
from wheelsched.model.states import FINAL
from wheelsched.runtime.pacer import paced
from wheelsched.services.jobs.service import SCANNED_MAX, JobService
from wheelsched.services.result_types import JobFilter, JobPage, JobRecord
from wheelsched.store import Store

# An event's sort key across all groups: (time in ms, group, the event's number in its group).
# `wheelsched check` reads the time from a page's cursor to know when to stop, so it must stay in front.
_SORT_KEY: Final = struct.Struct(">QHQ")
_NEWEST: Final = (2**62, 0, 0)

_Part = tuple[list[tuple[bytes, JobRecord]], bytes | None]  # jobs with their sort keys, and the sort key at which reading stopped

RECENT_JOBS: Final[Rpc[_Part]] = Rpc("recent_jobs", tuple[JobFilter, list[int], bytes | None, int], _Part, is_safe=True)


class RecentJobLister:
    """Lists the jobs that changed most recently, by reading the event feed backwards.

    For one page, each leader reads at most `SCANNED_MAX` events.
    """

    def __init__(self, store: Store, jobs: JobService, leaders: LeaderRouter) -> None:
        self._store = store
        self._jobs = jobs
        self._leaders = leaders
        leaders.serve(RECENT_JOBS, self._page_here)

    async def page(self, wanted: JobFilter, *, cursor: bytes | None, limit: int) -> JobPage:
        """Return the next matching jobs after `cursor`. The page may be short and still have a cursor, if few events match."""
        parts = await self._leaders.ask_all(RECENT_JOBS, lambda groups: (wanted, groups, cursor, limit))
        found, cursor = merged(parts, lambda item: item[0], limit, descending=True)
        return JobPage([record for _, record in found], cursor)

    async def _page_here(self, wanted: JobFilter, groups: Sequence[int], cursor: bytes | None, limit: int) -> _Part:
        self._leaders.require(*groups)
        found: list[tuple[bytes, JobRecord]] = []
        budget = PageByteBudget()
        async for scanned, (sort_key, state) in paced(enumerate(self._events(wanted.tenant, groups, cursor)), wanted.tenant):
            if len(found) == limit or scanned == SCANNED_MAX:
                return found, cursor
            if state is not None and (record := self._unchanged_since(wanted, state)) is not None:
                if not budget.takes(record):
                    return found, cursor
                found.append((sort_key, record))
            cursor = sort_key
        self._leaders.require(*groups)
        return found, None

    def _unchanged_since(self, wanted: JobFilter, state: JobState) -> JobRecord | None:
        """Return the job that an event describes, or None if the job has changed since that event or does not match the filter.

        `state` is the job's state as recorded in the event.
        """
        if wanted.queue not in ("", state.queue) or wanted.job_key not in ("", state.job_key):
            return None
        if wanted.statuses and state.status not in wanted.statuses and wanted.statuses <= FINAL:
            return None  # A final status is stored, so most events need no lookup.
        # Look the job up by id: a run that starts late gets a new `fire_at` without a new version or event.
        current = self._jobs.state_here(wanted.tenant, state.job_id)
        if current is None or (current.serial, current.version) != (state.serial, state.version):
            return None
        return self._jobs.matching(wanted, place_of(current), None) if wanted.from_ms <= current.fire_at_ms < wanted.to_ms else None

    def _events(self, tenant: str, groups: Sequence[int], cursor: bytes | None) -> Iterator[tuple[bytes, JobState | None]]:
        """Yield (sort key, the job's state) for each event before `cursor`, newest first. An event about a queue has no state."""
        before = _SORT_KEY.unpack(cursor) if cursor is not None and len(cursor) == _SORT_KEY.size else _NEWEST
        for at_ms, group, last, data in heapq.merge(*(self._rows(tenant, group, before) for group in groups), reverse=True):
            states: Sequence[JobState | None] = events.decode(data).states or [None]
            for number, state in zip(range(last, -1, -1), reversed(states), strict=False):
                if (at_ms, group, number) < before:
                    yield _SORT_KEY.pack(at_ms, group, number), state

    def _rows(self, tenant: str, group: int, before: tuple[int, int, int]) -> Iterator[tuple[int, int, int, bytes]]:
        """Yield the stored rows of a group's event feed, newest first, skipping those that have no event older than `before`.

        `before` is the (time, group, event number) at which the previous page stopped. A row holds one or more events, and is yielded as
        (time, group, number of its last event, encoded row).
        """
        prefix = events.key_of(group, events.EVENTS, tenant)
        before_ms, before_group, before_number = before
        end = prefix + events.POSITION.pack(min(before_ms, _NEWEST[0]) + (group < before_group), 0)
        if group == before_group:
            # A row's key has the position of its last event, so the row in which reading stopped is the first one at or after that point.
            end = prefix + events.POSITION.pack(before_ms, before_number)
            end = next((key + b"\0" for key, _ in self._store.scan(keys.META, end, keys.prefix_end(prefix), 1)), end)
        while rows := self._store.scan_back(keys.META, prefix, end, 1):
            end, data = rows[0]
            at_ms, last = events.position_in(end)
            yield at_ms, group, last, data
