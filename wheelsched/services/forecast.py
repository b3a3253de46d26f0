"""Counts the jobs that fall due in each coming minute, by queue, so that operators can see a spike in advance.

Existing jobs, including each schedule's pending occurrence, are counted from the index, which is ordered by time. Later occurrences are
computed. Future retries and jobs that clients have yet to create are not included.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from operator import itemgetter
from typing import Final

import msgspec

from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc, encode
from wheelsched.core.errors import PayloadTooLarge
from wheelsched.cron import ScheduleTiming
from wheelsched.model import keys
from wheelsched.model.rows import decode_course, decode_definition
from wheelsched.model.states import TimingLane
from wheelsched.model.tenants import SYSTEM
from wheelsched.runtime.pacer import pace, paced
from wheelsched.scheduler.schedules.occurrence_calculator import OccurrenceCalculator
from wheelsched.services.result_types import MinuteForecast
from wheelsched.store import Store
from wheelsched.store.scanning import scan_rows, scan_slices

MINUTE_MS: Final = 60_000
_SLICE: Final = 500
# Up to this many occurrences of a schedule are enumerated. Beyond that they are counted per minute.
_LISTED_MAX: Final = 2_000

Due = defaultdict[int, Counter[str]]  # jobs by start of the minute and queue

# Each minute is encoded separately, because a day of 1,000 queues is too much for one iteration of the event loop.
FORECAST: Rpc[list[tuple[int, bytes]]] = Rpc("forecast", tuple[list[int], str, int, int], list[tuple[int, bytes]], is_safe=True)
_unpack: Final = msgspec.msgpack.Decoder(dict[str, int]).decode


class ForecastService:
    """Counts the jobs that will be due in each coming minute, by merging the counts from the leaders of all groups."""

    def __init__(self, store: Store, timetable: OccurrenceCalculator, leaders: LeaderRouter) -> None:
        self._store = store
        self._timetable = timetable
        self._leaders = leaders
        leaders.serve(FORECAST, self._here)

    async def minutes(self, tenant: str, *, from_ms: int, to_ms: int, top: int | None = None) -> list[MinuteForecast]:
        """Return a tenant's forecast for each minute that begins in [from_ms, to_ms), omitting empty minutes.

        If `top` is given, each minute lists only that many of its busiest queues. An empty `tenant` means all tenants, and their queues
        are then named `tenant/queue`.
        """
        try:
            found = await self._leaders.ask_all(FORECAST, lambda groups: (groups, tenant, from_ms, to_ms))
        except PayloadTooLarge:
            # The result does not fit in one RPC response, so request each half of the range separately.
            middle_ms = _minute((from_ms + to_ms) // 2)
            if not from_ms < middle_ms < to_ms:
                raise
            first = await self.minutes(tenant, from_ms=from_ms, to_ms=middle_ms, top=top)
            return first + await self.minutes(tenant, from_ms=middle_ms, to_ms=to_ms, top=top)
        minutes = groupby(heapq.merge(*found), key=itemgetter(0))
        summed = ((at_ms, _sum(packed for _, packed in parts)) for at_ms, parts in minutes)
        return [_busiest(at_ms, queues, top) async for at_ms, queues in paced(summed, tenant)]

    async def _here(self, groups: Sequence[int], tenant: str, from_ms: int, to_ms: int) -> list[tuple[int, bytes]]:
        """Return (minute, encoded counts by queue) in time order, for groups that this node leads."""
        self._leaders.require(*groups)
        counts = await forecast(self._store, self._timetable, groups, tenant, from_ms=from_ms, to_ms=to_ms)
        return [(at_ms, encode(counts.pop(at_ms))) async for at_ms in paced(sorted(counts), tenant)]


async def forecast(store: Store, timetable: OccurrenceCalculator, groups: Sequence[int], tenant: str, *, from_ms: int, to_ms: int) -> Due:
    """Count a tenant's due jobs by minute and queue, for the minutes that begin in [from_ms, to_ms).

    The cost is linear in its queues, due jobs and schedule occurrences. The function yields to the event loop about every millisecond.
    """
    counts: Due = defaultdict(Counter)
    for group in groups:
        await _count_rows(store, group, tenant, from_ms, to_ms, counts)
        await _count_occurrences(store, timetable, group, tenant, from_ms, to_ms, counts)
    return counts


async def _count_rows(store: Store, group: int, tenant: str, from_ms: int, to_ms: int, counts: Due) -> None:
    """Add a tenant's stored jobs in one group that are due in [from_ms, to_ms) to `counts`, by minute and queue.

    No job is decoded. The index keys are sorted by due time, so a binary search finds where each minute ends.
    """
    for prefix, _ in scan_rows(store, keys.COUNTS, keys.counts_prefix(group, tenant) if tenant else keys.group_prefix(group), size=_SLICE):
        owner, name = keys.parse_counts_key(prefix)
        if owner == SYSTEM and not tenant:
            continue
        queue = name if tenant else f"{owner}/{name}"
        slices = scan_slices(store, keys.INDEX, prefix + keys.time_prefix(from_ms), prefix + keys.time_prefix(to_ms), size=_SLICE)
        for rows in slices:
            first = 0
            while first < len(rows):
                minute_ms = _minute(keys.parse_place(rows[first][0][len(prefix) :])[0])
                end = bisect_left(rows, (prefix + keys.time_prefix(minute_ms + MINUTE_MS),), first)
                counts[minute_ms][queue] += end - first
                first = end
            await pace(tenant)
        await pace(tenant)


async def _count_occurrences(
    store: Store, timetable: OccurrenceCalculator, group: int, tenant: str, from_ms: int, to_ms: int, counts: Due
) -> None:
    """Add the future occurrences of a tenant's schedules in one group to `counts`.

    Each schedule's next occurrence is left out, because it already exists as a job, which `_count_rows` counts.
    """
    for rows in scan_slices(store, keys.SCHEDULES, keys.courses_prefix(group, tenant or None), size=_SLICE):
        for key, row in rows:
            course = decode_course(row)
            if course.next_at_ms == -1 or course.next_at_ms >= to_ms:
                continue
            definition_row = store.get(keys.SCHEDULES, keys.definition_key(group, *keys.parse_schedule_key(key)))
            if definition_row is None:
                continue
            definition = decode_definition(definition_row)
            timing, offset_ms = timetable.timing(definition), definition.offset_ms
            queue = definition.queue if tenant else f"{definition.tenant}/{definition.queue}"
            spread = _spread(timing, max(timetable.pending_until_ms(definition, course) + 1, from_ms - offset_ms), to_ms - offset_ms)
            async for at_ms, count in paced(spread, definition.tenant):
                if count:
                    counts[_minute(at_ms + offset_ms)][queue] += count
            await pace(tenant)
        await pace(tenant)


def _spread(timing: ScheduleTiming, from_ms: int, to_ms: int) -> Iterator[tuple[int, int]]:
    """Yield (time, number of runs) for a schedule's occurrences in [from_ms, to_ms). Each item costs about 5 us.

    Up to `_LISTED_MAX` occurrences are yielded one by one. If there are more, there is one item per minute, whose number may be 0.
    """
    total = timing.count(from_ms, to_ms) if from_ms < to_ms else 0
    if total <= _LISTED_MAX:
        at_ms = from_ms - 1
        for _ in range(total):
            at_ms = timing.next_after(at_ms)
            yield at_ms, 1
        return
    for at_ms in range(_minute(from_ms), to_ms, MINUTE_MS):
        yield at_ms, timing.count(max(at_ms, from_ms), min(at_ms + MINUTE_MS, to_ms))


def _sum(parts: Iterable[bytes]) -> Counter[str]:
    queues: Counter[str] = Counter()
    for packed in parts:
        queues.update(_unpack(packed))
    return queues


def _busiest(at_ms: int, queues: Counter[str], top: int | None) -> MinuteForecast:
    busiest = sorted(queues.items(), key=lambda item: (-item[1], item[0]))[:top]
    return MinuteForecast(at_ms, tuple(busiest), queues.total() - sum(count for _, count in busiest))


def due_in_minute(store: Store, group: int, at_ms: int, *, most: int) -> int:
    """Count a group's jobs that are due in the minute of `at_ms`. Precise and flexible jobs are each counted only up to `most`."""
    start_ms = _minute(at_ms)
    count = 0
    for lane in (TimingLane.PRECISE, TimingLane.FLEXIBLE):
        start, end = keys.job_range(group, lane, start_ms), keys.job_range(group, lane, start_ms + MINUTE_MS)
        count += len(store.scan(keys.JOBS, start, end, most))
    return count


def _minute(at_ms: int) -> int:
    return at_ms - at_ms % MINUTE_MS
