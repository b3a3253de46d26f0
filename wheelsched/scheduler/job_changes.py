"""Applies each change of a job to the leader's memory: queue counts, timers, leases and scan bounds.

This is the plain Python version, which handles one job at a time. It is the specification of `bulk_job_changes.py`.
"""

from __future__ import annotations

from collections.abc import Callable

from wheelsched.model import keys
from wheelsched.model.effects import RESIZE, JobsChanged
from wheelsched.model.rows import JobState, due_at_ms, job_key_of, place_of, ready_index_of, status_of
from wheelsched.model.states import Status, TimingLane
from wheelsched.model.tenants import SYSTEM
from wheelsched.runtime.metrics import Metrics
from wheelsched.scheduler.callbacks.callback_queue import CallbackJobDispatcher
from wheelsched.scheduler.firing.fire_loop import FireLoop
from wheelsched.scheduler.firing.timer_loader import TimerLoader
from wheelsched.scheduler.parking.concurrency_caps import ConcurrencyLimitRegistry
from wheelsched.scheduler.parking.job_key_concurrency import JobKeyBacklogParker
from wheelsched.scheduler.ready.queue_registry import QueueRegistry
from wheelsched.scheduler.ready.queues import QueueState
from wheelsched.scheduler.reporting.job_metrics import JobMetrics
from wheelsched.scheduler.running.leases import LeaseTracker
from wheelsched.scheduler.timers.wheels import Timers
from wheelsched.store.first_live_key_cache import FirstLiveKeyCache

Ready = tuple[list[tuple[JobState, QueueState]], list[tuple[JobState, QueueState]]]  # jobs that became QUEUED, by lane

# Looked up once: every changed job passes through here, and each access to an enum member costs 0.1 us.
_RETRYING, _CANCEL_REQUESTED, _DISCARDED = int(Status.RETRYING), int(Status.CANCEL_REQUESTED), int(Status.DISCARDED)
_LEASED = (int(Status.RUNNING), int(Status.CANCEL_REQUESTED))
_QUEUED = Status.QUEUED


