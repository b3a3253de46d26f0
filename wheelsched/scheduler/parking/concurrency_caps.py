"""Limits on how many jobs of one schedule, or of one job key, may be leased at once. Such a limit is called a *cap*.

A job is checked against its cap between leaving a ready queue and being claimed. If the cap is full, the job is parked and returns when a
lease ends, so a full cap costs one check per waiting job, not one per claim. The two kinds of cap differ only in where parked jobs wait: a
schedule's runs in memory (`ScheduleConcurrencyLimit`), and a key's jobs in the key's index on disk (`job_key_concurrency.py`). A cap is in
memory only while it has jobs that are reserved or parked, or a run in a coming crowd.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable

from wheelsched.core.ids import group_of
from wheelsched.model.rows import TIMER, JobState, ready_index_of_flags
from wheelsched.scheduler.limits.queue_limits import UNLIMITED
from wheelsched.scheduler.parking.parked_jobs import LimitBlockedJobs, ReadyQueueRef
from wheelsched.scheduler.ready.queues import QueueState


class JobConcurrencyLimit(ABC):
    """The concurrency limit of one schedule or job key. All the jobs under it are in the same Raft group.

    If the limit has room for a job, the job is *reserved*: it counts against the limit while its claim is in flight. Otherwise the job is
    *parked*: it waits outside its ready queue until there is room.
    """

    __slots__ = ("group", "name", "reserved")

    def __init__(self, name: tuple[str, ...], group: int) -> None:
        self.name = name
        self.group = group
        self.reserved = 0  # admitted jobs whose claims have no result yet

    @property
    @abstractmethod
    def limit(self) -> int:
        """How many jobs may be leased at once, or -1 for no limit."""

    @property
    @abstractmethod
    def has_parked(self) -> bool: ...

    @abstractmethod
    def count_leased(self) -> int | None:
        """Return how many of the jobs under this limit are leased, or None while that is not known."""

    @abstractmethod
    def park(self, queue: QueueState, state: JobState, record: bytes) -> None: ...

    @abstractmethod
    def unpark(self) -> list[QueueState]:
        """Move jobs that were waiting for this limit back to their ready queues if there is capacity, and return those queues."""

    @abstractmethod
    def forget_parked(self) -> None: ...

    def capacity(self) -> int:
        """Return how many more jobs may be admitted. This is 0 while the number of leased jobs is unknown."""
        if self.limit < 0:
            return UNLIMITED
        leased = self.count_leased()
        return 0 if leased is None else self.limit - leased - self.reserved

    def reserve(self, queue: QueueState, state: JobState, record: bytes) -> bool:
        """Count a job that is about to be claimed against the limit, and return True.

        If the limit is reached, set the job aside until there is room, and return False. A job is counted even if no limit is set, because
        a limit that is set later must include the claims in flight.
        """
        if self.capacity() <= 0:
            self.park(queue, state, record)
            return False
        self.reserved += 1
        return True

    def unreserve(self, job_id: bytes) -> None:
        self.reserved -= 1

    def is_reserved(self, job_id: bytes) -> bool:
        """Return whether a claim of this job is known to be in flight.

        A job with a job key can be in its ready queue twice, so one claim may take it while another is still in flight.
        """
        return False

    @property
    def is_idle(self) -> bool:
        return not self.reserved and not self.has_parked


class ScheduleConcurrencyLimit(JobConcurrencyLimit):
    """Enforces a schedule's `max_concurrency`. The runs that have to wait are kept in memory."""

    __slots__ = ("_count_runs", "_parked", "definition_limit")

    def __init__(self, name: tuple[str, ...], group: int, limit: int, count_runs: Callable[[], int | None]) -> None:
        super().__init__(name, group)
        self.definition_limit = limit
        self._count_runs = count_runs
        self._parked = LimitBlockedJobs()

    @property
    def limit(self) -> int:
        return self.definition_limit

    @property
    def has_parked(self) -> bool:
        return bool(self._parked)

    @property
    def is_idle(self) -> bool:
        # Keep the cap while runs are leased, to avoid reading the schedule's definition again for each run.
        return super().is_idle and self.count_leased() == 0

    def count_leased(self) -> int | None:
        return self._count_runs()

    def park(self, queue: QueueState, state: JobState, record: bytes) -> None:
        # The record may be stale, and the job may have another priority now. A ready queue holds only the records of its own priority.
        self._parked.add(ReadyQueueRef(queue, state.lane, ready_index_of_flags(TIMER.unpack(record)[3])), record)

    def unpark(self) -> list[QueueState]:
        capacity = self.capacity() if self._parked else 0
        # An unparked run reserves nothing, and its queue may have no worker. So each ready queue gets as many runs as the whole capacity,
        # and those that are claimed too late are parked again.
        refs = list(self._parked) if capacity > 0 else []
        for ref in refs:
            self._parked.unpark(ref, capacity)
        return [ref.queue for ref in refs]

    def forget_parked(self) -> None:
        self._parked.clear()


