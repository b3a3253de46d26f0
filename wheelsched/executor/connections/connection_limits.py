"""Bounds on the executor's connections. They depend on private names of aiohttp.

aiohttp has no public way to limit idle connections, unsolicited responses or the total size of headers. A renamed private name could turn
such a limit off silently, so the connector checks all of them when it is made, and the executor does not start without them.
"""

from __future__ import annotations

import asyncio
import heapq
import random
import re
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from typing import Any, Final

import aiohttp
from aiohttp.client_proto import ResponseHandler
from aiohttp.client_reqrep import ConnectionKey
from aiohttp.helpers import set_exception
from aiohttp.http_exceptions import HttpProcessingError
from aiohttp.http_parser import RawResponseMessage

from wheelsched.executor.blobs import BlobBody, finish_upload
from wheelsched.executor.connections.host_habits import HostHabits

# The size limit for one response header. aiohttp's default of 8 KiB is smaller than some content security policies.
HEADER_BYTES_MAX: Final = 32 * 1024
# The size limit for the headers of a response, and for anything else that arrives in a row without adding to its body.
_HEADS_BYTES_MAX: Final = 2 * HEADER_BYTES_MAX
# The limit on unread response heads: the final one, and a few 1xx responses before it.
_HEADS_MAX: Final = 8
_PARSED_AT_ONCE: Final = 8 * 1024
# aiohttp stops parsing a body once twice this many bytes, or a sixteenth as many chunks, are waiting to be read.
_BUFFERED_BYTES: Final = 32 * 1024
# How often a closed connection checks whether the rest of its response has been parsed.
_PARSED_CHECK_S: Final = 0.25
# The blank line that ends a response's head. The line before it may have ended in the previous read.
_HEAD_END: Final = re.compile(rb"^\r?\n", re.MULTILINE)
# A connection is reused for a random time in this range. With `dns.FRESH_S`, requests follow a change of address within a minute.
REUSED_S = (30.0, 45.0)
# Open connections are counted after this many new ones. The number must stay below the spare file descriptors.
_COUNT_EVERY: Final = 50
# How long an idle connection is kept, which is aiohttp's default.
_IDLE_S: Final = 15.0

_CONNECTOR_NAMES: Final = ("_factory", "_create_connection", "_get", "_release", "_acquired", "_conns")
_HANDLER_NAMES: Final = ("set_response_params", "should_close", "abort", "_buffer", "_payload", "_reading_paused")


