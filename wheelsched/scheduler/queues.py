"""The ready jobs of each queue in claim order, what says how many may be taken (pause, concurrency, rate), and who waits for them.

A queue may hold tasks, which workers claim, and callbacks, which the cluster calls. Each lane has a shelf for each priority of either
kind; what may be taken is of both together.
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
from wheelsched.scheduler.queue_stats import QueueStats
from wheelsched.scheduler.strict_rate import NEVER_STARTED, StrictBucket
from wheelsched.scheduler.structures import PriorityShares, ReadyQueue, without_partitions

PRIORITY_COUNT = 3
CELL_COUNT = 30  # statuses x priorities, as in QueueCounts
UNLIMITED: Final = 1 << 30
# A tenant asks for room for so many of its queues at once: half a millisecond.
_HELD_BACK_COUNTED: Final = 256


class Reservation(list[tuple[int, bytes]]):
    """(lane, packed records) that were reserved. `epoch`: under which of `QueueState.epoch` they were."""

    __slots__ = ("epoch",)
    epoch: int
    are_callbacks = False

    # No `__init__`: it would cost each claim a microsecond.
    @classmethod
    def under(cls, epoch: int) -> Self:
        reservation = cls()
        reservation.epoch = epoch
        return reservation


class CallbackReservation(Reservation):
    """The same of callbacks."""

    __slots__ = ()
    are_callbacks = True


class LimitSharingHook(Protocol):
    """Who shares the caps of queues with the other nodes of a cluster, as queues know it."""

    def on_settings(self, queue: QueueState) -> None:
        """The queue's settings changed."""
        ...

    def on_no_capacity(self, queue: QueueState) -> None:
        """Jobs are ready and asked for, and the share of this node is used up."""
        ...

    def on_freed(self, queue: QueueState) -> None:
        """A job may have ended of a queue whose room others wait for (`is_recalled`)."""
        ...

    def on_started(self, queue: QueueState) -> None:
        """Jobs have started under a strict rate, whose bucket does not refill until the coordinator knows."""
        ...


def _no_callbacks_wanted(_tenant: str) -> bool:
    return False


def _never_started(_queue: QueueState) -> int:
    return 0