class JobChangeHandler:
    """Moves each changed job between the timers, ready queues and leases, and keeps its queue's counts current."""

    def __init__(
        self,
        heads: FirstLiveKeyCache,
        queues: QueueRegistry,
        timers: Timers,
        leases: LeaseTracker,
        caps: ConcurrencyLimitRegistry,
        large_keys: JobKeyBacklogParker,
        loader: TimerLoader,
        firing: FireLoop,
        callbacks: CallbackJobDispatcher,
        recorder: JobMetrics,
        metrics: Metrics,
        *,
        watermark_ms: Callable[[int], int],
        group_count: int,
    ) -> None:
        self._heads = heads
        self._queues = queues
        self._timers = timers
        self._leases = leases
        self._caps = caps
        self._large_keys = large_keys
        self._loader = loader
        self._firing = firing
        self._callbacks = callbacks
        self._recorder = recorder
        self._metrics = metrics
        self._watermark_ms = watermark_ms
        self._lane_prefixes = [[keys.job_range(group, lane, 0)[:3] for group in range(group_count)] for lane in TimingLane]

    def on_change(
        self, group: int, change: JobsChanged, ready: Ready, packed: tuple[list[bytes], list[bytes]], touched: dict[QueueState, None]
    ) -> None:
        """Update memory for the jobs that one command changed.

        Args:
            ready: Collects, by lane, the jobs that became QUEUED. The caller adds them to the ready queues.
            packed: Collects such jobs as packed records. Only the batched subclass uses it.
            touched: Collects the queues that have gained capacity. The caller serves them.
        """
        for before, after in change.pairs():
            self._job_changed(group, change.cause, before, after, ready, touched)

    def _job_changed(
        self, group: int, cause: str, before: JobState | None, after: JobState | None, ready: Ready, touched: dict[QueueState, None]
    ) -> None:
        """Update memory for one job. `before` is None if the job was created, and `after` is None if it was removed."""
        if cause == "adopt":
            return  # the lease continues unchanged
        state = after or before
        assert state is not None
        queue = self._queues.ensure(state.tenant, state.queue)
        if cause == RESIZE and before is not None:
            queue.stored_bytes += state.stored_bytes - before.stored_bytes
            return
        watermark_ms = self._watermark_ms(group)
        if state.run is not None and state.job_key:
            self._large_keys.on_change(state)
        if before is not None:
            if before.status != _DISCARDED:
                queue.cells[before.status * 3 + before.priority] -= 1
                queue.stored_bytes -= before.stored_bytes
            if before.status <= _CANCEL_REQUESTED:
                self._leave(group, cause, before, after, queue, watermark_ms, touched)
            if before.status in _LEASED and (after is None or after.status not in _LEASED):
                touched[queue] = None  # an ended lease frees capacity under the concurrency limit
        if after is not None:
            if after.status != _DISCARDED:
                queue.cells[after.status * 3 + after.priority] += 1
                queue.stored_bytes += after.stored_bytes
            if after.status <= _CANCEL_REQUESTED:
                self.enter(group, before, after, queue, watermark_ms, ready)
        if cause == "hold_again":
            self._timers.upcoming.remove(state.serial)  # deciding it ahead again would race with the change that undid the decision
        if queue.tenant != SYSTEM:
            self._recorder.on_change(before, after, queue)

    def _leave(
        self,
        group: int,
        cause: str,
        before: JobState,
        after: JobState | None,
        queue: QueueState,
        watermark_ms: int,
        touched: dict[QueueState, None],
    ) -> None:
        """Remove an unfinished job from the leases, timers or QUEUED counts, according to its previous state."""
        if before.status in _LEASED:
            if after is None or after.status not in _LEASED:
                self._leases.end(before.job_id)
                if before.run is not None and not before.job_key:
                    touched.update(dict.fromkeys(self._caps.unpark(self._caps.get(before))))
        else:
            if queue.settings.fair_keys and (before.job_key or cause != "claim") and (after is None or after.version != before.version):
                queue.remove_from_line(before)
            if before.start_deadline_ms >= 0:
                self._leases.unwatch_start(before.job_id)
            if cause == "fire":
                self._timers.on_named(group, before)
            elif not self._loader.will_read(group, before):
                self._leave_waiting(group, before, queue, watermark_ms)
        if after is None or after.status > _CANCEL_REQUESTED or before.fire_at_ms != after.fire_at_ms or before.lane != after.lane:
            # The job's row and index row were deleted, because it finished or was rescheduled. The scan bounds may now advance.
            self._heads.note_deleted(keys.JOBS, self._lane_prefixes[before.lane][group])
            self._heads.note_deleted(keys.INDEX, queue.index_prefix(group))

    def _leave_waiting(self, group: int, before: JobState, queue: QueueState, watermark_ms: int) -> None:
        if status_of(before, watermark_ms) is _QUEUED:
            queue.leave_queued(group, before.priority)
        else:
            self._timers.cancel(group, before)
            self._firing.withdraw(group, before.lane, before.fire_at_ms, before.serial, before.version)

    def enter(self, group: int, before: JobState | None, after: JobState, queue: QueueState, watermark_ms: int, ready: Ready) -> None:
        """Add an unfinished job to the leases, the timers or `ready`, according to its new state."""
        if after.callback:
            self._callbacks.any_seen.set()
        if after.status in _LEASED:
            self._leases.grant(after, is_claim=before is None or before.status not in _LEASED)
            return
        if before is None or before.status > _CANCEL_REQUESTED or before.fire_at_ms != after.fire_at_ms or before.lane != after.lane:
            self._note_new_rows(group, after, queue)
        if after.status == _RETRYING:
            self._loader.leave_to_effects(group, after)
        if self._loader.will_read(group, after):
            return
        if status_of(after, watermark_ms) is _QUEUED:
            if after.run is not None and self._large_keys.diverts(queue, after):
                queue.make_ready(group, after.lane, ready_index_of(after), b"", 1)
            else:
                ready[after.lane].append((after, queue))
        else:
            self._timers.add(group, after, queue)
            self._firing.wake(due_at_ms(after))
        if after.held and after.run is not None:
            return  # the start deadline of a held run applies only once it has fired
        if after.start_deadline_ms >= 0 and after.attempt == 0 and after.fire_at_ms < self._timers.loaded_ms[after.lane][group]:
            self._leases.watch_start(after.job_id, queue, after.lane, after.fire_at_ms, after.start_deadline_ms)

    def _note_new_rows(self, group: int, after: JobState, queue: QueueState) -> None:
        """Make sure that range scans will find a job's new row and index row.

        Scans skip deleted rows by starting at a cached lower bound (`FirstLiveKeyCache`), which must move back if a new row lies before it.
        """
        prefix = self._lane_prefixes[after.lane][group]
        if self._heads.lower_bound(keys.JOBS, prefix) is not prefix:
            self._heads.note_put(keys.JOBS, prefix, job_key_of(group, after))
        prefix = queue.index_prefix(group)
        if self._heads.lower_bound(keys.INDEX, prefix) is not prefix:
            self._heads.note_put(keys.INDEX, prefix, prefix + place_of(after))