class ConcurrencyLimitRegistry:
    """The concurrency limits (*caps*) of schedules and job keys, in the groups that this node leads.

    Methods that free capacity return the queues that have ready jobs again.

    Args:
        read_limit: Returns the `max_concurrency` of (tenant, schedule), or -1 if it has none. A deleted schedule keeps its limit.
        count_runs: Returns how many runs of (tenant, schedule) are leased, or None while that is not known.
        new_key_cap: Makes the cap of a job's key.
    """

    def __init__(
        self,
        read_limit: Callable[[str, str], int],
        count_runs: Callable[[str, str], int | None],
        new_key_cap: Callable[[QueueState, JobState], JobConcurrencyLimit],
        *,
        group_count: int,
    ) -> None:
        self.read_limit = read_limit
        self._count_runs = count_runs
        self._new_key_cap = new_key_cap
        self._group_count = group_count
        self._caps: dict[Hashable, JobConcurrencyLimit] = {}
        self._of_keys: dict[Hashable, dict[JobConcurrencyLimit, None]] = {}  # by (tenant, queue)
        self._of_schedules: dict[Hashable, ScheduleConcurrencyLimit] = {}

    def __len__(self) -> int:
        return len(self._caps)

    def get(self, state: JobState) -> JobConcurrencyLimit | None:
        """Return the concurrency limit of a job's schedule or key, or None if no such limit is in memory."""
        return self._caps.get(cap_name(state)) if self._caps else None

    def ensure(self, queue: QueueState, state: JobState) -> JobConcurrencyLimit | None:
        """Return the concurrency limit of a job's schedule or key, creating it if necessary. Return None if the job has neither.

        The caller must then use the limit, by parking or reserving a job or by calling `unpark` or `forget_if_idle`. A limit is removed
        from memory only after it has been used, so an unused one would leak.
        """
        name = cap_name(state)
        if name is None or name in self._caps:
            return self._caps.get(name)
        if state.job_key:
            cap = self._new_key_cap(queue, state)
            self._of_keys.setdefault(name[:2], {})[cap] = None
        else:
            assert state.run is not None
            tenant, schedule, group = state.tenant, state.run.schedule, group_of(state.job_id, self._group_count)
            cap = ScheduleConcurrencyLimit(name, group, self.read_limit(tenant, schedule), lambda: self._count_runs(tenant, schedule))
            self._of_schedules[name] = cap
        self._caps[name] = cap
        return cap

    def reserve(self, cap: JobConcurrencyLimit, queue: QueueState, state: JobState, record: bytes) -> bool:
        """Count a job against the concurrency limit `cap`, and return whether the job may be claimed now.

        If it may, call `unreserve` when the claim has ended. If not, the job is set aside until the limit has room.
        """
        is_reserved = cap.reserve(queue, state, record)
        self.forget_if_idle(cap)
        return is_reserved

    def unreserve(self, cap: JobConcurrencyLimit, job_id: bytes) -> list[QueueState]:
        """Release the place that `reserve` took for a job under the limit `cap`, because the job's claim was applied or has failed.

        Requeue waiting jobs if there is now room, and return their queues.
        """
        cap.unreserve(job_id)
        return self.unpark(cap)

    def unpark(self, cap: JobConcurrencyLimit | None) -> list[QueueState]:
        if cap is None:
            return []
        queues = cap.unpark()
        self.forget_if_idle(cap)
        return queues

    def on_definition(self, tenant: str, schedule: str) -> list[QueueState]:
        """Read a changed schedule's limit again. Requeue its waiting runs if there is now room, and return their queues."""
        cap = self._of_schedules.get((tenant, schedule))
        if cap is not None:
            cap.definition_limit = self.read_limit(tenant, schedule)
        return self.unpark(cap)

    def unpark_runs(self) -> list[QueueState]:
        """Requeue the waiting runs of every schedule that is below its concurrency limit, and return their queues."""
        return [queue for cap in list(self._of_schedules.values()) if cap.has_parked for queue in self.unpark(cap)]

    def of_keys(self, queue: QueueState) -> list[JobConcurrencyLimit]:
        """Return the limits of a queue's job keys."""
        return list(self._of_keys.get((queue.tenant, queue.name), ()))

    def has_parked(self, state: JobState) -> bool:
        """Return whether any job, perhaps this one, is waiting for the concurrency limit of this job's schedule or key."""
        cap = self.get(state)
        return cap is not None and cap.has_parked

    def forget_parked(self, group: int | None = None) -> None:
        """Forget the jobs of one group that are waiting for a concurrency limit, because this node no longer leads the group.

        If `group` is None, forget those of all groups. Do that before the ready queues are rebuilt.
        """
        for cap in [cap for cap in self._caps.values() if group in (None, cap.group)]:
            cap.forget_parked()
            self.forget_if_idle(cap)

    def forget_if_idle(self, cap: JobConcurrencyLimit) -> None:
        if cap.is_idle and self._caps.get(cap.name) is cap:
            del self._caps[cap.name]
            if self._of_schedules.pop(cap.name, None) is None:
                of_queue = self._of_keys[cap.name[:2]]
                del of_queue[cap]
                if not of_queue:
                    del self._of_keys[cap.name[:2]]


def cap_name(state: JobState) -> tuple[str, ...] | None:
    """Return the key that identifies a job's concurrency limit: (tenant, queue, job key) or (tenant, schedule).

    Return None if the job has no job key and belongs to no schedule.
    """
    if state.run is None:
        return None
    if state.job_key:
        return state.tenant, state.queue, state.job_key
    return (state.tenant, state.run.schedule) if state.run.schedule else None
