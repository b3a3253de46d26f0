"""Applies batches of job changes to the leader's memory with compiled code. Import `Tracker` from here.

The plain version in `job_changes.py` is the specification. It runs if `native/rows.pyx` is not available, and
`tests/contract/test_native_rows.py` compares the two.
"""

from __future__ import annotations

from wheelsched._native import compiled
from wheelsched.model import keys
from wheelsched.model.effects import JobsChanged
from wheelsched.model.rows import JobState
from wheelsched.model.states import LANES, Outcome
from wheelsched.model.tenants import SYSTEM
from wheelsched.scheduler.job_changes import JobChangeHandler, Ready
from wheelsched.scheduler.ready.queues import QueueState
from wheelsched.scheduler.reporting.job_metrics import counted

_ROWS = compiled("rows")
_SUCCEEDED = int(Outcome.SUCCEEDED)


class BulkJobEffectHandler(JobChangeHandler):
    """A `JobChangeHandler` that handles batches of creates, claims and successful completions in bulk, using compiled code."""

    def on_change(
        self, group: int, change: JobsChanged, ready: Ready, packed: tuple[list[bytes], list[bytes]], touched: dict[QueueState, None]
    ) -> None:
        """Update memory for the jobs that one command changed, as `JobChangeHandler.on_change` does, but in bulk if possible."""
        if not self._loader.is_reading:
            if not change.befores and (change.afters[0].run is None or not change.afters[0].job_key):
                self._created(group, change.afters, ready, packed)
                return
            if change.tallies:
                self._moved(group, change, touched)
                return
        JobChangeHandler.on_change(self, group, change, ready, packed, touched)

    def _created(self, group: int, states: list[JobState], ready: Ready, packed: tuple[list[bytes], list[bytes]]) -> None:
        """Add a batch of new jobs to the queue counts, and to the timers or the lists of ready jobs.

        The result is the same as handling the jobs one at a time, but shared work is done once.
        """
        assert _ROWS is not None
        watermark_ms = self._watermark_ms(group)
        precise_ms, flexible_ms = (marks[group] for marks in self._timers.loaded_ms)
        sorted_out = _ROWS.sort_created(states, watermark_ms, precise_ms, flexible_ms, self._number_of)
        tallies, due, timers, first_ms, odd, has_callbacks = sorted_out
        if has_callbacks:
            self._callbacks.any_seen.set()
        for tenant, name, priority, count, stored_bytes, at_ms in tallies:
            queue = self._queues.ensure(tenant, name)
            queue.cells[priority] += count  # SCHEDULED is status 0
            self._metrics.jobs_created += count if tenant != SYSTEM else 0
            queue.stored_bytes += stored_bytes
            prefix = queue.index_prefix(group)
            if self._heads.lower_bound(keys.INDEX, prefix) is not prefix:
                self._heads.note_put(keys.INDEX, prefix, prefix + keys.time_prefix(at_ms))
        for lane in LANES:
            if first_ms[lane] < 0:
                continue
            prefix = self._lane_prefixes[lane][group]
            if self._heads.lower_bound(keys.JOBS, prefix) is not prefix:
                self._heads.note_put(keys.JOBS, prefix, keys.job_range(group, lane, first_ms[lane]))
            if due[lane]:
                packed[lane].append(due[lane])
            if timers[lane]:
                self._timers.add_records(group, lane, timers[lane])
                self._firing.wake(first_ms[lane])
        for state in odd:
            self.enter(group, None, state, self._queues.ensure(state.tenant, state.queue), watermark_ms, ready)

    def _moved(self, group: int, change: JobsChanged, touched: dict[QueueState, None]) -> None:
        """Update the queue counts and leases for a batch of jobs that were claimed or have succeeded.

        The result is the same as handling the jobs one at a time.
        """
        is_claim = change.cause == "claim"
        for tenant, name, before_status, after_status, priority, lane, count, grown_bytes in change.tallies:
            queue = self._queues.ensure(tenant, name)
            queue.cells[before_status * 3 + priority] -= count
            queue.cells[after_status * 3 + priority] += count
            queue.stored_bytes += grown_bytes
            if is_claim:
                queue.leave_queued(group, priority, count)
            else:
                touched[queue] = None  # ended leases free capacity under the concurrency limit
                self._heads.note_deleted(keys.JOBS, self._lane_prefixes[lane][group], count)
                self._heads.note_deleted(keys.INDEX, queue.index_prefix(group), count)
                self._metrics.jobs_finished.add(tenant, name, after_status, count)
        if is_claim:
            self._leases.grant_many(change.afters)
            return
        self._leases.end_many(change.befores)
        self._recorder.on_succeeded(change.befores, change.afters)
        for ran_ms, count in counted([after.finished_at_ms - after.started_at_ms for after in change.afters if after.tenant != SYSTEM]):
            self._metrics.attempts[_SUCCEEDED] += count
            self._metrics.run_duration.observe_many(max(ran_ms, 0) / 1000, count)

    def _number_of(self, tenant: str, name: str) -> int:
        return self._queues.ensure(tenant, name).number


Tracker: type[JobChangeHandler] = JobChangeHandler if _ROWS is None else BulkJobEffectHandler
