"""Limits the new connections that may be waiting in one server's backlog, however many names and tenants lead to that server.

A synchronous server takes connections from its backlog one at a time. If the backlog overflows, or takes longer than the calls'
`timeout_s`, calls fail although the server is healthy. They therefore wait here, where giving up costs nothing.

A tenant gets a turn only while it holds fewer than are free, so one whose calls hang leaves half for the others.
"""

from __future__ import annotations

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Hashable
from typing import Final

# A TLS connection holds its turn until the handshake ends. A tenant's half takes this process about as long to compute as a distant server
# takes to respond, so the limit hardly delays a fast server.
TLS_TURNS: Final = 256
# Without TLS, a backlog looks just like a slow handler. So the limit is half of Gunicorn's backlog, only calls that yield wait for it, and
# a turn ends with the response or after `PLAIN_TURN_S`.
PLAIN_TURNS: Final = 1_024
PLAIN_TURN_S: Final = 5.0
# A callback is requeued once it has waited this long for its turn, or this share of its `timeout_s`.
WAIT_S_MAX: Final = 10.0
WAIT_SHARE: Final = 1 / 3


class ServerBusy(Exception):
    """The call got no turn in time. Nothing was sent."""


class _Lane:
    """Waiting calls. Their tenants are ranked by the turns that they hold, and within a rank by how long they have had it."""

    def __init__(self) -> None:
        self.calls: dict[str, dict[asyncio.Event, None]] = {}
        self.ranks: dict[int, OrderedDict[str, None]] = {}

    def add(self, tenant: str, held: int, turn: asyncio.Event) -> None:
        self.calls.setdefault(tenant, {})[turn] = None
        self.rank(tenant, held)

    def remove(self, tenant: str, held: int, turn: asyncio.Event) -> None:
        del self.calls[tenant][turn]
        if not self.calls[tenant]:
            del self.calls[tenant]
            self.unrank(tenant, held)

    def rank(self, tenant: str, held: int) -> None:
        self.ranks.setdefault(held, OrderedDict())[tenant] = None

    def unrank(self, tenant: str, held: int) -> None:
        del self.ranks[held][tenant]
        if not self.ranks[held]:
            del self.ranks[held]


class _Server:
    def __init__(self, turn_count: int) -> None:
        self.free_count = turn_count
        self.held: Counter[str] = Counter()  # by tenant
        self.lanes = (_Lane(), _Lane())  # the second has the calls that yield

    def change_held(self, tenant: str, change: int) -> None:
        before = self.held.pop(tenant, 0)
        if after := before + change:
            self.held[tenant] = after
        self.free_count -= change
        for lane in self.lanes:
            if tenant in lane.calls:
                lane.unrank(tenant, before)
                lane.rank(tenant, after)

    def try_take(self, tenant: str) -> bool:
        if self.held[tenant] >= self.free_count:
            return False
        self.change_held(tenant, 1)
        return True

    def grant_turns(self) -> None:
        for lane in self.lanes:
            while lane.ranks and self.try_take(tenant := next(iter(lane.ranks[min(lane.ranks)]))):
                turn = next(iter(lane.calls[tenant]))
                lane.remove(tenant, self.held[tenant], turn)
                turn.set()


class ServerTurns:
    """The turns at each server that has new connections. Every turn that is acquired must be released."""

    def __init__(self, turn_count: int) -> None:
        self._turn_count = turn_count
        self._servers: dict[Hashable, _Server] = {}

    def try_acquire(self, key: Hashable, tenant: str) -> bool:
        if key not in self._servers:
            self._servers[key] = _Server(self._turn_count)
        return self._servers[key].try_take(tenant)

    async def acquire(self, key: Hashable, tenant: str, *, yields: bool, wait_s: float | None) -> None:
        """Wait for a turn, or raise `ServerBusy` after `wait_s`. A call that `yields` goes after those that do not."""
        if self.try_acquire(key, tenant):
            return
        server, turn = self._servers[key], asyncio.Event()
        server.lanes[yields].add(tenant, server.held[tenant], turn)
        try:
            async with asyncio.timeout(wait_s):
                await turn.wait()
        except (TimeoutError, asyncio.CancelledError) as error:
            if turn.is_set():
                self.release(key, tenant)
            else:
                server.lanes[yields].remove(tenant, server.held[tenant], turn)
            if isinstance(error, TimeoutError):
                raise ServerBusy from None
            raise

    def release(self, key: Hashable, tenant: str) -> None:
        server = self._servers[key]
        server.change_held(tenant, -1)
        server.grant_turns()
        if not server.held:
            del self._servers[key]
