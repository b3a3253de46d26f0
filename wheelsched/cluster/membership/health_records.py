"""Each node's copy of the health records, which the meta group's leader sends to all nodes (`node_health.py`).

The records are not in the log. They change every second, and losing them costs only the few seconds that a new judgement takes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import structlog

from wheelsched.cluster.membership.node_health import PROBATION_MS, HealthRecord
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.clock import Clock

HEALTH_RECORDS: Final[Rpc[None]] = Rpc("health_records", tuple[dict[int, HealthRecord]], None, is_safe=True)

log = structlog.get_logger(__name__)


class HealthRecordCache:
    """The latest records that this node has received. They expire, because a leader that is cut off would never replace them."""

    def __init__(self, own_id: int, clock: Clock) -> None:
        self._own_id = own_id
        self._clock = clock
        self._records: Mapping[int, HealthRecord] = {}
        self._expires_mono_ms = 0

    @property
    def records(self) -> Mapping[int, HealthRecord]:
        return self._records if self._clock.mono_ms() < self._expires_mono_ms else {}

    def update(self, records: Mapping[int, HealthRecord]) -> None:
        was_degraded = self._own_id in self.degraded()
        self._records, self._expires_mono_ms = records, self._clock.mono_ms() + PROBATION_MS
        own = self.degraded().get(self._own_id)
        if own is not None and not was_degraded:
            log.warning("node_degraded", cause=own.cause, probation_s=own.probation_ms // 1_000)
        elif own is None and was_degraded:
            log.info("node_recovered")

    def degraded(self) -> dict[int, HealthRecord]:
        return {node: record for node, record in self.records.items() if record.cause}


def describe_degraded(name: str, record: HealthRecord) -> str:
    left_s = -((record.well_ms - record.probation_ms) // 1_000)
    return f"node {name} is degraded: {record.cause}; it may lead groups again after {left_s:,} s without symptoms"
