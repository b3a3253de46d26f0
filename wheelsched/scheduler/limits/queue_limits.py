"""The limits on starting jobs: a queue's pause, concurrency and rate, and a tenant's concurrency.

In a cluster, each limit is divided among the nodes (`shares/limit_shares.py`). A node may use its *allowance* of `max_concurrency`, and the
rate tokens that it was granted. A grant is valid only for the groups that the node led when it got it. Each change of those groups starts a
new *epoch*, and reservations from an earlier epoch are no longer claimed.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from itertools import islice
from typing import Final, Generic, Literal, Protocol, TypeVar

from wheelsched.core.clock import Clock
from wheelsched.model.rows import QueueSettings
from wheelsched.scheduler.limits.rate_limits import GrantedRate, LocalRate, LocalStrictRate, RateLimit
from wheelsched.scheduler.limits.strict_rate import NEVER_STARTED

UNLIMITED: Final = 1 << 30
# A tenant's demand is summed over at most this many of its queues, which takes half a millisecond.
_HELD_BACK_COUNTED: Final = 256


class LimitedQueue(Protocol):
    """The part of `QueueState` that limits read."""

    tenant: str
    name: str
    reserved: int

    @property
    def limits(self) -> StartLimits: ...

    @property
    def running(self) -> int: ...

    @property
    def has_demand(self) -> bool: ...

    @property
    def wanting_count(self) -> int: ...


Queue = TypeVar("Queue", bound=LimitedQueue)


class LimitSharingHook(Protocol):
    """The interface through which limits notify the component that obtains this node's share of them."""

    def is_waiting(self, limits: StartLimits) -> bool:
        """Return whether this node is asking for a larger share of the limits than it has been granted."""
        ...

    def on_settings(self, limits: StartLimits) -> None:
        """Handle a change of the limits."""
        ...

    def on_no_capacity(self, limits: StartLimits) -> None:
        """Note that workers are waiting for ready jobs, but this node has used up its share of a limit."""
        ...

    def on_freed(self, limits: StartLimits) -> None:
        """Check whether this node can give up part of its share of a concurrency limit, which other nodes are waiting for."""
        ...

    def on_started(self, limits: StartLimits) -> None:
        """Note that jobs have started under a strict rate limit. The coordinator replaces a token only once it knows that it was used."""
        ...


class StartLimits(ABC):
    """The limits on a set of jobs, and this node's share of them. `key` is (tenant, queue), with an empty queue for a whole tenant."""

    __slots__ = (
        "_clock",
        "allowance",
        "epoch",
        "is_recalled",
        "max_concurrency",
        "no_capacity_at_ms",
        "paused",
        "rate",
        "rate_per_s",
        "sharing",
        "strict_burst",
    )

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.paused = False
        self.max_concurrency = -1
        self.rate_per_s = -1.0
        self.strict_burst = 0.0  # 0 unless the rate is strict
        self.rate: RateLimit | None = None
        self.no_capacity_at_ms = 0  # when this node's share of `max_concurrency` was last found exhausted
        self.sharing: LimitSharingHook | None = None  # None on a single node, which has the whole of every limit
        self.allowance = UNLIMITED
        self.epoch = 0
        self.is_recalled = False  # other nodes are waiting for the capacity that jobs free here

    @property
    @abstractmethod
    def key(self) -> tuple[str, str]: ...

    @property
    @abstractmethod
    def running(self) -> int:
        """The number of leased jobs."""

    @property
    @abstractmethod
    def reserved(self) -> int:
        """The number of jobs whose claim has no result yet."""

    @property
    @abstractmethod
    def has_demand(self) -> bool:
        """Whether a worker on any node is waiting for the jobs."""

    @property
    @abstractmethod
    def wanting_count(self) -> int:
        """The number of ready jobs that this node asks to start."""

    def idle_ms(self) -> int:
        """Return the time since a job last started under a strict rate in this node's groups, or `NEVER_STARTED`."""
        return NEVER_STARTED

    def capacity(self) -> int:
        """Return how many jobs may start now. This is O(1), so a queue that is at its limit is cheap to skip."""
        if self.paused:
            return 0
        capacity = UNLIMITED
        if self.max_concurrency >= 0:
            running = self.running
            capacity = max(min(self.max_concurrency, self.allowance) - running - self.reserved, 0)
            if not capacity and running > 0:
                self.no_capacity_at_ms = self._clock.wall_ms()
        return capacity if self.rate is None else max(min(capacity, self.rate.available(self.reserved)), 0)

    def is_full(self, *, has_ready_jobs: bool) -> bool:
        """Return whether a pause or `max_concurrency` keeps further jobs from starting. Without ready jobs, a node asks for no share."""
        limit = min(self.max_concurrency, self.allowance) if has_ready_jobs else self.max_concurrency
        return self.paused or 0 <= limit <= self.running

    def awaited_share(self) -> Literal["max_concurrency", "rate_per_s"] | None:
        """Return the limit of which this node needs a share before it can start a job that is in demand, or None."""
        if self.sharing is None or not self.sharing.is_waiting(self):
            return None
        if self.max_concurrency >= 0 and self.allowance <= self.running + self.reserved:
            return "max_concurrency"
        return "rate_per_s" if self.rate is not None and self.rate.available(self.reserved) < 1 else None

    def share(self, sharing: LimitSharingHook) -> None:
        """Switch to cluster-wide limits, of which this node may use only the part that `sharing` obtains for it."""
        self.sharing, self.allowance = sharing, 0
        self.rate = None if self.rate is None else GrantedRate(self._clock)
        sharing.on_settings(self)

    def begin_epoch(self) -> None:
        """Give up this node's share of the limits, and invalidate the reservations made under it. Call this when the led groups change."""
        self.epoch += 1
        self.allowance, self.is_recalled = 0, False
        if self.strict_burst and isinstance(self.rate, GrantedRate):
            self.rate.expire()

    def offer_freed(self) -> None:
        """Let other nodes have the capacity that has been freed here, if they are waiting for it."""
        if self.is_recalled and self.sharing is not None:
            self.sharing.on_freed(self)


