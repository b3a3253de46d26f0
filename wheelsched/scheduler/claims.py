"""Ready jobs meet workers: reserve, claim through the log, hand over; and give back whatever reached nobody.

Records are reserved in the same turn in which they are looked at, so no two claims see one job; the log decides in the end, by
version. A long poll is a `Waiter` in the queues it names: new ready jobs go to waiters at once, new waiters to what is ready at once.
What is ready and has no waiter here is offered to the other nodes, where there are any (`RemoteClaimHook`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, Protocol

from msgspec.structs import replace

from wheelsched.cluster.replication import Batch, MultiRaft
from wheelsched.core.errors import NotLeader, OutcomeUnknown, Unavailable
from wheelsched.core.ids import group_of
from wheelsched.model.commands import AnyCommand, Claim, Release, Reply
from wheelsched.model.rows import TIMER, ClaimedJob, JobState, decode_spec, ready_index_of_flags
from wheelsched.scheduler.claim_lookup import ReservedJob
from wheelsched.scheduler.fast_path import find, hand_over
from wheelsched.scheduler.queues import QueueState, Reservation, TenantCap, Waiter
from wheelsched.scheduler.schedule_limits import Cap, Caps
from wheelsched.store import Store

# One group without a quorum does not hold up the jobs that came out of the others: they are handed over this long after they were
# claimed at the latest, and what comes later goes back.
STRAGGLERS_S: Final = 1.0
# A claim stops looking for further jobs once caps have parked this many: a few milliseconds.
_PARKED_AT_ONCE: Final = 256


class _Part(NamedTuple):
    """What one claim takes out of one queue and group."""

    queue: QueueState
    jobs: list[ReservedJob]


_Proposal = tuple["asyncio.Future[list[Reply]]", list[_Part]]  # what was proposed together, and what it is for


class RemoteClaimHook(Protocol):
    """The other nodes of a cluster, as claims know them."""

    def on_wait(self, waiter: Waiter) -> None:
        """A long poll begins to wait."""
        ...

    def on_surplus(self, queue: QueueState) -> None:
        """Jobs are ready, nobody waits for them here, and another node wants some (`QueueState.remote_demand`)."""
        ...

    def serve_starved(self, queue: QueueState) -> None:
        """Jobs are ready and another node wants some: the one that has waited too long comes before the waiters here."""
        ...

    def give_back(self, jobs: Sequence[ClaimedJob]) -> None:
        """Release leased jobs, uncounted, whoever leads their groups by now."""
        ...


class CallbackHook(Protocol):
    """Who has callbacks called (`callbacks.Callbacks`), as claims know it."""

    def on_capacity(self, queue: QueueState) -> None:
        """Callbacks of a queue became ready, or may be taken again."""
        ...

    def try_acquire_slot(self, queue: QueueState, job: ReservedJob) -> bool:
        """Whether a callback may be claimed; else it was put aside. Each that may ends with one of the next two."""
        ...

    def on_stale(self) -> None:
        """Callbacks that were ready had moved on."""
        ...

    def on_unclaimed(self, job_id: bytes) -> None: ...

    def on_claimed(self, state: JobState) -> None: ...

    def on_given_back(self, jobs: Sequence[ClaimedJob]) -> None:
        """Leased jobs reached nobody."""
        ...


class Claims:
    """Claims of one node; none before `open`."""

    def __init__(
        self, store: Store, replicas: MultiRaft, group_count: int, caps: Caps, on_started: Callable[[QueueState, list[JobState]], None]
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._store = store
        self._replicas = replicas
        self._group_count = group_count
        self._caps = caps
        self._on_started = on_started
        self._open = False  # opened, and not withheld
        self._is_opened = self._is_withheld = False
        self._draining = False
        self.waiter_count = 0
        self._fresh: dict[QueueState, None] = {}  # jobs of them became ready in this turn of the loop
        self._rate_timers: dict[QueueState, asyncio.TimerHandle] = {}
        self.remote: RemoteClaimHook | None = None  # None: this node is alone
        self.callback_hook: CallbackHook | None = None  # set before anything is claimed

    def open(self) -> None:
        """Hand out jobs from now on."""
        self._is_opened = True
        self._open = not self._is_withheld

    def close(self) -> None:
        """Hand out nothing until `open`; whoever asks may wait for that."""
        self._is_opened = self._open = False

    @property
    def is_open(self) -> bool:
        """Whether jobs are handed out."""
        return self._open

    def withhold(self) -> None:
        """Hand out nothing until `admit`, opened or not."""
        self._is_withheld, self._open = True, False

    def admit(self, queues: Iterable[QueueState]) -> None:
        """The end of `withhold`: hand out what is ready, where opened."""
        self._is_withheld, self._open = False, self._is_opened
        for queue in queues:
            if queue.ready_count or queue.has_callbacks:
                self.serve(queue)

    async def claim(
        self, queues: Sequence[QueueState], *, jobs_max: int, lease_ms: int | None, wait_ms: int, worker: str
    ) -> list[ClaimedJob]:
        """Up to `jobs_max` jobs, in order of preference of the queues; waits up to `wait_ms` for the first."""
        deadline = self._loop.time() + wait_ms / 1000
        while True:
            reserved = self._reserve(queues, jobs_max)
            if not reserved:
                if self._draining:
                    return []
                offer = await self._wait(queues, jobs_max, lease_ms, worker, deadline)
                if offer is None:
                    return []
                if isinstance(offer, list):
                    return offer
                reserved = [offer]
            # Everything reserved may have been cancelled meanwhile: look again, also when the wait is over, for there may be jobs
            # behind it. Each turn uses up what it reserved.
            if handed := await self._claim(reserved, lease_ms=lease_ms, worker=worker):
                return handed

    def _reserve(self, queues: Sequence[QueueState], jobs_max: int) -> list[tuple[QueueState, Reservation]]:
        if not self._open:
            return []
        reserved = []
        for queue in queues:
            if jobs_max <= 0:
                break
            reservation = queue.take(jobs_max)
            if reservation:
                reserved.append((queue, reservation))
                jobs_max -= sum(len(records) for _, records in reservation) // TIMER.size
        return reserved

    async def _wait(
        self, queues: Sequence[QueueState], jobs_max: int, lease_ms: int | None, worker: str, deadline: float
    ) -> tuple[QueueState, Reservation] | list[ClaimedJob] | None:
        if deadline <= self._loop.time():
            return None
        waiter = Waiter(queues, jobs_max, lease_ms, worker)
        self.waiter_count += 1
        for queue in queues:
            self.arm_rate(queue)
        handle = self._loop.call_at(deadline, self._time_out, waiter)
        if self.remote is not None:
            self.remote.on_wait(waiter)
        try:
            return await waiter.future
        except asyncio.CancelledError:
            # Hung up in the very turn in which jobs were put aside for it.
            if waiter.future.done() and not waiter.future.cancelled():
                offer = waiter.future.result()
                if isinstance(offer, list):
                    self.give_back(offer)
                elif offer is not None:
                    self.put_back(*offer)
            raise
        finally:
            handle.cancel()
            waiter.leave()
            self.waiter_count -= 1

    @staticmethod
    def _time_out(waiter: Waiter) -> None:
        if waiter.is_promised:
            # Jobs are claimed for it at this moment: sent away now, it would have them released again.
            waiter.is_late = True
        elif not waiter.future.done():
            waiter.future.set_result(None)

    def drain(self, queues: Sequence[QueueState]) -> None:
        """Answer every long poll with nothing and let none wait any more: the node is stopping."""
        self._draining = True
        for queue in queues:
            for waiter in list(queue.waiters):
                self._time_out(waiter)

    def serve(self, queue: QueueState) -> None:
        """New ready jobs, or room for more: give them to whoever waits, in order of arrival; then to the other nodes.

        Waiters here come first, for nothing has to travel; so a job never waits while a worker of any node does, but workers of other
        nodes may wait while those here are quicker. Not for ever: a node that has waited for a second gets the next job
        (`RemoteClaimHook.serve_starved`), so each gets one a second at least while there are any.
        """
        if queue.tenant_cap is not None:
            self._serve_in_turn(queue.tenant_cap, queue)
        elif self._open:
            self._serve(queue)

    def _serve_in_turn(self, cap: TenantCap, queue: QueueState) -> None:
        """Room of a tenant goes first to the queues that found none: else a busy one would keep its places for ever."""
        cap.recount(queue)
        if not self._open:
            return
        for _ in range(len(cap.held_back)):
            if not cap.held_back or not cap.own_capacity():
                break
            first = next(iter(cap.held_back))
            del cap.held_back[first]
            self._serve(first)
            if first.callback_count and first not in cap.held_back:
                self.serve_soon(queue)  # the executor takes its part in the next turn of the loop
                return
        self._serve(queue)
        self._serve(cap)  # other nodes may wait for what is left

    def _serve(self, queue: QueueState) -> None:
        if queue.is_recalled and queue.sharing is not None:
            queue.sharing.on_freed(queue)
        if queue.has_callbacks and self.callback_hook is not None:
            self.callback_hook.on_capacity(queue)
        if queue.remote_demand and queue.waiters and self.remote is not None and queue.ready_count:
            self.remote.serve_starved(queue)
        while queue.waiters and queue.ready_count:
            waiter = next(iter(queue.waiters))
            if waiter.future.done():
                waiter.leave()
                continue
            reservation = queue.take(waiter.jobs_max)
            if not reservation:
                self.arm_rate(queue)
                return
            waiter.leave()
            waiter.future.set_result((queue, reservation))
        if queue.remote_demand and self.remote is not None and queue.ready_count:
            self.remote.on_surplus(queue)

    def serve_soon(self, queue: QueueState) -> None:
        """`serve`, when this turn of the loop is over: jobs of one instant become ready group by group, and who waits for one is to get
        the first of all."""
        if not self._fresh:
            self._loop.call_soon(self._serve_fresh)
        self._fresh[queue] = None

    def _serve_fresh(self) -> None:
        queues, self._fresh = self._fresh, {}
        for queue in queues:
            self.serve(queue)

    # For waiters of other nodes.

    def take_for_offer(self, queue: QueueState, jobs_max: int) -> Reservation:
        """Reserve ready jobs to offer them to another node; ends with `claim_reserved` or `put_back`."""
        if not self._open:
            return Reservation.under(queue.epoch)
        reservation = queue.take(jobs_max)
        if not reservation:
            self.arm_rate(queue)
        return reservation

    async def claim_reserved(self, queue: QueueState, reservation: Reservation, *, lease_ms: int | None, worker: str) -> list[ClaimedJob]:
        """Claim what was reserved; fewer, or none, where jobs have moved on. Raises as `claim`."""
        return await self._claim([(queue, reservation)], lease_ms=lease_ms, worker=worker)

    async def claim_callbacks(self, reserved: list[tuple[QueueState, Reservation]], worker: str) -> list[ClaimedJob]:
        """Claim callbacks that were reserved, under their queues' leases: those whose targets may be called. Raises as `claim`."""
        return await self._claim(reserved, lease_ms=None, worker=worker)

    def end_promise(self, waiter: Waiter, jobs: list[ClaimedJob]) -> bool:
        """What another node promised a waiter has come, nothing perhaps: then it goes on waiting. Whether it took the jobs."""
        waiter.is_promised = False
        if waiter.future.done():
            return False
        if jobs or waiter.is_late or self._draining:
            waiter.future.set_result(jobs or None)
            return bool(jobs)
        waiter.rejoin()
        for queue in waiter.queues:
            self.serve(queue)
        if self.remote is not None and not waiter.future.done():
            self.remote.on_wait(waiter)
        return False

    # What holds a queue back.

    def on_settings(self, queue: QueueState) -> None:
        """The queue's settings changed: how long its old rate would have held it back says nothing any more."""
        if (timer := self._rate_timers.pop(queue, None)) is not None:
            timer.cancel()
        self.serve(queue)

    def arm_rate(self, queue: QueueState) -> None:
        """Where a rate holds the queue back, look again when it allows the next job."""
        wait_ms = queue.rate_wait_ms()
        if wait_ms is None or queue in self._rate_timers or not (queue.ready_count or queue.callback_count):
            return
        self._rate_timers[queue] = self._loop.call_later(wait_ms / 1000, self._rate_allows, queue)

    def _rate_allows(self, queue: QueueState) -> None:
        self._rate_timers.pop(queue, None)
        self.serve(queue)

    def put_back(self, queue: QueueState, reservation: Reservation) -> None:
        """Records that were reserved and not claimed go back where they were, and to whoever waits for them."""
        self._put_back(queue, reservation)
        self.serve(queue)

    @staticmethod
    def _put_back(queue: QueueState, reservation: Reservation) -> None:
        for lane, records in reservation:
            # One `take` gives records of one shelf.
            queue.put_back(lane, ready_index_of_flags(TIMER.unpack_from(records)[3]), records)

    # From reserved to leased.

    async def _claim(self, reserved: list[tuple[QueueState, Reservation]], *, lease_ms: int | None, worker: str) -> list[ClaimedJob]:
        commands: list[tuple[int, AnyCommand]] = []
        parts: list[_Part] = []
        for queue, reservation in reserved:
            if reservation.epoch != queue.epoch:
                # Reserved under a share of the cap that is this node's no more. Served in the end, as all of these.
                self._put_back(queue, reservation)
                continue
            for group, of_group in self._find(queue, reservation).items():
                names = [(job.job_id, job.version) for job in of_group]
                settings = queue.settings
                commands.append(
                    (group, Claim(names, settings.lease_ms if lease_ms is None else lease_ms, worker, settings.rate_burst >= 0))
                )
                parts.append(_Part(queue, of_group))
        inflight, refused = self._propose(commands, parts)
        try:
            if inflight:
                await self._wait_for_proposals(inflight)
            else:
                await asyncio.sleep(0)  # all of it was stale or put aside: let others have their turn before the next look
        except asyncio.CancelledError:  # it is in the log: undo through the log
            for future, of_proposal in inflight:
                future.add_done_callback(partial(self._undo, of_proposal))
            self._serve_all(reserved)
            raise
        claimed: list[_Part] = []
        replies: list[Reply] = []
        for future, of_proposal in inflight:
            if not future.done():
                future.add_done_callback(partial(self._undo, of_proposal))
            elif (error := future.exception()) is not None:
                self._end_unclaimed(of_proposal, error)
                if self._replicas.groups_share_fate and isinstance(error, Exception):
                    refused = error  # the node ends
            else:
                claimed += of_proposal
                replies += future.result()
        handed = self._hand_over(claimed, replies)
        self._serve_all(reserved)
        if refused is not None and not handed:
            raise refused
        return handed

    def _propose(self, commands: list[tuple[int, AnyCommand]], parts: list[_Part]) -> tuple[list[_Proposal], Exception | None]:
        """What is on its way into the log, and why the rest is not, where that has to be told. What is refused is given up here."""
        if not parts:
            return [], None
        if self._replicas.groups_share_fate:
            try:
                return [(self._replicas.propose_many(commands, urgent=True).future, parts)], None
            except Unavailable as error:
                self._end_unclaimed(parts, error)
                return [], error
        inflight: list[_Proposal] = []
        refused: Exception | None = None
        for command, part in zip(commands, parts, strict=True):
            try:
                inflight.append((self._replicas.propose_many((command,), urgent=True).future, [part]))
            except Unavailable as error:
                self._end_unclaimed([part], error)
                if not isinstance(error, NotLeader):
                    refused = error
        return inflight, refused

    @staticmethod
    async def _wait_for_proposals(inflight: list[_Proposal]) -> None:
        """Wait for what was proposed: for all of it, or for some and then `STRAGGLERS_S`."""
        futures = [future for future, _ in inflight]
        if len(futures) == 1:
            with suppress(Exception):  # whoever called looks at it
                await asyncio.shield(futures[0])
            return
        done, _ = await asyncio.wait(futures, timeout=STRAGGLERS_S)
        if not done:
            await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)

    def _undo(self, parts: list[_Part], future: asyncio.Future[list[Reply]]) -> None:
        """Nobody waits for these any more."""
        if (error := future.exception()) is not None:
            self._end_unclaimed(parts, error)
        else:
            self.give_back(self._hand_over(parts, future.result()))
        for part in parts:
            self.serve(part.queue)

    def _end_unclaimed(self, parts: list[_Part], error: BaseException) -> None:
        """What was refused before the log goes back to its queue. Where another node leads, it has these jobs ready by its own rows; and
        where the outcome is unknown they are leased, or somebody else's."""
        self._end_reservations(parts)
        is_gone = isinstance(error, (NotLeader, OutcomeUnknown))
        for part in parts:
            for job in part.jobs:
                if is_gone:
                    part.queue.drop_reserved(may_have_started=isinstance(error, OutcomeUnknown))
                else:
                    part.queue.put_back(job.lane, ready_index_of_flags(TIMER.unpack(job.record)[3]), job.record)
                if part.queue.has_callbacks and self.callback_hook is not None:
                    self.callback_hook.on_unclaimed(job.job_id)

    def _serve_all(self, reserved: list[tuple[QueueState, Reservation]]) -> None:
        """What was reserved and is not leased left room under caps: somebody else may wait for it."""
        for queue, _ in reserved:
            self.serve(queue)

    def _hand_over(self, parts: list[_Part], replies: Sequence[Reply]) -> list[ClaimedJob]:
        """What was claimed: queues in order of preference, precise first, then by priority, fire_at and as they were made."""
        self._end_reservations(parts)
        handed: list[ClaimedJob] = []
        order: list[tuple[int, int]] = []
        started: dict[QueueState, list[JobState]] = {}  # in order of preference, as the parts are
        for part, reply in zip(parts, replies, strict=True):
            queue, of_group = part.queue, part.jobs
            started.setdefault(queue, []).extend(filter(None, reply.states))
            dropped = hand_over(of_group, reply.states, len(started), decode_spec, ClaimedJob, handed, order)
            for _ in range(dropped):
                queue.drop_reserved()  # the job moved on between becoming ready and its claim
            # Not with the effect of the claim: whoever leads no more at that instant, be it for a moment, hears of none. So for part of
            # a turn a job counts twice, as reserved and as running; whoever found no room then is served after this.
            queue.reserved -= len(of_group) - dropped
            if queue.has_callbacks:
                self._note_callback_claims(of_group, reply.states)
        for queue, states in started.items():
            self._on_started(queue, states)
        return handed if len(handed) < 2 else [handed[index] for index in sorted(range(len(handed)), key=order.__getitem__)]

    def _note_callback_claims(self, jobs: Sequence[ReservedJob], states: Sequence[JobState | None]) -> None:
        assert self.callback_hook is not None
        for job, state in zip(jobs, states, strict=True):
            if state is None:
                self.callback_hook.on_unclaimed(job.job_id)
            else:
                self.callback_hook.on_claimed(state)

    def _find(self, queue: QueueState, reservation: Reservation) -> dict[int, list[ReservedJob]]:
        """The jobs of reserved records that may be claimed, by group."""
        by_group, runs, stale = find(self._store, self._replicas.job_cache, reservation, self._group_count)
        if stale or runs or reservation.are_callbacks:
            return self._filter(queue, reservation, by_group, runs, stale)
        return by_group

    def _filter(
        self, queue: QueueState, reservation: Reservation, by_group: dict[int, list[ReservedJob]], runs: list[ReservedJob], stale: int
    ) -> dict[int, list[ReservedJob]]:
        """Drop stale records and apply breakers and caps. Tasks that a cap parks are replaced by the next ones in the queue."""
        self._drop_stale(queue, reservation, stale)
        if reservation.are_callbacks:
            by_group = {group: admitted for group, of_group in by_group.items() if (admitted := self._acquire_slots(queue, of_group))}
            runs = self._acquire_slots(queue, runs)
        parked_count = 0
        while runs:
            parked = self._pass_caps(queue, runs, by_group, are_callbacks=reservation.are_callbacks)
            parked_count += parked
            # A claim that has found nothing yet starts over by itself.
            if not parked or not by_group or reservation.are_callbacks or parked_count > _PARKED_AT_ONCE:
                break
            more, runs, stale = find(self._store, self._replicas.job_cache, queue.take(parked), self._group_count)
            self._drop_stale(queue, reservation, stale)
            for group, of_group in more.items():
                by_group.setdefault(group, []).extend(of_group)
        return by_group

    def _drop_stale(self, queue: QueueState, reservation: Reservation, count: int) -> None:
        for _ in range(count):
            queue.drop_reserved()
        if count:
            # One that a cap had let back and that ended otherwise meanwhile leaves its place to the next, which nothing else would wake.
            for other in self._caps.unpark_runs():
                self.serve(other)
            if reservation.are_callbacks and self.callback_hook is not None:
                self.callback_hook.on_stale()

    def _pass_caps(self, queue: QueueState, runs: list[ReservedJob], by_group: dict[int, list[ReservedJob]], *, are_callbacks: bool) -> int:
        """Add the jobs that their caps let through to `by_group`, and return how many others there were."""
        parked: list[tuple[Cap, bytes]] = []
        for job in runs:
            state = self._replicas.job_cache.by_id[job.job_id].state
            cap = self._caps.ensure(queue, state)
            if cap is None or self._caps.reserve(cap, queue, state, job.record):
                by_group.setdefault(self._group_of(job.job_id), []).append(replace(job, cap=cap))
            else:
                parked.append((cap, job.job_id))
        for cap, job_id in parked:
            queue.drop_reserved()
            if are_callbacks and self.callback_hook is not None and not cap.is_reserved(job_id):
                self.callback_hook.on_unclaimed(job_id)
        return len(parked)

    def _acquire_slots(self, queue: QueueState, jobs: Sequence[ReservedJob]) -> list[ReservedJob]:
        """Those callbacks whose targets may be called; the others were put aside."""
        assert self.callback_hook is not None
        admitted = [job for job in jobs if self.callback_hook.try_acquire_slot(queue, job)]
        for _ in range(len(jobs) - len(admitted)):
            queue.drop_reserved()
        return admitted

    def _end_reservations(self, parts: Sequence[_Part]) -> None:
        for part in parts:
            for job in part.jobs:
                if job.cap is not None:
                    for other in self._caps.unreserve(job.cap, job.job_id):
                        self.serve(other)

    def give_back(self, jobs: Sequence[ClaimedJob]) -> None:
        """Leased jobs that reached nobody: release them, uncounted, in the background."""
        if self.callback_hook is not None:
            self.callback_hook.on_given_back(jobs)
        if self.remote is not None:
            self.remote.give_back(jobs)
        else:
            self.release([job.state for job in jobs])

    def release(self, states: Sequence[JobState]) -> Batch | None:
        """Leases that reached nobody go back to their queues, the attempts not counted; where that cannot be proposed, when they
        run out."""
        if not states:
            return None
        commands: list[tuple[int, AnyCommand]] = [
            (self._group_of(state.job_id), Release(state.job_id, state.attempt, state.fencing, undelivered=True)) for state in states
        ]
        try:
            return self._replicas.propose_many(commands, urgent=True)
        except Unavailable:  # the node is stopping, mostly
            return None

    def _group_of(self, job_id: bytes) -> int:
        return group_of(job_id, self._group_count)
