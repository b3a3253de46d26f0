"""The rule that spreads a group's replicas over zones and machines, so that losing one of those costs the group as little as possible.

A set of nodes is *crowded* if some of them share a zone or a machine. Crowding is a pair of numbers: how many pairs of the nodes share a
zone, and how many share a machine. Tuples compare from the left, so zones come first. The fewest pairs means the most even spread, and a
set that no single swap improves is as good as any. A node that names no zone is a zone of its own, and likewise for machines.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Hashable, Iterable
from enum import IntEnum
from typing import Final

from wheelsched.model.cluster import MemberRow

Crowding = tuple[int, int]
UNCROWDED: Final[Crowding] = (0, 0)


class FailureDomain(IntEnum):
    """A unit whose nodes can all fail together: a zone or a machine.

    The value doubles as an index into the (zone, machine) pairs that `FailureDomainSpread` works with.
    """

    ZONE = 0
    MACHINE = 1


class FailureDomainSpread:
    """Measures how well sets of nodes are spread over zones and machines. Nodes are given by raft id."""

    def __init__(self, members: Iterable[MemberRow]) -> None:
        # Machines in different zones are different machines, even if they have the same name.
        self._places: dict[int, tuple[Hashable, Hashable]] = {
            row.raft_id: (row.zone or row.raft_id, (row.zone, row.machine) if row.machine else row.raft_id) for row in members
        }

    def _place(self, node: int) -> tuple[Hashable, Hashable]:
        return self._places.get(node) or (node, node)

    def sharing(self, node: int, others: Iterable[int]) -> Crowding:
        """Return how many of `others` are in the node's zone, and how many on its machine. The node itself is not counted."""
        zone, machine = self._place(node)
        in_zone = on_machine = 0
        for other in others:
            if other != node:
                other_zone, other_machine = self._place(other)
                in_zone += other_zone == zone
                on_machine += other_machine == machine
        return in_zone, on_machine

    def crowding(self, nodes: Collection[int]) -> Crowding:
        """Return how many pairs of the nodes share a zone, and how many share a machine."""
        shared = [self.sharing(node, nodes) for node in nodes]
        return sum(in_zone for in_zone, _ in shared) // 2, sum(on_machine for _, on_machine in shared) // 2

    def gain(self, nodes: Collection[int], *, enter: int, leave: int) -> Crowding:
        """Return how many fewer pairs of `nodes` share a zone, and how many fewer share a machine, if `enter` replaces `leave`.

        A result that compares less than `UNCROWDED`, which is (0, 0), means that the swap makes the spread worse.
        """
        rest = [node for node in nodes if node != leave]
        before, after = self.sharing(leave, rest), self.sharing(enter, rest)
        return before[0] - after[0], before[1] - after[1]

    def best(self, nodes: Collection[int], count: int) -> list[int]:
        """Choose `count` of the nodes, or all if there are fewer, so that as few as possible share a zone or a machine."""
        chosen: list[int] = []
        for _ in range(min(count, len(nodes))):
            chosen.append(min((node for node in nodes if node not in chosen), key=lambda node: self.sharing(node, chosen)))
        return chosen

    def survives(self, voters: Collection[int], domain: FailureDomain, *, lost: Collection[int] = ()) -> bool:
        """Return whether a majority of `voters` would remain after the loss of any one zone, or any one machine, as `domain` selects.

        The voters in `lost` count as having failed already.
        """
        counts = Counter(self._place(node)[domain] for node in voters if node not in lost)
        return 2 * (counts.total() - max(counts.values(), default=0)) > len(voters)
