"""Divides claims fairly: among priorities by smooth weighted round robin, and among tenants by deficit round robin.

The code uses only integers and never iterates over a set, so the same calls give the same results everywhere.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

Shares = tuple[int, int, int]


def whole_rounds(n: int, claimants: Iterable[tuple[int, int]]) -> int:
    """Return how many full rounds of weighted round robin fit in `n` claims before any claimant runs out of jobs.

    Each claimant is a (weight, available jobs) pair, and takes `weight` jobs per round.
    """
    claimants = list(claimants)
    round_size = sum(weight for weight, _ in claimants)
    return min(n // round_size, min(available // weight for weight, available in claimants))


class PriorityRoundRobin:
    """Divides claims among the critical, default and bulk priorities by weight. A weight below 1 raises `ValueError`.

    This is smooth weighted round robin, as in nginx. For each claim, every priority that has jobs gains its weight in credit. The priority
    with the most credit is served, and pays the sum of those weights. So the priorities are interleaved. With the default weights, every
    100 claims are split exactly 70/25/5 while all three have jobs.

    Dividing n claims at once gives the same result as dividing them one by one, to within two claims if a priority runs out of jobs.

    A priority that runs out of jobs loses its credit, so that it cannot hoard credit while idle. But it keeps its debt (negative credit).
    Otherwise a priority that only ever has one job would clear its debt after each claim.
    """

    def __init__(self, weights: Shares = (70, 25, 5)) -> None:
        if min(weights) < 1:
            raise ValueError(f"weights {weights} must be 1 or more")
        self._weights = weights
        self._credit = [0, 0, 0]

    def split(self, n: int, available: Shares) -> Shares:
        """Divide `n` claims among the three priorities, giving none more than its `available` jobs. The total is min(n, sum(available)).

        Raise `ValueError` for a negative argument. The cost is O(sum of weights), regardless of `n`.
        """
        if n < 0 or min(available) < 0:
            raise ValueError(f"n {n} and available {available} must be 0 or more")
        left = min(n, sum(available))
        if available.count(0) == 2 and not any(self._credit):
            return available[0] and left, available[1] and left, available[2] and left  # the common case: only one class has work
        taken = [0, 0, 0]
        self._forget_credit(available, taken)
        while left:
            active = [i for i in range(3) if taken[i] < available[i]]
            # Whole rounds leave the credit as it was, so they can be handed out at once.
            rounds = whole_rounds(left, ((self._weights[i], available[i] - taken[i]) for i in active))
            for i in active:
                taken[i] += rounds * self._weights[i]
            left -= rounds * sum(self._weights[i] for i in active)
            left -= self._serve(left, available, taken)
        self._forget_credit(available, taken)
        return taken[0], taken[1], taken[2]

    def check(self) -> None:
        """Raise `AssertionError` if any priority's credit or debt exceeds the sum of the weights."""
        assert all(abs(credit) <= sum(self._weights) for credit in self._credit), self._credit

    def _serve(self, n: int, available: Shares, taken: list[int]) -> int:
        """Assign up to `n` claims to priorities one at a time, stopping when a priority runs out of jobs. Return how many were assigned."""
        active = [i for i in range(3) if taken[i] < available[i]]
        if len(active) == 1:
            taken[active[0]] += n  # a lone class pays exactly what it earns, so its credit is unchanged
            return n
        for served in range(n):
            if any(taken[i] == available[i] for i in active):
                self._forget_credit(available, taken)
                return served
            for i in active:
                self._credit[i] += self._weights[i]
            winner = max(active, key=lambda i: (self._credit[i], -i))
            self._credit[winner] -= sum(self._weights[i] for i in active)
            taken[winner] += 1
        return n

    def _forget_credit(self, available: Shares, taken: list[int]) -> None:
        bound = sum(self._weights)
        for i in range(3):
            # The bound matters only if classes repeatedly forfeit credit, which would otherwise let the others' debt grow without limit.
            highest = 0 if taken[i] == available[i] else bound
            self._credit[i] = max(-bound, min(highest, self._credit[i]))


