"""Finds the jobs that may match a filter in the groups that this node leads: all in any order, or the first few in listing order.

Each status has its own source. Finished jobs are in the `done` column family, in one key range per group, queue and status. Queued jobs
are in `index` up to the watermark, and scheduled jobs above it. Leased, retrying and held jobs are tracked in memory.

The ranges are not merge-sorted, because a thousand queues have 32,000 of them. They are read one after another, and the best sort keys
so far narrow the span for the rest, so most ranges cost one seek. Unfinished jobs are read first, so a job that finishes during the scan
is still found in `done`.

Listing order is by `fire_at`, and then by creation. A held job is one that the watermark does not fire; a command must release it.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import product
from typing import Final

from wheelsched.core.ids import ID_BYTES, group_of, key_digest
from wheelsched.model import job_keys, keys
from wheelsched.model.rows import decode_counts, is_job_of, label_bytes
from wheelsched.model.states import FINAL, Status, TimingLane
from wheelsched.runtime.pacer import pace, paced
from wheelsched.scheduler.dispatcher import Dispatcher
from wheelsched.scheduler.ready.queues import QueueState
from wheelsched.services.jobs.payload_search import PayloadSearch, payload_search
from wheelsched.services.jobs.privacy import ContentPrivacy
from wheelsched.services.result_types import JobFilter
from wheelsched.store import Rows, Store
from wheelsched.store.first_live_key_cache import FirstLiveKeyCache
from wheelsched.store.read_ahead import keys_beyond

_BATCH_ROWS_MIN, _BATCH_ROWS_MAX = 8, 256
# Batches are also limited by size, because rows contain payloads and results.
_BATCH_BYTES: Final = 512 * 1024
# One seek costs as much as reading this many rows.
_SEEK_ROWS: Final = 8
_QUEUES_AT_ONCE: Final = 250
# A smaller database is almost certainly cached, so reading ahead would only delay the listing.
READ_AHEAD_FROM_BYTES: Final = 64 * 1024 * 1024
_RANGES_AHEAD: Final = 64
_UNFINISHED: Final = frozenset(Status) - FINAL - {Status.DISCARDED}
_UNFINISHED_CELLS: Final = slice(0, 3 * Status.SUCCEEDED)

Row = tuple[bytes, bytes | None]  # (sort key, the job's row if it is finished)
# Stands for the row of a job that cannot match, and that a scan yields only to show its progress.
NO_MATCH: Final = b""
_Range = tuple[str, bytes, bytes, bytes]  # (column family, prefix, start sort key, end sort key)


@dataclass(slots=True)
class SortKeyRange:
    """A half-open range of job sort keys: start <= key < end. A sort key is a job's position in listings, and begins with its due time."""

    start: bytes
    end: bytes

    @classmethod
    def of(cls, wanted: JobFilter, cursor: bytes | None = None) -> SortKeyRange:
        """Return the range of sort keys that a listing has yet to read.

        This is the filter's range of due times, minus the part that earlier pages covered, which ends at `cursor`.
        """
        start, end = keys.time_prefix(wanted.from_ms), keys.time_prefix(wanted.to_ms)
        if cursor is None:
            return cls(start, end)
        return cls(start, min(end, cursor)) if wanted.descending else cls(max(start, cursor + b"\0"), end)


