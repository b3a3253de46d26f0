"""The asyncio transport, built on aiohttp. Short requests share a limited pool, while each claim and long poll has its own connection."""

from __future__ import annotations

import asyncio
import io
import math
import socket
import ssl
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, Final

import aiohttp
from aiohttp.http import SERVER_SOFTWARE
from multidict import CIMultiDict
from yarl import URL

from wheelsched.client import plain_requests
from wheelsched.client.plain_requests import PLAIN_BODY_BYTES_MAX, PlainRequests
from wheelsched.client.transport import (
    PROBE,
    QUIET_S,
    READ_METHODS,
    Headers,
    Request,
    Silent,
    Transport,
    Unreachable,
    is_silence,
    reason_of,
    reset_on_close,
    unanswered,
)
from wheelsched.core.errors import WheelschedError
from wheelsched.core.urls import NodeEndpoint

_STREAMED_BYTES_MIN: Final = 256 * 1024
# A request that has no connection after this share of its timeout fails as one that was never sent.
_CONNECT_SHARE: Final = 0.9

Exchanged = tuple[int, Headers, bytes]


class PooledTransport(Transport):
    def __init__(self, *args: Any, connections_max: int, **options: Any) -> None:
        super().__init__(*args, **options)
        self._connections_max = connections_max
        self._loop: asyncio.AbstractEventLoop | None = None
        self._session: aiohttp.ClientSession | None = None
        self._plain: PlainRequests | None = None  # sends small POSTs over the connections of `_session`
        # Long polls have no limit, or enough of them would leave no connection for anything else.
        self._poll_session: aiohttp.ClientSession | None = None
        # There are as many lines as there have been claims at once.
        self._idle_lines: list[_ClaimLine] = []
        self._busy_lines: set[_ClaimLine] = set()
        # A session of its own, so that a probe never waits for a free connection.
        self._probe_session: aiohttp.ClientSession | None = None
        self._watchdogs = {address.url: _Watchdog(partial(self._is_silent, address)) for address in self._addresses}
        self._closed = False

    async def close(self) -> None:
        self._closed = True
        for watchdog in self._watchdogs.values():
            await watchdog.stop()
        for session in (self._session, self._poll_session, self._probe_session):
            if session is not None:
                await session.close()
        self._session = self._poll_session = self._probe_session = self._plain = None
        while self._idle_lines:
            await self._idle_lines.pop().close()

    def reset_claims(self) -> None:
        for line in self._busy_lines.copy():
            line.reset()

    async def pause(self, wait_s: float) -> None:
        await asyncio.sleep(wait_s)

    async def exchange(self, address: NodeEndpoint, request: Request) -> Exchanged:
        if self._is_closed():
            raise RuntimeError("the client is closed")
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
        elif self._loop is not asyncio.get_running_loop():
            # Its connections wait for the first loop, which may be over: what aiohttp says of that names neither client nor cause.
            raise RuntimeError("the client belongs to another event loop; create one in each asyncio.run, or use the blocking Client")
        if not self._has_fallback:
            return await self._send(address, request)
        try:
            return await self._watchdogs[address.url].guard(self._send(address, request))
        except Silent as error:
            raise unanswered(address, request, error) from error

    async def _is_silent(self, address: NodeEndpoint) -> bool:
        if self._probe_session is None:
            self._probe_session = aiohttp.ClientSession()
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        try:
            await self._exchange(self._probe_session, address, PROBE)
        except WheelschedError as error:
            # A timeout that fires late shows that this process was blocked, not that the node is.
            return is_silence(error.__cause__) and loop.time() - began_s < 1.5 * PROBE.timeout_s
        return False

    async def _send(self, address: NodeEndpoint, request: Request) -> Exchanged:
        if request.is_long_poll:
            if self._poll_session is None:
                self._poll_session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), response_class=_SendOnceResponse)
            return await self._exchange(self._poll_session, address, request)
        if not request.is_claim:
            if self._session is None:
                self._session = aiohttp.ClientSession(connector=self._connector(), response_class=_SendOnceResponse)
                self._plain = PlainRequests(self._session) if plain_requests.IS_SUPPORTED else None
            is_plain = request.method == "POST" and len(request.body or b"") <= PLAIN_BODY_BYTES_MAX
            return await self._exchange(self._session, address, request, self._plain if is_plain else None)
        line = self._idle_lines.pop() if self._idle_lines else _ClaimLine()
        self._busy_lines.add(line)
        try:
            answer = await self._exchange(line.session, address, request)
            reset_on_close(line.connector.socket, on=False)
            return answer
        finally:
            self._busy_lines.discard(line)
            if self._is_closed():
                await line.close()
            else:
                self._idle_lines.append(line)

    async def _exchange(
        self, session: aiohttp.ClientSession, address: NodeEndpoint, request: Request, plain: PlainRequests | None = None
    ) -> Exchanged:
        url, body, headers = address.url + request.target, request.body, dict(request.headers)
        if address.authorization is not None:
            headers["Authorization"] = address.authorization
        # aiohttp writes bytes in one piece, and streams a file: a batch of 32 MiB is not to hold up the loop.
        data = io.BytesIO(body) if body is not None and len(body) > _STREAMED_BYTES_MIN else body
        connect_s, pool_s = self._connect_s(request), _CONNECT_SHARE * request.timeout_s
        # aiohttp would otherwise round long timeouts up to whole seconds, so that they could all expire together.
        timeout = aiohttp.ClientTimeout(total=request.timeout_s, connect=pool_s, sock_connect=connect_s, ceil_threshold=math.inf)
        tls = self._access.tls if address.url.startswith("https:") else True
        try:
            if plain is not None and not session.cookie_jar:  # a load balancer may have set a cookie, which only the session sends
                async with asyncio.timeout(request.timeout_s):
                    return await _post_plain(plain, session, _url_of(url), headers, body, tls, timeout)
            async with session.request(
                request.method, URL(url, encoded=True), data=data, headers=headers, timeout=timeout, allow_redirects=False, ssl=tls
            ) as response:
                content = await response.read()
        except aiohttp.ConnectionTimeoutError as error:
            why = f"timed out while connecting, or while waiting for one of the client's {self._connections_max} connections"
            raise Unreachable(f"cannot connect to {address.url}: {why}") from error
        except aiohttp.ClientConnectorError as error:
            raise Unreachable(f"cannot connect to {address.url}: {reason_of(error, connect_s)}") from error
        except aiohttp.InvalidURL as error:
            raise ValueError(f"{url} is not a URL") from error
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise unanswered(address, request, error) from error
        return response.status, response.headers, content

    def _connector(self) -> aiohttp.BaseConnector:
        """How nodes are reached, claims apart."""
        return aiohttp.TCPConnector(limit=self._connections_max)

    def _is_closed(self) -> bool:
        return self._closed


