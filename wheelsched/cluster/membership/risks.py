"""Turns the nodes' reports into *risks*: the warnings of the cluster's status, each with a code from `core/problems.py`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

from wheelsched.cluster.membership.member_table import group_name
from wheelsched.cluster.membership.planner import MembershipPlanInput
from wheelsched.cluster.membership.rpcs import DISK_LOW, SHUTTING_DOWN, NodeHealthReport, Risk
from wheelsched.cluster.membership.standby import STANDBY
from wheelsched.cluster.membership.standby_lag import BEHIND_MS
from wheelsched.cluster.membership.voter_faults import is_running, link_faults
from wheelsched.model.cluster import MemberState
from wheelsched.model.keys import META_GROUP

# A node gets this long to connect to its peers and to become ready.
STARTING_MS: Final = 10_000
BEHIND_ENTRIES: Final = 100_000
_DAY_MS: Final = 86_400_000
BACKUP_OLD_MS: Final = 2 * _DAY_MS

NameOf = Callable[[int], str]


def merge(reported: Iterable[Risk], derived: Iterable[Risk]) -> tuple[Risk, ...]:
    """Return each reported risk once, although several nodes may report it, and then the derived risks that those do not cover."""
    found: dict[tuple[str, str, str], Risk] = {}
    for risk in reported:
        found.setdefault((risk.code, risk.node, risk.subject), risk)
    return (*found.values(), *(risk for risk in derived if (risk.code, risk.node, risk.subject) not in found))


def cluster_risks(state: MembershipPlanInput, name_of: NameOf) -> Iterator[Risk]:
    """Yield the risks of the members, their links and their groups."""
    yield from _group_risks(state, name_of)
    for node, row in state.members.items():
        if row.state in (MemberState.ACTIVE, MemberState.DRAINING) and not is_running(state, node):
            yield Risk("node-down", f"{name_of(node)} is not responding; start it, or replace it", name_of(node))
    starting = {node for node, report in state.reports.items() if report.uptime_ms < STARTING_MS}
    starting.update(node for node, row in state.members.items() if row.state == MemberState.JOINING)
    for node, report in sorted(state.reports.items(), key=lambda item: name_of(item[0])):
        name = name_of(node)
        for peer, fault in link_faults(state, node).items():
            if starting.isdisjoint((node, peer)):
                one, other = sorted((name, name_of(peer)))
                yield Risk("link-broken", f"the link between {one} and {other} {fault}", one, other)
        if report.is_clock_off:
            yield Risk("clock-off", f"the clock of {name} differs from the majority's; synchronise it with NTP", name)
        if report.health is not None:
            yield from node_risks(name, report.health, may_be_unready=node in starting or report.is_clock_off)
    yield from old_backup_risks({name_of(node): report.health for node, report in state.reports.items() if report.health})


def node_risks(name: str, health: NodeHealthReport, *, may_be_unready: bool) -> Iterator[Risk]:
    """Yield the risks in one node's report. `may_be_unready` means that it is starting, or that another risk gives the reason."""
    reasons = [reason for reason in health.reasons if reason not in (STANDBY, SHUTTING_DOWN)]
    if any(reason.startswith(DISK_LOW) for reason in reasons):
        detail = f"{name} gets no more replicas or new jobs, because its disk is nearly full; free space in its data directory"
        yield Risk("disk-low", detail, name)
    elif reasons and not may_be_unready:
        yield Risk("not-ready", f"{name} is not ready: {'; '.join(reasons)}", name)
    yield from health.risks


def old_backup_risks(healths: Mapping[str, NodeHealthReport]) -> Iterator[Risk]:
    ages = [(health.backup_age_ms, name) for name, health in healths.items() if health.backup_age_ms is not None]
    for health in healths.values():
        if health.last_backup is not None and health.last_backup_age_ms is not None:
            ages.append((health.last_backup_age_ms, health.last_backup.node))
    age_ms, name = min(ages, default=(0, ""))
    if age_ms > BACKUP_OLD_MS:
        yield Risk("backup-old", f"the last backup, which {name} took, is {age_ms // _DAY_MS} days old", name)


def damage_risks(name: str, health: NodeHealthReport | None) -> Iterator[Risk]:
    if health is not None and health.damage:
        detail = f"the data of {name} is damaged ({health.damage}); replace that node or, if it has the only copy, restore a backup"
        yield Risk("store-damaged", detail, name)


def unusable_node_risks(state: MembershipPlanInput) -> Iterator[Risk]:
    holders = {node for row in state.groups.values() if row.group != META_GROUP for node in (*row.voters, *row.learners)}
    for node in filter(state.is_active, state.members):
        name = state.members[node].name
        if state.lacks_space(node):
            yield Risk("disk-low", f"{name} gets no more replicas, because its disk is nearly full; free space in its data directory", name)
        elif node in state.long_absent and node not in state.reports and node not in holders:
            remedy = f"bring it back, or run `wheelsched cluster remove {name} --force`"
            yield Risk("node-abandoned", f"{name} is down and its replicas have moved, but it still counts as a member; {remedy}", name)


def _group_risks(state: MembershipPlanInput, name_of: NameOf) -> Iterator[Risk]:
    if unled := ", ".join(group_name(group) for group in sorted(state.groups) if group not in state.leaders):
        yield Risk("no-leader", f"these groups have no reachable leader: {unled}")
    groups = [seen for _, seen in state.leaders.values()]
    for node in state.reports:
        if (lag := max((seen.lag(node) or 0 for seen in groups if node in seen.voters), default=0)) > BEHIND_ENTRIES:
            yield Risk("replica-behind", f"{name_of(node)} is up to {lag:,} log entries behind; restart no other node", name_of(node))
    if (lag_ms := max((seen.standby_lag_ms or 0 for seen in groups), default=0)) >= BEHIND_MS:
        yield Risk("standby-behind", f"the standby copies are up to {lag_ms // 1_000:,} s behind; a forced promotion loses that")