class DeficitRoundRobin:
    """Divides claims among tenants by weight. The tenants take turns, and each takes up to its weight in jobs per turn.

    Any share that a tenant does not use goes to the others.

    This is deficit round robin (Shreedhar and Varghese, 1995) with a cost of 1 per job. With that cost, a tenant is left with a deficit
    only if the claims run out in the middle of its turn. So a single counter suffices, for the tenant that the next call starts with.
    """

    def __init__(self) -> None:
        self._weights: dict[str, int] = {}
        self._positions: dict[str, int] = {}  # each key's position in the round, in insertion order
        self._next_position = 0
        self._cursor = 0  # the position whose turn is next
        self._unused = 0  # the rest of that turn if it was cut short, or else 0

    def __contains__(self, key: str) -> bool:
        return key in self._weights

    def __len__(self) -> int:
        return len(self._weights)

    def add(self, key: str, weight: int) -> None:
        """Add a tenant (`key`) at the end of the round, or change its weight in place, in O(1). Raise `ValueError` for a weight below 1."""
        if weight < 1:
            raise ValueError(f"weight {weight} of {key!r} is below 1")
        self._weights[key] = weight
        if key not in self._positions:
            self._positions[key] = self._next_position
            self._next_position += 1
        elif self._positions[key] == self._cursor:
            self._unused = min(self._unused, weight)

    def remove(self, key: str) -> None:
        """Remove a tenant (`key`) in O(1). Raise `KeyError` if it is unknown."""
        del self._weights[key]
        if self._positions.pop(key) == self._cursor:
            self._unused = 0

    def allot(self, n: int, available: Mapping[str, int]) -> dict[str, int]:
        """Divide `n` claims among the tenants, giving none more than its `available` jobs. Tenants that get nothing are omitted.

        The total is min(n, sum of available), and each call continues the round where the previous one stopped. Raise `ValueError` for a
        negative number and `KeyError` for an unknown key. The cost is O(n + k log k) for k keys in `available`.
        """
        if n < 0 or any(count < 0 for count in available.values()):
            raise ValueError(f"n ({n}) and every count in available must be 0 or more")
        wanting = self._in_turn(available)
        left = min(n, sum(available.values()))
        allotted = dict.fromkeys(wanting, 0)
        if left and self._positions[wanting[0]] != self._cursor:
            self._unused = 0  # the key that was cut short has no work now: its deficit ends, as in the paper
        while left:
            if not self._unused:
                left -= self._allot_rounds(left, wanting, available, allotted)
            for key in wanting:
                left -= self._take_turn(key, left, available, allotted)
                if not left:
                    break
            wanting = [key for key in wanting if allotted[key] < available[key]]
        return {key: count for key, count in allotted.items() if count}

    def check(self) -> None:
        """Raise `AssertionError` unless the positions and the deficit are consistent with the keys."""
        assert self._weights.keys() == self._positions.keys()
        assert len(set(self._positions.values())) == len(self._positions)
        assert self._unused == 0 or any(
            position == self._cursor and self._unused <= self._weights[key] for key, position in self._positions.items()
        )

    def _in_turn(self, available: Mapping[str, int]) -> list[str]:
        """Return the tenants that have jobs available, in round-robin order, starting with the one whose turn is next."""
        in_order = sorted((key for key, count in available.items() if count), key=self._positions.__getitem__)
        return sorted(in_order, key=lambda key: self._positions[key] < self._cursor)

    def _allot_rounds(self, n: int, wanting: list[str], available: Mapping[str, int], allotted: dict[str, int]) -> int:
        """Allot in one step all the rounds in which every key takes a full turn. Return the number of claims allotted."""
        rounds = whole_rounds(n, ((self._weights[key], available[key] - allotted[key]) for key in wanting))
        for key in wanting:
            allotted[key] += rounds * self._weights[key]
        return rounds * sum(self._weights[key] for key in wanting)

    def _take_turn(self, key: str, n: int, available: Mapping[str, int], allotted: dict[str, int]) -> int:
        """Give a tenant (`key`) its turn at the `n` remaining claims, and return how many it took.

        The turn then passes to the next tenant, unless the claims ran out before it was over.
        """
        turn = self._unused or self._weights[key]
        missing = available[key] - allotted[key]
        taken = min(turn, missing, n)
        allotted[key] += taken
        cut = taken == n < min(turn, missing)
        self._unused = turn - taken if cut else 0
        self._cursor = self._positions[key] + (0 if cut else 1)
        return taken
