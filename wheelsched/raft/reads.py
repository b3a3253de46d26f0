"""Linearizable reads that wait for a quorum to confirm the leader (ReadIndex, thesis 6.4).

Each read gets a number that only increases while the process runs. Heartbeats carry the newest number, and a response confirms every read
up to the number that it echoes. The caller's context is never used for matching: if two reads had the same context, a late response to the
first would wrongly confirm the second (etcd #20418).
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ReadIndexResult:
    """A confirmed read. The read that `ctx` identifies may be served once every entry up to `index` is applied."""

    ctx: object
    index: int


class WaitingReads:
    """The unconfirmed reads of one leadership, in order of arrival. They are dropped when the leadership ends."""

    __slots__ = ("_waiting", "newest")

    def __init__(self) -> None:
        # (number, ctx, index); index None until the leader has committed an entry of its own term.
        self._waiting: deque[tuple[int, object, int | None]] = deque()
        self.newest = 0  # number of the newest waiting read, 0 for none

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, number: int, ctx: object, index: int | None) -> None:
        self._waiting.append((number, ctx, index))
        self.newest = number

    def settle_index(self, index: int) -> None:
        """Give the read index `index` to every waiting read that has none yet.

        A read has no index if it arrived before the leader committed an entry of its own term. Call this after that first commit, with the
        new commit index, which covers every write that former leaders acknowledged.
        """
        self._waiting = deque((number, ctx, index if old is None else old) for number, ctx, old in self._waiting)

    def take_confirmed(self, number: int) -> list[ReadIndexResult]:
        """Remove and return the reads with sequence numbers up to `number`, which a quorum has confirmed. Each must have its read index."""
        results = []
        while self._waiting and self._waiting[0][0] <= number:
            _, ctx, index = self._waiting.popleft()
            assert index is not None
            results.append(ReadIndexResult(ctx, index))
        if not self._waiting:
            self.newest = 0
        return results
