"""A slow background check that every due or running job on disk is also in the leader's memory. It restores any that are missing.

Every repair indicates a bug, so the repair count must stay zero. Ready queues hand out jobs in order of (fire_at, serial). So a QUEUED job
has been lost if it sorts before the head of its ready queue and is neither reserved nor spilled, or if it is spilled and no refill will
read it. Leases, retries and held jobs can be looked up directly.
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
from wheelsched.model.schedules import ScheduleRunPhase
from wheelsched.model.states import LEASED, Status, TimingLane
from wheelsched.runtime.pacer import pace, pace_check
from wheelsched.scheduler.callbacks.callback_targets import CallbackTargetLimiter
from wheelsched.scheduler.firing.fire_loop import FireLoop
from wheelsched.scheduler.firing.timer_loader import TimerLoader
from wheelsched.scheduler.parking.concurrency_caps import ConcurrencyLimitRegistry
from wheelsched.scheduler.parking.job_key_concurrency import JobKeyBacklogParker
from wheelsched.scheduler.ready.queue_registry import QueueRegistry
from wheelsched.scheduler.running.leases import LeaseTracker
from wheelsched.scheduler.schedules.occurrences import OccurrenceLoop
from wheelsched.scheduler.timers.wheels import Timers
from wheelsched.store import Store
from wheelsched.store.first_live_key_cache import FirstLiveKeyCache

SLICE_ROWS = 200
# A job that became due this recently may still be waiting for its `Fire` to be applied.
GRACE_MS = 5_000

log = structlog.get_logger()


class MemoryConsistencyCheck:
    """Periodically checks that every due or running job on disk is also in the leader's memory."""

    def __init__(
        self,
        store: Store,
        heads: FirstLiveKeyCache,
        replicas: MultiRaft,
        timers: Timers,
        queues: QueueRegistry,
        caps: ConcurrencyLimitRegistry,
        large_keys: JobKeyBacklogParker,
        targets: CallbackTargetLimiter,
        leases: LeaseTracker,
        loader: TimerLoader,
        occurrences: OccurrenceLoop,
        *,
        led: Sequence[int],
        interval_s: float,
        repair: Callable[[int, JobState], None],
        firing: FireLoop,
    ) -> None:
        """Create the check. It calls `repair(group, state)` for each job that is missing from memory."""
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
        self._firing = firing
        self.sweep_count = 0

    async def run(self) -> None:
        while True:
            await asyncio.sleep(self._interval_s)
            if not self._loader.is_behind:
                await self.sweep(pace_check)

    async def sweep(self, rest: Callable[[], Awaitable[None]] = pace) -> int:
        """Compare disk and memory once for every group that this node leads, and return how many missing jobs were restored to memory.

        Jobs are checked in batches, and `rest` is awaited between them.
        """
        repairs = 0
        for lane in (TimingLane.PRECISE, TimingLane.FLEXIBLE):
            for group in list(self._led):
                await pace()
                repairs += await self._sweep_group(group, lane, rest)
        self.sweep_count += 1
        return repairs

    async def _sweep_group(self, group: int, lane: int, rest: Callable[[], Awaitable[None]]) -> int:
        prefix = keys.job_range(group, lane, 0)[:3]
        start = self._heads.lower_bound(keys.JOBS, prefix)
        repairs = 0
        # Stop if the loader is behind: a group that was lost and regained during the sweep is not in memory until it is reloaded.
        while group in self._led and not self._loader.is_behind:
            end = keys.job_range(group, lane, max(self._settled_ms(group), 0))
            rows = self._store.scan(keys.JOBS, start, end, SLICE_ROWS)
            repairs += self._check(group, lane, [keys.parse_job_key(key)[4] for key, _ in rows])
            if len(rows) < SLICE_ROWS:
                return repairs
            start = rows[-1][0] + b"\0"
            await rest()
        return repairs  # the group was lost, or is being reloaded

    def _settled_ms(self, group: int) -> int:
        """Return a cutoff time for a group. Every job that became due before it should have reached its ready queue by now."""
        # The grace period is measured from the wheel's hand, because the watermark of an idle group does not advance.
        return min(self._replicas.watermark_ms(group) + 1, self._timers.slowest_hand_ms - GRACE_MS)

    def _check(self, group: int, lane: int, job_ids: Sequence[bytes]) -> int:
        """Check and repair a slice of jobs without awaiting, so that no job changes in between. Return the number of repairs."""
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
            if state.status == Status.RETRYING and self._timers.distant.has(group, state.serial):
                return False  # the loader has yet to set its timer
            return due_at_ms(state) < self._settled_ms(group) and self._was_passed_over(state) and not self._firing.may_hold(group, state)
        is_buffered = state.run is not None and state.run.phase == ScheduleRunPhase.BUFFERED
        if state.held and (is_buffered or is_running_flow(state) or state.job_id in self._occurrences):
            return False  # it needs no timer, or `OccurrenceLoop` is already handling it
        if due_at_ms(state) <= self._timers.hand_ms and (self._settled_ms(group) <= due_at_ms(state) or self._firing.is_firing(group)):
            return False  # swept, and its `Fire` is in flight
        return not self._timers.has_details(group, state.serial)

    def _was_passed_over(self, state: JobState) -> bool:
        queue = self._queues.ensure(state.tenant, state.queue)
        sort_key = (state.fire_at_ms, state.serial)
        if queue.is_only_on_disk(state.lane, ready_index_of(state), sort_key):
            return not queue.will_refill
        if queue.reserved or (state.callback and self._targets.has_parked(queue)):
            return False
        if (fair := queue.fair_queue_of(state)) is not None:
            return not fair.may_hold(state)
        head = queue.ready_queue(state.lane, ready_index_of(state)).head()
        return head is None or sort_key < head
