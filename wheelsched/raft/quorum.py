"""Quorum arithmetic for simple and joint configurations (thesis 4.3): which index is committed, and who has won an election.

`outgoing` is empty outside a joint configuration. An empty set of voters imposes no condition, so the other set alone decides.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import StrEnum


class VoteResult(StrEnum):
    """The state of an election, given the votes received so far."""

    WON = "won"
    LOST = "lost"
    PENDING = "pending"


def committed_index(voters: Sequence[int], outgoing: Sequence[int], acked: Mapping[int, int]) -> int | None:
    """Return the highest index that a majority of `voters` has acknowledged, or None if there are no voters.

    `outgoing`: the old voters of a joint configuration, if any. A majority of them must have acknowledged the index too.
    `acked`: each node's highest acknowledged index. A voter that is missing counts as 0.

    The leader also calls this with the sequence numbers of reads in place of indexes, to find the newest read that a quorum has confirmed.
    It takes O(n log n) time for n voters.
    """
    index = _majority_index(voters, acked)
    if not outgoing:
        return index
    old = _majority_index(outgoing, acked)
    if index is None or old is None:
        return old if index is None else index
    return min(index, old)


def _majority_index(voters: Sequence[int], acked: Mapping[int, int]) -> int | None:
    if not voters:
        return None
    if len(voters) == 1:
        return acked.get(voters[0], 0)
    indexes = [acked.get(voter, 0) for voter in voters]
    indexes.sort()
    # In ascending order, the n - (n - 1) // 2 voters from this position on, a majority, hold at least this index.
    return indexes[(len(indexes) - 1) // 2]


def vote_result(voters: Sequence[int], outgoing: Sequence[int], votes: Mapping[int, bool]) -> VoteResult:
    """Return the outcome of an election from the votes so far. Votes of nodes that are not voters are ignored."""
    results = (_majority_vote(voters, votes), _majority_vote(outgoing, votes))
    if VoteResult.LOST in results:
        return VoteResult.LOST
    return VoteResult.PENDING if VoteResult.PENDING in results else VoteResult.WON


def _majority_vote(voters: Sequence[int], votes: Mapping[int, bool]) -> VoteResult:
    if not voters:
        return VoteResult.WON
    needed = len(voters) // 2 + 1
    granted = missing = 0
    for voter in voters:
        vote = votes.get(voter)
        if vote is None:
            missing += 1
        elif vote:
            granted += 1
    if granted >= needed:
        return VoteResult.WON
    return VoteResult.PENDING if granted + missing >= needed else VoteResult.LOST
