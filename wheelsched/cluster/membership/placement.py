"""Chooses which groups should add, remove or move a replica next. These are pure functions of the table and the reports.

A data group has `replication_factor` voters among the active nodes, and as many learners among the standby nodes if there are any. The
same rule places both: spread the replicas over zones and machines (`failure_domains.py`), and let the nodes' load break ties.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from wheelsched.cluster.membership.failure_domains import UNCROWDED, FailureDomain, FailureDomainSpread
from wheelsched.cluster.membership.initial_placement import META_VOTERS, meta_voter_count
from wheelsched.cluster.membership.planner import CHANGES_MAX, MembershipPlanInput
from wheelsched.model.cluster import GroupPlacementRow, MemberState, PendingReplicaChange
from wheelsched.model.keys import META_GROUP

# Copying a group can take long, so all other moves leave one slot free for a change that repairs a group's voters.
OPTIONAL_CHANGES_MAX: Final = CHANGES_MAX - 1


def plan_changes(state: MembershipPlanInput, *, slots: int) -> list[GroupPlacementRow]:
    """Choose up to `slots` groups that should add, remove or move a replica now. Return their rows, each with its `change` set.

    The meta group comes first, and changes even if no slot is free, because a node cannot serve without it.

    Next are the data groups that lack voters or must move a voter off a node, those with a voter on a dead
    node, and those whose voters could be spread over more zones or machines. Replicas on standby nodes follow in the same order. Moves that
    only even out the nodes' load come last.
    """
    rows = dict(state.groups)
    planned: list[GroupPlacementRow] = []
    for row, change in _wanted_changes(state, rows):
        if slots <= 0 and row.group != META_GROUP:
            break
        rows[row.group] = replace(row, change=change)
        planned.append(rows[row.group])
        if len(planned) >= slots:
            break
    return planned


def _wanted_changes(
    state: MembershipPlanInput, rows: Mapping[int, GroupPlacementRow]
) -> Iterator[tuple[GroupPlacementRow, PendingReplicaChange]]:
    """Yield a (group row, change) pair for each replica that should be added, removed or moved, the most urgent first.

    The caller must record each change in `rows` before it takes the next pair, because later choices depend on earlier ones.
    """
    meta = rows.get(META_GROUP)
    if meta is not None and meta.change is None and (change := _meta_change(state, meta)):
        yield meta, change
    voters, copies = _ReplicaPlacer(state, rows, standby=False), _ReplicaPlacer(state, rows, standby=True)
    changeable = [group for group, row in sorted(rows.items()) if group != META_GROUP and not state.lacks_majority(row)]

    def has_room() -> bool:
        return state.count_changes(rows.values()) < OPTIONAL_CHANGES_MAX

    repairs = (voters.needed_voter_change, voters.replacing_change)
    for choose in (*repairs, voters.spreading_change, copies.needed_copy_change, copies.replacing_change, copies.spreading_change):
        for group in changeable:
            if rows[group].change is None and (change := choose(rows[group])) and (choose in repairs or has_room()):
                yield rows[group], change
    # Rebalancing is optional, so it waits until no other change is in progress.
    if all(row.change is None for row in state.groups.values()):
        for side in (voters, copies):
            while has_room() and (found := side.balancing_change()):
                yield found


class _ReplicaPlacer:
    """Chooses the nodes for the data groups' replicas, either among the active nodes or among the standby nodes.

    It places voters on the active nodes or, with `standby`, learners on the standby nodes.
    """

    def __init__(self, state: MembershipPlanInput, rows: Mapping[int, GroupPlacementRow], *, standby: bool) -> None:
        self._state = state
        self._rows = rows
        self._standby = standby
        self._spread = state.spread
        self._active = state.active(standby=standby)
        self._candidates = state.candidates(standby=standby)
        best = self._spread.best(self._candidates, state.replication_factor)
        self._least_crowding = [self._spread.crowding(best[:count]) for count in range(len(best) + 1)]  # by the number of replicas

    def _holders(self, row: GroupPlacementRow) -> list[int]:
        """Return the nodes that will hold the group's voters once its membership change in progress, if any, is complete.

        If this object places replicas on standby nodes, return the nodes that will hold the standby learners instead.
        """
        nodes = self._state.standby_copies(row) if self._standby else list(row.voters)
        if (change := row.change) is not None:
            nodes = [node for node in nodes if node != change.leave]
            if change.enter and change.as_learner == self._standby and change.enter not in nodes:
                nodes.append(change.enter)
        return nodes

    def _loads(self) -> dict[int, int]:
        """Return the number of data groups on each candidate node, counting changes in progress as complete."""
        found = dict.fromkeys(self._candidates, 0)
        for row in self._rows.values():
            if row.group != META_GROUP:
                for node in self._holders(row):
                    if node in found:
                        found[node] += 1
        return found

    def _free(self, row: GroupPlacementRow) -> list[int]:
        """Return the nodes that could take a new replica of the group: those available that neither have one nor are about to get one."""
        taken = {*row.voters, *self._holders(row)}
        return [node for node in self._candidates if node not in taken]

    def _newcomer(self, row: GroupPlacementRow, *, preferred: Collection[int] = ()) -> int:
        """Return the best node for another replica of the group, or 0 if there is none.

        The best node shares a zone or machine with the fewest other replicas. Ties go to a node in `preferred`, then to the least loaded.
        """
        state, free = self._state, self._free(row)
        if not free:
            return 0
        staying = [node for node in self._holders(row) if not state.must_leave(node) and state.is_standby(node) == self._standby]
        loads = self._loads()
        return min(free, key=lambda node: (self._spread.sharing(node, staying), node not in preferred, loads[node], node))

    def needed_voter_change(self, row: GroupPlacementRow) -> PendingReplicaChange | None:
        """Return the change that moves a data group off a departing node or restores its number of voters, if it needs one."""
        state = self._state
        # Replace lost nodes first, because each of them reduces the number of failures that the group can survive.
        for node in sorted(row.voters, key=lambda node: (not state.is_gone(node), node)):
            if not state.must_leave(node) or state.is_standby(node):
                continue
            if len(row.voters) <= state.replication_factor and (free := self._newcomer(row)):
                return PendingReplicaChange(free, node)
            # Shrinking below the replication factor needs `force`. That applies to a lost node, and to the second-to-last node leaving.
            is_last_but_one = state.expected_count() == 1 and node in state.members and state.members[node].leaves
            is_last_resort = (state.is_gone(node) or is_last_but_one) and state.expected_count() < state.replication_factor
            if len(row.voters) > 1 and (len(row.voters) > state.replication_factor or is_last_resort):
                return PendingReplicaChange(0, node, force=True)
        if node := _next_demoted(state, row):
            # The learners are on the side that is taking over, and have the data already.
            return _demotion(state, row, node, self._newcomer(row, preferred=row.learners))
        if len(row.voters) < min(state.replication_factor, max(1, len(self._active))) and (free := self._newcomer(row)):
            return PendingReplicaChange(free)
        if len(row.voters) > state.replication_factor:
            return PendingReplicaChange(0, self._surplus_voter(row), force=True)
        for node in row.learners:
            if not state.is_standby(node):
                return PendingReplicaChange(0, node)  # a learner left over from a cancelled change
        return None

    def _surplus_voter(self, row: GroupPlacementRow) -> int:
        """Return the voter that a group can best do without: one that is down, or else the most crowded, and then the most loaded."""
        state, loads, leader = self._state, self._loads(), self._state.leader(row.group)
        return max(
            row.voters,
            key=lambda node: (node not in state.reports, self._spread.sharing(node, row.voters), loads.get(node, 0), node != leader, node),
        )

    def needed_copy_change(self, row: GroupPlacementRow) -> PendingReplicaChange | None:
        """Return the change that a data group's replicas on standby nodes need, or None if they need none.

        The change moves a replica off a departing node, or brings the number of standby replicas closer to the replication factor.
        """
        state, copies = self._state, self._holders(row)
        if not (copies or self._candidates) or _next_demoted(state, row):
            return None
        for node in sorted(copies, key=lambda node: (not state.is_gone(node), node)):
            if not state.must_leave(node):
                continue
            if len(copies) <= state.replication_factor and (free := self._newcomer(row)):
                return PendingReplicaChange(free, node, as_learner=True)
            if state.members[node].leaves or len(copies) > state.replication_factor:
                return PendingReplicaChange(0, node)
        if len(copies) > state.replication_factor:
            return PendingReplicaChange(0, max(copies, key=lambda node: (self._spread.sharing(node, copies), node)))
        if len(copies) < state.replication_factor and (free := self._newcomer(row)):
            return PendingReplicaChange(free, as_learner=True)
        return None

    def replacing_change(self, row: GroupPlacementRow) -> PendingReplicaChange | None:
        """Return the change that replaces a data group's replica on a dead node, or None if it has none or no node can take it."""
        if not self._state.long_absent or not (moves := _replacements(self._state, row.group, self._holders(row), self._free(row))):
            return None
        loads = self._loads()
        return PendingReplicaChange(*min(moves, key=lambda move: (loads[move[0]], move)), as_learner=self._standby)

    def spreading_change(self, row: GroupPlacementRow) -> PendingReplicaChange | None:
        """Return the replica move that best spreads a data group over more zones or machines, or None if no move helps."""
        state, nodes = self._state, self._holders(row)
        if (
            not self._free(row)
            or len(nodes) >= len(self._least_crowding)
            or self._spread.crowding(nodes) <= self._least_crowding[len(nodes)]
        ):
            return None
        if _next_demoted(state, row) or not (moves := _best_swaps(state, nodes, self._free(row))):
            return None
        loads, leader = self._loads(), state.leader(row.group)
        enter, leave = min(moves, key=lambda move: (loads[move[0]] - loads.get(move[1], 0), move[1] == leader, move))
        return PendingReplicaChange(enter, leave, as_learner=self._standby)

    def balancing_change(self) -> tuple[GroupPlacementRow, PendingReplicaChange] | None:
        """Choose a replica to move from a node with many groups to a node with few. Return its group's row and the change, or None.

        A move that would concentrate the group in fewer zones or machines is never chosen.
        """
        state = self._state
        awaited = {node for node in self._active if not state.lacks_space(node)}.difference(self._candidates, state.long_absent)
        if len(self._candidates) < 2 or awaited or state.is_switching:
            return None  # do not rebalance while an active node is down and may return at any time
        loads = self._loads()
        unchanged = (row for row in self._rows.values() if row.group != META_GROUP and row.change is None)
        idle = [(row, self._holders(row)) for row in unchanged if not state.lacks_majority(row)]
        emptiest_first = sorted(loads, key=lambda node: (loads[node], node))
        for fullest in sorted(loads, key=lambda node: (-loads[node], node)):
            held = [(row, nodes) for row, nodes in idle if fullest in nodes]
            unable = set[object]()  # places to which none of these groups can move
            for emptiest in emptiest_first:
                if loads[fullest] - loads[emptiest] < 2:
                    break
                if (zone := state.members[emptiest].zone) in unable:
                    continue
                gains = [(row, self._spread.gain(nodes, enter=emptiest, leave=fullest)) for row, nodes in held if emptiest not in nodes]
                if movable := [row for row, gain in gains if gain >= UNCROWDED]:
                    # Prefer a group that the node does not lead, because moving a follower does not interrupt the group.
                    row = min(movable, key=lambda row: (state.leader(row.group) == fullest, row.preferred == fullest, row.group))
                    return row, PendingReplicaChange(emptiest, fullest, as_learner=self._standby)
                if zone and len(gains) == len(held) and all(gain[FailureDomain.ZONE] < 0 for _, gain in gains):
                    unable.add(zone)
        return None


