"""Finds the groups that would lose their majority with one zone or one machine, and explains why to the operator."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from wheelsched.cluster.membership.failure_domains import FailureDomain, FailureDomainSpread
from wheelsched.cluster.membership.placement import meta_voters_wanted
from wheelsched.model.cluster import GroupPlacementRow, MemberRow, MemberState


@dataclass(frozen=True, slots=True)
class PlacementRisk:
    """A warning that the cluster would not survive the loss of one zone, or of one machine.

    `group_count`: how many groups would lose their majority now, including the meta group. It is 0 if the groups are safe now, but will not
        be once the draining nodes have given up their replicas.
    """

    domain: FailureDomain
    group_count: int
    detail: str


def find_risks(members: Mapping[int, MemberRow], groups: Mapping[int, GroupPlacementRow], replication_factor: int) -> list[PlacementRisk]:
    """Return a warning if losing one zone would cost some group its majority, and another if losing one machine would.

    Zones are not checked if no node names its zone, and machines are not checked if no node names its machine.
    """
    spread = FailureDomainSpread(members.values())
    live = [row for row in members.values() if row.state != MemberState.REMOVED and not row.is_gone and not row.standby]
    staying = [row.raft_id for row in live if row.state == MemberState.ACTIVE]
    lost = {row.raft_id for row in members.values() if row.is_gone}
    risks = []
    for domain in FailureDomain:
        if not any(_name_of(row, domain) for row in live):
            continue
        count = sum(not spread.survives(row.voters, domain, lost=lost) for row in groups.values())
        voter_counts = (replication_factor, meta_voters_wanted(spread, staying, replication_factor))
        is_curable = all(spread.survives(spread.best(staying, voter_count), domain) for voter_count in voter_counts)
        if count or not is_curable:
            word = domain.name.lower()
            what = f"{count} of {len(groups)} groups would lose their majority with one {word}"
            if not count:
                what = f"once the draining nodes are empty, groups will lose their majority with one {word}"
            why = "replicas move by themselves while their nodes are up" if is_curable else _remedy(word, replication_factor)
            risks.append(PlacementRisk(domain, count, f"{what}; {why}"))
    return risks


def _remedy(word: str, replication_factor: int) -> str:
    if replication_factor == 1:
        return "cluster.replication_factor is 1, so each group has a single copy"
    return f"add nodes until at least three {word}s have {replication_factor // 2} or more each"


def unnamed_places(members: Mapping[int, MemberRow]) -> Iterator[str]:
    """Yield a warning if some nodes set `node.zone` and others do not, because each of the latter counts as a zone of its own.

    Active nodes and standby nodes are checked separately.
    """
    for standby in (False, True):
        rows = [row for row in members.values() if row.state == MemberState.ACTIVE and row.standby == standby]
        if (unnamed := [row.name for row in rows if not row.zone]) and len(unnamed) < len(rows):
            yield f"node.zone is not set on {', '.join(unnamed)}; each such node counts as a zone of its own"


def outgrown_groups(members: Mapping[int, MemberRow], group_count: int) -> Iterator[str]:
    """Yield a warning if there are more nodes than data groups, because a node that leads no group does little work."""
    count = sum(row.state in (MemberState.JOINING, MemberState.ACTIVE) and not row.is_gone and not row.standby for row in members.values())
    if count > group_count:
        yield (
            f"the cluster has {count} nodes but only {group_count} groups, so {count - group_count} of the nodes cannot lead one; to use "
            "them all, restore a backup with a larger cluster.group_count"
        )


def _name_of(row: MemberRow, domain: FailureDomain) -> str:
    return row.zone if domain is FailureDomain.ZONE else row.machine
