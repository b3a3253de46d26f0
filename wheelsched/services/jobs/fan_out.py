"""Lists the children of a parent, at the leader of the group that they share."""

from __future__ import annotations

from typing import Final

from wheelsched.cluster.replication import MultiRaft
from wheelsched.cluster.routing.paging import PageByteBudget
from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.ids import group_of, parse_job_id
from wheelsched.model import keys
from wheelsched.model.fan_out import cancellations_prefix, child_key, decode_cancellation_row, decode_child_id, serial_in
from wheelsched.model.rows import place_of
from wheelsched.runtime.pacer import pace, paced
from wheelsched.services.jobs.service import SCANNED_MAX, JobService
from wheelsched.services.result_types import JobFilter, JobPage, JobRecord
from wheelsched.store import Store
from wheelsched.store.scanning import scan_rows

_CHILDREN_AT_ONCE: Final = 50
_SERIAL_MAX: Final = 2**64 - 1

LIST_CHILDREN: Final[Rpc[JobPage]] = Rpc("list_children", tuple[JobFilter, int, bytes | None, int], JobPage, is_safe=True)
DISCARDING: Final[Rpc[bool]] = Rpc("discarding_children", tuple[list[int]], bool, is_safe=True)


class ChildLister:
    """Reads pages of a parent's children in order of creation. A child keeps its position whatever happens to it."""

    def __init__(self, store: Store, replicas: MultiRaft, jobs: JobService, leaders: LeaderRouter) -> None:
        self._store = store
        self._replicas = replicas
        self._jobs = jobs
        self._leaders = leaders
        leaders.serve(LIST_CHILDREN, self._page_here)
        leaders.serve(DISCARDING, self._are_being_discarded_here)

    async def are_being_discarded(self) -> bool:
        """Return whether a discarded parent's children have yet to be deleted. Raise `Unavailable` if a group has no leader."""
        return any(await self._leaders.ask_all(DISCARDING, lambda groups: (groups,)))

    async def _are_being_discarded_here(self, groups: list[int]) -> bool:
        self._leaders.require(*groups)
        rows = (row for group in groups for _, row in scan_rows(self._store, keys.SCHEDULES, cancellations_prefix(group), size=100))
        async for row in paced(rows):
            if decode_cancellation_row(row).discards:
                return True
        return False

    async def page(self, wanted: JobFilter, *, cursor: bytes | None, limit: int) -> JobPage:
        """Return the next children of `wanted.parent` after `cursor` that match the rest of the filter."""
        group = group_of(_parent_id(wanted), self._leaders.group_count)
        return await self._leaders.ask(group, LIST_CHILDREN, wanted, group, cursor, limit)

    async def _page_here(self, wanted: JobFilter, group: int, cursor: bytes | None, limit: int) -> JobPage:
        await self._replicas.read_barrier(group)
        parent_id = _parent_id(wanted)
        parent = self._jobs.state_here(wanted.tenant, parent_id)
        start = child_key(group, parent_id, 0 if parent is None else parent.serial)
        end = child_key(group, parent_id, _SERIAL_MAX)
        scan = self._store.scan_back if wanted.descending else self._store.scan
        jobs: list[JobRecord] = []
        budget = PageByteBudget()
        for _ in range(SCANNED_MAX // _CHILDREN_AT_ONCE):
            if cursor is not None:
                last = child_key(group, parent_id, serial_in(cursor))
                start, end = (start, last) if wanted.descending else (last + b"\0", end)
            self._leaders.require(group)
            rows = scan(keys.SCHEDULES, start, end, _CHILDREN_AT_ONCE)
            for key, row in rows:
                if len(jobs) == limit:
                    return JobPage(jobs, cursor)
                if (record := self._matching(wanted, decode_child_id(row))) is not None:
                    if not budget.takes(record):
                        return JobPage(jobs, cursor)
                    jobs.append(record)
                cursor = serial_in(key).to_bytes(8)
            if len(rows) < _CHILDREN_AT_ONCE:
                return JobPage(jobs, None)
            await pace(wanted.tenant)
        return JobPage(jobs, cursor)

    def _matching(self, wanted: JobFilter, child_id: bytes) -> JobRecord | None:
        state = self._jobs.state_here(wanted.tenant, child_id)
        if (
            state is None
            or wanted.job_key not in ("", state.job_key)
            or wanted.queue not in ("", state.queue)
            or not wanted.from_ms <= state.fire_at_ms < wanted.to_ms
        ):
            return None
        return self._jobs.matching(wanted, place_of(state), None)


def _parent_id(wanted: JobFilter) -> bytes:
    parent_id = parse_job_id(wanted.parent)
    assert parent_id is not None
    return parent_id
