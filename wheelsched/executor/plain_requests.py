"""Sends a request with a small body straight over a pooled aiohttp connection, which takes less CPU time than its session.

aiohttp's session builds request and response objects, and starts a task to write the body. None of that is needed for a request that
fits in one write. Everything that guards a callback stays aiohttp's: the connector resolves names, checks addresses and verifies TLS, and
its own code writes the head and parses the response. The session is the specification, and the sender's tests run with both.
"""

from __future__ import annotations

import asyncio
import ssl
from functools import lru_cache
from typing import Final

import aiohttp
from aiohttp.connector import Connection
from aiohttp.http import HttpProcessingError, RawResponseMessage
from aiohttp.http_writer import _serialize_headers
from multidict import CIMultiDict
from yarl import URL

from wheelsched.executor.connection_limits import HEADER_BYTES_MAX

# A larger body goes through the session, which waits for the receiver to read it.
PLAIN_BODY_BYTES_MAX: Final = 16 * 1024
_ORIGINS_CACHED_MAX: Final = 4_096


class PlainRequests:
    """Sends requests over the connections of `session`. It raises the same errors as the session, and never retries or uses a proxy."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        assert session.connector is not None
        self._connector, self._timeout = session.connector, session.timeout
        self._origin_request = lru_cache(_ORIGINS_CACHED_MAX)(_origin_request)

    async def connect(self, origin: URL, tls: ssl.SSLContext | bool) -> Connection:
        """Return an idle or new connection. The caller must pass it to `finish`."""
        try:
            return await self._connector.connect(self._origin_request(origin, tls), [], self._timeout)
        except TimeoutError as error:
            raise aiohttp.ConnectionTimeoutError from error

    @staticmethod
    async def send(
        connection: Connection, method: str, url: URL, headers: CIMultiDict[str], body: bytes | None
    ) -> tuple[RawResponseMessage, aiohttp.StreamReader]:
        """Send the request, and return the head of the final response and a reader of its body."""
        protocol, transport = connection.protocol, connection.transport
        if protocol is None or transport is None or transport.is_closing():
            raise aiohttp.ServerDisconnectedError
        sent = CIMultiDict(Host=url.host_port_subcomponent or "")
        sent.extend(headers)
        if method != "GET":
            sent["Content-Length"] = str(len(body or b""))
        head = _serialize_headers(f"{method} {url.raw_path_qs} HTTP/1.1", sent)  # rejects control characters
        protocol.set_response_params(
            read_until_eof=True, auto_decompress=False, max_line_size=HEADER_BYTES_MAX, max_field_size=HEADER_BYTES_MAX
        )
        transport.write(head + body if body else head)
        try:
            while True:
                message, content = await protocol.read()
                if not 100 <= message.code <= 199 or message.code == 101:
                    return message, content
        except HttpProcessingError as error:
            request = aiohttp.RequestInfo(url, method, CIMultiDict[str]())  # type: ignore[arg-type]
            raise aiohttp.ClientResponseError(request, (), status=error.code, message=error.message) from error

    @staticmethod
    def finish(connection: Connection, *, is_complete: bool) -> None:
        """Return a connection to the pool if its whole request was sent and its whole response was read. Otherwise, close it."""
        if is_complete and connection.transport is not None and not connection.transport.get_write_buffer_size():
            connection.release()
        else:
            connection.close()


def _origin_request(origin: URL, tls: ssl.SSLContext | bool) -> aiohttp.ClientRequest:
    """Return a request that is never sent. It tells the connector where to connect, and with which certificates."""
    return aiohttp.ClientRequest("GET", origin, ssl=tls, loop=asyncio.get_running_loop())
