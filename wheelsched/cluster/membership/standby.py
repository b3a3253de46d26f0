"""Tells a node which members are standby nodes, and whether it is one itself.

A standby node keeps learner replicas in another region. It serves no callers, and no request on the active side ever waits for it. The
exception is a planned promotion: the standby flags have been swapped, but voters remain on the former active side, so all nodes serve.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from wheelsched.model.cluster import GroupPlacementRow, MemberRow, MemberState

# Why a standby node is not ready.
STANDBY: Final = "standby"


def is_switching(members: Mapping[int, MemberRow], groups: Mapping[int, GroupPlacementRow]) -> bool:
    """Return whether the standby and active nodes are in the middle of swapping roles (a planned promotion).

    The swap is unfinished as long as any group has a voter on a standby node.
    """
    standby = {node for node, row in members.items() if row.standby}
    return bool(standby) and any(not standby.isdisjoint(row.voters) for row in groups.values())


@dataclass(slots=True)
class StandbyRoster:
    """What one node knows about the cluster's standby nodes. It is updated whenever the member table changes.

    `nodes`: the raft ids of the standby nodes that have joined and are not lost.
    `other_side`: the raft ids of the nodes that could take over the cluster without this node: the standby nodes if this node is active,
        and otherwise the active nodes. Only nodes that have joined and are not lost count.
    `is_standby`: this node is a standby node and serves no callers.
    `left_out`: the standby nodes, which an active node leaves out of requests and clock comparisons. It is empty on a standby node, and
        while the standby and active nodes are swapping roles.
    """

    nodes: frozenset[int] = frozenset()
    other_side: frozenset[int] = frozenset()
    is_standby: bool = False
    left_out: frozenset[int] = frozenset()

    def update(self, members: Mapping[int, MemberRow], groups: Mapping[int, GroupPlacementRow], own_id: int) -> None:
        joined = [row for row in members.values() if row.state not in (MemberState.JOINING, MemberState.REMOVED) and not row.is_gone]
        idle = frozenset(() if is_switching(members, groups) else (row.raft_id for row in members.values() if row.standby))
        self.nodes = frozenset(row.raft_id for row in joined if row.standby)
        is_flagged = own_id in members and members[own_id].standby
        self.other_side = frozenset(row.raft_id for row in joined if row.standby != is_flagged)
        self.is_standby = own_id in idle
        self.left_out = frozenset() if self.is_standby else idle

    def serving(self, peers: Iterable[int]) -> list[int]:
        """Return the peers with which this node shares the work of serving callers. A standby node has none."""
        return [] if self.is_standby else [node for node in peers if node not in self.left_out]
