"""Decides from the nodes' reports which nodes and links a group cannot rely on to elect a leader and to acknowledge writes."""

from __future__ import annotations

from typing import Final

from wheelsched.cluster.membership.planner import MembershipPlanInput
from wheelsched.cluster.membership.rpcs import SHUTTING_DOWN, NodeStatusReport

# A vote waits for an fsync, and must arrive within the election timeout.
FSYNC_MS_MAX: Final = 400
# A heartbeat that is answered later than this does not keep a leader lease alive.
ROUND_TRIP_MS_MAX: Final = 300
# Both ends of a link may be this late.
LOOP_LAG_MS_MAX: Final = ROUND_TRIP_MS_MAX // 2


def voter_fault(report: NodeStatusReport) -> str:
    """Return why a majority must not depend on this node, or an empty string. A node with a full disk or on hold still votes."""
    if report.is_clock_off:
        return "its clock differs from the majority's"
    if (health := report.health) is None:
        return ""
    if SHUTTING_DOWN in health.reasons:
        return "it is shutting down"
    if health.damage:
        return "its data is damaged"
    if (vitals := health.vitals) is None:
        return ""
    if vitals.loop_lag_ms > LOOP_LAG_MS_MAX:
        return f"its event loop runs {vitals.loop_lag_ms:,} ms late"
    if (fsync_ms := max(health.recent_fsync_ms, vitals.fsync_ms or 0)) > FSYNC_MS_MAX:
        return f"its fsyncs take {fsync_ms:,} ms"
    return ""


def link_faults(state: MembershipPlanInput, node: int) -> dict[int, str]:
    """Return the running peers to which a node reports no usable link, each with what is wrong."""
    report, faults = state.reports[node], {}
    for peer, round_trip_ms in (report.round_trips_ms or {}).items():
        if round_trip_ms > ROUND_TRIP_MS_MAX and not (state.is_standby(node) or state.is_standby(peer)):
            faults[peer] = f"is too slow for a leader, with round trips of {round_trip_ms:,} ms"
    for peer in state.members:
        if peer != node and not _reaches(report, peer):
            faults[peer] = "is broken; open the peer port in both directions"
    return {peer: fault for peer, fault in faults.items() if peer in state.members and is_running(state, peer)}


def is_running(state: MembershipPlanInput, node: int) -> bool:
    """Return whether a node has reported, or another one that has reported is in contact with it."""
    return node in state.reports or any(report.round_trips_ms and _reaches(report, node) for report in state.reports.values())


def _reaches(report: NodeStatusReport, peer: int) -> bool:
    is_connected = report.round_trips_ms is None or peer in report.round_trips_ms
    return is_connected and (report.health is None or peer not in report.health.unreached)