class BoundedResponseHandler(ResponseHandler):
    """An aiohttp protocol handler that limits what one connection buffers, so that a receiver cannot exhaust the executor's memory.

    By itself, aiohttp buffers 128 headers of the maximum size and any number of unsolicited responses, even on an idle connection.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(loop)
        self.reached_at_s = time.monotonic()  # aiohttp makes the handler just before any TLS handshake
        self.handshake_s: float | None = None
        self.reused_until_s = self.reached_at_s + random.uniform(*REUSED_S)
        self.has_received = False  # whether any byte has arrived since the current request got this connection
        self.parse_s = 0.0  # CPU time spent on parsing, until its reader resets this
        self.blob: BlobBody | None = None  # the current request's body, if that is a blob
        self.keeps_alive: bool | None = None  # whether the latest response allowed another request
        self.unused_since_s: float | None = None  # when it was opened ahead, until a request gets it or this side closes it
        self.on_closed_unused: Callable[[float], None] | None = None  # told after how long the receiver closed it
        self._heads_bytes = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep a paused TLS transport from reading ahead, because uvloop drops what it has buffered when the receiver closes."""
        super().connection_made(transport)
        if set_limits := getattr(transport, "set_read_buffer_limits", None):
            set_limits(high=1, low=0)

    def connection_lost(self, exc: BaseException | None) -> None:
        """Wait until everything that arrived has been parsed. Otherwise aiohttp would take a complete response for a truncated one."""
        if self.unused_since_s is not None and self.on_closed_unused is not None:
            self.on_closed_unused(time.monotonic() - self.unused_since_s)
        if self._reading_paused and self.transport is not None:
            self._loop.call_later(_PARSED_CHECK_S, self.connection_lost, exc)
        else:
            super().connection_lost(exc)

    async def read(self) -> tuple[RawResponseMessage, aiohttp.StreamReader]:
        """Return the next response. A success waits for the upload, which aiohttp would cut short as soon as the response had ended."""
        head, body = await super().read()
        self.keeps_alive = not head.should_close
        if self.transport is not None and 200 <= head.code < 300:
            await finish_upload(self.transport, self.blob)
        return head, body

    def close(self) -> None:
        """Close the connection, dropping any unsent data. Otherwise a receiver that reads nothing would keep it open for ever."""
        self.unused_since_s = None
        if self.transport is not None and self.transport.get_write_buffer_size():
            self.abort()
        super().close()

    def set_response_params(self, **params: Any) -> None:
        """Reset the count of header bytes. aiohttp calls this before each request."""
        self._heads_bytes = 0
        params["read_bufsize"] = _BUFFERED_BYTES
        super().set_response_params(**params)

    def data_received(self, data: bytes) -> None:
        self.has_received, began_s = True, time.thread_time()
        self._parse(data)
        self.parse_s += time.thread_time() - began_s

    def _parse(self, data: bytes) -> None:
        """Parse a response's head apart from its body. Otherwise aiohttp drops a complete response if invalid bytes follow it."""
        end = -1
        while end < len(data):  # empty data tells the parser to resume
            start, body = max(end, 0), self._payload
            end = start + _PARSED_AT_ONCE
            if body is None or body.is_eof():
                body = None
                if found := _HEAD_END.search(data, start, end):
                    end = found.end()
            piece, body_bytes = data[start:end], 0 if body is None else body.total_bytes
            super().data_received(piece)
            if self.transport is None or self.transport.is_closing():
                if body is not None and not body.is_eof() and isinstance(error := self.exception(), HttpProcessingError):
                    set_exception(body, error)  # aiohttp tells only a caller that is waiting for a head
                return
            if body is not None and body.total_bytes > body_bytes:
                self._heads_bytes = 0
            elif not self._reading_paused:
                self._heads_bytes += len(piece)
            if self._heads_bytes > _HEADS_BYTES_MAX or len(self._buffer) > _HEADS_MAX:
                self._buffer.clear()
                self.set_exception(
                    HttpProcessingError(message=f"the headers exceed {_HEADS_BYTES_MAX} bytes, or the server sent too many responses")
                )
                self.transport.abort()
                return


