"""The asyncio transport. Short requests share a limited number of connections, while claims and long polls have no limit."""

from __future__ import annotations

import asyncio
import contextvars
import socket
import sys
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final

from aiohappyeyeballs import start_connection

from wheelsched.client.async_connection import AsyncConnection
from wheelsched.client.connecting import NEXT_ADDRESS_S
from wheelsched.client.connection_pool import ConnectionPool, close_all
from wheelsched.client.node_socket import connect_to_data_dir
from wheelsched.client.transport import PROBE, QUIET_S, Exchanged, PoolExhausted, Request, Silent, is_silence, unanswered
from wheelsched.core.errors import WheelschedError
from wheelsched.core.urls import NodeEndpoint

# A request that has no connection after this share of its timeout fails as one that was never sent.
_CONNECT_SHARE: Final = 0.9


class PooledTransport(ConnectionPool[AsyncConnection, float]):
    """Belongs to the event loop of its first request. A try is limited from the time at which it began, on that loop's clock."""

    def __init__(self, *args: Any, connections_max: int, **options: Any) -> None:
        super().__init__(*args, **options)
        self._connections_max = connections_max
        self._room = asyncio.Semaphore(connections_max or sys.maxsize)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._idle: dict[str, deque[AsyncConnection]] = defaultdict(deque)
        self._lookups: dict[str, asyncio.Future[Sequence[Any]]] = {}
        self._watchdogs = {address.url: _Watchdog(partial(self._is_silent, address)) for address in self._addresses}

    async def close(self) -> None:
        self._closed = True
        if self._loop is None or self._loop.is_closed():
            return
        for idle in self._idle.values():
            close_all(idle)
        for connection in self._busy:
            connection.close()
        for watchdog in self._watchdogs.values():
            await watchdog.stop()
        await asyncio.sleep(0)  # The loop closes the sockets in its next iteration.

    def break_claims(self) -> None:
        for connection in self._busy.copy():
            if connection.is_claim:
                connection.stop_sending()

    async def pause(self, wait_s: float) -> None:
        await asyncio.sleep(wait_s)

    async def exchange(self, address: NodeEndpoint, request: Request) -> Exchanged:
        if self._closed:
            raise RuntimeError("the client is closed")
        if (loop := asyncio.get_running_loop()) is not self._loop:
            if self._loop is not None:
                raise RuntimeError("the client belongs to another event loop; create one in each asyncio.run, or use the blocking Client")
            self._loop = loop
        began_s = loop.time()
        if request.is_claim or request.is_long_poll:  # With a limit, enough of these would leave no connection for anything else.
            sending = self._send(address, request, self._idle[address.url], began_s)
        else:
            sending = self._send_in_turn(address, request, began_s)
        if not self._has_fallback:
            return await sending
        try:
            return await self._watchdogs[address.url].guard(sending)
        except Silent as error:
            raise unanswered(address, request, error) from error

    async def _send_in_turn(self, address: NodeEndpoint, request: Request, began_s: float) -> Exchanged:
        if not self._room.locked():
            await self._room.acquire()
        else:
            try:
                async with asyncio.timeout_at(began_s + _CONNECT_SHARE * request.timeout_s):
                    await self._room.acquire()
            except TimeoutError as error:
                why = f"timed out while waiting for one of the client's {self._connections_max} connections"
                raise PoolExhausted(f"cannot connect to {address.url}: {why}") from error
        try:
            if self._closed:
                raise RuntimeError("the client is closed")
            return await self._send(address, request, self._idle[address.url], began_s)
        finally:
            self._room.release()

    def _now_s(self) -> float:
        assert self._loop is not None
        return self._loop.time()

    async def _is_silent(self, address: NodeEndpoint) -> bool:
        began_s = self._now_s()
        try:
            await self._send(address, PROBE, self._idle[address.url], began_s)
        except WheelschedError as error:
            # A timeout that fires late shows that this process was blocked, not that the node is.
            return is_silence(error.__cause__) and self._now_s() - began_s < 1.5 * PROBE.timeout_s
        return False

    async def _connect(self, address: NodeEndpoint, request: Request, began_s: float) -> AsyncConnection:
        loop, writer = asyncio.get_running_loop(), self._writers[address.url]
        if address.data_dir is not None:
            _, connection = await loop.create_unix_connection(partial(AsyncConnection, loop), sock=connect_to_data_dir(address.data_dir, 0))
            return connection
        tls, name = (self._access.tls, writer.host.rstrip(".")) if writer.is_tls else (None, None)
        async with asyncio.timeout_at(began_s + _CONNECT_SHARE * request.timeout_s):
            candidates = await self._resolve(address.url)
            async with asyncio.timeout(connect_s := self._connect_s(request)):
                connected = await start_connection(candidates, happy_eyeballs_delay=min(NEXT_ADDRESS_S, connect_s / len(candidates)))
                _, connection = await loop.create_connection(partial(AsyncConnection, loop), sock=connected, ssl=tls, server_hostname=name)
        return connection

    async def _resolve(self, url: str) -> Sequence[Any]:
        """Return a node's socket addresses. Only a name needs a thread, and requests share one, however long the resolver hangs."""
        host, port = self._writers[url].host, self._writers[url].port
        kind: dict[str, Any] = {"type": socket.SOCK_STREAM, "proto": socket.IPPROTO_TCP}  # Given the protocol, asyncio sets TCP_NODELAY.
        try:
            return socket.getaddrinfo(host, port, flags=socket.AI_NUMERICHOST, **kind)
        except socket.gaierror:
            pass
        if (lookup := self._lookups.get(url)) is None or lookup.done():
            loop = asyncio.get_running_loop()
            lookup = self._lookups[url] = loop.create_task(
                loop.getaddrinfo(host, port, **kind), name="wheelsched lookup", context=contextvars.Context()
            )
            lookup.add_done_callback(lambda done: done.cancelled() or done.exception())  # Its callers may all have given up.
        await asyncio.wait([lookup])
        return lookup.result()


