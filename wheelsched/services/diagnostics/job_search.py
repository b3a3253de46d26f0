"""Finds jobs by a piece of text that a person has at hand: the end of a job id, or a job key.

Neither needs an index of its own. The last bits of an id name its group, so only that group's ids are scanned. A job key names one group
for each queue. There, the key's unfinished jobs are indexed, and the queue's newest finished jobs are scanned.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import aclosing
from itertools import count, takewhile
from typing import Final

import msgspec

from wheelsched.cluster.routing.paging import PageByteBudget
from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.ids import ID_BYTES, group_of, key_digest, partition_of
from wheelsched.model import keys
from wheelsched.model.rows import decode_state, place_of
from wheelsched.model.states import FINAL, Status
from wheelsched.model.tenants import covers
from wheelsched.runtime.pacer import pace, paced
from wheelsched.scheduler.ready.queue_registry import QueueRegistry
from wheelsched.services.jobs.job_listing import SortKeyRange
from wheelsched.services.jobs.service import JobService
from wheelsched.services.result_types import JobFilter, JobRecord
from wheelsched.store import Store

MATCHES_MAX = 50
# The most ids that one request scans. With 32 groups, that covers three million jobs.
IDS_SCANNED_MAX = 100_000
# The most finished jobs that a leader scans for a job key, shared between the queues. A job counts once more for each `_ROW_BYTES`.
FINISHED_SCANNED_MAX = 20_000
_ROW_BYTES: Final = 2_048
_IDS_AT_ONCE: Final = 1_000
# Lists show an id as an ellipsis and its last 8 digits.
_ID_END: Final = re.compile(r"(?:job_|…|\.\.\.)?([0-9a-f]{8,32})")


class JobSearchQuery(msgspec.Struct, frozen=True):
    """What to search for. `queue` is empty for any queue, and `allowed` has the queue patterns that the caller's token is restricted to.

    An empty `tenant` searches the job ids of all tenants, but no job keys.
    """

    tenant: str
    text: str
    queue: str = ""
    allowed: tuple[str, ...] | None = None

    def includes(self, queue: str) -> bool:
        return self.queue in ("", queue) and covers(self.allowed, queue)


class JobSearchPage(msgspec.Struct, array_like=True):
    """One page of the results of a job search.

    `cursor` is where the scan for matching job ids continues, or None if it is complete. `is_exact` is False if the search by job key
    stopped at a limit, so that more jobs may have the key.
    """

    jobs: list[JobRecord] = []
    cursor: bytes | None = None
    is_exact: bool = True


FIND_BY_ID: Final[Rpc[JobSearchPage]] = Rpc("find_by_id", tuple[JobSearchQuery, int, str, bytes | None], JobSearchPage, is_safe=True)
FIND_BY_KEY: Final[Rpc[JobSearchPage]] = Rpc("find_by_key", tuple[JobSearchQuery, list[int]], JobSearchPage, is_safe=True)


class JobSearchService:
    """Searches for jobs by the last digits of their id, and by the job key that a client gave them. Each request does limited work."""

    def __init__(self, store: Store, queues: QueueRegistry, jobs: JobService, leaders: LeaderRouter) -> None:
        self._store = store
        self._queues = queues
        self._jobs = jobs
        self._leaders = leaders
        leaders.serve(FIND_BY_ID, self._by_id_here)
        leaders.serve(FIND_BY_KEY, self._by_key_here)

    async def find(self, query: JobSearchQuery, cursor: bytes | None) -> JobSearchPage:
        """Return the matching jobs, the latest due first. Only the first page, which has no `cursor`, includes the matches by job key."""
        found = JobSearchPage()
        if cursor is None and query.tenant:
            for part in await self._leaders.ask_all(FIND_BY_KEY, lambda groups: (query, groups)):
                found = _with_jobs(found, part.jobs, is_exact=part.is_exact)
        if match := _ID_END.fullmatch(query.text):
            group = group_of(bytes.fromhex(match[1].zfill(2 * ID_BYTES)), self._leaders.group_count)
            by_id = await self._leaders.ask(group, FIND_BY_ID, query, group, match[1], cursor)
            found.jobs, found.cursor = found.jobs + by_id.jobs, by_id.cursor
        distinct = {job.state.job_id: job for job in found.jobs}
        found.jobs = sorted(distinct.values(), key=lambda job: place_of(job.state), reverse=True)
        return found

    async def _by_id_here(self, query: JobSearchQuery, group: int, digits: str, cursor: bytes | None) -> JobSearchPage:
        """Find the jobs in one group whose ids end with the hexadecimal `digits`.

        The ids are scanned in descending order, starting below `cursor`. If they are time-ordered, the newest jobs therefore come first.
        """
        prefix, tail = keys.group_prefix(group), bytes.fromhex(digits[len(digits) % 2 :])
        end = keys.prefix_end(prefix) if cursor is None else prefix + cursor
        if len(tail) == ID_BYTES:  # a whole id needs no scan
            prefix, end = prefix + tail, prefix + tail + b"\0"
        found = JobSearchPage()
        for scanned in count(0, _IDS_AT_ONCE):
            self._leaders.require(group)
            rows = self._store.scan_back(keys.STATE, prefix, end, _IDS_AT_ONCE)
            if rows and (scanned >= IDS_SCANNED_MAX or len(found.jobs) >= MATCHES_MAX):
                # The last id may be another tenant's, so the cursor has only as much of it as is needed to continue.
                size = next(size for size in range(len(prefix), len(end) + 1) if end[:size] > rows[0][0])
                found.cursor = end[len(prefix) : size]
                break
            for state in [decode_state(row) for key, row in rows if key.endswith(tail) and key.hex().endswith(digits)]:
                wanted = JobFilter(query.tenant or state.tenant, is_basic=True)
                if query.includes(state.queue) and (record := self._jobs.matching(wanted, place_of(state), None)) is not None:
                    found.jobs.append(record)
            if len(rows) < _IDS_AT_ONCE:
                break
            end = rows[-1][0]
            await pace(query.tenant)
        return found

    async def _by_key_here(self, query: JobSearchQuery, groups: Sequence[int]) -> JobSearchPage:
        self._leaders.require(*groups)
        found = JobSearchPage()
        ranges: list[tuple[str, bytes, Status]] = []  # (queue, the key's digest, a final status that the queue has jobs of)
        async for queue in paced(list(self._queues.of_tenant(query.tenant)), query.tenant):
            digest = key_digest(query.tenant, queue.name, query.text)
            if not query.includes(queue.name) or (group := group_of(digest, self._leaders.group_count)) not in groups:
                continue
            ranges += [(queue.name, digest, status) for status in FINAL if any(queue.cells[3 * status : 3 * status + 3])]
            if any(queue.cells[: 3 * Status.SUCCEEDED]) and found.is_exact:
                wanted = JobFilter(query.tenant, queue.name, descending=True, is_basic=True, job_key=query.text)
                page = await self._jobs.page_here(wanted, [group], None, MATCHES_MAX + 1)
                found = _with_jobs(found, page.jobs, is_exact=page.cursor is None)
        for name, digest, status in ranges:
            finished = await self._finished(query, name, digest, status, FINISHED_SCANNED_MAX // len(ranges))
            found = _with_jobs(found, finished.jobs, is_exact=finished.is_exact)
        self._leaders.require(*groups)
        return found

    async def _finished(self, query: JobSearchQuery, queue: str, digest: bytes, status: Status, budget: int) -> JobSearchPage:
        """Find the finished jobs in `queue` that have this `status` and whose job key is `query.text`.

        `digest` is the key's hash, which determines the group to scan. The scan goes newest first and stops after about `budget` rows, a
        large row counting as several. If it stops early, the result's `is_exact` is False.
        """
        wanted = JobFilter(query.tenant, queue, frozenset({status}), descending=True, is_basic=True)
        group, partition, key = group_of(digest, self._leaders.group_count), partition_of(digest), query.text.encode()
        found = JobSearchPage()
        async with aclosing(self._jobs.listing.walk(wanted, [group], SortKeyRange.of(wanted))) as batches:
            async for rows in batches:
                if budget < 0 or len(found.jobs) > MATCHES_MAX:
                    found.is_exact = False
                    break
                for place, row in rows:
                    assert row is not None
                    budget -= 1 + len(row) // _ROW_BYTES
                    if partition_of(place[-ID_BYTES:]) == partition and key in row:
                        record = self._jobs.matching(wanted, place, row)
                        if record is not None and record.state.job_key == query.text:
                            found.jobs.append(record)
        return found


def _with_jobs(found: JobSearchPage, jobs: list[JobRecord], *, is_exact: bool) -> JobSearchPage:
    """Add jobs to a page, and keep those that were due last: at most `MATCHES_MAX`, and no more than fit in one response."""
    if not jobs:
        return JobSearchPage(found.jobs, None, found.is_exact and is_exact)
    jobs = sorted([*found.jobs, *jobs], key=lambda job: place_of(job.state), reverse=True)
    kept = list(takewhile(PageByteBudget().takes, jobs[:MATCHES_MAX]))
    return JobSearchPage(kept, None, found.is_exact and is_exact and len(kept) == len(jobs))