@lru_cache(maxsize=256)
def _url_of(text: str) -> tuple[URL, URL]:
    """Return the parsed URL and its origin."""
    try:
        url = URL(text, encoded=True)
        return url, url.origin()
    except ValueError as error:
        raise aiohttp.InvalidURL(text) from error


async def _post_plain(
    plain: PlainRequests,
    session: aiohttp.ClientSession,
    urls: tuple[URL, URL],
    headers: dict[str, str],
    body: bytes | None,
    tls: ssl.SSLContext | bool,
    limits: aiohttp.ClientTimeout,
) -> Exchanged:
    url, origin = urls
    sent = CIMultiDict(headers)
    sent.setdefault("User-Agent", SERVER_SOFTWARE)
    connection, is_complete = await plain.connect(origin, tls, limits), False
    try:
        head, reader = await plain.send(connection, "POST", url, sent, body)
        content, is_complete = reader.read_nowait() if reader.is_eof() else await reader.read(), True
    finally:
        plain.finish(connection, is_complete=is_complete)
    if "Set-Cookie" in head.headers:
        session.cookie_jar.update_cookies_from_headers(head.headers.getall("Set-Cookie"), url)
    return head.code, head.headers, content


class _Watchdog:
    """Breaks off the requests to one node once `is_silent()` finds that it has stopped answering. All of them share one probe."""

    def __init__(self, is_silent: Callable[[], Awaitable[bool]]) -> None:
        self._is_silent = is_silent
        self._waiting: dict[asyncio.Timeout, None] = {}
        self._quiet_since_s = 0.0
        self._task: asyncio.Task[None] | None = None

    async def guard(self, sending: Awaitable[Exchanged]) -> Exchanged:
        """Return the response to a request. Raise `Silent` if the node goes silent first."""
        loop = asyncio.get_running_loop()
        if not self._waiting:
            self._quiet_since_s = loop.time()
        if self._task is None or self._task.done():
            self._task = loop.create_task(self._watch(), name="wheelsched watchdog")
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

    async def stop(self) -> None:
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


class _SendOnceResponse(aiohttp.ClientResponse):
    """Keeps aiohttp from resending a PUT or DELETE after a disconnect, which it does for two errors and no others."""

    async def start(self, connection: aiohttp.connector.Connection) -> aiohttp.ClientResponse:
        try:
            return await super().start(connection)
        except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
            # aiohttp never resends a POST, and resending a read does no harm.
            if self.method == "POST" or self.method in READ_METHODS:
                raise
            raise aiohttp.ClientConnectionError(str(error)) from error


class _AbortingResponse(aiohttp.ClientResponse):
    """Aborts its connection if the request is broken off. An orderly TLS shutdown would tell the server that its response was read."""

    def close(self) -> None:
        if self.connection is not None and self.connection.transport is not None:
            self.connection.transport.abort()
        super().close()


class _ClaimConnector(aiohttp.TCPConnector):
    """Exposes its connection's socket, which is set to reset on close. aiohttp has `socket_factory` only from version 3.12."""

    socket: socket.socket | None = None

    async def connect(self, *args: Any, **kwargs: Any) -> aiohttp.connector.Connection:
        connection = await super().connect(*args, **kwargs)
        self.socket = None if connection.transport is None else connection.transport.get_extra_info("socket")
        reset_on_close(self.socket, on=True)
        return connection


class _ClaimLine:
    """A connection that carries one claim at a time."""

    def __init__(self) -> None:
        self.connector = _ClaimConnector(limit=1)
        self.session = aiohttp.ClientSession(connector=self.connector, response_class=_AbortingResponse)

    def reset(self) -> None:
        """Break the connection from any thread. Its descriptor stays open, because only the event loop may close that."""
        if (connected := self.connector.socket) is None:
            return
        with suppress(OSError, ValueError), connected.dup() as copy:
            if connected.fileno() < 0:  # The loop has just closed it, so the copy may be of another socket.
                return
            if sys.platform == "linux":
                import ctypes

                # Connecting to the address family AF_UNSPEC sends a reset. The socket module cannot express that address.
                if ctypes.CDLL(None).connect(copy.fileno(), bytes(16), 16) == 0:
                    return
            copy.shutdown(socket.SHUT_WR)  # This ends a long poll, but does not return jobs that were already sent.

    async def close(self) -> None:
        await self.session.close()
