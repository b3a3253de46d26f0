"""Compares the stored replication factor with the nodes' settings, as pure functions of the table and the reports.

The cluster adopts a value once every member reports it, so one node with a wrong file cannot remove replicas. `placement.py` then adds or
removes them.
"""

from __future__ import annotations

from collections.abc import Iterator

from wheelsched.cluster.membership.planner import MembershipPlanInput
from wheelsched.model.cluster import MemberState
from wheelsched.model.keys import META_GROUP


def new_replication_factor(state: MembershipPlanInput) -> int:
    """Return the replication factor that the cluster should switch to now, or 0 if it keeps the stored one."""
    nodes = [node for node, row in state.members.items() if row.state != MemberState.REMOVED and not row.is_gone]
    wanted = {state.reports[node].replication_factor if node in state.reports else 0 for node in nodes}
    if len(wanted) != 1 or wanted == {state.replication_factor} or META_GROUP not in state.leaders or state.is_switching:
        return 0
    return wanted.pop()


def replication_factor_warnings(state: MembershipPlanInput) -> Iterator[str]:
    """Yield a warning if `cluster.replication_factor` is not in effect as some node has it, or if there are too few nodes for it."""
    stored = state.replication_factor
    for wanted in sorted({report.replication_factor for report in state.reports.values()} - {0, stored}):
        names = sorted(state.members[node].name for node, report in state.reports.items() if report.replication_factor == wanted)
        yield (
            f"cluster.replication_factor is {wanted} on {', '.join(names)}, but the cluster uses {stored}; it changes once all nodes are "
            "up with the same value"
        )
    if (count := state.expected_count()) < stored:
        yield f"cluster.replication_factor is {stored}, but only {count} of the nodes can hold a voter; add nodes"
