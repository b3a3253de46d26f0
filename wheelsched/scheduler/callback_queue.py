"""Callbacks on their way to the executor, which makes the calls: whose turn it is, and what became of each call.

The executor asks for jobs of all queues at once. Precise ones come before flexible ones; within a lane tenants take turns by weight
(deficit round robin, one job costs one); within a tenant priorities are served as in a queue, and of one priority whatever was due first.
Whether a job's target may be called is seen when its row is read: `targets.py` lets it through or puts it aside.

A dead endpoint may have half a million jobs due at once, and it takes seconds to put them aside. So a tenant whose jobs were mostly put
aside rests until no other job is about to start, and every other look then takes from each of its queues in turn.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple, Protocol

from wheelsched.core.schemas.callbacks import decode_target, origin_of
from wheelsched.model.rows import (
    CALLBACK_INDEX_BASE,
    TIMER,
    TIMER_BYTES,
    ClaimedJob,
    JobState,
    decode_spec,
    ready_index_of_flags,
    split_job,
)
from wheelsched.model.states import Lane
from wheelsched.scheduler.callback_targets import PACE_MS, CallbackSlot, CallbackTargets, Host, Target
from wheelsched.scheduler.circuit_breaker import BreakerState, TargetHealth
from wheelsched.scheduler.claim_lookup import ReservedJob
from wheelsched.scheduler.parked import ReadyQueueRef
from wheelsched.scheduler.queues import PRIORITY_COUNT, CallbackReservation, QueueState, Reservation
from wheelsched.scheduler.structures import DeficitRoundRobin, PriorityShares

# Queues that one claim looks at, in turn: a few hundred microseconds.
QUEUES_LOOKED_AT: Final = 256
SWEEP_S: Final = 1.0
_FEW: Final = 16  # jobs that are put aside in a quarter of a millisecond


class CallbackClaimer(Protocol):
    """What claims do for callbacks as for any job (`claims.Claims`)."""

    @property
    def is_open(self) -> bool: ...

    async def claim_callbacks(self, reserved: list[tuple[QueueState, Reservation]], worker: str) -> list[ClaimedJob]: ...

    def arm_rate(self, queue: QueueState) -> None: ...

    def serve(self, queue: QueueState) -> None: ...


class _Choice(NamedTuple):
    """What may be taken of a queue in one claim."""

    queue: QueueState
    capacity: list[int]  # one number, which all lanes and priorities take from
    taken: CallbackReservation


class CallbackQueue:
    """The callbacks of all queues of this node, and the calls that are under way."""

    def __init__(
        self, claims: CallbackClaimer, slot_count: int, weight_of: Callable[[str], int], yield_to_due_jobs: Callable[[], Awaitable[None]]
    ) -> None:
        """`places`: calls at once; `weight_of(tenant)`: its part of them while others want some, too."""
        self._claims = claims
        self._weight_of = weight_of
        self.yield_to_due_jobs = yield_to_due_jobs
        self._loop = asyncio.get_running_loop()
        self.targets = CallbackTargets(slot_count, self.now_ms)
        # By tenant, queues some of whose callbacks are ready, perhaps. Apart, for one that may begin no more calls may have thousands.
        self._ready: dict[str, dict[QueueState, None]] = {}
        self._fair_queues = (DeficitRoundRobin(), DeficitRoundRobin())  # by lane
        self._shares: dict[str, PriorityShares] = {}  # by tenant
        self._waiters: dict[asyncio.Future[None], None] = {}
        self._chosen: dict[bytes, CallbackSlot] = {}  # by job: their claims are on their way through the log
        self._calls: dict[tuple[bytes, int], CallbackSlot] = {}  # by job and fencing token: handed out
        self._in_turn: set[str] = set()  # tenants whose next look takes from each queue in turn
        self._parked_surplus: Counter[str] = Counter()  # of the last look, by tenant: how many more jobs were not let through than were
        self._delayed: set[str] = set()
        self._delay_began, self._step_began = asyncio.Event(), asyncio.Event()
        self._is_unpark_scheduled = False
        self._is_draining = False
        self.any_seen = asyncio.Event()  # this node leads a callback, or has led one

    def now_ms(self) -> int:
        """The time that targets are judged by, monotonic."""
        # Of a virtual clock too: nobody waits on one for an answer.
        return int(self._loop.time() * 1000)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._end_pauses(self._delay_began, 0, self._delayed.clear), name="callbacks rest")
            tasks.create_task(self._end_pauses(self._step_began, PACE_MS, self.targets.next_step), name="callbacks pace")
            await self._sweep()

    async def _end_pauses(self, began: asyncio.Event, pause_ms: int, end: Callable[[], None]) -> None:
        while await began.wait():
            await asyncio.sleep(pause_ms / 1000)
            await self.yield_to_due_jobs()
            began.clear()
            end()
            self._unpark()

    async def _sweep(self) -> None:
        while True:
            await asyncio.sleep(SWEEP_S)
            await self.yield_to_due_jobs()
            self.targets.sweep()
            self._unpark()
            # Of room that tasks and callbacks share in turn: whoever did not take its turn lets the other go on.
            for queue in self._next_queues(self._ready):
                self._claims.serve(queue)

    # Who waits.

    def wants(self, tenant: str) -> bool:
        """See `queues.Calling`."""
        return bool(self._waiters) and self.targets.tenant_capacity(tenant) > 0

    def on_capacity(self, queue: QueueState) -> None:
        """Callbacks of a queue became ready, or may be taken again."""
        if queue.callback_count:
            self._ready.setdefault(queue.tenant, {})[queue] = None
            self._wake()

    def drain(self) -> None:
        """Let nobody wait any more: the node is stopping."""
        self._is_draining = True
        self._wake()

    def _wake(self) -> None:
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

    async def claim(self, *, jobs_max: int, wait_ms: int, worker: str) -> list[ClaimedJob]:
        """Up to `jobs_max` leased callbacks whose targets may be called; waits up to `wait_ms` for the first. Of each job handed out the
        end is to be told (`end`)."""
        deadline = self._loop.time() + wait_ms / 1000
        while True:
            reserved = self._take(jobs_max)
            if not reserved:
                if not await self._wait(deadline):
                    return []
                continue
            if handed := await self._claims.claim_callbacks(reserved, worker):
                return handed

    async def _wait(self, deadline: float) -> bool:
        """Until there may be something to take; False where the time is over."""
        if self._is_draining or self._loop.time() >= deadline:
            return False
        waiter = self._loop.create_future()
        self._waiters[waiter] = None
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    await waiter
        finally:
            del self._waiters[waiter]
        return waiter.done() and not waiter.cancelled()

    # Whose turn it is.

    def _take(self, jobs_max: int) -> list[tuple[QueueState, Reservation]]:
        if not self._claims.is_open or not self._ready or self._is_draining:
            return []
        self._review_last_take()
        by_tenant = self._choices()
        left = jobs_max
        for lane in Lane:
            fair_queue = self._fair_queues[lane]
            available = {}
            for tenant, choices in by_tenant.items():
                count = sum(min(choice.capacity[0], sum(_ready_in(choice.queue, lane))) for choice in choices)
                if (cap := choices[0].queue.tenant_cap) is not None:
                    count = min(count, cap.own_capacity())  # each of its queues was told all of that
                if count := min(count, self.targets.tenant_capacity(tenant)):
                    available[tenant] = count
                    fair_queue.add(tenant, self._weight_of(tenant))
            for tenant, count in fair_queue.allot(left, available).items() if left else ():
                taken = self._take_of(by_tenant[tenant], self._shares.setdefault(tenant, PriorityShares()), lane, count)
                self._parked_surplus[tenant] += taken
                left -= taken
        return [(choice.queue, choice.taken) for choices in by_tenant.values() for choice in choices if choice.taken]

    def _review_last_take(self) -> None:
        """Before the next one, not when its claim has landed: there are several claims at once."""
        for tenant, surplus in self._parked_surplus.items():
            if surplus > 0 and tenant not in self._in_turn:
                self._in_turn.add(tenant)
            else:
                self._in_turn.discard(tenant)
            if surplus > _FEW:
                self._delayed.add(tenant)
                self._delay_began.set()
        self._parked_surplus.clear()

    def _choices(self) -> dict[str, list[_Choice]]:
        """By tenant, what may be taken of queues that have callbacks ready."""
        by_tenant: dict[str, list[_Choice]] = {}
        for queue in self._next_queues(
            tenant for tenant in self._ready if tenant not in self._delayed and self.targets.tenant_capacity(tenant) > 0
        ):
            if not queue.callback_count:
                self._forget(queue)
                continue
            capacity = queue.callback_capacity()
            if capacity > 0:
                by_tenant.setdefault(queue.tenant, []).append(_Choice(queue, [capacity], CallbackReservation.under(queue.epoch)))
            elif not queue.own_capacity():  # under a tenant's cap it stays: the next place is for the oldest job of all its queues
                self._forget(queue)  # whatever gives it room tells `on_room`
                self._claims.arm_rate(queue)
        return by_tenant

    def _next_queues(self, tenants: Iterable[str]) -> list[QueueState]:
        """`QUEUES_LOOKED_AT` at most, as many of each tenant; they go behind the others."""
        queues = []
        looked_at = list(islice(tenants, QUEUES_LOOKED_AT))
        for tenant in looked_at:
            ready = self._ready[tenant] = self._ready.pop(tenant)
            for queue in list(islice(ready, QUEUES_LOOKED_AT // len(looked_at))):
                ready[queue] = ready.pop(queue)
                queues.append(queue)
        return queues

    def _forget(self, queue: QueueState) -> None:
        ready = self._ready[queue.tenant]
        del ready[queue]
        if not ready:
            del self._ready[queue.tenant]

    def _take_of(self, choices: Sequence[_Choice], shares: PriorityShares, lane: int, count: int) -> int:
        """Reserve `count` of one tenant and lane, or as many as there are."""
        ready = [_ready_in(choice.queue, lane) for choice in choices]
        critical, default, bulk = (sum(of_queue[priority] for of_queue in ready) for priority in range(PRIORITY_COUNT))
        taken = 0
        for priority, share in enumerate(shares.split(min(count, critical + default + bulk), (critical, default, bulk))):
            taken += _take_first(choices, lane, priority, share, in_turn=choices[0].queue.tenant in self._in_turn)
        return taken

    # Whether a target may be called: asked by `claims.py` for each job whose row was found.

    def try_acquire_slot(self, queue: QueueState, job: ReservedJob) -> bool:
        """Hold a place for the job's call; False where it was put aside instead."""
        if job.job_id in self._chosen:
            return True  # a record that is there twice: one of the two is refused by the log
        url = _url_of(job)
        origin = origin_of(url)
        call = self.targets.begin(queue.tenant, origin, url)
        if call is None:
            ref = ReadyQueueRef(queue, job.lane, ready_index_of_flags(TIMER.unpack(job.record)[3]))
            self.targets.park(queue.tenant, origin, ref, job.record, url)
            return False
        self._chosen[job.job_id] = call
        self._parked_surplus[queue.tenant] -= 2  # from the one side to the other
        if self.targets.is_pacing:
            self._step_began.set()
        return True

    def on_stale(self) -> None:
        """Some that were ready had moved on."""
        self.targets.on_stale()
        self._unpark_soon()

    def on_unclaimed(self, job_id: bytes) -> None:
        """Nothing became of a job that was let through."""
        if (call := self._chosen.pop(job_id, None)) is not None:
            self._end(call, TargetHealth.UNKNOWN)

    def on_claimed(self, state: JobState) -> None:
        """It is leased."""
        if (call := self._chosen.pop(state.job_id, None)) is not None:
            self._calls[state.job_id, state.fencing] = call

    def on_given_back(self, jobs: Sequence[ClaimedJob]) -> None:
        """Leased jobs reached nobody: those among them that are callbacks are not called."""
        for job in jobs if self._calls else ():
            self.end(job.state.job_id, job.state.fencing)

    # How calls end.

    def end(
        self, job_id: bytes, fencing: int, endpoint: TargetHealth = TargetHealth.UNKNOWN, *, retry_after_ms: int = -1, error: str = ""
    ) -> tuple[bool, int]:
        """A call is over, or will not be made: (whether its attempt counts, how many ms it took). Told twice, nothing more happens."""
        call = self._calls.pop((job_id, fencing), None)
        if call is None:
            return True, 0
        return self._end(call, endpoint, retry_after_ms, error), self.now_ms() - call.began_at_ms

    def _end(self, call: CallbackSlot, endpoint: TargetHealth, retry_after_ms: int = -1, error: str = "") -> bool:
        epochs = [(breaker, breaker.epoch) for breaker in (call.target.breaker, call.target.host.breaker)]
        counts = self.targets.end(call, endpoint, retry_after_ms=retry_after_ms, error=error)
        for breaker, epoch in epochs:
            if breaker.epoch != epoch and breaker.state is BreakerState.OPEN:
                # A millisecond more, for the loop may be one early.
                self._loop.call_later((breaker.opens_at_ms - self.now_ms() + 1) / 1000, self._look_at, call.target)
        self._unpark_soon()
        return counts

    def _look_at(self, target: Target) -> None:
        """It may be probed."""
        self.targets.touch(target)
        self._unpark()

    def reset(self, tenant: str, name: str) -> Host | None:
        """See `CallbackTargets.reset`."""
        host = self.targets.reset(tenant, name)
        self._unpark_soon()
        return host

    def _unpark_soon(self) -> None:
        """When this turn of the loop is over: calls end by the hundred."""
        if not self._is_unpark_scheduled:
            self._is_unpark_scheduled = True
            self._loop.call_soon(self._unpark)

    def _unpark(self) -> None:
        self._is_unpark_scheduled = False
        for queue in self.targets.unpark():
            self._ready.setdefault(queue.tenant, {})[queue] = None
        if self._ready:
            self._wake()  # a tenant may have room that had none


