"""The leader's state of one queue: its ready jobs in claim order, its limits (pause, concurrency, rate) and its waiting claims.

A *record* is the packed entry that stands for a job in a ready queue. A *lane* is a job's timing class, precise or flexible.

A queue may hold tasks, which workers claim, and callbacks, which the cluster delivers over HTTP. Each lane has one ready queue for every
priority of each kind, selected by `ready_index`. The limits apply to both kinds together.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final, Protocol, Self

from wheelsched.core.clock import Clock
from wheelsched.model import keys
from wheelsched.model.rows import CALLBACK_INDEX_BASE, TIMER_BYTES, ClaimedJob, QueueSettings
from wheelsched.model.states import LANES, Status
from wheelsched.scheduler.queue_stats import QueueActivityTracker
from wheelsched.scheduler.strict_rate import NEVER_STARTED, StrictTokenBucket
from wheelsched.scheduler.structures import PriorityRoundRobin, ReadyQueue, without_partitions

PRIORITY_COUNT = 3
CELL_COUNT = 30  # statuses x priorities, as in QueueCounts
UNLIMITED: Final = 1 << 30
# A tenant's demand is summed over at most this many of its queues, which takes half a millisecond.
_HELD_BACK_COUNTED: Final = 256


class ReadyJobReservation(list[tuple[int, bytes]]):
    """The jobs that a claim has taken from ready queues but not yet leased, as a list of (lane, packed records).

    `epoch` is the value of `QueueState.epoch` when they were taken. The queue's epoch changes when this node loses its share of the queue's
    cluster-wide limits. The jobs may then no longer be claimed, and must be put back.
    """

    __slots__ = ("epoch",)
    epoch: int
    are_callbacks = False

    # There is no `__init__`, because it would cost each claim a microsecond.
    @classmethod
    def under(cls, epoch: int) -> Self:
        """Return an empty reservation that is valid while the queue's `QueueState.epoch` equals `epoch`.

        The queue's epoch changes when this node loses its share of the queue's cluster-wide limits.
        """
        reservation = cls()
        reservation.epoch = epoch
        return reservation


class CallbackReservation(ReadyJobReservation):
    """A `ReadyJobReservation` of jobs that are delivered as HTTP callbacks instead of being claimed by workers."""

    __slots__ = ()
    are_callbacks = True


class LimitSharingHook(Protocol):
    """The interface through which a queue notifies the component that obtains this node's share of its cluster-wide limits."""

    def on_settings(self, queue: QueueState) -> None:
        """Handle a change of the queue's settings."""
        ...

    def on_no_capacity(self, queue: QueueState) -> None:
        """Note that workers are waiting for a queue's ready jobs, but this node has used up its share of the queue's cluster-wide limit."""
        ...

    def on_freed(self, queue: QueueState) -> None:
        """Check whether this node can give up part of its share of a queue's concurrency limit, which other nodes are waiting for."""
        ...

    def on_started(self, queue: QueueState) -> None:
        """Note that jobs have started in a queue with a strict rate limit, and so have used up rate tokens.

        One node hands out the tokens for the whole cluster. Under a strict limit it replaces a token only once it knows that the token was
        used, so the starts must be reported to it.
        """
        ...


def _no_callbacks_wanted(_tenant: str) -> bool:
    return False


def _never_started(_queue: QueueState) -> int:
    return 0


