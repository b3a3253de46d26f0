"""The pacer, which decides when a node does work that can wait: scans, expiries, purges, deletions, early decisions and checks.

Such work awaits `pace` between its items, or iterates with `paced`, and proposes its commands inside `paced_writes`. It needs no pauses or
slice sizes of its own. All of it together runs in *slices* of about 2 ms, with a rest between them that is longer while precise jobs are
starting. Tenants take turns, and the node's own loops count as one more tenant.

`asyncio.sleep(0)` is no substitute for a rest. A job needs a dozen loop iterations to start, and would wait for a slice in each. Also, a
loop that is never idle takes the GIL back before the store's threads can run, so a scan would hold up every fsync until it ended.

A node in memory has no pacer, because it has no threads and its runs must be repeatable. There, these functions only yield.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from enum import Enum
from typing import Any, Final, TypeVar

Item = TypeVar("Item")

# A slice grows if the loop is so busy that a rest lasts longer than planned, so that the work still gets its share.
SLICE_S, SLICE_S_MAX = 0.002, 0.008
# The most batches of commands in flight. A slower batch stops counting, because its group may have lost its quorum.
WRITES_MAX, WRITE_PATIENCE_S = 2, 0.25
_TIMER_RESOLUTION_S: Final = 0.001
_WOKEN_MAX: Final = 16  # many short scans can share a slice
_CHECK_REST_S: Final = 0.05
_SORTED_AT_ONCE: Final = 500
_ITEMS_PER_YIELD: Final = 25  # without a pacer


class Share(Enum):
    """How long paced work may run for each second that it rests."""

    NORMAL = 2.0
    BESIDE_PRECISE_JOB = 1 / 3
    BESIDE_BURST = 1 / 19


class _Line:
    """Waiting tasks, ordered so that each tenant has one in each round."""

    def __init__(self) -> None:
        self.waiting: list[tuple[tuple[int, int], asyncio.Future[None]]] = []  # a heap, by ticket
        self._last_rounds: dict[str, int] = {}
        self._round = 0
        self._arrivals = itertools.count()

    async def wait(self, tenant: str, try_enter: Callable[[], bool]) -> None:
        """Wait until `try_enter` succeeds after a wake-up. The task keeps its place until then."""
        own_round = self._last_rounds[tenant] = max(self._last_rounds.get(tenant, 0), self._round) + 1
        ticket = own_round, next(self._arrivals)
        try:
            while True:
                woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
                heapq.heappush(self.waiting, (ticket, woken))
                await woken
                if try_enter():
                    self._round = max(self._round, own_round)
                    return
        finally:
            if self._last_rounds.get(tenant) == own_round:
                del self._last_rounds[tenant]

    def wake(self, count: int) -> None:
        while count > 0 and self.waiting:
            if not (woken := heapq.heappop(self.waiting)[1]).done():
                woken.set_result(None)
                count -= 1


class _Pacer:
    """A token bucket of time, which fills during a rest and is spent by a slice. A slice ends with its loop iteration at the latest."""

    def __init__(self, share: Callable[[], Share], now_s: Callable[[], float]) -> None:
        self._loop = asyncio.get_running_loop()
        self._share = share
        self._now_s = now_s
        self._workers, self._writers = _Line(), _Line()
        self._writes: set[object] = set()
        self._credit_s = SLICE_S
        self._since_s = self._worked_until_s = now_s()  # when the slice began or the credit was updated, and the last sign of work
        self._is_in_slice = self._is_resting = False

    def has_time(self) -> bool:
        """Return whether a slice is in progress and has time left."""
        self._worked_until_s = self._now_s()
        return self._is_in_slice and self._worked_until_s < self._since_s + self._credit_s

    async def wait_for_turn(self, tenant: str) -> None:
        if not (self._is_in_slice or self._is_resting):
            self._earn(SLICE_S)
            if self._credit_s >= SLICE_S / 2:
                self._enter_slice()
                return
            self._rest()
        await self._workers.wait(tenant, self._enter_slice)

    def charge_slice(self) -> None:
        if not self._is_in_slice:
            self._earn(SLICE_S)
        self._credit_s -= SLICE_S

    def _enter_slice(self) -> bool:
        if self._is_in_slice:
            return self.has_time()
        self._is_in_slice, self._since_s = True, self._now_s()
        self._loop.call_soon(self._end_slice)
        return True

    def _end_slice(self) -> None:
        # The time since the last sign of work may belong to other tasks, so it uses up the credit but causes no debt.
        now_s = self._now_s()
        spent_s = max(self._worked_until_s - self._since_s, min(now_s - self._since_s, self._credit_s))
        self._is_in_slice, self._since_s, self._credit_s = False, now_s, max(self._credit_s - spent_s, -SLICE_S_MAX)
        self._rest_if_needed()

    def _earn(self, credit_s_max: float) -> None:
        now_s = self._now_s()
        self._credit_s, self._since_s = min(self._credit_s + (now_s - self._since_s) * self._share().value, credit_s_max), now_s

    def _rest(self) -> None:
        self._is_resting = True
        self._loop.call_later(_TIMER_RESOLUTION_S, self._end_rest)

    def _rest_if_needed(self) -> None:
        self._is_resting = False
        if self._workers.waiting and not self._is_in_slice:
            self._rest()

    def _end_rest(self) -> None:
        self._earn(SLICE_S_MAX)
        if self._credit_s < 0.9 * SLICE_S:  # a timer can fire a little early
            self._rest()
        else:
            self._workers.wake(_WOKEN_MAX)
            self._loop.call_soon(self._rest_if_needed)  # all of those tasks may be cancelled before one begins a slice

    @asynccontextmanager
    async def writing(self, tenant: str) -> AsyncIterator[None]:
        write, timer = object(), None
        try:
            await self._join_writers(tenant)
            self._writes.add(write)
            timer = self._loop.call_later(WRITE_PATIENCE_S, self._end_write, write)
            yield
        finally:
            if timer is not None:
                timer.cancel()
            self._end_write(write)

    async def _join_writers(self, tenant: str) -> None:
        # Even with room, join the line. Otherwise a loop could take back the place that it has just given up.
        self._loop.call_soon(self._wake_writers)
        await self._writers.wait(tenant, lambda: len(self._writes) < WRITES_MAX)

    def _end_write(self, write: object) -> None:
        self._writes.discard(write)
        self._wake_writers()

    def _wake_writers(self) -> None:
        self._writers.wake(WRITES_MAX - len(self._writes))


_pacers: Final[dict[asyncio.AbstractEventLoop, _Pacer]] = {}


@contextmanager
def pacing(share: Callable[[], Share], now_s: Callable[[], float] = time.perf_counter) -> Iterator[None]:
    """Give the running loop a pacer for the duration of the block. `share` returns what the work may use at the moment."""
    loop = asyncio.get_running_loop()
    _pacers[loop] = _Pacer(share, now_s)
    try:
        yield
    finally:
        _pacers.pop(loop, None)


async def pace(tenant: str = "") -> None:
    """Return at once if the current slice has time left, and otherwise at the tenant's next turn. The node's own loops name no tenant."""
    if (pacer := _pacers.get(asyncio.get_running_loop())) is None:
        await asyncio.sleep(0)
    elif not pacer.has_time():
        await pacer.wait_for_turn(tenant)


async def paced(items: Iterable[Item], tenant: str = "") -> AsyncIterator[Item]:
    """Yield the items, with `pace` between them. Other tasks may run meanwhile, so pass a copy of a collection that can change."""
    pacer = _pacers.get(asyncio.get_running_loop())
    for index, item in enumerate(items):
        if index and (index % _ITEMS_PER_YIELD == 0 if pacer is None else not pacer.has_time()):
            await pace(tenant)
        yield item


async def paced_sorted(items: list[Item], key: Callable[[Item], Any]) -> list[Item]:
    """Like `sorted`, for a list that may be too long to sort in one slice."""
    runs = [sorted(items[at : at + _SORTED_AT_ONCE], key=key) async for at in paced(range(0, len(items), _SORTED_AT_ONCE))]
    return [item async for item in paced(heapq.merge(*runs, key=key))]


async def pace_after_slice() -> None:
    """Like `pace`, but first count a whole slice, for work that another task has just done on the caller's behalf."""
    if (pacer := _pacers.get(asyncio.get_running_loop())) is not None:
        pacer.charge_slice()
    await pace()


async def pace_check() -> None:
    """Like `pace`, but rest first, so that a periodic check of all data takes only a few percent of a core."""
    await asyncio.sleep(_CHECK_REST_S)
    await pace()


@asynccontextmanager
async def paced_writes(tenant: str = "") -> AsyncIterator[None]:
    """Wait for a turn to propose commands. The block proposes one batch, which changes a few hundred jobs at most, and waits for it."""
    if (pacer := _pacers.get(asyncio.get_running_loop())) is None:
        yield
    else:
        await pace(tenant)
        async with pacer.writing(tenant):
            yield
