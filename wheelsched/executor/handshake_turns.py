"""Limits the TLS handshakes that are under way with one server, however many names and tenants lead to it.

A synchronous server takes connections from its backlog one at a time. If the backlog takes longer than the calls' `timeout_s`,
the server spends all its time on handshakes whose callers have given up. Calls therefore wait here, where giving up costs nothing.
"""

from __future__ import annotations

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Hashable
from typing import Final

# A tenant gets a turn only while it holds fewer than are free, so one whose handshakes hang leaves half for the others. That half takes
# this process about as long to compute as a distant server takes to respond, so a fast server gets its connections no later.
TURNS_MAX = 256
# A callback is requeued once it has waited this long for its turn, or this share of its `timeout_s`.
WAIT_S_MAX: Final = 10.0
WAIT_SHARE: Final = 1 / 3


class ServerBusy(Exception):
    """The call got no turn in time. Nothing was sent."""


class _Server:
    def __init__(self) -> None:
        self.free_count = TURNS_MAX
        self.held: Counter[str] = Counter()  # by tenant
        # The calls that are waiting, by tenant. The second lane has those that yield to the others.
        self.lanes: tuple[OrderedDict[str, dict[asyncio.Event, None]], ...] = (OrderedDict(), OrderedDict())

    def try_take(self, tenant: str) -> bool:
        if self.held[tenant] >= self.free_count:
            return False
        self.held[tenant] += 1
        self.free_count -= 1
        return True

    def stop_waiting(self, tenant: str, turn: asyncio.Event, *, yields: bool) -> None:
        lane = self.lanes[yields]
        del lane[tenant][turn]
        if not lane[tenant]:
            del lane[tenant]

    def grant_turns(self) -> None:
        """Serve the waiting tenants round robin. Only those that hold a turn are skipped, so this visits at most `TURNS_MAX` per grant."""
        for yields in (False, True):
            lane = self.lanes[yields]
            while self.free_count and (tenant := next(filter(self.try_take, lane), None)) is not None:
                lane.move_to_end(tenant)
                turn = next(iter(lane[tenant]))
                self.stop_waiting(tenant, turn, yields=yields)
                turn.set()


class HandshakeTurns:
    """The turns at each server that has a handshake under way. Every `acquire` that returns must be followed by a `release`."""

    def __init__(self) -> None:
        self._servers: dict[Hashable, _Server] = {}

    async def acquire(self, key: Hashable, tenant: str, *, yields: bool, wait_s: float | None) -> None:
        """Wait for a turn, or raise `ServerBusy` after `wait_s`. A call that `yields` goes after those that do not."""
        server = self._servers.get(key) or self._servers.setdefault(key, _Server())
        if server.try_take(tenant):
            return
        turn = asyncio.Event()
        server.lanes[yields].setdefault(tenant, {})[turn] = None
        try:
            async with asyncio.timeout(wait_s):
                await turn.wait()
        except (TimeoutError, asyncio.CancelledError) as error:
            if turn.is_set():
                self.release(key, tenant)
            else:
                server.stop_waiting(tenant, turn, yields=yields)
            if isinstance(error, TimeoutError):
                raise ServerBusy from None
            raise

    def release(self, key: Hashable, tenant: str) -> None:
        server = self._servers[key]
        server.free_count += 1
        server.held[tenant] -= 1
        if not server.held[tenant]:
            del server.held[tenant]
        server.grant_turns()
        if not server.held:
            del self._servers[key]