class _Watchdog:
    """Breaks off the requests to one node once `is_silent()` finds that it has stopped answering. All of them share one probe."""

    def __init__(self, is_silent: Callable[[], Awaitable[bool]]) -> None:
        self._is_silent = is_silent
        self._waiting: dict[asyncio.Timeout, None] = {}
        self._quiet_since_s = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None

    async def guard(self, sending: Awaitable[Exchanged]) -> Exchanged:
        """Return the response to a request. Raise `Silent` if the node goes silent first."""
        loop = asyncio.get_running_loop()
        if not self._waiting:
            self._quiet_since_s = loop.time()
        if self._timer is None and (self._task is None or self._task.done()):
            # Quick requests must leave no task behind. In a caller's context, a worker would also cancel it with that caller's handler.
            self._timer = loop.call_at(self._quiet_since_s + QUIET_S, self._start, context=contextvars.Context())
        scope = asyncio.timeout(None)
        try:
            async with scope:
                self._waiting[scope] = None
                exchanged = await sending
        except TimeoutError:
            raise Silent from None
        finally:
            self._waiting.pop(scope, None)
        self._quiet_since_s = loop.time()
        return exchanged

    def _start(self) -> None:
        self._timer = None
        if self._waiting:
            self._task = asyncio.create_task(self._watch(), name="wheelsched watchdog")

    async def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._task is not None and self._task.cancel():
            await asyncio.wait({self._task})

    async def _watch(self) -> None:
        loop = asyncio.get_running_loop()
        while self._waiting:
            quiet_since_s = self._quiet_since_s
            await asyncio.sleep(quiet_since_s + QUIET_S - loop.time())
            if not self._waiting or self._quiet_since_s != quiet_since_s:
                continue
            if await self._is_silent() and self._quiet_since_s == quiet_since_s:
                for scope in self._waiting:
                    scope.reschedule(loop.time())
                self._waiting.clear()
            self._quiet_since_s = loop.time()
