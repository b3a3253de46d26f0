"""Remembers the jobs of recent claims by claim id, so that a worker that abandons a claim can have them released.

How a connection ends proves nothing, because a proxy may reset it after delivering the response. So once a response has been sent, only
its worker can say that it will not run those jobs. Receipts are kept in memory; without one, the jobs return when their leases expire.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Final

from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.clock import Clock
from wheelsched.model.rows import ClaimedJob

# This outlasts the longest poll, so a claim that was abandoned while it waited is still known when it gets jobs.
KEPT_MS: Final = 120_000
BYTES_MAX: Final = 8 * 1024 * 1024  # of each of the two caches
_ENTRY_BYTES, _JOB_BYTES = 300, 600  # estimates, apart from the response's own size

ABANDON_CLAIM: Final[Rpc[int]] = Rpc("abandon_claim", tuple[str, str], int, is_safe=True)

_Key = tuple[str, str]  # tenant, claim id


class _ReceiptCache:
    """Jobs by claim, of which the oldest are dropped after `KEPT_MS` or beyond `BYTES_MAX`."""

    def __init__(self) -> None:
        self.entries: OrderedDict[_Key, tuple[int, int, Sequence[ClaimedJob]]] = OrderedDict()  # (expiry time, size, jobs)
        self._bytes = 0

    def add(self, key: _Key, jobs: Sequence[ClaimedJob], size: int, now_ms: int) -> None:
        self.take(key)
        while self.entries and (self._bytes + size > BYTES_MAX or next(iter(self.entries.values()))[0] <= now_ms):
            self._bytes -= self.entries.popitem(last=False)[1][1]
        self.entries[key] = now_ms + KEPT_MS, size, jobs
        self._bytes += size

    def take(self, key: _Key) -> Sequence[ClaimedJob]:
        _, size, jobs = self.entries.pop(key, (0, 0, ()))
        self._bytes -= size
        return jobs


class ClaimReceipts:
    """The recent claims that this node has served. `give_back` releases jobs without using an attempt."""

    def __init__(self, clock: Clock, give_back: Callable[[Sequence[ClaimedJob]], None]) -> None:
        self._clock = clock
        self._give_back = give_back
        # Long polls are the claims that workers usually abandon, so busy workers' other claims must not displace them.
        self._polls, self._others = _ReceiptCache(), _ReceiptCache()

    def record(self, tenant: str, claim_id: str, jobs: Sequence[ClaimedJob], *, response_bytes: int, is_poll: bool) -> bool:
        """Remember the jobs of a response that is about to be sent. If the claim has been abandoned, release them and return False."""
        key = tenant, claim_id
        if (earlier := self._polls.entries.get(key)) is not None and not earlier[2]:
            self._give_back(jobs)
            return False
        size = _ENTRY_BYTES + _JOB_BYTES * len(jobs) + response_bytes
        (self._polls if is_poll else self._others).add(key, jobs, size, self._clock.mono_ms())
        return True

    def abandon(self, tenant: str, claim_id: str) -> int:
        """Release the jobs of a claim, and return their number. If it is still in progress, it will get none."""
        key = tenant, claim_id
        if jobs := [*self._polls.take(key), *self._others.take(key)]:
            self._give_back(jobs)
        self._polls.add(key, (), _ENTRY_BYTES, self._clock.mono_ms())  # an entry without jobs marks an abandoned claim
        return len(jobs)


async def abandon_everywhere(leaders: LeaderRouter, tenant: str, claim_id: str) -> int:
    """Abandon a claim on whichever node has served it, and return the number of jobs that are being released."""
    return sum((await leaders.ask_everyone(ABANDON_CLAIM, tenant, claim_id)).values())
