"""Keeps the callbacks that are waiting for their targets, and chooses which of them return to their ready queues.

`callback_targets.py` decides when a job must wait, and how many may return.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Final

from wheelsched.core.ids import PARTITION_COUNT
from wheelsched.model.rows import CALLBACK_INDEX_BASE, TIMER_BYTES
from wheelsched.model.states import TimingLane
from wheelsched.scheduler.callbacks.circuit_breaker import BreakerState
from wheelsched.scheduler.callbacks.target_state import CallbackRouteState
from wheelsched.scheduler.parking.parked_jobs import LimitBlockedJobs, ReadyQueueRef
from wheelsched.scheduler.ready.queues import PRIORITY_COUNT, QueueState

# The most stale records that one call of `oldest_parked` drops.
DROPPED: Final = 100

_QueueFilter = Callable[[QueueState], bool]


class ParkedCallbacks:
    """The parked jobs of all targets. Each target holds its own in `CallbackRouteState.parked`, which only this class changes.

    A method that takes `queues` adds to it each queue that receives jobs.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._targets: dict[CallbackRouteState, None] = {}  # targets that have parked jobs
        self.count = 0
        # The due time and location of each queue's oldest parked job. There may be as many targets as jobs, so they are scanned in
        # incremental rounds. `_next_oldest` is built by the current round, and then replaces `_oldest`.
        self._oldest: dict[QueueState, tuple[int, CallbackRouteState, ReadyQueueRef]] = {}
        self._next_oldest: dict[QueueState, tuple[int, CallbackRouteState, ReadyQueueRef]] = {}
        self._left_in_round = 0

    def add(self, target: CallbackRouteState, ref: ReadyQueueRef, record: bytes, job_key: str | None) -> None:
        """Park a job from the ready queue `ref`."""
        target.parked.add(ref, record, job_key)
        self._targets[target] = None
        self.count += 1
        for oldest in (self._oldest, self._next_oldest):
            if ref.queue not in oldest:
                oldest[ref.queue] = (target.parked.first(ref)[0], target, ref)

    def forget_target(self, target: CallbackRouteState) -> None:
        """Drop a target's jobs without requeuing them."""
        self._targets.pop(target, None)
        self.count -= target.parked.count
        target.parked = LimitBlockedJobs()

    def forget_parked(self, partitions: tuple[int, int] = (0, PARTITION_COUNT - 1)) -> None:
        """Forget the callbacks that are waiting for their endpoints, in the inclusive range `partitions`.

        Pass a group's partitions when this node stops leading it. The default covers all jobs, for use before they are reloaded from disk.
        """
        for target in list(self._targets):
            target.parked.forget_partitions(*partitions)
            if not target.parked:
                del self._targets[target]
        self.count = sum(target.parked.count for target in self._targets)
        self._left_in_round, self._next_oldest = 0, {}
        self.find_oldest(len(self._targets))

    # Requeuing.

    def unpark_queue(self, queue: QueueState) -> None:
        """Requeue all of a queue's parked callbacks, because they are to wait in another order or for other targets."""
        for target in [target for target in self._targets if target.tenant == queue.tenant]:
            self.unpark_all(target, {}, queue)

    def unpark_all(self, target: CallbackRouteState, queues: dict[QueueState, None], only: QueueState | None = None) -> None:
        """Requeue all of a target's jobs, or all that belong to the queue `only`."""
        for ref in [ref for ref in target.parked if only in (None, ref.queue)]:
            self.count -= target.parked.unpark(ref, len(target.parked[ref]) // TIMER_BYTES)
            queues[ref.queue] = None
        if not target.parked:
            self._targets.pop(target, None)

    def unpark(self, target: CallbackRouteState, capacity: int, queues: dict[QueueState, None], *, can_start: bool) -> int:
        """Requeue up to `capacity` of a target's jobs, and return how many.

        `can_start` says whether any of their queues can start a job now. If so, those queues come first.
        """
        is_eligible = _can_start if can_start else _is_unpaused
        if BreakerState.PROBING in (target.breaker.state, target.host.breaker.state):
            count = self._unpark_probe(target, is_eligible, queues) if can_start or not target.in_flight else 0
        else:
            count = 0
            if self._now_ms() < target.newest_first_until_ms:
                # A ready queue puts the oldest first, so a queue with a concurrency limit gets only as many as it can start next.
                for queue in {ref.queue for ref in target.parked if ref.queue.limits.max_concurrency > 0 and not ref.queue.limits.paused}:
                    capacity = min(capacity, max(queue.limits.max_concurrency - queue.callback_count, 0))
                count = self._unpark_untried(target, capacity, _is_unpaused, queues)
            count += self._unpark_lane(target, TimingLane.PRECISE, capacity - count, is_eligible, queues)
            count += self._unpark_lane(target, TimingLane.FLEXIBLE, capacity - count, is_eligible, queues)
        self.count -= count
        if not target.parked:
            del self._targets[target]
        return count

    @staticmethod
    def _unpark_untried(target: CallbackRouteState, capacity: int, is_eligible: _QueueFilter, queues: dict[QueueState, None]) -> int:
        """Requeue up to `capacity` of a target's newest waiting jobs that have never been tried, and return how many."""
        refs = [ref for ref in target.parked if ref.is_untried and is_eligible(ref.queue)]
        count = 0
        for ref in sorted(refs, key=target.parked.newest, reverse=True):
            if count < capacity:
                count += target.parked.unpark_newest(ref, capacity - count)
                queues[ref.queue] = None
        return count

    def _unpark_probe(self, target: CallbackRouteState, is_eligible: _QueueFilter, queues: dict[QueueState, None]) -> int:
        """Requeue one of a target's waiting jobs to probe its half-open circuit breaker. Return 1, or 0 if no job's queue is eligible.

        A slowed route probes with its newest untried job. Other probes can be 15 s apart, so only every second one does, or a trickle of
        failing jobs would take them all. The rest come from different ready queues in turn, so that one failing job cannot either.
        """
        wants_newest = target.breaker.is_slowed or not target.probed_newest
        target.probed_newest = wants_newest and bool(self._unpark_untried(target, 1, is_eligible, queues))
        if target.probed_newest:
            return 1
        for ref in list(target.parked):
            if is_eligible(ref.queue):
                count = target.parked.unpark(ref, 1)
                if ref in target.parked:
                    target.parked[ref] = target.parked.pop(ref)
                queues[ref.queue] = None
                return count
        return 0

    @staticmethod
    def _unpark_lane(
        target: CallbackRouteState, lane: int, capacity: int, is_eligible: _QueueFilter, queues: dict[QueueState, None]
    ) -> int:
        """Requeue up to `capacity` of the jobs that are waiting for a target in one lane (precise or flexible). Return how many.

        The capacity is divided among the priorities by weight, and the earliest jobs of a priority go first.
        """
        parked = target.parked
        refs = [ref for ref in parked if ref.lane == lane and is_eligible(ref.queue)]
        if not refs or not capacity:
            return 0
        refs.sort(key=parked.rank)
        by_priority = [[ref for ref in refs if ref.ready_index == CALLBACK_INDEX_BASE + priority] for priority in range(PRIORITY_COUNT)]
        critical, default, bulk = (sum(len(parked[ref]) for ref in of_one) // TIMER_BYTES for of_one in by_priority)
        count = 0
        for of_one, share in zip(by_priority, target.shares.split(capacity, (critical, default, bulk)), strict=True):
            left = share
            for ref in of_one:
                if left <= 0:
                    break
                left -= parked.unpark(ref, left)
                queues[ref.queue] = None
            count += share - left
        return count

    # The oldest job of each queue.

    def oldest_parked(self, queue: QueueState, due_at_ms: Callable[[int, tuple[int, int]], int | None]) -> tuple[int, int] | None:
        """Return (due time, lane) of the queue's oldest callback that is waiting for its endpoint, or None if none is known.

        The result can be out of date, because it comes from `find_oldest`, which visits only some endpoints each second.

        `due_at_ms(lane, (fire_at, serial))` must return when a job became due, or None if the job is no longer QUEUED. Jobs for which it
        returns None are dropped.
        """
        for _ in range(DROPPED):
            found = self._oldest.get(queue)
            if found is None:
                return None
            _, target, ref = found
            if ref not in target.parked:
                return None  # the next round finds another
            if (due_ms := due_at_ms(ref.lane, target.parked.first(ref))) is not None:
                return due_ms, ref.lane
            target.parked.drop_first(ref)
            self.count -= 1
            if not target.parked:
                del self._targets[target]
        return None

    def has_parked(self, queue: QueueState) -> bool:
        """Return whether a queue has callbacks that are waiting for their targets. The answer may lag by about a second."""
        return queue in self._oldest

    def failing_host(self, queue: QueueState) -> str:
        """Return the host for which a queue's oldest parked callback waits, if a circuit breaker holds it back. Otherwise return ""."""
        if (found := self._oldest.get(queue)) is None:
            return ""
        _, target, _ = found
        return "" if target.breaker.state is target.host.breaker.state is BreakerState.CLOSED else target.name

    def find_oldest(self, count: int) -> list[CallbackRouteState]:
        """Continue the search for each queue's oldest callback that is waiting for its endpoint. Return the endpoints visited.

        One call visits the next `count` endpoints that have waiting jobs. Once all have been visited, `oldest_parked` starts to report the
        results, and a new search begins.
        """
        if self._left_in_round <= 0:
            self._left_in_round = len(self._targets)
        targets = list(islice(self._targets, count))
        for target in targets:
            self._targets[target] = self._targets.pop(target)
            for ref in target.parked:
                at_ms = target.parked.first(ref)[0]
                known = self._next_oldest.get(ref.queue)
                # A job that has been tried became due again later, so an untried one with the same `fire_at` has waited longer.
                if known is None or at_ms < known[0] or (at_ms == known[0] and ref.is_untried):
                    self._next_oldest[ref.queue] = (at_ms, target, ref)
        self._left_in_round -= count
        if self._left_in_round <= 0:
            self._oldest, self._next_oldest = self._next_oldest, {}
        return targets


def _can_start(queue: QueueState) -> bool:
    return queue.may_take() > 0


def _is_unpaused(queue: QueueState) -> bool:
    return not queue.limits.paused
