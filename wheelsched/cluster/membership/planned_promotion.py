"""Decides whether the standby nodes can take over without losing anything, which is a *planned promotion*.

The promotion itself is one change of the member table, which swaps every node's standby flag and raises the era. `placement.py` then moves
the voters across, one at a time, and each voter that makes way stays as a standby copy. Groups span both regions meanwhile, and a group
whose new voters are slow, stale or missing would stall. So everything that can be known beforehand is checked here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from wheelsched.cluster.membership.member_table import group_name, state_name
from wheelsched.cluster.membership.planner import MembershipPlanInput
from wheelsched.cluster.membership.reconciler import FAR_MS
from wheelsched.cluster.membership.standby import STANDBY
from wheelsched.cluster.replication.conf_change_checks import CAUGHT_UP_ENTRIES
from wheelsched.cluster.transport.clock_offsets import OFF_MS
from wheelsched.model.cluster import MemberState

# A copy that is further behind in time is not keeping up, however few entries it lacks.
LAG_MS_MAX: Final = 5_000


def find_obstacles(state: MembershipPlanInput, *, round_trip_ms: Callable[[int], int]) -> Iterator[str]:
    """Yield each reason why the standby and active nodes cannot safely swap roles now, the most fundamental first.

    This runs on a standby node. `round_trip_ms(node)` returns the round-trip time from there to a node that has sent a status report.
    """
    active = [node for node in state.active() if node in state.reports]
    if not active:
        yield "no active node responds; if that region is lost, promote with force"
    needed, standby = min(state.replication_factor, len(state.active())), state.active(standby=True)
    if len(standby) < needed:
        yield f"each group has {needed} voters, but only {len(standby)} standby nodes could take them; add standby nodes first"
    yield from _node_obstacles(state, active)
    for node in active:
        if (trip_ms := round_trip_ms(node)) > FAR_MS:
            yield f"a round trip to {state.members[node].name} takes {trip_ms} ms, and groups cannot span regions above {FAR_MS} ms"
    yield from _group_obstacles(state, min(state.replication_factor, len(standby)))


def _node_obstacles(state: MembershipPlanInput, active: list[int]) -> Iterator[str]:
    for node, row in state.members.items():
        if not row.standby or row.state == MemberState.REMOVED:
            continue
        report = state.reports.get(node)
        if row.state != MemberState.ACTIVE:
            yield f"standby node {row.name} is {state_name(row)}; wait until it is active, or remove it"
        elif report is None:
            yield f"standby node {row.name} does not respond; start it, or remove it"
        else:
            # The active side ignores the standby nodes' clocks, so nothing else compares the two sides.
            offsets = [abs(offset) for peer, offset in report.offsets if peer in active and offset is not None]
            if 2 * sum(offset > OFF_MS for offset in offsets) > len(offsets):
                yield f"the clock of {row.name} is more than {OFF_MS} ms from the active nodes'; synchronise it with NTP"
            for reason in report.health.reasons if report.health is not None else ():
                if reason != STANDBY:
                    yield f"standby node {row.name} could not serve: {reason}"


def _group_obstacles(state: MembershipPlanInput, copy_count: int) -> Iterator[str]:
    for group, row in sorted(state.groups.items()):
        name = group_name(group)
        if group not in state.leaders:
            yield f"group {name} has no leader; if the active region is lost, promote with force"
            continue
        seen, copies = state.leaders[group][1], state.standby_copies(row)
        if row.change is not None or len(copies) < copy_count:
            yield f"the replicas of group {name} are still being moved; wait until `wheelsched cluster status` shows no change in progress"
        elif behind := [state.members[node].name for node in copies if not seen.is_caught_up(node, CAUGHT_UP_ENTRIES)]:
            yield f"group {name} has not caught up on {', '.join(behind)}; wait, or check the link between the regions"
        elif (seen.standby_lag_ms or 0) > LAG_MS_MAX:
            yield f"the standby copies of group {name} are more than {LAG_MS_MAX // 1_000} s behind; check the link between the regions"
