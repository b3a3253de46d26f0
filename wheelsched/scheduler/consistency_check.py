"""A slow sweep that compares the rows at or under the watermark with memory, and repairs what is missing. Its count must stay zero.

Ready queues hand out in order of (fire_at, serial), so a QUEUED row that sorts before the head of its ready queue, and is neither
reserved nor on disk alone, can only have been forgotten, and so can one on disk alone that no refill is going to read. Leases, retries
and held jobs are in tables that can be asked.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

import structlog

from wheelsched.cluster.replication import MultiRaft
from wheelsched.core.ids import format_job_id
from wheelsched.model import keys
from wheelsched.model.flows import is_running_flow
from wheelsched.model.rows import JobState, decode_state, due_at_ms, ready_index_of, status_of
from wheelsched.model.schedules import Phase
from wheelsched.model.states import LEASED, Lane, Status
from wheelsched.scheduler.callback_targets import CallbackTargets
from wheelsched.scheduler.key_limits import LargeKeys
from wheelsched.scheduler.leases import Leases
from wheelsched.scheduler.loader import TimerLoader
from wheelsched.scheduler.occurrences import Occurrences
from wheelsched.scheduler.queue_registry import QueueRegistry
from wheelsched.scheduler.schedule_limits import Caps
from wheelsched.scheduler.timers import Timers
from wheelsched.store import Store
from wheelsched.store.scan_bounds import ScanBounds

SLICE_ROWS = 200
# The sweep pauses between slices so that it takes a few percent of a core at most.
PAUSE_S = 0.05
# What became due this recently may still be on its way from the wheel through the log.
GRACE_MS = 5_000

log = structlog.get_logger()


class ConsistencyCheck:
    def __init__(
        self,
        store: Store,
        heads: ScanBounds,
        replicas: MultiRaft,
        timers: Timers,
        queues: QueueRegistry,
        caps: Caps,
        large_keys: LargeKeys,
        targets: CallbackTargets,
        leases: Leases,
        loader: TimerLoader,
        occurrences: Occurrences,
        *,
        led: Sequence[int],
        interval_s: float,
        repair: Callable[[int, JobState], None],
        yield_to_due_jobs: Callable[[], Awaitable[None]],
    ) -> None:
        """`repair(group, state)` puts a job back that memory had lost."""
        self._store = store
        self._heads = heads
        self._replicas = replicas
        self._timers = timers
        self._queues = queues
        self._caps = caps
        self._large_keys = large_keys
        self._targets = targets
        self._leases = leases
        self._loader = loader
        self._occurrences = occurrences
        self._led = led
        self._interval_s = interval_s
        self.repair = repair
        self._yield_to_due_jobs = yield_to_due_jobs
        self.sweep_count = 0

    async def run(self) -> None:
        while True:
            await asyncio.sleep(self._interval_s)
            if not self._loader.is_behind:
                await self.sweep(pause_s=PAUSE_S)

    async def sweep(self, *, pause_s: float = 0.0) -> int:
        """One pass over all groups and lanes; returns how many repairs it made."""
        repairs = 0
        for lane in (Lane.PRECISE, Lane.FLEXIBLE):
            for group in list(self._led):
                await self._yield_to_due_jobs()
                repairs += await self._sweep_group(group, lane, pause_s)
        self.sweep_count += 1
        return repairs

    async def _sweep_group(self, group: int, lane: int, pause_s: float) -> int:
        prefix = keys.job_range(group, lane, 0)[:3]
        start = self._heads.lower_bound(keys.JOBS, prefix)
        repairs = 0
        # A group that was lost and won again during the sweep is not in memory before it has been read anew.
        while group in self._led and not self._loader.is_behind:
            end = keys.job_range(group, lane, max(self._settled_ms(group), 0))
            rows = self._store.scan(keys.JOBS, start, end, SLICE_ROWS)
            repairs += self._check(group, lane, [keys.parse_job_key(key)[4] for key, _ in rows])
            if len(rows) < SLICE_ROWS:
                return repairs
            start = rows[-1][0] + b"\0"
            await asyncio.sleep(pause_s)
            await self._yield_to_due_jobs()
        return repairs  # led no more, or being read

    def _settled_ms(self, group: int) -> int:
        # The grace is counted from the hand: the watermark of a group that has nothing to fire stands still.
        return min(self._replicas.watermark_ms(group) + 1, self._timers.hand_ms - GRACE_MS)

    def _check(self, group: int, lane: int, job_ids: Sequence[bytes]) -> int:
        """Compare and repair in one turn, so that nothing moves in between."""
        rows = self._store.multiget(keys.STATE, [keys.state_key(group, job_id) for job_id in job_ids])
        missing = [state for row in rows if row is not None and self._is_missing(group, state := decode_state(row))]
        for state in missing:
            log.error("audit_repair", job_id=format_job_id(state.job_id), status=Status(state.status).name, queue=state.queue)
            self.repair(group, state)
        return len(missing)

    def _is_missing(self, group: int, state: JobState) -> bool:
        if state.status in LEASED:
            return self._leases.get(state.job_id) is None
        watermark_ms = self._replicas.watermark_ms(group)
        if status_of(state, watermark_ms) == Status.QUEUED:
            if self._caps.has_parked(state) or self._large_keys.has_unsorted(group):
                return False  # parked behind its cap, or about to be
            return due_at_ms(state) < self._settled_ms(group) and self._was_passed_over(state)
        is_buffered = state.run is not None and state.run.phase == Phase.BUFFERED
        if state.held and (is_buffered or is_running_flow(state) or state.job_id in self._occurrences):
            return False  # no instant is waited for, or its turn comes
        if self._settled_ms(group) <= due_at_ms(state) <= self._timers.hand_ms:
            return False  # swept, and on its way through the log
        return self._timers.details_of(group, state.serial) is None

    def _was_passed_over(self, state: JobState) -> bool:
        queue = self._queues.ensure(state.tenant, state.queue)
        sort_key = (state.fire_at_ms, state.serial)
        if queue.is_only_on_disk(state.lane, ready_index_of(state), sort_key):
            return not queue.will_refill
        if queue.reserved or (state.callback and self._targets.has_parked(queue)):
            return False
        head = queue.ready_queue(state.lane, ready_index_of(state)).head()
        return head is None or sort_key < head