class ConnectionLimitingHttpConnector(aiohttp.TCPConnector):
    """An aiohttp connector that limits open connections, including idle ones, to roughly `open_max`.

    `on_connected` is called in a request's task when the request gets its connection, before anything is sent on it.
    Each new connection is made inside the context that `connecting` returns for its request. `on_hop` is called in that context when
    the TCP connection is established, and again when a proxy has opened its tunnel.

    It relies on private attributes of aiohttp. The constructor raises `RuntimeError` if the installed version lacks any of them.
    """

    def __init__(
        self,
        open_max: int,
        on_connected: Callable[[BoundedResponseHandler], None],
        connecting: Callable[[aiohttp.ClientRequest], AbstractAsyncContextManager[object]] = nullcontext,
        on_hop: Callable[[], None] = lambda: None,
        **options: Any,
    ) -> None:
        if not options.get("force_close"):
            options["keepalive_timeout"] = _IDLE_S
        super().__init__(**options)
        loop = asyncio.get_running_loop()
        missing = [name for name in _CONNECTOR_NAMES if name not in vars(self) and not hasattr(aiohttp.TCPConnector, name)]
        missing += [name for name in _HANDLER_NAMES if not hasattr(ResponseHandler(loop), name)]
        if missing or not isinstance(self._conns, Mapping):
            names = ", ".join(missing) or "_conns"
            raise RuntimeError(
                f"aiohttp {aiohttp.__version__} has changed {names}; install a version that this wheelsched was released with"
            )

        def make_handler(loop: asyncio.AbstractEventLoop) -> ResponseHandler:
            on_hop()
            return BoundedResponseHandler(loop)

        self._factory = partial(make_handler, loop=loop)
        self._open_max = open_max
        self._on_connected = on_connected
        self._connecting = connecting
        self._made = 0
        self._opening_ahead = 0
        self.habits = HostHabits()

    def has_idle(self, key: ConnectionKey) -> bool:
        return bool(self._conns.get(key))

    def idle_count(self, key: ConnectionKey, at_s: float) -> int:
        """Return how many idle connections with this key should still be usable at the monotonic time `at_s`."""
        return sum([at_s < since_s + _IDLE_S and _is_usable(handler, at_s) for handler, since_s in self._conns.get(key, ())])

    async def open_ahead(self, request: aiohttp.ClientRequest, limits: aiohttp.ClientTimeout) -> BoundedResponseHandler | None:
        """Add a new TLS connection to the pool and return it. Return None if there is no room, or if it could block its host."""
        key = request.connection_key
        if len(self._acquired) + self._opening_ahead >= self._open_max:
            return None
        self._opening_ahead += 1
        try:
            handler = await self._create_connection(request, [], limits)
        finally:
            self._opening_ahead -= 1
        assert isinstance(handler, BoundedResponseHandler)
        if not handler.is_connected() or not self.habits.may_stay_open(key):
            handler.close()
            return None
        handler.unused_since_s, handler.on_closed_unused = time.monotonic(), partial(self.habits.on_closed_unused, key)
        self._release(key, handler)
        return handler

    def _release(self, key: ConnectionKey, protocol: ResponseHandler, *, should_close: bool = False) -> None:
        if key.is_ssl and isinstance(protocol, BoundedResponseHandler) and protocol.keeps_alive is not None:
            self.habits.on_response(key, keeps_alive=protocol.keeps_alive)
        super()._release(key, protocol, should_close=should_close)

    async def connect(self, *arguments: Any, **options: Any) -> aiohttp.connector.Connection:
        connection = await super().connect(*arguments, **options)
        handler = connection.protocol
        assert isinstance(handler, BoundedResponseHandler)
        handler.has_received, handler.parse_s = False, 0.0
        self._on_connected(handler)
        handler.unused_since_s = handler.keeps_alive = None
        return connection

    async def _create_connection(self, request: aiohttp.ClientRequest, *arguments: Any) -> ResponseHandler:
        """Open a connection, first closing those that have been idle longest if too many are open.

        Otherwise requests to thousands of hosts would use up the file descriptors.
        """
        self._made += 1
        if self._made % _COUNT_EVERY == 0:
            self._close_idle(len(self._acquired) + self._opening_ahead + sum(map(len, self._conns.values())) - self._open_max)
        async with self._connecting(request):
            handler = await super()._create_connection(request, *arguments)
        if tls := handler.transport and handler.transport.get_extra_info("ssl_object"):
            assert isinstance(handler, BoundedResponseHandler)
            handler.handshake_s = time.monotonic() - handler.reached_at_s
            self.habits.on_handshake(request.connection_key, has_alpn=tls.selected_alpn_protocol() is not None)
        return handler

    def _close_idle(self, count: int) -> None:
        idle = ((since_s, key) for key, line in self._conns.items() for _, since_s in line)
        for _, key in heapq.nsmallest(count, idle, key=lambda item: item[0]):
            handler, _ = self._conns[key].popleft()
            assert isinstance(handler, BoundedResponseHandler)
            handler.unused_since_s = None
            handler.abort()
            if not self._conns[key]:
                del self._conns[key]

    async def _get(self, *arguments: Any) -> aiohttp.connector.Connection | None:
        """Return a usable pooled connection, skipping any that is too old or has received unsolicited data.

        aiohttp would treat that data as the response to the next request, so a rejected job could be reported as succeeded.
        """
        while (connection := await super()._get(*arguments)) is not None:
            if _is_usable(connection.protocol, time.monotonic()):
                break
            connection.close()
        return connection


def _is_usable(handler: ResponseHandler | None, at_s: float) -> bool:
    return (
        isinstance(handler, BoundedResponseHandler)
        and handler.is_connected()
        and not handler.should_close
        and at_s < handler.reused_until_s
    )
