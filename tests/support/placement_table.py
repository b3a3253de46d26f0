"""A member table on which the planner's changes are carried out at once, to see where replicas end up."""

from __future__ import annotations

from msgspec.structs import replace

from wheelsched.cluster.membership.failure_domains import FailureDomain
from wheelsched.cluster.membership.initial_placement import InitialCluster, InitialNode
from wheelsched.cluster.membership.placement import plan_changes
from wheelsched.cluster.membership.placement_risks import find_risks
from wheelsched.cluster.membership.planner import CHANGES_MAX, MembershipPlanInput
from wheelsched.cluster.membership.reconciler import first_rows
from wheelsched.cluster.membership.rpcs import NodeStatusReport
from wheelsched.model.cluster import GroupPlacementRow, MemberRow, MemberState, PendingReplicaChange
from wheelsched.model.keys import META_GROUP


class PlacementTable:
    """A cluster that was just founded. Each place is a zone, or `zone/machine`; the nodes are numbered from 1 in that order."""

    def __init__(self, places: list[str], *, group_count: int = 32, factor: int = 3) -> None:
        self.factor, self.down = factor, set[int]()
        self.members: dict[int, MemberRow] = {}
        self.add(*places)
        nodes = tuple(InitialNode(row.name, row.raft_id, "", "") for row in self.members.values())
        self.groups = {row.group: row for row in first_rows(InitialCluster("c", group_count, 1_024, factor, nodes), {})[1]}

    def add(self, *places: str, standby: bool = False) -> None:
        for place in places:
            node, (zone, _, machine) = len(self.members) + 1, place.partition("/")
            self.members[node] = MemberRow(node, f"n{node}", "", "", MemberState.ACTIVE, b"i", zone=zone, machine=machine, standby=standby)

    def edit(self, *nodes: int, **fields: object) -> None:
        self.members |= {node: replace(self.members[node], **fields) for node in nodes}

    def lose(self, *nodes: int) -> None:
        self.edit(*nodes, state=MemberState.DRAINING, leaves=True, is_gone=True)
        self.down.update(nodes)

    def plan(self) -> list[GroupPlacementRow]:
        reports = {node: NodeStatusReport(node, "", 0, ()) for node in self.members if node not in self.down}
        return plan_changes(MembershipPlanInput(self.members, self.groups, self.factor, reports), slots=CHANGES_MAX)

    def settle(self) -> list[PendingReplicaChange]:
        """Carry out the plans until there are none, and return the changes made to data groups."""
        made = []
        for _ in range(2_000):
            if not (planned := self.plan()):
                return made
            for row in planned:
                change = row.change
                voters, learners = ({*nodes} - {change.enter, change.leave} for nodes in (row.voters, row.learners))
                (learners if change.as_learner else voters).update({change.enter} - {0})
                if change.leave in row.voters and self.members[change.leave].standby:
                    learners.add(change.leave)
                self.groups[row.group] = GroupPlacementRow(row.group, tuple(sorted(voters)), tuple(sorted(learners)))
                made += [change] * (row.group != META_GROUP)
        raise AssertionError(f"the plans never end: {planned}")

    def data(self) -> list[GroupPlacementRow]:
        return [row for row in self.groups.values() if row.group != META_GROUP]

    def zones(self, nodes: tuple[int, ...]) -> str:
        return "".join(sorted(self.members[node].zone for node in nodes))

    def risks(self) -> dict[FailureDomain, int]:
        return {risk.domain: risk.group_count for risk in find_risks(self.members, self.groups, self.factor)}
