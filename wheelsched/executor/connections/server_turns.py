"""Limits the new connections that may be waiting in one server's backlog, however many names and tenants lead to that server.

A synchronous server takes connections from its backlog one at a time. If the backlog overflows, or takes longer than the calls'
`timeout_s`, calls fail although the server is healthy. They therefore wait here, where giving up costs nothing.

A tenant gets a turn only while it holds fewer than are free, so one whose calls hang leaves half for the others.

One address may also be a router with a separate server for each name. So while the oldest handshake is *stalled*, each name that holds no
turn gets a *spare* one. If that succeeds, the name does not share the stalled backlog, and gets two more.
"""

from __future__ import annotations

import asyncio
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Hashable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

# A TLS connection holds its turn until the handshake ends. A tenant's half takes this process about as long to compute as a distant server
# takes to respond, so the limit hardly delays a fast server.
TLS_TURNS: Final = 256
TLS_SPARE_TURNS: Final = 128
# A server is stalled if it has not completed the oldest of its handshakes for this long.
STALLED_S: Final = 1.0
# Without TLS, a backlog looks just like a slow handler. So the limit is half of Gunicorn's backlog, only calls that yield wait for it, and
# a turn ends with the response or after `PLAIN_TURN_S`.
PLAIN_TURNS: Final = 1_024
PLAIN_TURN_S: Final = 5.0
# A callback is requeued once it has waited this long for its turn, or this share of its `timeout_s`.
WAIT_S_MAX: Final = 10.0
WAIT_SHARE: Final = 1 / 3


class ServerBusy(Exception):
    """The call got no turn in time. Nothing was sent."""


@asynccontextmanager
async def limit_spare_turn(wait_s: float) -> AsyncIterator[None]:
    """Raise `ServerBusy` if a spare turn has not connected after `wait_s`. It shares the stalled backlog, and might time out there."""
    try:
        async with asyncio.timeout(wait_s):
            yield
    except TimeoutError:
        raise ServerBusy from None


@dataclass(slots=True, eq=False)
class ServerTurn:
    """One new connection's turn at a server, which it knows by the host name `name`. One that `yields` goes after those that do not."""

    server: Hashable
    tenant: str
    name: str = ""
    yields: bool = False
    has_succeeded: bool = False  # its holder sets this once the handshake is complete
    is_spare: bool = False
    granted: asyncio.Event = field(default_factory=asyncio.Event)


class _Lane:
    """Waiting calls. Their tenants are ranked by the turns that they hold, and within a rank by how long they have had it."""

    def __init__(self) -> None:
        self.calls: dict[str, dict[ServerTurn, None]] = {}
        self.ranks: dict[int, OrderedDict[str, None]] = {}

    def add(self, tenant: str, held: int, turn: ServerTurn) -> None:
        self.calls.setdefault(tenant, {})[turn] = None
        self.rank(tenant, held)

    def remove(self, tenant: str, held: int, turn: ServerTurn) -> None:
        del self.calls[tenant][turn]
        if not self.calls[tenant]:
            del self.calls[tenant]
            self.unrank(tenant, held)

    def first(self) -> ServerTurn:
        tenant = next(iter(self.ranks[min(self.ranks)]))
        return next(iter(self.calls[tenant]))

    def rank(self, tenant: str, held: int) -> None:
        self.ranks.setdefault(held, OrderedDict())[tenant] = None

    def unrank(self, tenant: str, held: int) -> None:
        del self.ranks[held][tenant]
        if not self.ranks[held]:
            del self.ranks[held]


