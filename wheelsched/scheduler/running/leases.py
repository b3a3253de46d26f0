"""Tracks the leases of running jobs, and expires them.

Deadlines exist only in memory: the log records a lease's length, but not its heartbeats. They use monotonic time, so a step of the wall
clock ends no lease. A new leader grants every running attempt a full lease of the recorded length. A leader that only lost its own leader
lease for a moment keeps the deadlines (`lease_deadline_stash.py`).
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from operator import attrgetter

import msgspec

from wheelsched.core.clock import Clock, Rng
from wheelsched.core.errors import BY_CODE, OutcomeUnknown, Unavailable
from wheelsched.core.timeouts import overtime_ms
from wheelsched.model.commands import ExpireAttempt
from wheelsched.model.rows import JobState
from wheelsched.model.states import Outcome, Status
from wheelsched.runtime.pacer import pace
from wheelsched.runtime.wakeup import InterruptibleSleep
from wheelsched.scheduler.limits.flexible_budget import FlexibleBudget
from wheelsched.scheduler.limits.restore_hold import RestoreHold
from wheelsched.scheduler.ready.queues import QueueState
from wheelsched.scheduler.running.expiries import ExpiryQueue
from wheelsched.scheduler.running.lease_deadline_stash import LeaseDeadlineStash

# Waking up this late means that the process stalled. Heartbeats sent meanwhile are still in the sockets, and must be read before any lease
# is expired.
STALL_MS = 250
EXPIRIES_MAX = 500
IDLE_MS = 1_000
_NOT_CHECKED_MS = 1 << 62
# The executor enforces a callback's timeout itself, and its report decides whether the attempt counts. The timeout here is only a backstop,
# so it comes this much later.
CALL_GRACE_MS = 5_000
# A virtual clock may jump by hours while a callback is in flight, so there the grace period is a year.
CALL_GRACE_VIRTUAL_MS = 366 * 86_400_000
# A heap is rebuilt when its stale entries outnumber the live ones by this many. Dropping that many takes a few milliseconds.
OUTDATED_MAX = 4_096
# The lower threshold that applies when the next deadline is looked up, which would otherwise pop them one by one.
OUTDATED_POPPED_MAX = 64
_run_of = attrgetter("state.run")


class Lease(msgspec.Struct, gc=False):
    """The lease of a running attempt. Deadlines are in monotonic milliseconds.

    `lease_ms`: the lease length that is recorded in the log. A new leader grants the attempt a fresh lease of this length.
    `claim_ms`: the lease length that the claim asked for. A heartbeat that names no length uses this one.
    """

    job_id: bytes
    attempt: int
    fencing: int
    lease_ms: int
    claim_ms: int
    deadline_ms: int
    timeout_at_ms: int
    cancel_requested: bool
    state: JobState  # the job's state when its lease was last granted or changed
    progress: bytes = b""
    ending: bool = False  # an `ExpireAttempt` has been queued, so heartbeats are rejected
    check_at_ms: int = -1  # the time of its live heap entry; entries with other times are stale
    schedule: tuple[str, str] | None = None  # (tenant, schedule name), if the job is a run of a schedule

    def ends_at_ms(self) -> int:
        return min(self.deadline_ms, self.timeout_at_ms)


def time_limit_ms(state: JobState) -> int:
    """Return how long an attempt may last. If its worker enforces the timeout, this is only a backstop."""
    return state.timeout_ms + overtime_ms(state.timeout_ms) if state.worker_enforces_timeout else state.timeout_ms


class LeaseTracker:
    """Tracks the leases of running jobs and the start deadlines of waiting jobs, and queues an expiry for each that runs out."""

    def __init__(
        self,
        clock: Clock,
        rng: Rng,
        expiries: ExpiryQueue,
        budget: FlexibleBudget,
        suspended: LeaseDeadlineStash[Lease],
        *,
        hold: RestoreHold,
        is_lapsed: Callable[[bytes], bool] = lambda _job_id: False,
        is_virtual: bool = False,
    ) -> None:
        self._clock = clock
        self._rng = rng
        self._expiries = expiries
        self._budget = budget
        self._suspended = suspended
        self._is_lapsed = is_lapsed  # whether the leader lease of a job's group has lapsed, so that no heartbeat is accepted
        # The executor's heartbeats follow real time, not the virtual clock.
        self._call_lease_ms = CALL_GRACE_VIRTUAL_MS if is_virtual else 0
        self._call_timeout_ms = CALL_GRACE_VIRTUAL_MS if is_virtual else CALL_GRACE_MS
        self._leases: dict[bytes, Lease] = {}
        self._runs: dict[tuple[str, str], int] = {}  # the number of leased runs, by (tenant, schedule)
        self._heap: list[tuple[int, bytes, int]] = []  # (mono ms, job id, fencing), possibly outdated
        self._unstarted: dict[bytes, tuple[int, bytes, str]] = {}  # by job id: the live entry of `_starts`
        self._starts: list[tuple[int, bytes, str]] = []  # heap of (start deadline in wall ms, job id, tenant), possibly outdated
        self._hold = hold
        self.wakeup = InterruptibleSleep(clock)

    def __len__(self) -> int:
        return len(self._leases)

    def get(self, job_id: bytes) -> Lease | None:
        return self._leases.get(job_id)

    def are_of_plain_jobs(self, job_ids: Iterable[bytes]) -> bool:
        """Return whether all these jobs are leased, and none has a job key or belongs to a schedule, flow or parent."""
        leases = [*map(self._leases.get, job_ids)]
        return all(leases) and not any(map(_run_of, leases))

    def states(self) -> Iterator[JobState]:
        """Return the state of each running job as it was when claimed. Later changes are only in its stored row."""
        return (lease.state for lease in self._leases.values())

    def all(self) -> list[Lease]:
        """Return the current leases, as a list that later changes do not affect."""
        return [*self._leases.values()]

    def count_runs(self, tenant: str, schedule: str) -> int:
        """Return how many runs of a schedule are leased."""
        return self._runs.get((tenant, schedule), 0)

    def grant(self, state: JobState, *, is_claim: bool) -> None:
        """Start tracking the lease of a running attempt.

        `is_claim` is True if the job was claimed just now, and False if the attempt started earlier. If the lease is already tracked, this
        only updates its `cancel_requested`, `lease_ms` and timeout.
        """
        known = self._leases.get(state.job_id)
        if known is not None and known.fencing == state.fencing:
            known.cancel_requested = state.status == Status.CANCEL_REQUESTED
            known.lease_ms = state.lease_ms
            longer_ms, known.state = time_limit_ms(state) - time_limit_ms(known.state), state
            known.timeout_at_ms += longer_ms
            if longer_ms < 0 and not known.ending:
                self._push(known)
            return
        self.end(state.job_id)
        now_ms = self._clock.mono_ms()
        started_ago_ms = 0 if is_claim else max(self._clock.wall_ms() - state.started_at_ms, 0)
        schedule = None if state.run is None or not state.run.schedule else (state.tenant, state.run.schedule)
        lease = Lease(
            state.job_id,
            state.attempt,
            state.fencing,
            state.lease_ms,
            state.lease_ms,
            now_ms + state.lease_ms + self._call_lease_ms * (state.callback and is_claim),
            now_ms + max(time_limit_ms(state) + self._call_timeout_ms * state.callback - started_ago_ms, 0),
            state.status == Status.CANCEL_REQUESTED,
            state,
            schedule=schedule,
        )
        before = None if is_claim else self._suspended.take(state.job_id)
        if before is not None and before.fencing == state.fencing:
            lease.deadline_ms, lease.claim_ms, lease.progress = before.deadline_ms, before.claim_ms, before.progress
        self._leases[state.job_id] = lease
        if schedule is not None:
            self._runs[schedule] = self._runs.get(schedule, 0) + 1
        self._push(lease)

    def grant_many(self, states: Sequence[JobState]) -> None:
        """Start tracking the leases of a batch of newly claimed jobs. The batch must not contain runs of schedules."""
        now_ms, leases, heap, push = self._clock.mono_ms(), self._leases, self._heap, heapq.heappush
        first = heap[0] if heap else None
        lease_ms = timeout_ms = deadline_ms = timeout_at_ms = check_at_ms = -1
        is_callback, worker = False, ""
        for state in states:
            # The jobs of a claim mostly have the same deadlines.
            if state.lease_ms != lease_ms or state.timeout_ms != timeout_ms or state.callback is not is_callback or state.worker != worker:
                lease_ms, timeout_ms, is_callback, worker = state.lease_ms, state.timeout_ms, state.callback, state.worker
                deadline_ms = now_ms + lease_ms + self._call_lease_ms * is_callback
                timeout_at_ms = now_ms + time_limit_ms(state) + self._call_timeout_ms * is_callback
                check_at_ms = min(deadline_ms, timeout_at_ms)
            job_id, fencing = state.job_id, state.fencing
            leases[job_id] = Lease(
                job_id, state.attempt, fencing, lease_ms, lease_ms, deadline_ms, timeout_at_ms, False, state, b"", False, check_at_ms
            )
            push(heap, (check_at_ms, job_id, fencing))
        if heap[0] is not first and heap[0][0] < now_ms + IDLE_MS:  # the loop never sleeps longer than that
            self.wakeup.wake()

    def end_many(self, states: Sequence[JobState]) -> None:
        """Remove the leases of a batch of jobs. The batch must not contain runs of schedules."""
        for state in states:
            self._leases.pop(state.job_id, None)
        self._drop_outdated()

    def end(self, job_id: bytes) -> Lease | None:
        """Remove and return a job's lease, if it has one."""
        lease = self._leases.pop(job_id, None)
        if lease is not None and lease.schedule is not None:
            left = self._runs[lease.schedule] - 1
            if left:
                self._runs[lease.schedule] = left
            else:
                del self._runs[lease.schedule]
        self._drop_outdated()
        return lease

    def _drop_outdated(self) -> None:
        # The heap uses lazy deletion: an ended lease is removed only when it reaches the top. One long lease can hold millions of stale
        # entries behind it, so rebuild the heap when they far outnumber the live ones.
        if len(self._heap) > 2 * len(self._leases) + OUTDATED_MAX:
            self._rebuild()

    def _rebuild(self) -> None:
        self._heap = [(each.check_at_ms, each.job_id, each.fencing) for each in self._leases.values() if not each.ending]
        heapq.heapify(self._heap)

    def heartbeat(self, lease: Lease, lease_ms: int, progress: bytes | None) -> int:
        """Make a live lease end `lease_ms` from now, and return that deadline in wall time.

        The heap of deadlines gets a new entry only if the lease became shorter. Otherwise the existing entry is moved when its time comes.
        """
        before = lease.ends_at_ms()
        lease.deadline_ms = self._clock.mono_ms() + lease_ms + self._call_lease_ms * lease.state.callback
        if lease.ends_at_ms() < before:
            self._push(lease)
        if progress is not None:
            lease.progress = progress
        return self._clock.wall_ms() + lease_ms

    def _push(self, lease: Lease) -> None:
        lease.check_at_ms = lease.ends_at_ms()
        entry = (lease.check_at_ms, lease.job_id, lease.fencing)
        heapq.heappush(self._heap, entry)
        if self._heap[0] is entry:
            self.wakeup.wake()

    def _next_ms(self) -> int | None:
        """Return the monotonic time at which a lease must next be checked for expiry, or None if there is no lease to check.

        Outdated entries at the top of the heap of deadlines are dropped first, so that finished jobs do not wake the expiry loop.
        """
        if len(self._heap) > 2 * len(self._leases) + OUTDATED_POPPED_MAX:
            # Popping a stale entry costs 1.5 us, while keeping a live one in a rebuild costs a tenth of that.
            self._rebuild()
        while self._heap:
            at_ms, job_id, fencing = self._heap[0]
            lease = self._leases.get(job_id)
            if lease is not None and lease.fencing == fencing and lease.check_at_ms == at_ms and not lease.ending:
                return at_ms
            heapq.heappop(self._heap)
        return None

    def watch_start(self, job_id: bytes, queue: QueueState, lane: int, fire_at_ms: int, start_deadline_ms: int) -> None:
        """Arrange to skip a job if no attempt has started within `start_deadline_ms` of `fire_at_ms`."""
        if lane:
            self._budget.note_deadline(queue, fire_at_ms, start_deadline_ms)
        entry = self._unstarted[job_id] = fire_at_ms + start_deadline_ms, job_id, queue.tenant
        heapq.heappush(self._starts, entry)
        if self._starts[0] is entry:
            self.wakeup.wake()

    def unwatch_start(self, job_id: bytes) -> None:
        """Cancel a job's start deadline, because the job has stopped waiting or was rescheduled."""
        if self._unstarted.pop(job_id, None) is not None and len(self._starts) > 2 * len(self._unstarted) + OUTDATED_MAX:
            self._starts = list(self._unstarted.values())
            heapq.heapify(self._starts)

    def has_start_deadline_before(self, at_ms: int) -> bool:
        """Return whether a waiting job will be skipped unless it starts before the wall time `at_ms`."""
        return (next_ms := self._next_start_ms()) is not None and next_ms < at_ms

    def _next_start_ms(self) -> int | None:
        """Return the earliest live start deadline, dropping the stale heap entries before it."""
        while self._starts and self._unstarted.get(self._starts[0][1]) is not self._starts[0]:
            heapq.heappop(self._starts)
        return self._starts[0][0] if self._starts else None

    def end_group(self, is_of_group: Callable[[bytes], bool]) -> list[Lease]:
        """Remove and return the leases of a group that this node no longer leads."""
        ended = [lease for job_id, lease in self._leases.items() if is_of_group(job_id)]
        for lease in ended:
            self.end(lease.job_id)
        for job_id in [job_id for job_id in self._unstarted if is_of_group(job_id)]:
            self.unwatch_start(job_id)
        return ended

    def extend_group(self, is_of_group: Callable[[bytes], bool], lapse_ms: int) -> None:
        """Extend a group's leases by the time in which this node could not accept heartbeats for it."""
        for job_id, lease in self._leases.items():
            if not lease.ending and is_of_group(job_id):
                lease.deadline_ms += lapse_ms
                if lease.check_at_ms == _NOT_CHECKED_MS:
                    self._push(lease)

    def clear_starts(self) -> None:
        self._unstarted.clear()
        self._starts.clear()

    def next_wall_ms(self) -> int | None:
        """Return the wall time at which the next lease or start deadline runs out, or None. A virtual clock must not jump past it."""
        now_wall, now_mono = self._clock.wall_ms(), self._clock.mono_ms()
        next_ms = self._next_ms()
        nexts = [] if next_ms is None else [now_wall + max(next_ms - now_mono, 0)]
        if (start_ms := self._next_start_ms()) is not None:
            nexts.append(start_ms + 1)
        return min(nexts, default=None)

    def run_once(self) -> int:
        """Queue an `ExpireAttempt` for overdue leases and start deadlines, at most `EXPIRIES_MAX` of each. Return their number."""
        if self._hold.is_on:
            return 0
        now_ms = self._clock.mono_ms()
        count = 0
        while (next_ms := self._next_ms()) is not None and next_ms <= now_ms and count < EXPIRIES_MAX:
            lease = self._leases[heapq.heappop(self._heap)[1]]
            if lease.ends_at_ms() > now_ms:
                self._push(lease)  # a heartbeat has extended the lease
                continue
            count += 1
            if self._is_lapsed(lease.job_id):
                lease.check_at_ms = _NOT_CHECKED_MS  # until `extend_group` or `end_group`
            else:
                self._expire(lease, now_ms)
        return count + self._skip_unstarted()

    def _expire(self, lease: Lease, now_ms: int) -> None:
        lease.ending = True
        timed_out = lease.timeout_at_ms <= now_ms
        outcome = Outcome.TIMED_OUT if timed_out else Outcome.LEASE_EXPIRED
        jitter = self._rng.getrandbits(32)
        self._expiries.add(lease.state.tenant, ExpireAttempt(lease.job_id, lease.attempt, lease.fencing, int(outcome), jitter))

    def _skip_unstarted(self) -> int:
        now_wall = self._clock.wall_ms()
        count = 0
        # A job may still start exactly at its deadline. The state machine decides, using the entry's timestamp.
        while (start_ms := self._next_start_ms()) is not None and start_ms < now_wall and count < EXPIRIES_MAX:
            _, job_id, tenant = heapq.heappop(self._starts)
            del self._unstarted[job_id]
            self._expiries.add(tenant, ExpireAttempt(job_id, 0, 0, int(Outcome.NONE), 0))
            count += 1
        return count

    async def run(self) -> None:
        while True:
            planned = self._clock.mono_ms() + IDLE_MS
            if not self._hold.is_on and (next_ms := self._next_ms()) is not None:
                planned = min(planned, next_ms)
            if not self._hold.is_on and (start_ms := self._next_start_ms()) is not None:
                planned = min(planned, self._clock.mono_ms() + max(start_ms + 1 - self._clock.wall_ms(), 0))
            await self.wakeup.wait_until(planned)
            if self._clock.mono_ms() - planned > STALL_MS:
                await self.wakeup.wait_for_pending_io()
            self._suspended.forget_ended_terms()
            if self.run_once() >= EXPIRIES_MAX:
                await pace()


Beat = tuple[bytes, int, int, int | None, bytes | None]  # (job id, attempt, fencing token, lease ms, progress); None means unchanged


@dataclass(frozen=True, slots=True)
class HeartbeatReply:
    """The result of one heartbeat.

    `refusal` is empty on success, and "stale-lease" if the attempt is not the current one. Within a batch it may also be "unavailable" or
    "timeout", which mean that the state of the lease is unknown for now.
    """

    refusal: str
    detail: str
    lease_expires_at_ms: int = 0
    cancel_requested: bool = False
    is_queue_full: bool = False

    def check_known(self) -> None:
        """Raise `Unavailable` or `OutcomeUnknown` if the state of the lease is unknown."""
        if self.refusal in (Unavailable.code, OutcomeUnknown.code):
            raise BY_CODE[self.refusal](self.detail)
