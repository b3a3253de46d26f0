"""Counts the first starts of precise jobs, and the late ones among them, by tenant and by priority.

The lateness histogram would need 21 series for each tenant. Two counters are enough to tell whether 1% of its jobs missed the objective.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from wheelsched.model.states import Priority
from wheelsched.model.tenants import SYSTEM

TENANT_LATE_MS: Final = 1_000
PRIORITY_LATE_MS: Final = 5_000
TENANT_LABELS_MAX: Final = 5_000
OTHER_TENANTS: Final = "other"


class _Counts:
    __slots__ = ("late", "started")

    def __init__(self) -> None:
        self.started = self.late = 0


class FirstStartCounters:
    """The counters of one node. Tenants beyond `labels_max` share one label."""

    def __init__(self, labels_max: int = TENANT_LABELS_MAX) -> None:
        self._labels_max = labels_max
        self._by_tenant: dict[str, _Counts] = {}
        self._by_priority = [_Counts() for _ in Priority]

    def add(self, tenant: str, priority: int, late_ms: int, count: int) -> None:
        of_tenant = self._by_tenant.get(tenant) or self._admit(tenant)
        of_priority = self._by_priority[priority]
        of_tenant.started += count
        of_priority.started += count
        if late_ms > TENANT_LATE_MS:
            of_tenant.late += count
        if late_ms > PRIORITY_LATE_MS:
            of_priority.late += count

    def _admit(self, tenant: str) -> _Counts:
        named_count = len(self._by_tenant) - (OTHER_TENANTS in self._by_tenant)
        label = tenant if named_count < self._labels_max else OTHER_TENANTS
        return self._by_tenant.setdefault(label, _Counts())

    def samples(self, tenants: Collection[str]) -> Iterator[tuple[str, tuple[str, ...], float] | None]:
        """Yield the counters, given the tenants that have a queue on this node. Any other tenant loses its label.

        A tenant is exported at 0 before its first start, because Prometheus sees no increase in a counter that first appears at 40.
        """
        for label in self._by_tenant.keys() - {*tenants, OTHER_TENANTS}:
            del self._by_tenant[label]
        for tenant in list(tenants):
            if tenant != SYSTEM and tenant not in self._by_tenant:
                self._admit(tenant)
                yield None
        for label, counts in list(self._by_tenant.items()):
            started, late = counts.started, counts.late  # Jobs may start between two samples.
            yield "tenant_first_starts_total", (label,), started
            yield "tenant_late_starts_total", (label,), late
        for priority, counts in zip(Priority, self._by_priority, strict=True):
            started, late = counts.started, counts.late
            yield "priority_first_starts_total", (priority.name.lower(),), started
            yield "priority_late_starts_total", (priority.name.lower(),), late