class QueueLimits(StartLimits, Generic[Queue]):
    """The pause, concurrency limit and rate limit of one queue.

    `last_start_ms` returns when one of a queue's jobs last started under a strict rate, or 0 if none has. It reads the rows of the groups
    that this node leads.
    """

    __slots__ = ("_last_start_ms", "queue")

    def __init__(self, queue: Queue, clock: Clock, last_start_ms: Callable[[Queue], int]) -> None:
        super().__init__(clock)
        self.queue = queue
        self._last_start_ms = last_start_ms

    @property
    def key(self) -> tuple[str, str]:
        return self.queue.tenant, self.queue.name

    @property
    def running(self) -> int:
        return self.queue.running

    @property
    def reserved(self) -> int:
        return self.queue.reserved

    @property
    def has_demand(self) -> bool:
        return self.queue.has_demand

    @property
    def wanting_count(self) -> int:
        return self.queue.wanting_count

    def set_settings(self, settings: QueueSettings) -> None:
        rate_per_s, burst = settings.rate_per_s, settings.strict_burst
        if burst and isinstance(self.rate, LocalStrictRate):
            self.rate.change(rate_per_s, burst, self.reserved)
        elif burst and self.strict_burst and isinstance(self.rate, GrantedRate):
            self.rate.expire()
        elif rate_per_s != self.rate_per_s or burst or self.strict_burst:
            self.rate = self._new_rate(rate_per_s, burst)
        self.paused, self.max_concurrency, self.rate_per_s, self.strict_burst = settings.paused, settings.max_concurrency, rate_per_s, burst
        self.no_capacity_at_ms = 0
        if self.sharing is not None:
            self.sharing.on_settings(self)

    def _new_rate(self, rate_per_s: float, burst: float) -> RateLimit | None:
        if rate_per_s < 0:
            return None
        if self.sharing is not None:
            return GrantedRate(self._clock)
        return LocalStrictRate(self._clock, rate_per_s, burst, self.idle_ms) if burst else LocalRate(self._clock, rate_per_s)

    def rate_wait_ms(self) -> int | None:
        """Return the time until the rate limit allows another job, or None if the caller need not set a timer for it."""
        return None if self.rate is None or self.paused else self.rate.wait_ms(self.reserved)

    def last_start_ms(self) -> int:
        return self._last_start_ms(self.queue)

    def idle_ms(self) -> int:
        at_ms = self.last_start_ms()
        return max(self._clock.wall_ms() - at_ms, 0) if at_ms else NEVER_STARTED

    def note_started(self, count: int) -> None:
        """Tell a strict rate limit that `count` reserved jobs have started. The caller must first subtract them from `reserved`."""
        if isinstance(self.rate, LocalStrictRate):
            self.rate.fill(self.reserved + count)
        elif self.sharing is not None:
            self.sharing.on_started(self)


class TenantConcurrencyLimit(StartLimits, Generic[Queue]):
    """A tenant's `max_concurrency`, which applies to the sum of its queues' jobs. `queues` returns the queues of a tenant.

    The sums are updated when a queue reserves jobs, when its jobs are offered to workers, and when this node gains or loses a group.
    Anything that frees capacity is followed by such an offer.
    """

    __slots__ = ("_counted", "_queues", "_reserved", "_running", "_tenant", "held_back")

    def __init__(self, tenant: str, clock: Clock, queues: Callable[[str], Collection[Queue]]) -> None:
        super().__init__(clock)
        self._tenant = tenant
        self.held_back: dict[Queue, None] = {}  # queues that are waiting for the tenant's capacity, in the order of service
        self._queues = queues
        self._counted: dict[Queue, tuple[int, int]] = {}
        self._running = self._reserved = 0

    @property
    def key(self) -> tuple[str, str]:
        return self._tenant, ""

    @property
    def running(self) -> int:
        return self._running

    @property
    def reserved(self) -> int:
        return self._reserved

    @property
    def has_demand(self) -> bool:
        return bool(self.held_back)

    @property
    def wanting_count(self) -> int:
        return sum(min(queue.wanting_count, queue.limits.capacity()) for queue in islice(self.held_back, _HELD_BACK_COUNTED))

    def set_max_concurrency(self, max_concurrency: int) -> None:
        self.max_concurrency = max_concurrency
        if self.sharing is not None:
            self.sharing.on_settings(self)

    def capacity_for(self, queue: Queue, wanted: int) -> int:
        """Return how many more jobs the tenant's concurrency limit lets start.

        `wanted` is how many jobs `queue` could start without that limit. If the result is lower, the queue joins a wait list and is served
        when there is room.
        """
        capacity = self.capacity()
        if capacity < wanted:
            self.held_back[queue] = None
            if self.sharing is not None:
                self.sharing.on_no_capacity(self)
        return capacity

    def recount(self, queue: Queue) -> None:
        """Update the tenant's totals with the queue's current numbers of running and reserved jobs."""
        running, reserved = self._counted.get(queue, (0, 0))
        now = self._counted[queue] = queue.running, queue.reserved
        self._running += now[0] - running
        self._reserved += now[1] - reserved

    def begin_epoch(self) -> None:
        super().begin_epoch()
        for queue in self._queues(self._tenant):
            queue.limits.epoch += 1
