"""The table of all queues that this node knows, and of the tenants' concurrency caps."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator

from wheelsched.core.clock import Clock
from wheelsched.scheduler.limits.queue_limits import LimitSharingHook, StartLimits, TenantConcurrencyLimit
from wheelsched.scheduler.limits.restore_hold import RestoreHold
from wheelsched.scheduler.ready.queue_stats import QueueActivityTracker, TenantActivityHistory
from wheelsched.scheduler.ready.queues import FairQueueFactory, QueueState


class QueueRegistry:
    """All queues that this node has seen, indexed by tenant and name, and by queue number.

    `last_start_ms`, `wants_callbacks` and `new_fair_queue` are passed on to every `QueueState`. `hold` applies to all the queues.
    """

    def __init__(
        self,
        clock: Clock,
        ready_max: int,
        last_start_ms: Callable[[QueueState], int],
        wants_callbacks: Callable[[str], bool],
        hold: RestoreHold,
        new_fair_queue: FairQueueFactory,
    ) -> None:
        self._new_fair_queue = new_fair_queue
        self._clock = clock
        self.hold = hold
        self._last_start_ms = last_start_ms
        self._ready_max = ready_max
        self._by_name: dict[tuple[str, str], QueueState] = {}
        self._by_tenant: dict[str, dict[str, QueueState]] = {}
        self._by_number: list[QueueState | None] = []
        self.hours: defaultdict[str, TenantActivityHistory] = defaultdict(TenantActivityHistory)  # by tenant
        self._tenant_caps: dict[str, TenantConcurrencyLimit[QueueState]] = {}
        # Queues that have spilled, and perhaps some that have been refilled since. The refill loop scans only these, because there may be
        # 100,000 queues in all.
        self._spilling: dict[QueueState, None] = {}
        self.forgotten_count = 0  # lets those who keep queues notice that some were deleted
        self._sharing: LimitSharingHook | None = None
        self._wants_callbacks = wants_callbacks

    def share(self, sharing: LimitSharingHook) -> None:
        """Switch to cluster-wide limits.

        From now on, this node may use only the part of each queue's limits that `sharing` obtains for it.
        """
        self._sharing = sharing
        for limits in (*(queue.limits for queue in self), *self._tenant_caps.values()):
            limits.share(sharing)

    def get(self, tenant: str, name: str) -> QueueState | None:
        return self._by_name.get((tenant, name))

    def limits(self, tenant: str, name: str = "") -> StartLimits | None:
        """Return the limits of the named queue, or of the whole tenant if `name` is empty. Return None if there are none."""
        if not name:
            return self._tenant_caps.get(tenant)
        queue = self.get(tenant, name)
        return None if queue is None else queue.limits

    def cap_tenant(self, tenant: str, max_concurrency: int) -> list[QueueState]:
        """Set a tenant's concurrency limit, or remove it with -1. Return the queues that the previous limit held back."""
        cap = self._tenant_caps.get(tenant)
        if max_concurrency == (-1 if cap is None else cap.max_concurrency):
            return []
        if cap is None:
            cap = self._tenant_caps[tenant] = TenantConcurrencyLimit(tenant, self._clock, self.of_tenant)
            if self._sharing is not None:
                cap.share(self._sharing)
        elif max_concurrency < 0:
            del self._tenant_caps[tenant]
        for queue in self.of_tenant(tenant):
            queue.tenant_cap = self._tenant_caps.get(tenant)
            cap.recount(queue)
        cap.set_max_concurrency(max_concurrency)
        return list(cap.held_back)

    def ensure(self, tenant: str, name: str) -> QueueState:
        """Return a queue's state, creating it if necessary."""
        queue = self._by_name.get((tenant, name))
        if queue is None:
            queue = QueueState(
                tenant,
                name,
                len(self._by_number),
                self._clock,
                self._ready_max,
                self._spilling,
                self._last_start_ms,
                self._wants_callbacks,
                self._new_fair_queue,
            )
            queue.tenant_cap = self._tenant_caps.get(tenant)
            self._by_name[(tenant, name)] = self._by_tenant.setdefault(tenant, {})[name] = queue
            self._by_number.append(queue)
            if tenant not in self.hours:
                self.hours[tenant] = TenantActivityHistory()
            if self._sharing is not None:
                queue.limits.share(self._sharing)
        return queue

    def forget(self, tenant: str, name: str) -> None:
        """Remove a queue that was deleted, alone or with its tenant. Its number is never reused, because timers may still carry it."""
        if (queue := self._by_name.pop((tenant, name), None)) is not None:
            self._by_number[queue.number] = None
            self.forgotten_count += 1
            self._spilling.pop(queue, None)
            del self._by_tenant[tenant][name]
            if not self._by_tenant[tenant]:
                del self._by_tenant[tenant]
                del self.hours[tenant]

    def forget_activity(self, tenant: str) -> None:
        """Clear the recent errors and statistics of a tenant and its queues."""
        for queue in self.of_tenant(tenant):
            queue.activity = QueueActivityTracker()
        if tenant in self.hours:
            self.hours[tenant] = TenantActivityHistory()

    def forget_lateness_after(self, now_ms: int) -> None:
        """Drop the lateness that was measured under a clock which was ahead of `now_ms`."""
        for queue in self:
            queue.activity.lateness.forget_after(now_ms)
        for hour in self.hours.values():
            for samples in hour.lateness:
                samples.forget_after(now_ms)

    def of_tenant(self, tenant: str) -> Collection[QueueState]:
        return self._by_tenant.get(tenant, {}).values()

    def by_number(self, number: int) -> QueueState | None:
        """Return the queue with this number, or None if it was deleted."""
        return self._by_number[number]

    def spilled(self) -> list[QueueState]:
        """Return the queues whose ready queues have overflowed, leaving some QUEUED jobs only on disk. This does not scan all queues."""
        for queue in [queue for queue in self._spilling if not queue.is_spilled]:
            del self._spilling[queue]
        return list(self._spilling)

    def __iter__(self) -> Iterator[QueueState]:
        return iter(self._by_name.values())

    def __len__(self) -> int:
        return len(self._by_name)