class JobScanner:
    """Scans for jobs that may match a filter, yielding to the event loop regularly. The caller must check each candidate."""

    def __init__(
        self,
        store: Store,
        heads: FirstLiveKeyCache,
        dispatcher: Dispatcher,
        privacy: ContentPrivacy,
        watermark_ms: Callable[[int], int],
        group_count: int,
    ) -> None:
        self._group_count = group_count
        self._store = store
        self._heads = heads
        self._privacy = privacy
        self._dispatcher = dispatcher
        self._active_jobs = dispatcher.active_jobs
        self._watermark_ms = watermark_ms

    async def first(
        self, wanted: JobFilter, groups: Sequence[int], cursor: bytes | None, count: int, misses: set[bytes] | None = None
    ) -> list[bytes]:
        """Return the sort keys of the first `count` jobs after `cursor` that may match the filter, in the filter's sort order.

        Those that are already known not to match are added to `misses`, so that the caller need not load them.
        For a filter with a job key and a queue, this reads the key's index without yielding to the event loop.
        """
        span = SortKeyRange.of(wanted, cursor)
        if wanted.job_key and wanted.queue:
            return self._first_of_key(wanted, groups, span, count)
        best: list[bytes] = []
        known: set[bytes] = set()
        misses = set() if misses is None else misses
        sorted_count = 0
        async for rows in self.walk(wanted, groups, span, one_in=8):
            best += [sort_key for sort_key, _ in rows if sort_key not in known]
            known.update(sort_key for sort_key, _ in rows)
            misses.update(sort_key for sort_key, row in rows if row == NO_MATCH)
            # Sort often, so that no single sort blocks the event loop for long.
            if len(best) - sorted_count > count // 8:
                best.sort(reverse=wanted.descending)
                known.difference_update(best[count:])
                misses.difference_update(best[count:])
                del best[count:]
                if (sorted_count := len(best)) == count:
                    span.start, span.end = (best[-1], span.end) if wanted.descending else (span.start, best[-1])
        return sorted(best, reverse=wanted.descending)[:count]

    async def walk(
        self, wanted: JobFilter, groups: Sequence[int], span: SortKeyRange, *, one_in: int = 32
    ) -> AsyncGenerator[list[Row], None]:
        """Yield the jobs that may match the filter and whose sort keys are in `span`, in batches and in no particular order.

        Each item is (sort key, row), and the row is None unless the job is finished. The caller may narrow `span` between batches.

        Most jobs that lack the filter's labels or payload text are skipped, but about one in `one_in` is yielded with `NO_MATCH`. A caller
        can thus limit the scan by counting items: otherwise a rare label could cause any number of rows to be read between two items.
        """
        if wanted.job_key or wanted.job_keys:
            names = [wanted.queue] if wanted.queue else [queue.name for queue in await self._holding(wanted, [_UNFINISHED_CELLS])]
            async for name, job_key in paced(product(names, wanted.job_keys or [wanted.job_key]), wanted.tenant):
                for rows in self._of_key(replace(wanted, queue=name, job_key=job_key), groups, span):
                    yield [(key[-keys.PLACE_BYTES :], None) for key, _ in rows]
                    await pace(wanted.tenant)
            return
        if wanted.queue and not await self._holding(wanted, [slice(None)]):
            return  # An idle Celery worker lists its revocations before it starts a task, and there usually are none.
        statuses = wanted.statuses or frozenset(Status)
        unfinished = statuses & _UNFINISHED
        reads_fired = bool(unfinished)
        if unfinished and Status.QUEUED not in unfinished and self._active_jobs.knows(groups):
            reads_fired = False
            async for sort_keys in self._active_jobs.find(frozenset(groups), wanted.tenant, wanted.queue, unfinished):
                yield [(sort_key, None) for sort_key in sort_keys if span.start <= sort_key < span.end]
        sources = [self._finished(wanted, groups, span, sorted(statuses & FINAL))]
        if reads_fired or Status.SCHEDULED in unfinished:
            sources.insert(0, self._unfinished(wanted, groups, span, fired=reads_fired, unfired=Status.SCHEDULED in unfinished))
        search = self._row_search(wanted)
        for source in sources:
            async for where in self._prepared(source, span) if self._may_be_cold() else source:
                for rows in self._scan_batches(where, span, wanted.descending):
                    if rows:
                        yield self._candidates(wanted, search, where[0], rows, one_in)
                    if len(rows) >= _BATCH_ROWS_MAX // 2 and self._may_be_cold():
                        await self._store.read_ahead(where[0], keys_beyond(rows, _BATCH_ROWS_MAX))
                    await pace(wanted.tenant)

    async def read_jobs_ahead(self, sort_keys: Sequence[bytes]) -> None:
        """Bring the state rows and job rows of these jobs into the caches, without blocking the event loop."""
        if sort_keys and self._may_be_cold():
            jobs = [(group_of(sort_key[-ID_BYTES:], self._group_count), *keys.parse_place(sort_key)) for sort_key in sort_keys]
            await self._store.read_ahead(keys.STATE, [keys.state_key(job[0], job[-1]) for job in jobs])
            await self._store.read_ahead(keys.JOBS, [keys.job_key(job[0], lane, *job[1:]) for job in jobs for lane in TimingLane])

    def _may_be_cold(self) -> bool:
        return self._store.statistics().disk_bytes >= READ_AHEAD_FROM_BYTES

    async def _prepared(self, ranges: AsyncIterator[_Range], span: SortKeyRange) -> AsyncIterator[_Range]:
        """Yield `ranges`, which lie in one column family, after reading both ends of each ahead. Most need nothing else."""
        while batch := await _take(ranges, _RANGES_AHEAD):
            ends = [prefix + end for _, prefix, low, high in batch for end in (max(low, span.start), min(high, span.end))]
            await self._store.read_ahead(batch[0][0], ends)
            for where in batch:
                yield where

    def _first_of_key(self, wanted: JobFilter, groups: Sequence[int], span: SortKeyRange, count: int) -> list[bytes]:
        sort_keys: list[bytes] = []
        for rows in self._of_key(wanted, groups, span):
            # A short batch is in ascending order, even in a descending scan.
            sort_keys += sorted((key[-keys.PLACE_BYTES :] for key, _ in rows), reverse=wanted.descending)
            if len(sort_keys) >= count:
                break
        return sort_keys[:count]

    def _of_key(self, wanted: JobFilter, groups: Sequence[int], span: SortKeyRange) -> Iterator[Rows]:
        """Yield batches of index entries for the unfinished jobs that have the filter's job key (`wanted.job_key`)."""
        digest = key_digest(wanted.tenant, wanted.queue, wanted.job_key)
        group = group_of(digest, self._group_count)
        row = job_keys.decode_key_row(self._store.get(keys.SCHEDULES, job_keys.key_row_key(group, digest)))
        if group in groups and row.job_count:
            prefix = job_keys.section_prefix(group, digest, job_keys.UNFINISHED)
            yield from self._scan_batches((keys.SCHEDULES, prefix, row.firsts[job_keys.UNFINISHED], span.end), span, wanted.descending)

    def _row_search(self, wanted: JobFilter) -> PayloadSearch | None:
        """Return the search by which rows may be skipped. Skipping moves a page's cursor, so it must not depend on hidden content."""
        if not wanted.payload or wanted.token_queues is not None:
            return None
        if wanted.hides_private and self._privacy.has_private_queue(wanted.tenant):
            return None
        return payload_search(wanted.payload)

    def _candidates(self, wanted: JobFilter, search: PayloadSearch | None, family: str, rows: Rows, one_in: int) -> list[Row]:
        if family == keys.JOBS:
            tenant, queue = wanted.tenant.encode(), wanted.queue.encode()
            rows = [row for row in rows if is_job_of(row[1], tenant, queue)]
        possible = rows
        if wanted.labels and family != keys.INDEX:
            label = label_bytes(*wanted.labels[0])
            possible = [row for row in possible if label in row[1]]
        if search is not None and family != keys.INDEX:
            possible = [row for row in possible if search.may_be_in(row[1])]
        found: list[Row] = [(key[-keys.PLACE_BYTES :], row if family == keys.DONE else None) for key, row in possible]
        if len(possible) < len(rows):
            # Keep one in `one_in` of the others, chosen by a byte of its id, so that a caller that limits the items also limits the rows.
            kept = dict(possible)
            found += [(key[-keys.PLACE_BYTES :], NO_MATCH) for key, _ in rows if key[-3] % one_in == 0 and key not in kept]
        if family != keys.DONE and wanted.statuses & _UNFINISHED == {Status.QUEUED}:
            return [item for item in found if not self._active_jobs.is_active(item[0])]
        return found

    def _scan_batches(self, where: _Range, span: SortKeyRange, descending: bool) -> Iterator[Rows]:
        """Yield the rows of one range in batches that start small and grow, since most ranges contribute few rows."""
        family, prefix, start, end = where
        size = _BATCH_ROWS_MIN
        while (low := prefix + max(start, span.start)) < (high := prefix + min(end, span.end)):
            if family in (keys.JOBS, keys.INDEX):
                low = max(low, self._heads.lower_bound(family, prefix))
            rows = self._store.scan(family, low, high, size) if low < high else []
            if len(rows) < size:
                yield rows
                return
            if descending:
                # Scan backwards only once the range is known to fill a batch. Otherwise the scan would continue through all the tombstones
                # before the range.
                rows = self._store.scan_back(family, low, high, size)
                end = rows[-1][0][len(prefix) :]
            else:
                start = rows[-1][0][len(prefix) :] + b"\0"
            yield rows
            size = max(_BATCH_ROWS_MIN, min(size * 4, _BATCH_ROWS_MAX, _BATCH_BYTES // max(1, *(len(row) for _, row in rows))))

    async def _unfinished(
        self, wanted: JobFilter, groups: Sequence[int], span: SortKeyRange, *, fired: bool, unfired: bool
    ) -> AsyncIterator[_Range]:
        queues = await self._holding(wanted, [_UNFINISHED_CELLS])
        by_time = await self._is_cheaper_by_time(wanted, queues)
        for group in groups:
            above = keys.time_prefix(self._watermark_ms(group) + 1)
            start, end = span.start if fired else above, span.end if unfired else above
            if by_time:
                for lane in TimingLane:
                    yield keys.JOBS, keys.job_range(group, lane, 0)[:3], start, end
            else:
                async for prefix, cells in self._counts(group, queues):
                    if any(cells[_UNFINISHED_CELLS]):
                        yield keys.INDEX, prefix, start, end
            await pace(wanted.tenant)

    async def _is_cheaper_by_time(self, wanted: JobFilter, queues: Sequence[QueueState]) -> bool:
        """Return whether scanning all unfinished jobs by due time is the cheaper way to find those of `queues`.

        The alternative is to read each queue's index, which costs one seek per queue and group. Scanning all jobs (the `jobs` column
        family) reads only two key ranges per group, and gets the jobs' labels with no extra read. But it must skip the jobs of all other
        queues and tenants.
        """
        needs_rows = bool(wanted.labels or wanted.payload)
        if len(queues) <= len(TimingLane) and not needs_rows:
            return False
        own = await _count_unfinished(queues)
        seeks = len(queues) * len(self._dispatcher.led) + (own if needs_rows else 0)
        return await _count_unfinished(list(self._dispatcher.queues)) - own < seeks * _SEEK_ROWS

    async def _finished(self, wanted: JobFilter, groups: Sequence[int], span: SortKeyRange, finals: list[Status]) -> AsyncIterator[_Range]:
        if all(span.start >= keys.time_prefix(self._watermark_ms(group) + 1) for group in groups):
            # Jobs with any other final status must have fired.
            finals = [status for status in finals if status in (Status.CANCELLED, Status.SKIPPED)]
        ranges = [(bytes((status,)), slice(3 * status, 3 * status + 3)) for status in finals]
        queues = await self._holding(wanted, [of_status for _, of_status in ranges])
        for group in groups:
            async for prefix, cells in self._counts(group, queues):
                for letter, of_status in ranges:
                    if any(cells[of_status]):
                        yield keys.DONE, prefix + letter, span.start, span.end

    async def _holding(self, wanted: JobFilter, cells: Sequence[slice]) -> list[QueueState]:
        """Return the queues that match the filter and have a job on this node in one of the statuses that `cells` selects.

        A queue counts its jobs by status and priority in a flat list, `QueueState.cells`. The `cells` argument has slices of that list.
        """
        known = self._dispatcher.queues
        queues = list(filter(None, [known.get(wanted.tenant, wanted.queue)]) if wanted.queue else known.of_tenant(wanted.tenant))
        return [queue async for queue in paced(queues, wanted.tenant) if any(any(queue.cells[part]) for part in cells)]

    async def _counts(self, group: int, queues: Sequence[QueueState]) -> AsyncIterator[tuple[bytes, list[int]]]:
        """Yield (index prefix, job counts) for each queue that has jobs in the group. The counts let callers skip empty ranges."""
        for start in range(0, len(queues), _QUEUES_AT_ONCE):
            prefixes = [queue.index_prefix(group) for queue in queues[start : start + _QUEUES_AT_ONCE]]
            for prefix, row in zip(prefixes, self._store.multiget(keys.COUNTS, prefixes), strict=True):
                if row is not None:
                    yield prefix, decode_counts(row).cells
            await pace()


async def _count_unfinished(queues: Sequence[QueueState]) -> int:
    return sum([sum(queue.cells[_UNFINISHED_CELLS]) async for queue in paced(queues)])


async def _take(ranges: AsyncIterator[_Range], count: int) -> list[_Range]:
    taken: list[_Range] = []
    while len(taken) < count and (where := await anext(ranges, None)) is not None:
        taken.append(where)
    return taken
