"""The leader's state of one queue: its job counts, its ready jobs in claim order and its waiting claims.

A *record* is the packed entry that stands for a job in a ready queue. A *lane* is a job's timing class, precise or flexible.

A queue may hold tasks, which workers claim, and callbacks, which the cluster delivers over HTTP. Each lane has one ready queue for every
priority of each kind, selected by `ready_index`. The limits (`limits/`) apply to both kinds together.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Self

from wheelsched.core.clock import Clock
from wheelsched.model import keys
from wheelsched.model.rows import CALLBACK_INDEX_BASE, TIMER_BYTES, ClaimedJob, JobState, QueueSettings, ready_index_of
from wheelsched.model.states import LANES, Status
from wheelsched.scheduler.limits.queue_limits import UNLIMITED, QueueLimits, TenantConcurrencyLimit
from wheelsched.scheduler.ready.fair_keys import FairReadyQueue
from wheelsched.scheduler.ready.queue_stats import QueueActivityTracker
from wheelsched.scheduler.structures import PriorityRoundRobin, ReadyQueue, without_partitions

PRIORITY_COUNT = 3
CELL_COUNT = 30  # statuses x priorities, as in QueueCounts
_RESUMED_MAX = 1_000
# A spilled ready queue is refilled only up to about this many jobs, so that the job cache can keep what was read until they are claimed.
REFILL_UP_TO_JOBS = 16_384

AnyReadyQueue = ReadyQueue | FairReadyQueue
FairQueueFactory = Callable[["QueueState", int, int, int], FairReadyQueue]  # takes the queue, lane, ready index and bound


class ReadyJobReservation(list[tuple[int, bytes]]):
    """The jobs that a claim has taken from ready queues but not yet leased, as a list of (lane, packed records).

    `epoch` is the queue's `StartLimits.epoch` when they were taken. If that changes, the jobs must be put back instead of claimed.
    """

    __slots__ = ("epoch",)
    epoch: int
    are_callbacks = False

    # There is no `__init__`, because it would cost each claim a microsecond.
    @classmethod
    def under(cls, epoch: int) -> Self:
        """Return an empty reservation that is valid while the queue's `StartLimits.epoch` equals `epoch`."""
        reservation = cls()
        reservation.epoch = epoch
        return reservation


class CallbackReservation(ReadyJobReservation):
    """A `ReadyJobReservation` of jobs that are delivered as HTTP callbacks instead of being claimed by workers."""

    __slots__ = ()
    are_callbacks = True


def _no_callbacks_wanted(_tenant: str) -> bool:
    return False


def _never_started(_queue: QueueState) -> int:
    return 0