class QueueState:
    """The leader's in-memory state of one tenant's queue: job counts, ready queues, limits and waiting claims."""

    __slots__ = (
        "_bucket",
        "_callbacks",
        "_clock",
        "_index_prefixes",
        "_is_odd_for_callbacks",
        "_queued_of",
        "_ready",
        "_ready_max",
        "_shares",
        "_spilling",
        "_stale_tokens",
        "_tokens",
        "_tokens_at_ms",
        "_wants_callbacks",
        "activity",
        "allowance",
        "cells",
        "epoch",
        "flows",
        "has_callbacks",
        "is_recalled",
        "last_start_ms",
        "name",
        "number",
        "queued",
        "remote_demand",
        "reserved",
        "retrying",
        "settings",
        "sharing",
        "stored_bytes",
        "tenant",
        "tenant_cap",
        "tokens_until_ms",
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
    ) -> None:
        """Create the state of an empty queue with default settings.

        Args:
            number: Identifies the queue in timer records. It is valid only within this process.
            ready_max: How many jobs each ready queue holds in memory. If more are ready, it overflows and leaves them on disk.
            spilling: A set that all queues share. The queue adds itself when one of its ready queues overflows.
            last_start_ms: Returns when one of a queue's jobs last started under a strict rate limit, or 0 if none has. It reads the rows
                of the groups that this node leads.
            wants_callbacks: Returns whether another HTTP callback of the given tenant would be accepted now.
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
        self._ready: list[ReadyQueue | None] = [None] * (2 * PRIORITY_COUNT)  # ready queues of tasks, by lane and priority
        self.has_callbacks = False  # stays True once the queue has had a callback
        self._callbacks: list[ReadyQueue | None] = []
        self._is_odd_for_callbacks = False  # whether callbacks get the extra slot when the capacity is odd
        self._wants_callbacks = wants_callbacks
        self._ready_max = ready_max
        self._spilling = spilling
        self._shares = PriorityRoundRobin(self.settings.weights)
        self._index_prefixes: dict[int, bytes] = {}
        self._clock = clock
        self._tokens = 0.0
        self._tokens_at_ms = clock.mono_ms()
        # Under a strict rate, a single node uses `_bucket`. A cluster node counts its expired tokens and returns them to the coordinator,
        # because they may be a whole day's worth.
        self._bucket: StrictTokenBucket | None = None
        self._stale_tokens = 0
        self.last_start_ms = last_start_ms
        # In a cluster the limits are divided among the nodes. This node may use `allowance` of `max_concurrency`, and the rate tokens that
        # it was granted. A grant is valid only for the groups that the node led when it got it. Each change of those groups starts a new
        # `epoch`, and reservations from an earlier epoch are no longer claimed.
        self.sharing: LimitSharingHook | None = None  # None on a single node, which has the whole of every limit
        self.allowance = UNLIMITED
        self.epoch = 0
        self.is_recalled = False  # other nodes are waiting for the capacity that jobs free here
        self.tokens_until_ms = 0
        self.tenant_cap: TenantConcurrencyLimit | None = None

    def index_prefix(self, group: int) -> bytes:
        """Return the key prefix of the queue's index rows in a group. It is cached, since every create and completion needs it."""
        prefix = self._index_prefixes.get(group)
        if prefix is None:
            prefix = self._index_prefixes[group] = keys.queue_prefix(group, self.tenant, self.name)
        return prefix

    def set_settings(self, settings: QueueSettings) -> None:
        self.activity.no_capacity_at_ms = 0
        if settings.weights != self.settings.weights:
            self._shares = PriorityRoundRobin(settings.weights)
        if settings.strict_burst and self.settings.strict_burst:
            self._change_strict_rate(settings)
        elif settings.rate_per_s != self.settings.rate_per_s or settings.strict_burst or self.settings.strict_burst:
            self._bucket, self._stale_tokens = None, 0
            # Start with a full bucket, so the first second may use a whole second's tokens.
            self._tokens, self._tokens_at_ms = max(settings.rate_per_s, 1.0), self._clock.mono_ms()
            if self.sharing is not None:
                self._tokens = 0.0
        self.settings = settings
        if self.sharing is not None:
            self.sharing.on_settings(self)

    def _change_strict_rate(self, settings: QueueSettings) -> None:
        """Switch to another strict rate but keep the bucket's tokens, so that the change cannot allow an extra start."""
        if self._bucket is not None:
            self._bucket.fill(self._clock.mono_ms(), self.reserved)
            self._bucket.rate_per_s, self._bucket.burst = settings.rate_per_s, settings.strict_burst
        self.tokens_until_ms = 0

    def begin_epoch(self) -> None:
        """Give up this node's share of the queue's cluster-wide limits, and invalidate the reservations made under that share.

        Call this when the node gains or loses a group. A share is granted for a particular set of groups, and is not valid for any other.
        """
        self.epoch += 1
        self.allowance, self.is_recalled = 0, False
        if self.settings.strict_burst:
            self.tokens_until_ms = 0

    @property
    def shares_a_cap(self) -> bool:
        """Whether the queue's or its tenant's `max_concurrency` is divided among the nodes of a cluster."""
        return self.sharing is not None and (self.settings.max_concurrency >= 0 or self.tenant_cap is not None)

    @property
    def needs_share(self) -> bool:
        """Whether this node needs a share of a cluster-wide concurrency or rate limit to start a job.

        False if the queue is paused or its limit is 0, since no share could then be granted.
        """
        settings = self.settings
        if self.sharing is None or settings.paused or settings.max_concurrency == 0:
            return False
        if self.tenant_cap is not None:
            return self.tenant_cap.settings.max_concurrency > 0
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

    def ready_queue(self, lane: int, ready_index: int) -> ReadyQueue:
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
            queue = ready[index] = ReadyQueue(self._ready_max)
        return queue

    def ready_queues(self) -> Iterator[tuple[int, int, ReadyQueue]]:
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
            if len(queue):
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
        capacity = self.own_capacity()
        return capacity if self.tenant_cap is None else min(capacity, self.tenant_cap.own_capacity())

    def own_capacity(self) -> int:
        """Return how many jobs may start now under the queue's pause, concurrency and rate settings, ignoring the tenant's limit.

        This is O(1), so a queue that is at its limit is cheap to skip.
        """
        settings = self.settings
        if settings.paused:
            return 0
        capacity = UNLIMITED
        if settings.max_concurrency >= 0:
            capacity = min(settings.max_concurrency, self.allowance) - self.running - self.reserved
            if capacity <= 0 < self.running:
                self.activity.no_capacity_at_ms = self._clock.wall_ms()
        if settings.rate_per_s >= 0:
            self._refill()
            capacity = min(capacity, int(self._tokens))
        return max(capacity, 0)

    def rate_wait_ms(self) -> int | None:
        """Return the time until the rate limit allows another job, or None if the caller need not set a timer for it."""
        rate = self.settings.rate_per_s
        if rate <= 0 or self.settings.paused or self.sharing is not None:
            return None  # under a shared rate, the coordinator sends the next tokens
        self._refill()
        if self._bucket is not None:
            return None if self._tokens >= 1 else self._bucket.wait_ms()
        return None if self._tokens >= 1 else max(1, int((1 - self._tokens) * 1000 / rate) + 1)

    def _refill(self) -> None:
        """Bring the number of available rate limit tokens up to date.

        A single node adds the tokens that have accrued. A cluster node is granted its tokens instead, so it only drops expired ones.
        """
        now_ms = self._clock.mono_ms()
        if self.sharing is not None:
            if now_ms >= self.tokens_until_ms:
                if self._tokens > 0 and self.settings.strict_burst:
                    self._stale_tokens += int(self._tokens)
                self._tokens = 0.0
            return
        rate = self.settings.rate_per_s
        if self.settings.rate_burst >= 0 and (burst := self.settings.strict_burst):
            if self._bucket is None:  # created lazily, because the settings are read before the log is replayed
                self._bucket = StrictTokenBucket(rate, burst, now_ms, self.idle_ms())
            self._bucket.fill(now_ms, self.reserved)
            self._tokens = self._bucket.whole_tokens
            return
        # The bucket holds one second's tokens, but at least one, so that rates below one job per second work.
        self._tokens = min(max(rate, 1.0), self._tokens + rate * (now_ms - self._tokens_at_ms) / 1000)
        self._tokens_at_ms = now_ms

    def _add_to_tokens(self, count: int) -> None:
        """Add `count` tokens to the rate limit's bucket.

        A negative `count` takes tokens for jobs that are being reserved. A positive one refunds the tokens of jobs that did not start.
        """
        self._tokens += count
        if self._bucket is not None:
            self._bucket.tokens += count

    def idle_ms(self) -> int:
        """Return the time since a job of this queue last started in this node's groups, or `NEVER_STARTED`.

        Starts are recorded only while the queue has a strict rate limit.
        """
        at_ms = self.last_start_ms(self)
        return max(self._clock.wall_ms() - at_ms, 0) if at_ms else NEVER_STARTED

    def note_started(self, count: int) -> None:
        """Tell the queue's strict rate limit that `count` reserved jobs have started. The caller must first subtract them from `reserved`.

        A job takes a rate token when it is reserved. Under a strict limit, the bucket begins to refill that token only once the job starts.
        """
        if self._bucket is not None:
            self._bucket.fill(self._clock.mono_ms(), self.reserved + count)
        elif self.sharing is not None:
            self.sharing.on_started(self)

    # This node's share of a cluster-wide rate, in whole tokens.

    @property
    def tokens(self) -> int:
        self._refill()
        return int(self._tokens)

    def add_tokens(self, count: int, until_ms: int) -> None:
        """Add `count` rate tokens that the cluster granted to this node. All its tokens then expire at the monotonic time `until_ms`."""
        self._refill()
        self._tokens += count
        self.tokens_until_ms = until_ms

    def drop_tokens(self) -> int:
        """Give up this node's unused tokens of a cluster-wide rate limit, and return how many there were."""
        left = self.tokens
        self._tokens = 0.0
        return left

    def take_stale_tokens(self) -> int:
        """Return how many rate tokens granted to this node have expired unused since the last call. Only strict limits count them."""
        self._refill()
        count, self._stale_tokens = self._stale_tokens, 0
        return count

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
        capacity = self.own_capacity()
        if not capacity and self.sharing is not None:
            self.sharing.on_no_capacity(self)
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

    def take(self, jobs_max: int) -> ReadyJobReservation:
        """Reserve up to `jobs_max` ready jobs for a worker, as far as the limits allow.

        Precise jobs come before flexible ones. Within each of those lanes, priorities are served by their weights, each in order of
        `fire_at`. The caller must later end each job's reservation, by claiming the job or by calling `put_back` or `drop_reserved`.
        """
        capacity = self.own_capacity()
        if capacity < jobs_max and self.sharing is not None and self.ready_count > capacity:
            self.sharing.on_no_capacity(self)
        if self.tenant_cap is not None:
            capacity = min(capacity, self.tenant_cap.capacity_for(self, min(capacity, jobs_max, self.ready_count)))
        if self.has_callbacks:
            capacity = self._part_of(capacity, callbacks=False)
        wanted = min(jobs_max, capacity)
        reservation = ReadyJobReservation()
        reservation.epoch = self.epoch
        for lane in LANES:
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
            if share and queue is not None:
                records = queue.take(share)
                reservation.append((lane, records))
                count += len(records) // TIMER_BYTES
        self._reserve(count)
        return count

    def _reserve(self, count: int) -> None:
        self.reserved += count
        if self.tenant_cap is not None:
            self.tenant_cap.recount(self)
        if self.settings.rate_per_s >= 0:
            self._add_to_tokens(-count)

    def put_back(self, lane: int, ready_index: int, records: bytes) -> None:
        """Return reserved jobs that were not claimed to their ready queue, and refund their rate limit tokens."""
        count = len(records) // TIMER_BYTES
        self.reserved -= count
        self.requeue(lane, ready_index, records)
        if self.settings.rate_per_s >= 0:
            self._add_to_tokens(count)

    def requeue(self, lane: int, ready_index: int, records: bytes) -> None:
        """Add jobs to a ready queue without counting them as QUEUED again. Any that do not fit are read back from disk later."""
        queue = self.ready_queue(lane, ready_index)
        queue.put_back(records)
        self._note_spill(queue)

    def drop_reserved(self, *, may_have_started: bool = False) -> None:
        """End the reservation of one job without returning it to its ready queue, for example because the job has changed.

        The job's rate limit token is refunded. The exception is if `may_have_started` is True and the rate limit is strict.
        """
        self.reserved -= 1
        if may_have_started and self.settings.strict_burst:
            self.note_started(1)
        elif self.settings.rate_per_s >= 0:
            self._add_to_tokens(1)  # nothing started, so refund the token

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

    def _note_spill(self, queue: ReadyQueue) -> None:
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

    def spilled(self) -> Iterator[tuple[int, int, ReadyQueue]]:
        """Yield (lane, ready index, ready queue) for each ready queue that should be refilled from disk now.

        Those are the ready queues that have overflowed, leaving jobs on disk, and are now at most half full.
        """
        for lane, ready_index, queue in self.ready_queues():
            if queue.spilled_from is not None and len(queue) <= self._ready_max // 2:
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


