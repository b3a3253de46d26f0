"""Decides which nodes are *degraded*: so much worse than their peers that they should lead no group. These are pure functions.

Nodes are compared with each other, because moving a leadership helps only if another node would do better. The reconciler calls
`judge_health` with each round of reports, and sends the resulting records to all nodes, so that its successor can continue with them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from statistics import median_high
from typing import Final

import msgspec
from msgspec.structs import replace

# A node is slow if it takes this many times as long as the median node, and long enough to endanger a precise job.
SLOWER_FACTOR: Final = 4
FSYNC_MS_MIN: Final = 50
LOOP_LAG_MS_MIN: Final = 40
# Lag counts only if the node gets at most this share of the median node's CPU time. Otherwise it just has more work, which would move too.
STARVED_CPU_SHARE: Final = 0.75
# A node is degraded once it has had symptoms for this long. Time without them counts back at half the rate.
SICK_MS: Final = 3_000
# A report describes about one second, so it counts for no more than that, however late it is.
REPORT_MS_MAX: Final = 1_000
# A degraded node must be well for this long. The period doubles with each relapse, until the node has been well for `FORGET_MS`.
PROBATION_MS: Final = 30_000
PROBATION_DOUBLINGS_MAX: Final = 5
FORGET_MS: Final = 3_600_000
# The start of the cause of a node whose disk is slow.
SLOW_DISK: Final = "its fsyncs take"


class NodeVitals(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What a node measured about itself in the last second.

    `fsync_ms`, `loop_lag_ms`: the means. The first is None if the node wrote nothing.
    `is_sender_silent`: its callback process has stopped asking for work.
    `lacks_egress`: it cannot connect to most of its callback hosts, although other nodes can.
    """

    fsync_ms: int | None = None
    loop_lag_ms: int = 0
    cpu_percent: int = 0
    is_sender_silent: bool = False
    lacks_egress: bool = False


class HealthRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The history of a node that has had symptoms. It holds durations instead of times, so that it means the same on every node.

    `cause`: why the node is degraded, or empty if it is not.
    `sick_ms`: its progress towards `SICK_MS`.
    `well_ms`: how long it has been without symptoms.
    """

    cause: str = ""
    sick_ms: int = 0
    well_ms: int = 0
    degraded_count: int = 0

    @property
    def probation_ms(self) -> int:
        return PROBATION_MS << min(max(self.degraded_count - 1, 0), PROBATION_DOUBLINGS_MAX)


def judge_health(
    records: Mapping[int, HealthRecord],
    nodes: Collection[int],
    vitals: Mapping[int, NodeVitals],
    elapsed_ms: int,
    drained: Collection[int] = (),
) -> dict[int, HealthRecord]:
    """Return the records of `nodes`, which are those that could lead, `elapsed_ms` after `records`. At most a minority is degraded.

    A node that is missing from `vitals`, because it is down, has no symptoms. The `drained` nodes are not
    judged, but still count as peers. Otherwise draining one of three nodes would leave no minority, and give its groups to a sick node.
    """
    peers = (*nodes, *drained)
    symptoms = find_symptoms({node: vitals[node] for node in peers if node in vitals})
    elapsed_ms = min(elapsed_ms, REPORT_MS_MAX)
    judged = {node: _advance(records.get(node, HealthRecord()), symptoms.get(node, ""), elapsed_ms) for node in nodes}

    def precedence(node: int) -> tuple[bool, bool, int]:
        # A sick node takes another's place in the minority only after a part of its probation, or two could keep swapping.
        record = judged[node]
        return record.well_ms >= record.probation_ms // 4, not record.cause, node

    unfit = [node for node, record in judged.items() if record.cause or (node in symptoms and record.sick_ms >= SICK_MS)]
    for place, node in enumerate(sorted(unfit, key=precedence), 1):
        record = judged[node]
        if 2 * place >= len(peers):
            judged[node] = replace(record, cause="")
        elif not record.cause:
            judged[node] = replace(record, cause=symptoms[node], degraded_count=record.degraded_count + 1)
    return {node: record for node, record in judged.items() if record.sick_ms or (record.degraded_count and record.well_ms < FORGET_MS)}


def _advance(record: HealthRecord, symptom: str, elapsed_ms: int) -> HealthRecord:
    if not symptom:
        record = replace(record, sick_ms=max(record.sick_ms - elapsed_ms // 2, 0), well_ms=record.well_ms + elapsed_ms)
        return replace(record, cause="") if record.well_ms >= record.probation_ms else record
    if record.sick_ms + elapsed_ms < SICK_MS:  # a moment of slowness does not restart the probation
        return replace(record, sick_ms=record.sick_ms + elapsed_ms)
    return replace(record, cause=record.cause and symptom, sick_ms=SICK_MS, well_ms=0)


def find_symptoms(vitals: Mapping[int, NodeVitals]) -> dict[int, str]:
    """Return the nodes that are much worse than their peers at this moment, each with a description for the operator."""
    usual_fsync_ms = median_high([own.fsync_ms for own in vitals.values() if own.fsync_ms is not None] or [0])
    usual_lag_ms = median_high([own.loop_lag_ms for own in vitals.values()] or [0])
    starved_cpu_percent = STARVED_CPU_SHARE * median_high([own.cpu_percent for own in vitals.values()] or [0])
    can_any_send = any(not own.is_sender_silent and not own.lacks_egress for own in vitals.values())
    symptoms = {}
    for node, own in vitals.items():
        # A process that is busy or kept from running also measures slow fsyncs, so those count only if they exceed its lag.
        if own.loop_lag_ms >= max(LOOP_LAG_MS_MIN, SLOWER_FACTOR * usual_lag_ms) and own.cpu_percent <= starved_cpu_percent:
            symptoms[node] = f"its event loop runs {own.loop_lag_ms:,} ms late while it gets only {own.cpu_percent}% of a core"
        elif (own.fsync_ms or 0) >= max(FSYNC_MS_MIN, SLOWER_FACTOR * usual_fsync_ms, own.loop_lag_ms):
            symptoms[node] = f"{SLOW_DISK} {own.fsync_ms:,} ms, compared with {usual_fsync_ms:,} ms on other nodes"
        elif own.is_sender_silent and can_any_send:
            symptoms[node] = "its callback process is not responding"
        elif own.lacks_egress and can_any_send:
            symptoms[node] = "it cannot connect to callback hosts that other nodes reach"
    return symptoms
