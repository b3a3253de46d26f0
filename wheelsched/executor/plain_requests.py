"""Sends a request with a small body straight over a pooled aiohttp connection, which takes less CPU time than its session.

aiohttp's session builds request and response objects, and starts a task to write the body. None of that is needed for a request that
fits in one write. Everything that guards a request stays aiohttp's: the connector resolves names, checks addresses and verifies TLS, and
its own code writes the head and parses the response. This takes private names of aiohttp. The session is the
specification, and the executor's tests run with both.
"""

from __future__ import annotations

import asyncio
import ssl
from functools import lru_cache
from typing import Final

import aiohttp
from aiohttp import http_writer
from aiohttp.connector import Connection
from aiohttp.http import HttpProcessingError, RawResponseMessage
from multidict import CIMultiDict
from yarl import URL

# A larger body goes through the session, which waits for the receiver to read it.
PLAIN_BODY_BYTES_MAX: Final = 16 * 1024
_ORIGINS_CACHED_MAX: Final = 4_096


class PlainRequests:
    """Sends requests over the connections of `session`. It raises the same errors as the session, and never retries or uses a proxy."""

    def __init__(self, session: aiohttp.ClientSession, *, header_bytes_max: int = 8_190, decompress: bool = True) -> None:
        assert session.connector is not None
        self._connector, self._timeout = session.connector, session.timeout
        self._header_bytes_max, self._decompress = header_bytes_max, decompress
        self.origin_request = lru_cache(_ORIGINS_CACHED_MAX)(_origin_request)

    async def connect(self, origin: URL, tls: ssl.SSLContext | bool, limits: aiohttp.ClientTimeout | None = None) -> Connection:
        """Return an idle or new connection. The caller must pass it to `finish`."""
        try:
            return await self._connector.connect(self.origin_request(origin, tls), [], limits or self._timeout)
        except TimeoutError as error:
            raise aiohttp.ConnectionTimeoutError from error

    async def send(
        self, connection: Connection, method: str, url: URL, headers: CIMultiDict[str], body: bytes | None
    ) -> tuple[RawResponseMessage, aiohttp.StreamReader]:
        """Send the request, and return the head of the final response and a reader of its body."""
        protocol, transport = connection.protocol, connection.transport
        if protocol is None or transport is None or transport.is_closing():
            raise aiohttp.ServerDisconnectedError
        sent = CIMultiDict(Host=url.host_port_subcomponent or "")
        sent.extend(headers)
        if method != "GET":
            sent["Content-Length"] = str(len(body or b""))
        head = http_writer._serialize_headers(f"{method} {url.raw_path_qs} HTTP/1.1", sent)  # rejects control characters
        protocol.set_response_params(
            read_until_eof=True,
            auto_decompress=self._decompress,
            max_line_size=self._header_bytes_max,
            max_field_size=self._header_bytes_max,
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


def _origin_request(origin: URL, tls: ssl.SSLContext | bool, proxy: URL | None = None) -> aiohttp.ClientRequest:
    """Return a request that is never sent. It tells the connector where to connect, and with which certificates."""
    return aiohttp.ClientRequest("GET", origin, ssl=tls, proxy=proxy, loop=asyncio.get_running_loop())