class _Server:
    def __init__(self, turn_count: int, spare_count: int) -> None:
        self._loop = asyncio.get_running_loop()
        self._free_count, self._spare_count = turn_count, spare_count
        self.holders: dict[ServerTurn, None] = {}  # oldest first
        self._held: Counter[str] = Counter()  # by tenant, without the spare turns
        self._held_by_name: Counter[str] = Counter()
        self._lanes = (_Lane(), _Lane())  # the second has the calls that yield
        self._waiting_by_name: dict[str, dict[ServerTurn, None]] = {}
        self._stalls_at_s = self._loop.time() + STALLED_S
        self._has_timer = False

    def try_take(self, turn: ServerTurn) -> bool:
        if self._held[turn.tenant] >= self._free_count:
            return False
        self._change_held(turn.tenant, 1)
        self._hold(turn)
        return True

    def enqueue(self, turn: ServerTurn) -> None:
        self._lanes[turn.yields].add(turn.tenant, self._held[turn.tenant], turn)
        self._waiting_by_name.setdefault(turn.name, {})[turn] = None
        self._grant_spares_if_stalled()

    def dequeue(self, turn: ServerTurn) -> None:
        self._lanes[turn.yields].remove(turn.tenant, self._held[turn.tenant], turn)
        del self._waiting_by_name[turn.name][turn]
        if not self._waiting_by_name[turn.name]:
            del self._waiting_by_name[turn.name]

    def release(self, turn: ServerTurn) -> None:
        if turn.has_succeeded and turn is next(iter(self.holders)):
            self._stalls_at_s = self._loop.time() + STALLED_S
        del self.holders[turn]
        if left := self._held_by_name.pop(turn.name) - 1:
            self._held_by_name[turn.name] = left
        if turn.is_spare:
            self._spare_count += 1
            if turn.has_succeeded and self._is_stalled:
                self._grant_spares(turn.name, 2)
        else:
            self._change_held(turn.tenant, -1)
            self._grant_turns()
        self._grant_spares_if_stalled()

    @property
    def _is_stalled(self) -> bool:
        return self._loop.time() >= self._stalls_at_s

    def _hold(self, turn: ServerTurn) -> None:
        self.holders[turn] = None
        self._held_by_name[turn.name] += 1
        turn.granted.set()

    def _change_held(self, tenant: str, change: int) -> None:
        before = self._held.pop(tenant, 0)
        if after := before + change:
            self._held[tenant] = after
        self._free_count -= change
        for lane in self._lanes:
            if tenant in lane.calls:
                lane.unrank(tenant, before)
                lane.rank(tenant, after)

    def _grant_turns(self) -> None:
        for lane in self._lanes:
            while lane.ranks and self.try_take(turn := lane.first()):
                self.dequeue(turn)

    def _grant_spares_if_stalled(self) -> None:
        if not self._spare_count or not self._waiting_by_name:
            return
        if self._is_stalled:
            names = (name for name in self._waiting_by_name if name not in self._held_by_name)
            for name in list(islice(names, self._spare_count)):
                self._grant_spares(name, 1)
        elif not self._has_timer:
            self._has_timer = True
            self._loop.call_at(self._stalls_at_s + 0.001, self._on_timer)  # the event loop may run a timer that much too early

    def _on_timer(self) -> None:
        self._has_timer = False
        self._grant_spares_if_stalled()

    def _grant_spares(self, name: str, count: int) -> None:
        for turn in list(islice(self._waiting_by_name.get(name, ()), min(count, self._spare_count))):
            self.dequeue(turn)
            self._spare_count -= 1
            turn.is_spare = True
            self._hold(turn)


class ServerTurns:
    """The turns at each server that has new connections. Every turn that is acquired must be released."""

    def __init__(self, turn_count: int, spare_count: int = 0) -> None:
        self._turn_count, self._spare_count = turn_count, spare_count
        self._servers: dict[Hashable, _Server] = {}

    def try_acquire(self, turn: ServerTurn) -> bool:
        if turn.server not in self._servers:
            self._servers[turn.server] = _Server(self._turn_count, self._spare_count)
        return self._servers[turn.server].try_take(turn)

    async def acquire(self, turn: ServerTurn, *, wait_s: float | None) -> None:
        """Wait for a turn, or raise `ServerBusy` after `wait_s`."""
        if self.try_acquire(turn):
            return
        server = self._servers[turn.server]
        server.enqueue(turn)
        try:
            async with asyncio.timeout(wait_s):
                await turn.granted.wait()
        except (TimeoutError, asyncio.CancelledError) as error:
            if turn.granted.is_set():
                self.release(turn)
            else:
                server.dequeue(turn)
            if isinstance(error, TimeoutError):
                raise ServerBusy from None
            raise

    def release(self, turn: ServerTurn) -> None:
        server = self._servers[turn.server]
        server.release(turn)
        if not server.holders:
            del self._servers[turn.server]