class TenantConcurrencyLimit(QueueState):
    """A tenant's `max_concurrency`, modelled as a queue with no name and no jobs.

    This lets a cluster divide the limit among its nodes in the same way as a queue's limit. `running` and `reserved` are sums over the
    tenant's queues.

    The sums are updated when a queue reserves jobs, when its jobs are offered to workers, and when this node gains or loses a group.
    Anything that frees capacity is followed by such an offer.
    """

    __slots__ = ("_counted", "_queues", "_running", "held_back")

    def __init__(self, tenant: str, clock: Clock, queues: Callable[[str], Collection[QueueState]]) -> None:
        super().__init__(tenant, "", -1, clock, 0, {})
        self.tenant_cap = self
        self.held_back: dict[QueueState, None] = {}  # queues that are waiting for the tenant's capacity, in the order of service
        self._queues = queues
        self._counted: dict[QueueState, tuple[int, int]] = {}
        self._running = 0

    @property
    def running(self) -> int:
        return self._running

    @property
    def has_demand(self) -> bool:
        return bool(self.held_back)

    @property
    def wanting_count(self) -> int:
        return sum(min(queue.wanting_count, queue.own_capacity()) for queue in itertools.islice(self.held_back, _HELD_BACK_COUNTED))

    def capacity_for(self, queue: QueueState, wanted: int) -> int:
        """Return how many more jobs the tenant's concurrency limit lets start.

        `wanted` is how many jobs `queue` could start without that limit. If the result is lower, the queue joins a wait list and is served
        when there is room.
        """
        capacity = self.own_capacity()
        if capacity < wanted:
            self.held_back[queue] = None
            if self.sharing is not None:
                self.sharing.on_no_capacity(self)
        return capacity

    def recount(self, queue: QueueState) -> None:
        """Update the tenant's totals with the queue's current numbers of running and reserved jobs."""
        if queue is not self:
            running, reserved = self._counted.get(queue, (0, 0))
            now = self._counted[queue] = queue.running, queue.reserved
            self._running += now[0] - running
            self.reserved += now[1] - reserved

    def begin_epoch(self) -> None:
        super().begin_epoch()
        for queue in self._queues(self.tenant):
            queue.epoch += 1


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