def _replacements(state: MembershipPlanInput, group: int, nodes: Collection[int], free: Collection[int]) -> list[tuple[int, int]]:
    """Return the pairs of (one of `free`, a dead one of `nodes`) whose swap leaves a group as well spread over zones and machines."""
    if state.is_switching:
        return []
    dead = [node for node in nodes if state.is_dead(node, group)]
    return [(enter, leave) for leave in dead for enter in free if min(state.spread.gain(nodes, enter=enter, leave=leave)) >= 0]


def _best_swaps(state: MembershipPlanInput, nodes: Collection[int], free: Collection[int]) -> list[tuple[int, int]]:
    """Return the best ways to spread a group over more zones or machines by replacing one of its `nodes` with one of `free`.

    Each is a pair of (node to add, node to remove). The list is empty if no swap helps, or while one of `nodes` is down.
    """
    if any(node not in state.reports for node in nodes):
        return []
    gains = {(enter, leave): state.spread.gain(nodes, enter=enter, leave=leave) for enter in free for leave in nodes}
    best = max(gains.values(), default=UNCROWDED)
    return [move for move, gain in gains.items() if gain == best] if best > UNCROWDED else []


def _next_demoted(state: MembershipPlanInput, row: GroupPlacementRow) -> int:
    """Return the group's next voter to replace during a planned promotion, or 0 if there is none.

    A planned promotion swaps the roles of the active and standby nodes, so the voters on what are now standby nodes must be replaced. A
    node that is down goes first, so that the group keeps its majority. The leader goes last, so that the leadership moves only once.
    """
    if not state.is_switching:
        return 0
    voters = [node for node in row.voters if state.is_standby(node)]
    return min(voters, key=lambda node: (node in state.reports, node == state.leader(row.group), node), default=0)


