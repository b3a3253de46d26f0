"""Reads jobs from disk for the ready queues of `fair_keys`, and does their background work.

It takes many seconds to load or look up a million due jobs. Meanwhile, a search of the keys' summary rows finds the keys whose jobs lie
behind them. The search stops when the loading or the lookups end, so at worst it doubles their cost.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from wheelsched.core.ids import group_of, key_digest
from wheelsched.model import job_keys, keys
from wheelsched.model.job_keys import FRESH, UNFINISHED
from wheelsched.model.rows import CALLBACK_INDEX_BASE, KIND_JOB, JobState, ready_index_of, timer_flags
from wheelsched.runtime.pacer import pace
from wheelsched.scheduler.firing.timer_loader import TimerLoader
from wheelsched.scheduler.parking.job_key_concurrency import JobKeyBacklogParker, JobKeyIndexReader
from wheelsched.scheduler.ready.fair_keys import FairReadyQueue
from wheelsched.scheduler.ready.key_line import Mark
from wheelsched.scheduler.ready.queue_registry import QueueRegistry
from wheelsched.scheduler.ready.queues import QueueState
from wheelsched.scheduler.timers.wheels import pack
from wheelsched.store import Store

# Fewer unsorted jobs than this are looked up in about a tenth of a second, so no search is needed.
SEARCH_FROM_JOBS: Final = 4_096
_SEARCHED_AT_ONCE: Final = 64


class FairKeyReader:
    """Creates the node's `FairReadyQueue`s and keeps them supplied. `on_ready(queue)` is called when a queue may have new ready jobs."""

    def __init__(
        self,
        store: Store,
        queues: QueueRegistry,
        loader: TimerLoader,
        index: JobKeyIndexReader,
        parker: JobKeyBacklogParker,
        *,
        led: Sequence[int],
        watermark_ms: Callable[[int], int],
        on_ready: Callable[[QueueState], None],
        group_count: int,
    ) -> None:
        self.parker = parker
        self.busy: dict[FairReadyQueue, QueueState] = {}  # those with background work
        self._store = store
        self._queues = queues
        self._loader = loader
        self._index = index
        self._led = led
        self._watermark_ms = watermark_ms
        self._on_ready = on_ready
        self._group_count = group_count
        self._searches: dict[int, bytes] = {}  # by group: the next summary row

    def new_ready_queue(self, queue: QueueState, lane: int, ready_index: int, bound: int) -> FairReadyQueue:
        flags = timer_flags(queue.number, ready_index % CALLBACK_INDEX_BASE, KIND_JOB, ready_index >= CALLBACK_INDEX_BASE)
        return FairReadyQueue(bound, _Source(self, queue, lane, ready_index, flags))

    def read_key(self, queue: QueueState, lane: int, ready_index: int, key: str, mark: Mark, rows_max: int) -> tuple[bytes, Mark | None]:
        if not key:
            return self._loader.refill(queue, lane, ready_index, mark, rows_max, skips=lambda _, state: bool(state.job_key))
        digest = key_digest(queue.tenant, queue.name, key)
        group = group_of(digest, self._group_count)
        row = self._index.row(group, digest)
        if not row.job_count:
            return b"", None
        mark = max(mark, keys.parse_place(row.firsts[UNFINISHED])[:2])  # skip the deleted entries
        states, reached = self._loader.scan_queued(
            group, keys.SCHEDULES, job_keys.section_prefix(group, digest, UNFINISHED), mark, rows_max
        )
        return pack([(state, queue) for state in states if state.lane == lane and ready_index_of(state) == ready_index]), reached

    def search(self, groups: Sequence[int]) -> None:
        """Search these groups for keys that have due jobs, for as long as such jobs may be hidden behind a backlog."""
        for group in groups:
            self._searches.setdefault(group, job_keys.key_row_key(group, b""))

    async def run_once(self) -> bool:
        """Do a slice of each kind of work. Return False if there was none."""
        has_worked = False
        if self._searches:
            is_sorting = any(len(ready.unsorted) >= SEARCH_FROM_JOBS for ready in self.busy)
            is_sorting = is_sorting or any(queue.settings.fair_keys for queue in self._queues.spilled())
            rows_left = _SEARCHED_AT_ONCE
            while self._searches and rows_left > 0:
                start = self._searches.pop(group := next(iter(self._searches)))
                if group in self._led and (is_sorting or self._loader.is_rebuilding(group)):
                    rows_left -= self._search_slice(group, start) + 2
                    has_worked = True
            await pace()
        for ready in list(self.busy):
            if (queue := self.busy.pop(ready, None)) is not None and ready.work_slice():
                self.busy[ready], has_worked = queue, True
                self._on_ready(queue)
                await pace(queue.tenant)
        return has_worked

    def _search_slice(self, group: int, start: bytes) -> int:
        rows = self._store.scan(keys.SCHEDULES, start, keys.prefix_end(job_keys.key_row_key(group, b"")), _SEARCHED_AT_ONCE)
        if len(rows) == _SEARCHED_AT_ONCE:
            self._searches[group] = rows[-1][0] + b"\0"
        end = keys.time_prefix(self._watermark_ms(group) + 1)
        firsts = [first for _, row in rows for first in job_keys.decode_key_row(row).firsts[FRESH:] if b"" < first < end]
        for state in self._loader.queued_of(group, sorted(first[-keys.PLACE_BYTES :] for first in firsts)):
            queue = self._queues.ensure(state.tenant, state.queue)
            if (ready := queue.fair_queue_of(state)) is None:
                continue
            if self._loader.will_read(group, state) or ((first := ready.unsorted_from) and first <= (state.fire_at_ms, state.serial)):
                ready.add_key(state)
                self._on_ready(queue)
        return len(rows)


@dataclass(slots=True)
class _Source:
    """The `FairKeySource` of one ready queue."""

    reader: FairKeyReader
    queue: QueueState
    lane: int
    ready_index: int
    flags: int

    @property
    def limits_keys(self) -> bool:
        return self.queue.settings.limits_keys

    def states(self, records: bytes) -> list[JobState]:
        return self.reader.parker.states(self.lane, records)

    def read_key(self, key: str, mark: Mark, rows_max: int) -> tuple[bytes, Mark | None]:
        return self.reader.read_key(self.queue, self.lane, self.ready_index, key, mark, rows_max)

    def parks(self, state: JobState) -> bool:
        return self.reader.parker.park(self.queue, state)

    def on_background_work(self, ready: FairReadyQueue) -> None:
        self.reader.busy[ready] = self.queue