class QueueState:
    """The leader's in-memory state of one tenant's queue: job counts, ready queues, limits and waiting claims."""

    __slots__ = (
        "_callbacks",
        "_clock",
        "_index_prefixes",
        "_is_odd_for_callbacks",
        "_new_fair_queue",
        "_queued_of",
        "_ready",
        "_ready_max",
        "_shares",
        "_spilling",
        "_wants_callbacks",
        "activity",
        "cells",
        "flows",
        "has_callbacks",
        "limits",
        "name",
        "number",
        "queued",
        "remote_demand",
        "reserved",
        "retrying",
        "settings",
        "stored_bytes",
        "tenant",
        "tenant_cap",
        "waiters",
        "wanted_jobs",
    )

    def __init__(
        self,
        tenant: str,
        name: str,
        number: int,
        clock: Clock,
        ready_max: int,
        spilling: dict[QueueState, None],
        last_start_ms: Callable[[QueueState], int] = _never_started,
        wants_callbacks: Callable[[str], bool] = _no_callbacks_wanted,
        new_fair_queue: FairQueueFactory | None = None,
    ) -> None:
        """Create the state of an empty queue with default settings.

        Args:
            number: Identifies the queue in timer records. It is valid only within this process.
            ready_max: How many jobs each ready queue holds in memory. If more are ready, it overflows and leaves them on disk.
            spilling: A set that all queues share. The queue adds itself when one of its ready queues overflows.
            last_start_ms: Passed on to `QueueLimits`.
            wants_callbacks: Returns whether another HTTP callback of the given tenant would be accepted now.
            new_fair_queue: Creates the ready queues while `fair_keys` is set.
        """
        self.tenant = tenant
        self.name = name
        self.number = number
        self.settings = QueueSettings()
        self.cells = [0] * CELL_COUNT  # stored jobs in the led groups, indexed by status * 3 + priority
        self.stored_bytes = 0  # total size of those jobs
        self.retrying = [0] * PRIORITY_COUNT  # retries that are not due yet, by priority
        self.flows: dict[tuple[Status, int], int] = {}  # running flows, by user-visible status and priority
        self.reserved = 0  # jobs taken from a ready queue whose claim has no result yet
        # The number of QUEUED jobs by priority, including spilled ones. It is counted separately because the lengths of the ready queues
        # include stale records, which stay there until they are taken.
        self.queued = [0] * PRIORITY_COUNT
        self._queued_of: dict[int, list[int]] = {}  # `queued`, broken down by group
        self.waiters: dict[ClaimWaiter, None] = {}  # in order of arrival
        self.wanted_jobs = 0  # the sum of the waiters' `jobs_max`
        self.remote_demand = 0  # how many other nodes have waiters that could be offered jobs of this queue
        self.activity = QueueActivityTracker()
        self._ready: list[AnyReadyQueue | None] = [None] * (2 * PRIORITY_COUNT)  # ready queues of tasks, by lane and priority
        self.has_callbacks = False  # stays True once the queue has had a callback
        self._callbacks: list[AnyReadyQueue | None] = []
        self._is_odd_for_callbacks = False  # whether callbacks get the extra slot when the capacity is odd
        self._wants_callbacks = wants_callbacks
        self._ready_max = ready_max
        self._new_fair_queue = new_fair_queue
        self._spilling = spilling
        self._shares = PriorityRoundRobin(self.settings.weights)
        self._index_prefixes: dict[int, bytes] = {}
        self._clock = clock
        self.limits: QueueLimits[QueueState] = QueueLimits(self, clock, last_start_ms)
        self.tenant_cap: TenantConcurrencyLimit[QueueState] | None = None

    def index_prefix(self, group: int) -> bytes:
        """Return the key prefix of the queue's index rows in a group. It is cached, since every create and completion needs it."""
        prefix = self._index_prefixes.get(group)
        if prefix is None:
            prefix = self._index_prefixes[group] = keys.queue_prefix(group, self.tenant, self.name)
        return prefix

    def set_settings(self, settings: QueueSettings) -> None:
        if settings.weights != self.settings.weights:
            self._shares = PriorityRoundRobin(settings.weights)
        before, self.settings = self.settings, settings
        self.limits.set_settings(settings)
        if before.fair_keys != settings.fair_keys or (settings.fair_keys and before.limits_keys != settings.limits_keys):
            self.rebuild_ready()

    def rebuild_ready(self, *, rereads: bool = False) -> None:
        """Move the ready jobs into new ready queues, of the kind that the settings call for. With `rereads`, read them all from disk."""
        queues = list(self.ready_queues())
        self._ready, self._callbacks = [None] * len(self._ready), [None] * len(self._callbacks)
        for lane, ready_index, queue in queues:
            records, mark = queue.drain() if isinstance(queue, FairReadyQueue) else (queue.take(len(queue)), queue.spilled_from)
            self.note_refill(lane, ready_index, (0, 0) if rereads else mark, records)

    @property
    def shares_a_cap(self) -> bool:
        """Whether the queue's or its tenant's `max_concurrency` is divided among the nodes of a cluster."""
        return self.limits.sharing is not None and (self.settings.max_concurrency >= 0 or self.tenant_cap is not None)

    @property
    def needs_share(self) -> bool:
        """Whether this node needs a share of a cluster-wide concurrency or rate limit to start a job.

        False if the queue is paused or its limit is 0, since no share could then be granted.
        """
        settings = self.settings
        if self.limits.sharing is None or settings.paused or settings.max_concurrency == 0:
            return False
        if self.tenant_cap is not None:
            return self.tenant_cap.max_concurrency > 0
        return settings.max_concurrency > 0 or settings.rate_per_s > 0

    @property
    def has_demand(self) -> bool:
        """Whether a worker on any node is waiting for jobs of this queue."""
        return bool(self.waiters or self.remote_demand)

    @property
    def running(self) -> int:
        """The number of leased jobs: those that are RUNNING or CANCEL_REQUESTED.

        The job counts in `cells` are indexed by status * 3 + priority, so these are cells 6 to 8 and 12 to 14. The sum is written out for
        speed, because every claim from a queue with a concurrency limit computes it.
        """
        cells = self.cells
        return cells[6] + cells[7] + cells[8] + cells[12] + cells[13] + cells[14]

    @property
    def cancelling(self) -> int:
        """The number of jobs and flows that users see as CANCEL_REQUESTED."""
        return sum(self.cells[12:15]) + sum([count for (status, _), count in self.flows.items() if status is Status.CANCEL_REQUESTED])

    def sums(self) -> tuple[int, int, int, int, int]:
        """Return the numbers of (SCHEDULED, QUEUED, running, RETRYING, DEAD) jobs. This costs a tenth as much as `Dispatcher.depth`."""
        cells, retrying, flows = self.cells, sum(self.retrying), sum(self.flows.values())
        waiting = cells[0] + cells[1] + cells[2] + cells[9] + cells[10] + cells[11] - retrying - flows
        queued = min(max(sum(self.queued), 0), waiting)
        return waiting - queued, queued, self.running + flows, retrying, cells[18] + cells[19] + cells[20]

    def ready_queue(self, lane: int, ready_index: int) -> AnyReadyQueue:
        """Return the ready queue for a lane (precise or flexible) and index, creating it if necessary.

        `ready_index` encodes the priority and whether the jobs are callbacks; see `model.rows.ready_index_of`.
        """
        index, ready = lane * PRIORITY_COUNT + ready_index, self._ready
        if ready_index >= CALLBACK_INDEX_BASE:
            if not self.has_callbacks:
                self.has_callbacks, self._callbacks = True, [None] * (2 * PRIORITY_COUNT)
            index, ready = index - CALLBACK_INDEX_BASE, self._callbacks
        queue = ready[index]
        if queue is None:
            new_fair = self._new_fair_queue if self.settings.fair_keys else None
            queue = ready[index] = ReadyQueue(self._ready_max) if new_fair is None else new_fair(self, lane, ready_index, self._ready_max)
        return queue

    def fair_queue_of(self, state: JobState) -> FairReadyQueue | None:
        """Return the ready queue that a job belongs in, or None unless `fair_keys` is set."""
        queue = self.ready_queue(state.lane, ready_index_of(state))
        return queue if isinstance(queue, FairReadyQueue) else None

    def add_to_line(self, state: JobState) -> bool:
        """Under `fair_keys`, add a QUEUED job without the lookup that its record would need. Return whether it was added."""
        return (queue := self.fair_queue_of(state)) is not None and queue.add(state)

    def remove_from_line(self, state: JobState) -> None:
        if (queue := self.fair_queue_of(state)) is not None:
            queue.remove(state)

    def key_count(self, lane: int) -> int:
        """Under `fair_keys`, return how many keys are waiting for a worker in one lane."""
        queues = self._ready[lane * PRIORITY_COUNT : (lane + 1) * PRIORITY_COUNT]
        return sum([queue.key_count for queue in queues if isinstance(queue, FairReadyQueue)])

    def ready_queues(self) -> Iterator[tuple[int, int, AnyReadyQueue]]:
        """Yield (lane, ready index, ready queue) for each ready queue that has been created."""
        for first, queues in ((0, self._ready), (CALLBACK_INDEX_BASE, self._callbacks)):
            for index, queue in enumerate(queues):
                if queue is not None:
                    yield index // PRIORITY_COUNT, first + index % PRIORITY_COUNT, queue

    def clear_ready(self) -> None:
        self._ready = [None] * (2 * PRIORITY_COUNT)
        self._callbacks = [None] * len(self._callbacks)
        self.queued = [0] * PRIORITY_COUNT
        self._queued_of.clear()

    def forget_group(self, group: int, partitions: tuple[int, int]) -> None:
        """Drop the ready jobs of a group that this node no longer leads. `partitions` is the group's first and last partition."""
        for priority, count in enumerate(self._queued_of.pop(group, ())):
            self.queued[priority] -= count
        for _, _, queue in self.ready_queues():
            if isinstance(queue, FairReadyQueue):
                queue.forget_partitions(*partitions)
            elif len(queue):
                queue.put_back(without_partitions(queue.take(len(queue)), *partitions))

    def leave_queued(self, group: int, priority: int, count: int = 1) -> None:
        """Note that `count` jobs of a group and priority are no longer QUEUED.

        This only updates the counts. If the jobs are in a ready queue, their entries stay there until a claim takes and drops them.
        """
        self.queued[priority] -= count
        # The count may be negative for a moment: if one entry both fires and claims a job, this runs before `make_ready`.
        self._of_group(group)[priority] -= count

    def _of_group(self, group: int) -> list[int]:
        counts = self._queued_of.get(group)
        if counts is None:
            counts = self._queued_of[group] = [0] * PRIORITY_COUNT
        return counts

    @property
    def ready_count(self) -> int:
        """The number of jobs for workers in the ready queues, including stale records of jobs that have since changed."""
        return sum(map(len, filter(None, self._ready)))

    @property
    def has_precise(self) -> bool:
        """Whether a precise job is ready for workers."""
        return any(self._ready[:PRIORITY_COUNT])

    @property
    def flexible_count(self) -> int:
        """The number of flexible jobs in `ready_count`."""
        return sum(map(len, filter(None, self._ready[PRIORITY_COUNT:])))

    def first_flexible(self) -> tuple[int, int] | None:
        """Return (fire_at, serial) of the earliest flexible job that is ready for workers, or None if no such job is in memory."""
        return min([head for queue in self._ready[PRIORITY_COUNT:] if queue is not None and (head := queue.head())], default=None)

    def callbacks_in(self, lane: int) -> tuple[int, int, int]:
        """Return how many callbacks are ready in one lane, by priority. The queue must have `has_callbacks` set."""
        critical, default, bulk = self._callbacks[lane * PRIORITY_COUNT : (lane + 1) * PRIORITY_COUNT]
        return len(critical or ()), len(default or ()), len(bulk or ())

    @property
    def callback_count(self) -> int:
        """The number of callback jobs in the ready queues, including stale records of jobs that have since changed."""
        return sum(len(queue) for queue in self._callbacks if queue is not None)

    @property
    def wanting_count(self) -> int:
        """The number of jobs in the ready queues, including callbacks.

        In a cluster, this is how many jobs this node asks to start under the queue's cluster-wide limits.
        """
        return self.ready_count + self.callback_count if self.has_callbacks else self.ready_count

    def head(self) -> tuple[int, int] | None:
        """Return (lane, fire_at) of the first ready job for workers, ignoring priorities, or None if no such job is in memory."""
        for lane in LANES:
            queues = self._ready[lane * PRIORITY_COUNT : (lane + 1) * PRIORITY_COUNT]
            heads = [head[0] for queue in queues if queue is not None and (head := queue.head()) is not None]
            if heads:
                return int(lane), min(heads)
        return None

    def may_take(self) -> int:
        """Return how many jobs may start now under both the queue's limits and its tenant's."""
        capacity = self.limits.capacity()
        return capacity if self.tenant_cap is None else min(capacity, self.tenant_cap.capacity())

    def is_full(self) -> bool:
        """Return whether a pause, or the queue's or its tenant's `max_concurrency`, keeps further jobs from starting."""
        return any(limits.is_full(has_ready_jobs=any(self.queued)) for limits in (self.limits, self.tenant_cap) if limits is not None)

    def ask_for_share(self) -> None:
        """Ask for a share of the cluster-wide limits although no worker is waiting, because busy workers owe this node's keys a turn."""
        if self.limits.sharing is not None and self.ready_count > self.limits.capacity():
            self.limits.sharing.on_no_capacity(self.limits)
        if self.tenant_cap is not None:
            self.tenant_cap.capacity_for(self, self.ready_count)

    def _part_of(self, capacity: int, *, callbacks: bool) -> int:
        """Return how much of `capacity` one kind of job may use: HTTP callbacks if `callbacks` is True, or else jobs for workers.

        If both kinds are ready and in demand, each gets half, so that neither can starve the other. If `capacity` is odd, they take turns
        getting the extra slot.
        """
        if not 0 < capacity < UNLIMITED:
            return capacity
        others = self.ready_count if callbacks else self.callback_count
        if not others:
            return capacity
        is_asked = self.has_demand if callbacks else self._wants_callbacks(self.tenant)
        if not is_asked:
            return capacity
        part = max((capacity + (self._is_odd_for_callbacks is callbacks)) // 2, capacity - others)
        self._is_odd_for_callbacks = not callbacks
        return part

    def callback_capacity(self) -> int:
        """Return how many callbacks may start now under the limits of the queue and its tenant."""
        capacity = self.limits.capacity()
        if not capacity and self.limits.sharing is not None:
            self.limits.sharing.on_no_capacity(self.limits)
        if self.tenant_cap is not None:
            capacity = min(capacity, self.tenant_cap.capacity_for(self, min(capacity, 1)))
        return self._part_of(capacity, callbacks=True)

    def take_callbacks(self, lane: int, priority: int, count: int) -> bytes:
        """Reserve up to `count` callbacks of one lane and priority, and return their packed records.

        The caller must have checked `callback_capacity`. It must later end each job's reservation, by claiming the job or by calling
        `put_back` or `drop_reserved`.
        """
        records = self.ready_queue(lane, CALLBACK_INDEX_BASE + priority).take(count)
        self._reserve(len(records) // TIMER_BYTES)
        return records

    def take(self, jobs_max: int, lanes: Sequence[int] = LANES) -> ReadyJobReservation:
        """Reserve up to `jobs_max` ready jobs of these `lanes` for a worker, as far as the limits allow.

        Precise jobs come before flexible ones. Within each of those lanes, priorities are served by their weights, each in order of
        `fire_at`. The caller must later end each job's reservation, by claiming the job or by calling `put_back` or `drop_reserved`.
        """
        capacity = self.limits.capacity()
        if capacity < jobs_max and self.limits.sharing is not None and self.ready_count > capacity:
            self.limits.sharing.on_no_capacity(self.limits)
        if self.tenant_cap is not None:
            capacity = min(capacity, self.tenant_cap.capacity_for(self, min(capacity, jobs_max, self.ready_count)))
        if self.has_callbacks:
            capacity = self._part_of(capacity, callbacks=False)
        wanted = min(jobs_max, capacity)
        reservation = ReadyJobReservation()
        reservation.epoch = self.limits.epoch
        for lane in lanes:
            if wanted <= 0:
                break
            wanted -= self._take_lane(lane, wanted, reservation)
        return reservation

    def _take_lane(self, lane: int, wanted: int, reservation: ReadyJobReservation) -> int:
        queues = self._ready[lane * PRIORITY_COUNT : (lane + 1) * PRIORITY_COUNT]
        if not any(queues):
            return 0
        critical, default, bulk = queues
        counts = self._shares.split(wanted, (len(critical or ()), len(default or ()), len(bulk or ())))
        count = 0
        for queue, share in zip(queues, counts, strict=True):
            if share and queue is not None and (records := queue.take(share)):
                reservation.append((lane, records))
                count += len(records) // TIMER_BYTES
        self._reserve(count)
        return count

    def _reserve(self, count: int) -> None:
        self.reserved += count
        if self.tenant_cap is not None:
            self.tenant_cap.recount(self)
        if self.limits.rate is not None:
            self.limits.rate.add(-count)

    def put_back(self, lane: int, ready_index: int, records: bytes) -> None:
        """Return reserved jobs that were not claimed to their ready queue, and refund their rate limit tokens."""
        count = len(records) // TIMER_BYTES
        self.reserved -= count
        queue = self.ready_queue(lane, ready_index)
        queue.put_back(records)
        self._note_spill(queue)
        if self.limits.rate is not None:
            self.limits.rate.add(count)

    def requeue(self, lane: int, ready_index: int, records: bytes) -> None:
        """Add jobs to a ready queue without counting them as QUEUED again. Any that do not fit are read back from disk later."""
        queue = self.ready_queue(lane, ready_index)
        queue.push_batch(records)
        self._note_spill(queue)

    def resume(self, lane: int, ready_index: int, records: bytes) -> None:
        """Requeue jobs whose keys have taken turns while they were parked. Those that can start now need not wait for another turn."""
        if isinstance(queue := self.ready_queue(lane, ready_index), FairReadyQueue):
            size = max(min(self.may_take(), _RESUMED_MAX) - queue.returned_count, 0) * TIMER_BYTES
            queue.put_back(records[:size])
            records = records[size:]
        self.requeue(lane, ready_index, records)

    def drop_reserved(self, *, may_have_started: bool = False) -> None:
        """End the reservation of one job without returning it to its ready queue, for example because the job has changed.

        The job's rate limit token is refunded. The exception is if `may_have_started` is True and the rate limit is strict.
        """
        self.reserved -= 1
        if may_have_started and self.settings.strict_burst:
            self.limits.note_started(1)
        elif self.limits.rate is not None:
            self.limits.rate.add(1)  # nothing started, so refund the token

    def make_ready(self, group: int, lane: int, ready_index: int, records: bytes, count: int) -> None:
        """Count `count` jobs of a group as QUEUED, and add their packed `records` to a ready queue.

        `records` may cover fewer than `count` jobs. A job is left out if it has to wait for its job key's concurrency limit, or if the log
        entry that made it QUEUED has also claimed it.
        """
        priority = ready_index if ready_index < CALLBACK_INDEX_BASE else ready_index - CALLBACK_INDEX_BASE
        self.queued[priority] += count
        self._of_group(group)[priority] += count
        queue = self.ready_queue(lane, ready_index)
        queue.push_batch(records)
        self._note_spill(queue)

    def _note_spill(self, queue: AnyReadyQueue) -> None:
        if queue.spilled_from is not None:
            self._spilling[self] = None

    def is_only_on_disk(self, lane: int, ready_index: int, sort_key: tuple[int, int]) -> bool:
        """Return whether the QUEUED job with this (fire_at, serial) was left on disk because its ready queue overflowed."""
        mark = self.ready_queue(lane, ready_index).spilled_from
        return mark is not None and sort_key >= mark

    @property
    def will_refill(self) -> bool:
        """Whether the queue is registered with the loop that reads jobs back from disk after a ready queue has overflowed."""
        return self in self._spilling

    @property
    def is_spilled(self) -> bool:
        """Whether some of the queue's QUEUED jobs are only on disk."""
        return any(queue.spilled_from is not None for _, _, queue in self.ready_queues())

    def spilled(self) -> Iterator[tuple[int, int, AnyReadyQueue]]:
        """Yield (lane, ready index, ready queue) for each ready queue that should be refilled from disk now.

        Those are the ready queues that have overflowed, leaving jobs on disk, and are now at most half full. Unless the queue has
        `fair_keys`, they must also be down to `REFILL_UP_TO_JOBS`.
        """
        half = self._ready_max // 2
        for lane, ready_index, queue in self.ready_queues():
            if queue.spilled_from is None:
                continue
            is_low = len(queue.unsorted) <= half if isinstance(queue, FairReadyQueue) else len(queue) <= min(half, REFILL_UP_TO_JOBS)
            if is_low:
                yield lane, ready_index, queue

    def note_refill(self, lane: int, ready_index: int, mark: tuple[int, int] | None, records: bytes) -> None:
        """Add records that were read back from disk to a ready queue that had overflowed.

        `mark` is the (fire_at, serial) from which jobs are still only on disk, or None if all are now in memory.
        """
        queue = self.ready_queue(lane, ready_index)
        queue.set_spilled_from(mark)
        queue.push_batch(records)
        self._note_spill(queue)

    def note_claim(self) -> None:
        """Record the current time as the last time that a worker asked for jobs of this queue."""
        self.activity.last_claim_at_ms = self._clock.wall_ms()


class ClaimWaiter:
    """A long-polling claim that is waiting for jobs from one or more queues.

    `future` resolves to one of three things: a queue with reserved jobs that must still be claimed, a list of jobs that are already leased,
    or None on timeout.

    As soon as any node assigns jobs to the waiter, it leaves all its queues, within the same event loop iteration. So it is never assigned
    jobs twice.
    """

    __slots__ = ("future", "is_enqueued", "is_late", "is_promised", "jobs_max", "lease_ms", "number", "queues", "worker")

    _numbers = itertools.count()

    def __init__(self, queues: Sequence[QueueState], jobs_max: int, lease_ms: int | None, worker: str) -> None:
        self.queues = queues
        self.jobs_max = jobs_max
        self.lease_ms = lease_ms
        self.worker = worker
        self.number = next(self._numbers)
        self.is_promised = False  # another node or `ClaimOnCreate` is claiming jobs for it
        self.is_late = False  # it timed out while `is_promised` was set
        self.is_enqueued = False
        self.future: asyncio.Future[tuple[QueueState, ReadyJobReservation] | list[ClaimedJob] | None] = (
            asyncio.get_running_loop().create_future()
        )
        self._join()

    def _join(self) -> None:
        self.is_enqueued = True
        for queue in self.queues:
            queue.waiters[self] = None
            queue.wanted_jobs += self.jobs_max

    def leave(self) -> None:
        """Remove the waiter from all its queues. Calling this again does nothing."""
        if self.is_enqueued:
            self.is_enqueued = False
            for queue in self.queues:
                queue.waiters.pop(self, None)
                queue.wanted_jobs -= self.jobs_max
                queue.note_claim()

    def rejoin(self) -> None:
        """Put the waiter back at its original position in its queues, because another node did not deliver the jobs that it offered.

        This is O(waiters).
        """
        self._join()
        for queue in self.queues:
            for later in [other for other in queue.waiters if other.number > self.number]:
                del queue.waiters[later]
                queue.waiters[later] = None