class QueueState:
    """What the leader knows of one queue of one tenant. `number` is this process's number of it, carried by timers."""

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
        """`spilling`: where a queue puts itself down when a ready queue of it spills."""
        self.tenant = tenant
        self.name = name
        self.number = number
        self.settings = QueueSettings()
        self.cells = [0] * CELL_COUNT  # stored jobs by status and priority, all groups of this node
        self.stored_bytes = 0  # of them
        self.retrying = [0] * PRIORITY_COUNT  # of them: retries whose time has not come
        self.flows: dict[tuple[Status, int], int] = {}  # of them: flows that run, by seen status and priority
        self.reserved = 0  # taken from a ready queue, and not yet told what became of the claim
        # QUEUED jobs, spilled ones included: one more with each record made ready, one less with each job that leaves. Records whose
        # job has left stay in a ready queue until they are taken, so those cannot be asked.
        self.queued = [0] * PRIORITY_COUNT
        self._queued_of: dict[int, list[int]] = {}  # the same by group
        self.waiters: dict[Waiter, None] = {}  # in order of arrival
        self.wanted_jobs = 0  # jobs that they take, all together
        self.remote_demand = 0  # nodes with waiters that jobs of this one may be offered to
        self.activity = QueueStats()
        self._ready: list[ReadyQueue | None] = [None] * (2 * PRIORITY_COUNT)  # tasks
        self.has_callbacks = False  # or ever had any
        self._callbacks: list[ReadyQueue | None] = []
        self._is_odd_for_callbacks = False  # whose turn it is where room can not be halved
        self._wants_callbacks = wants_callbacks
        self._ready_max = ready_max
        self._spilling = spilling
        self._shares = PriorityShares(self.settings.weights)
        self._index_prefixes: dict[int, bytes] = {}
        self._clock = clock
        self._tokens = 0.0
        self._tokens_at_ms = clock.mono_ms()
        # Under a strict rate, a single node uses `_bucket`. A node of a cluster returns the tokens that expired, which may be a day's.
        self._bucket: StrictBucket | None = None
        self._stale_tokens = 0
        self.last_start_ms = last_start_ms  # reads it from the led groups' rows; 0: none
        # In a cluster a cap is shared out: of `max_concurrency` this node may use `allowance`, of the rate the tokens it was given. Both
        # hold for the groups that it led when it was given them (`LimitSharingHook`); with every change of those a new
        # `epoch` begins, and what
        # was reserved in the one before is not claimed any more.
        self.sharing: LimitSharingHook | None = None  # None: this node is alone, and the caps are its own
        self.allowance = UNLIMITED
        self.epoch = 0
        self.is_recalled = False  # other nodes wait for what ends here
        self.tokens_until_ms = 0
        self.tenant_cap: TenantCap | None = None

    def index_prefix(self, group: int) -> bytes:
        """Of the queue's rows in `index`; kept, since every create and end asks for it."""
        prefix = self._index_prefixes.get(group)
        if prefix is None:
            prefix = self._index_prefixes[group] = keys.queue_prefix(group, self.tenant, self.name)
        return prefix

    def set_settings(self, settings: QueueSettings) -> None:
        self.activity.no_capacity_at_ms = 0
        if settings.weights != self.settings.weights:
            self._shares = PriorityShares(settings.weights)
        if settings.strict_burst and self.settings.strict_burst:
            self._change_strict_rate(settings)
        elif settings.rate_per_s != self.settings.rate_per_s or settings.strict_burst or self.settings.strict_burst:
            self._bucket, self._stale_tokens = None, 0
            # Full, as a bucket that nobody drew from: the first second may take a second's worth.
            self._tokens, self._tokens_at_ms = max(settings.rate_per_s, 1.0), self._clock.mono_ms()
            if self.sharing is not None:
                self._tokens = 0.0
        self.settings = settings
        if self.sharing is not None:
            self.sharing.on_settings(self)

    def _change_strict_rate(self, settings: QueueSettings) -> None:
        """Keep what the bucket holds: changing a strict rate must not allow an extra start."""
        if self._bucket is not None:
            self._bucket.fill(self._clock.mono_ms(), self.reserved)
            self._bucket.rate_per_s, self._bucket.burst = settings.rate_per_s, settings.strict_burst
        self.tokens_until_ms = 0

    def begin_epoch(self) -> None:
        """Other groups are led: the share of the cap was for those before."""
        self.epoch += 1
        self.allowance, self.is_recalled = 0, False
        if self.settings.strict_burst:
            self.tokens_until_ms = 0

    @property
    def shares_a_cap(self) -> bool:
        """With other nodes: its own `max_concurrency` or its tenant's."""
        return self.sharing is not None and (self.settings.max_concurrency >= 0 or self.tenant_cap is not None)

    @property
    def needs_share(self) -> bool:
        """Whether this node must ask the cluster for a share of a cap or rate to start a job, and could get one."""
        settings = self.settings
        if self.sharing is None or settings.paused or settings.max_concurrency == 0:
            return False
        if self.tenant_cap is not None:
            return self.tenant_cap.settings.max_concurrency > 0
        return settings.max_concurrency > 0 or settings.rate_per_s > 0

    @property
    def has_demand(self) -> bool:
        """A worker waits for its jobs, at this node or another."""
        return bool(self.waiters or self.remote_demand)

    @property
    def running(self) -> int:
        """Leased jobs, RUNNING or CANCEL_REQUESTED."""
        cells = self.cells
        return cells[6] + cells[7] + cells[8] + cells[12] + cells[13] + cells[14]

    @property
    def cancelling(self) -> int:
        """Jobs and flows that are seen CANCEL_REQUESTED."""
        return sum(self.cells[12:15]) + sum([count for (status, _), count in self.flows.items() if status is Status.CANCEL_REQUESTED])

    def sums(self) -> tuple[int, int, int, int, int]:
        """Jobs that are seen (SCHEDULED, QUEUED, running, RETRYING, DEAD): `Dispatcher.depth` at a tenth of its cost."""
        cells, retrying, flows = self.cells, sum(self.retrying), sum(self.flows.values())
        waiting = cells[0] + cells[1] + cells[2] + cells[9] + cells[10] + cells[11] - retrying - flows
        queued = min(max(sum(self.queued), 0), waiting)
        return waiting - queued, queued, self.running + flows, retrying, cells[18] + cells[19] + cells[20]

    def ready_queue(self, lane: int, ready_index: int) -> ReadyQueue:
        """`shelf` as of `model.rows.ready_index_of`."""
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
        """(lane, shelf, queue) of those that were ever used."""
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
        """The group is led no more: its ready jobs go. `partitions`: its first and last."""
        for priority, count in enumerate(self._queued_of.pop(group, ())):
            self.queued[priority] -= count
        for _, _, queue in self.ready_queues():
            if len(queue):
                queue.put_back(without_partitions(queue.take(len(queue)), *partitions))

    def leave_queued(self, group: int, priority: int, count: int = 1) -> None:
        """QUEUED jobs moved on; their records stay behind, and are dropped when they are taken."""
        self.queued[priority] -= count
        # One that became due and moved on in a single entry leaves before that entry's records come.
        self._of_group(group)[priority] -= count

    def _of_group(self, group: int) -> list[int]:
        counts = self._queued_of.get(group)
        if counts is None:
            counts = self._queued_of[group] = [0] * PRIORITY_COUNT
        return counts

    @property
    def ready_count(self) -> int:
        """Records of tasks at hand in memory, stale ones included."""
        return sum(map(len, filter(None, self._ready)))

    @property
    def callback_count(self) -> int:
        """The same of callbacks."""
        return sum(len(queue) for queue in self._callbacks if queue is not None)

    @property
    def wanting_count(self) -> int:
        """Records of both kinds, which a cap is shared out for."""
        return self.ready_count + self.callback_count if self.has_callbacks else self.ready_count

    def head(self) -> tuple[int, int] | None:
        """(lane, fire_at) of the task that is taken next, its priority apart; None where none is at hand."""
        for lane in LANES:
            queues = self._ready[lane * PRIORITY_COUNT : (lane + 1) * PRIORITY_COUNT]
            heads = [head[0] for queue in queues if queue is not None and (head := queue.head()) is not None]
            if heads:
                return int(lane), min(heads)
        return None

    def may_take(self) -> int:
        """How many jobs its own settings and its tenant's allow now."""
        capacity = self.own_capacity()
        return capacity if self.tenant_cap is None else min(capacity, self.tenant_cap.own_capacity())

    def own_capacity(self) -> int:
        """How many jobs pause, concurrency and rate allow now. O(1): a full cap costs nothing to skip."""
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
        """Until the rate allows another job; None where the rate is not what holds the queue back."""
        rate = self.settings.rate_per_s
        if rate <= 0 or self.settings.paused or self.sharing is not None:
            return None  # of a shared rate the next tokens come by themselves
        self._refill()
        if self._bucket is not None:
            return None if self._tokens >= 1 else self._bucket.wait_ms()
        return None if self._tokens >= 1 else max(1, int((1 - self._tokens) * 1000 / rate) + 1)

    def _refill(self) -> None:
        now_ms = self._clock.mono_ms()
        if self.sharing is not None:
            if now_ms >= self.tokens_until_ms:
                if self._tokens > 0 and self.settings.strict_burst:
                    self._stale_tokens += int(self._tokens)
                self._tokens = 0.0
            return
        rate = self.settings.rate_per_s
        if self.settings.rate_burst >= 0 and (burst := self.settings.strict_burst):
            if self._bucket is None:  # not made with the settings, which are read before the log is replayed
                self._bucket = StrictBucket(rate, burst, now_ms, self.idle_ms())
            self._bucket.fill(now_ms, self.reserved)
            self._tokens = self._bucket.whole_tokens
            return
        # At most one second's worth, and at least one job, so that rates below one a second work.
        self._tokens = min(max(rate, 1.0), self._tokens + rate * (now_ms - self._tokens_at_ms) / 1000)
        self._tokens_at_ms = now_ms

    def _add_to_tokens(self, count: int) -> None:
        """Take tokens for jobs that are reserved, with a negative count, or return those of jobs that did not start."""
        self._tokens += count
        if self._bucket is not None:
            self._bucket.tokens += count

    def idle_ms(self) -> int:
        """Return the time since the last start under a strict rate in the groups that are led here, or `NEVER_STARTED`."""
        at_ms = self.last_start_ms(self)
        return max(self._clock.wall_ms() - at_ms, 0) if at_ms else NEVER_STARTED

    def note_started(self, count: int) -> None:
        """Reserved jobs have just started under a strict rate, and no longer count as reserved."""
        if self._bucket is not None:
            self._bucket.fill(self._clock.mono_ms(), self.reserved + count)
        elif self.sharing is not None:
            self.sharing.on_started(self)

    # A share of a rate, in whole tokens.

    @property
    def tokens(self) -> int:
        self._refill()
        return int(self._tokens)

    def add_tokens(self, count: int, until_ms: int) -> None:
        """Start that many more, until then."""
        self._refill()
        self._tokens += count
        self.tokens_until_ms = until_ms

    def drop_tokens(self) -> int:
        """Give back what is left of the share; how many that were."""
        left = self.tokens
        self._tokens = 0.0
        return left

    def take_stale_tokens(self) -> int:
        """Return how many tokens of a strict rate have expired unused since the last call."""
        self._refill()
        count, self._stale_tokens = self._stale_tokens, 0
        return count

    def _part_of(self, capacity: int, *, callbacks: bool) -> int:
        """What one kind may take of the room there is: where both have jobs ready and are asked for, each half of it, and an odd place
        in turn. Whoever came first would else keep the other from ever running."""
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
        """How many callbacks pause, concurrency and rate allow now."""
        capacity = self.own_capacity()
        if not capacity and self.sharing is not None:
            self.sharing.on_no_capacity(self)
        if self.tenant_cap is not None:
            capacity = min(capacity, self.tenant_cap.capacity_for(self, min(capacity, 1)))
        return self._part_of(capacity, callbacks=True)

    def take_callbacks(self, lane: int, priority: int, count: int) -> bytes:
        """Reserve the first callbacks of one priority, `count` at most; the caller has asked `callback_room`. Reservations end as
        those of `take`."""
        records = self.ready_queue(lane, CALLBACK_INDEX_BASE + priority).take(count)
        self._reserve(len(records) // TIMER_BYTES)
        return records

    def take(self, jobs_max: int) -> Reservation:
        """Reserve up to `jobs_max` ready tasks: (lane, packed records), precise before flexible, then by priority shares, then
        by fire_at. Each reservation ends with the answer to its claim, or by `put_back` or `drop_reserved`."""
        capacity = self.own_capacity()
        if capacity < jobs_max and self.sharing is not None and self.ready_count > capacity:
            self.sharing.on_no_capacity(self)
        if self.tenant_cap is not None:
            capacity = min(capacity, self.tenant_cap.capacity_for(self, min(capacity, jobs_max, self.ready_count)))
        if self.has_callbacks:
            capacity = self._part_of(capacity, callbacks=False)
        wanted = min(jobs_max, capacity)
        reservation = Reservation()
        reservation.epoch = self.epoch
        for lane in LANES:
            if wanted <= 0:
                break
            wanted -= self._take_lane(lane, wanted, reservation)
        return reservation

    def _take_lane(self, lane: int, wanted: int, reservation: Reservation) -> int:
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
        """Records taken and not claimed go back where they were."""
        count = len(records) // TIMER_BYTES
        self.reserved -= count
        self.requeue(lane, ready_index, records)
        if self.settings.rate_per_s >= 0:
            self._add_to_tokens(count)

    def requeue(self, lane: int, ready_index: int, records: bytes) -> None:
        """Records that were ready before return; what finds no room stays on disk, and is read again from there."""
        queue = self.ready_queue(lane, ready_index)
        queue.put_back(records)
        self._note_spill(queue)

    def drop_reserved(self, *, may_have_started: bool = False) -> None:
        """A record taken turned out to be of a job that has moved on: it goes nowhere."""
        self.reserved -= 1
        if may_have_started and self.settings.strict_burst:
            self.note_started(1)
        elif self.settings.rate_per_s >= 0:
            self._add_to_tokens(1)  # nothing started

    def make_ready(self, group: int, lane: int, ready_index: int, records: bytes, count: int) -> None:
        """`count` jobs of a group have become QUEUED; `records` may lack those that the same entry takes on."""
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
        """Whether a QUEUED job at this place, (fire_at, serial), is left to the refill."""
        mark = self.ready_queue(lane, ready_index).spilled_from
        return mark is not None and sort_key >= mark

    @property
    def will_refill(self) -> bool:
        """Whether whoever reads spilled jobs again looks at this queue."""
        return self in self._spilling

    @property
    def is_spilled(self) -> bool:
        """Some of its QUEUED jobs are on disk alone."""
        return any(queue.spilled_from is not None for _, _, queue in self.ready_queues())

    def spilled(self) -> Iterator[tuple[int, int, ReadyQueue]]:
        """Ready queues that are running low and have the rest of their jobs on disk alone."""
        for lane, ready_index, queue in self.ready_queues():
            if queue.spilled_from is not None and len(queue) <= self._ready_max // 2:
                yield lane, ready_index, queue

    def note_refill(self, lane: int, ready_index: int, mark: tuple[int, int] | None, records: bytes) -> None:
        """Take records read from disk again; all of the queue up to `mark` (None: all there is) is in memory now."""
        queue = self.ready_queue(lane, ready_index)
        queue.set_spilled_from(mark)
        queue.push_batch(records)
        self._note_spill(queue)

    def note_claim(self) -> None:
        """A worker asks, or has waited until now."""
        self.activity.last_claim_at_ms = self._clock.wall_ms()


class TenantCap(QueueState):
    """A tenant's `max_concurrency`, as a queue without name or jobs that has running and reserved what all its queues have. So a cluster
    shares it out as it does a queue's.

    A queue is counted anew when it reserves, when it is served, as it is after whatever frees a place, and when other groups are led.
    """

    __slots__ = ("_counted", "_queues", "_running", "held_back")

    def __init__(self, tenant: str, clock: Clock, queues: Callable[[str], Collection[QueueState]]) -> None:
        super().__init__(tenant, "", -1, clock, 0, {})
        self.tenant_cap = self
        self.held_back: dict[QueueState, None] = {}  # queues that found too little room, in the order of their turns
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
        """How many more may run. Where that is less than wanted, the queue is served when there is more."""
        capacity = self.own_capacity()
        if capacity < wanted:
            self.held_back[queue] = None
            if self.sharing is not None:
                self.sharing.on_no_capacity(self)
        return capacity

    def recount(self, queue: QueueState) -> None:
        if queue is not self:
            running, reserved = self._counted.get(queue, (0, 0))
            now = self._counted[queue] = queue.running, queue.reserved
            self._running += now[0] - running
            self.reserved += now[1] - reserved

    def begin_epoch(self) -> None:
        super().begin_epoch()
        for queue in self._queues(self.tenant):
            queue.epoch += 1


class Waiter:
    """A long poll: how many jobs it takes, from which queues, and where they are put for it: reserved ones, or leased ones that another
    node sent, or None when its time is over.

    It stands in its queues until jobs are promised to it. It leaves them in the very turn of the promise, be that of this node or of
    another one, so that it is never promised jobs twice.
    """

    __slots__ = ("future", "is_enqueued", "is_late", "is_promised", "jobs_max", "lease_ms", "number", "queues", "worker")

    _numbers = itertools.count()

    def __init__(self, queues: Sequence[QueueState], jobs_max: int, lease_ms: int | None, worker: str) -> None:
        self.queues = queues
        self.jobs_max = jobs_max
        self.lease_ms = lease_ms
        self.worker = worker
        self.number = next(self._numbers)
        self.is_promised = False  # another node claims for it
        self.is_late = False  # its time ended meanwhile
        self.is_enqueued = False
        self.future: asyncio.Future[tuple[QueueState, Reservation] | list[ClaimedJob] | None] = asyncio.get_running_loop().create_future()
        self._join()

    def _join(self) -> None:
        self.is_enqueued = True
        for queue in self.queues:
            queue.waiters[self] = None
            queue.wanted_jobs += self.jobs_max

    def leave(self) -> None:
        if self.is_enqueued:
            self.is_enqueued = False
            for queue in self.queues:
                queue.waiters.pop(self, None)
                queue.wanted_jobs -= self.jobs_max
                queue.note_claim()

    def rejoin(self) -> None:
        """Stand where it stood before it left. O(waiters), for a promise that came to nothing."""
        self._join()
        for queue in self.queues:
            for later in [other for other in queue.waiters if other.number > self.number]:
                del queue.waiters[later]
                queue.waiters[later] = None
