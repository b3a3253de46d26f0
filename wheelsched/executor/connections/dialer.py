"""Opens connections: resolves the name, takes a turn at the server, checks the address and limits the time."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import AsyncIterator, Hashable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from functools import lru_cache, partial
from typing import Any, Final

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult

from wheelsched.executor.connections.address_policy import Network, is_address, may_be_called
from wheelsched.executor.connections.connection_limits import HEADER_BYTES_MAX, BoundedResponseHandler, ConnectionLimitingHttpConnector
from wheelsched.executor.connections.dns import DnsResolver
from wheelsched.executor.connections.idle_close import IdleCloseDetector
from wheelsched.executor.connections.progress import PROGRESS, HttpRequestProgress
from wheelsched.executor.connections.server_turns import (
    PLAIN_TURN_S,
    PLAIN_TURNS,
    TLS_SPARE_TURNS,
    TLS_TURNS,
    ServerTurn,
    ServerTurns,
    limit_spare_turn,
)
from wheelsched.executor.host_secrets import system_tls

# The time limit for the DNS lookup, the TCP connection and a proxy's tunnel together. Waiting for a turn does not count. Nor does the TLS
# handshake, which waits in a busy server's backlog just as a plain request does. The event loop ends a handshake after a minute.
CONNECT_S: Final = 10.0
# TCP keep-alive, where the system has these options. It keeps a NAT from dropping the connection of a long call.
_KEEPALIVE: Final = {"TCP_KEEPIDLE": 30, "TCP_KEEPALIVE": 30, "TCP_KEEPINTVL": 15, "TCP_KEEPCNT": 8}


def _on_hop() -> None:
    progress = PROGRESS.get()
    progress.hops_left -= 1
    progress.is_in_handshake = progress.hops_left <= 0 and progress.connect_limit is not None
    if progress.hops_left == 0 and progress.connect_limit is not None:
        progress.connect_limit.reschedule(None)


class CallbackAddressBlockedError(OSError):
    """The address is neither public nor in `executor.allow_networks`, so no connection is made."""


class CallbackDialer:
    """Makes aiohttp sessions whose connections follow the executor's rules. A task must set `PROGRESS` before it uses one."""

    def __init__(self, allowed: Sequence[Network], names: DnsResolver, connections_max: int) -> None:
        self.may_be_called = lru_cache(4_096)(partial(may_be_called, allowed=allowed))
        self.idle_closes = IdleCloseDetector()
        self._names = names
        self._connections_max = connections_max
        self._tls_turns, self._plain_turns = ServerTurns(TLS_TURNS, TLS_SPARE_TURNS), ServerTurns(PLAIN_TURNS)

    def open_session(self, *, force_close: bool = False) -> aiohttp.ClientSession:
        connector = ConnectionLimitingHttpConnector(
            self._connections_max,
            self._on_connected,
            self._connecting,
            _on_hop,
            limit=0,
            force_close=force_close,
            use_dns_cache=False,
            resolver=_AiohttpResolverAdapter(self._names),
            socket_factory=self._socket,
            ssl=system_tls(),
        )
        return aiohttp.ClientSession(
            connector=connector,
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
            timeout=aiohttp.ClientTimeout(total=None),  # the sender and `_connecting` set the limits
            max_line_size=HEADER_BYTES_MAX,
            max_field_size=HEADER_BYTES_MAX,
        )

    @asynccontextmanager
    async def _connecting(self, request: aiohttp.ClientRequest) -> AsyncIterator[None]:
        """Take a turn at a new connection's server, and limit the time that it takes to reach that server."""
        progress, loop, is_tls = PROGRESS.get(), asyncio.get_running_loop(), request.is_ssl()
        turns, ends_at_s = self._tls_turns if is_tls else self._plain_turns, loop.time() + CONNECT_S
        progress.is_proxied = request.proxy is not None
        async with asyncio.timeout_at(ends_at_s) as limit:
            turn = ServerTurn(await self._server_of(request, progress), progress.tenant, request.host, progress.yields_turn)
            has_turn = turns.try_acquire(turn)
            spare_limit: AbstractAsyncContextManager[None] = nullcontext()
            if not has_turn and (is_tls or progress.yields_turn):
                left_s = ends_at_s - loop.time()
                limit.reschedule(None)
                progress.is_waiting_for_turn = True
                await turns.acquire(turn, wait_s=progress.turn_wait_s)
                progress.is_waiting_for_turn, has_turn = False, True
                if turn.is_spare and progress.turn_wait_s is not None:
                    spare_limit = limit_spare_turn(progress.turn_wait_s)
                else:
                    limit.reschedule(loop.time() + left_s)
            if has_turn:
                progress.release_turn = partial(turns.release, turn)
            if not is_tls:
                progress.turn_timer = loop.call_later(PLAIN_TURN_S, progress.end_turn)
                yield
                return
            progress.connect_limit, progress.hops_left = limit, 2 if progress.is_proxied else 1
            try:
                async with spare_limit:
                    yield
                turn.has_succeeded, progress.is_in_handshake = True, False
            finally:
                progress.connect_limit = None
                progress.end_turn()

    async def _server_of(self, request: aiohttp.ClientRequest, progress: HttpRequestProgress) -> Hashable:
        """Identify a request's server by its addresses and port. Only a proxy knows the addresses behind it, so the name stands in."""
        key = request.connection_key
        if progress.is_proxied or is_address(key.host):
            return frozenset([key.host]), key.port
        try:
            progress.addresses = await self._names.addresses(progress.tenant, key.host)
        except OSError as error:
            raise aiohttp.ClientConnectorDNSError(key, error) from error
        return frozenset(address for _, address in progress.addresses), key.port

    def _socket(self, address: tuple[Any, ...]) -> socket.socket:
        """Create the socket for an address, if the address is allowed. No URL spelling, DNS response or redirect can bypass this check."""
        progress = PROGRESS.get()
        progress.is_connection_new = True
        family, kind, protocol, _, at = address
        if not progress.is_proxied and not self.may_be_called(at[0]):
            progress.refused = at[0]
            raise CallbackAddressBlockedError(f"{at[0]} is not an allowed address")
        progress.is_dialled, progress.is_in_handshake = True, False
        made = socket.socket(family=family, type=kind, proto=protocol)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _KEEPALIVE.items():
            if hasattr(socket, name):
                with suppress(OSError):  # Wine and older versions of Windows reject these options.
                    made.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        return made

    def _on_connected(self, handler: BoundedResponseHandler) -> None:
        progress = PROGRESS.get()
        progress.handler, progress.connected_at_s = handler, time.monotonic()
        progress.was_opened_ahead = handler.unused_since_s is not None
        handler.blob = progress.blob
        if handler.handshake_s is not None and progress.was_opened_ahead:
            self.idle_closes.watch(progress, handler.handshake_s)


class _AiohttpResolverAdapter(AbstractResolver):
    """An adapter that makes aiohttp resolve names through `DnsResolver`, on behalf of the current request's tenant."""

    def __init__(self, names: DnsResolver) -> None:
        self._names = names

    async def resolve(self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET) -> list[ResolveResult]:
        progress = PROGRESS.get()
        found = progress.addresses or await self._names.addresses(progress.tenant, host)
        return [
            ResolveResult(hostname=host, host=address, port=port, family=kind, proto=0, flags=socket.AI_NUMERICHOST)
            for kind, address in found
        ]

    async def close(self) -> None:
        """Do nothing, because `CallbackSender` closes the underlying resolver."""