def _url_of(job: ReservedJob) -> str:
    return decode_target(decode_spec(split_job(job.row)[0]).target).url


def _ready_in(queue: QueueState, lane: int) -> tuple[int, int, int]:
    """Callbacks at hand by priority."""
    critical, default, bulk = (len(queue.ready_queue(lane, CALLBACK_INDEX_BASE + priority)) for priority in range(PRIORITY_COUNT))
    return critical, default, bulk


def _take_first(choices: Sequence[_Choice], lane: int, priority: int, count: int, *, in_turn: bool) -> int:
    """Reserve the `count` that were due first, wherever they are, or of each queue in turn; how many there were."""
    heads: list[tuple[tuple[int, int], int]] = []
    for number, choice in enumerate(choices):
        head = choice.queue.ready_queue(lane, CALLBACK_INDEX_BASE + priority).head()
        if head is not None and choice.capacity[0] > 0:
            heads.append(((0, 0) if in_turn else head, number))
    heapq.heapify(heads)
    taken = 0
    while heads and taken < count:
        (round_number, _), number = heapq.heappop(heads)
        queue, capacity, records = choices[number]
        # One by one, as long as others may be next.
        part = queue.take_callbacks(lane, priority, 1 if heads else min(count - taken, capacity[0]))
        records.append((lane, part))
        taken += len(part) // TIMER_BYTES
        capacity[0] -= len(part) // TIMER_BYTES
        head = queue.ready_queue(lane, CALLBACK_INDEX_BASE + priority).head()
        if head is not None and capacity[0] > 0:
            heapq.heappush(heads, ((round_number + 1, 0) if in_turn else head, number))
    return taken