def _demotion(state: MembershipPlanInput, row: GroupPlacementRow, node: int, successor: int) -> PendingReplicaChange | None:
    """Return the change that replaces the voter `node`, which has become a standby node, with `successor`.

    A `successor` of 0 means that no node can take its place. The change then just removes the voter if the group has more voters than there
    are active nodes. If the group does not, return None.
    """
    if successor:
        return PendingReplicaChange(successor, node)
    return PendingReplicaChange(0, node, force=True) if 0 < state.expected_count() < len(row.voters) else None


# ---- the meta group


def _meta_change(state: MembershipPlanInput, row: GroupPlacementRow) -> PendingReplicaChange | None:
    """Return the next change to the meta group, if it needs one. Every node is a member of it, but only some are voters."""
    candidates, spread = state.candidates(), state.spread
    spare = [node for node in row.learners if node in candidates]
    staying = [node for node in row.voters if node in state.expected()]
    silent = state.silent_replicas(META_GROUP)
    newcomer = min(spare, key=lambda node: spread.sharing(node, staying), default=0)
    for node in sorted((*row.voters, *row.learners), key=lambda node: (not state.is_gone(node), node)):
        member = state.members.get(node)
        if member is not None and not member.leaves and not member.is_gone:
            continue
        if not state.is_gone(node) and any(node in other.voters for other in state.groups.values() if other.group != META_GROUP):
            continue  # it needs the member table until it has left its data groups
        if state.is_finishing_calls(node):
            continue
        if node in row.learners:
            return PendingReplicaChange(0, node)
        if newcomer:
            return PendingReplicaChange(newcomer, node)
        rest = set(row.voters) - {node}
        if 2 * len(rest - silent) > len(rest) and state.expected_count() < len(row.voters):
            return PendingReplicaChange(0, node, force=True)
    for node, member in sorted(state.members.items()):
        is_here = member.state != MemberState.REMOVED and not member.is_gone and member.incarnation and node in state.reports
        if is_here and not member.leaves and node not in row.voters and node not in row.learners:
            return PendingReplicaChange(node, as_learner=True)
    if node := _next_demoted(state, row):
        return _demotion(state, row, node, newcomer)
    voters_max = meta_voters_wanted(spread, state.expected(), state.replication_factor)
    if len(row.voters) < min(meta_voter_count(len(state.active())), voters_max) and newcomer:
        return PendingReplicaChange(newcomer)
    if len(row.voters) > voters_max:
        # Four voters need a larger majority than three but tolerate no more failures. The removed voter is added back as a learner.
        leader = state.leader(row.group)
        surplus = max(row.voters, key=lambda node: (node in silent, spread.sharing(node, row.voters), node != leader, node))
        return PendingReplicaChange(0, surplus, force=True)
    moves = _replacements(state, META_GROUP, row.voters, spare) or _best_swaps(state, row.voters, spare)
    return PendingReplicaChange(*min(moves, key=lambda move: (move[1] == state.leader(row.group), move))) if moves else None


def meta_voters_wanted(spread: FailureDomainSpread, nodes: Collection[int], replication_factor: int) -> int:
    """Return how many voters the meta group should have among these nodes.

    A large cluster normally has five. It has three instead if they are the safer choice: three voters could keep a majority after the loss
    of any one zone (or of any one machine), and five could not.
    """
    count = meta_voter_count(len(nodes))
    if count > META_VOTERS >= replication_factor:
        many, few = spread.best(nodes, count), spread.best(nodes, META_VOTERS)
        if any(spread.survives(few, domain) and not spread.survives(many, domain) for domain in FailureDomain):
            return META_VOTERS
    return count
