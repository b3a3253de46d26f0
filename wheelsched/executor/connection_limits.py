"""Bounds on the executor's connections. They depend on private names of aiohttp.

aiohttp has no public way to limit idle connections, unsolicited responses or the total size of headers. A renamed private name could turn
such a limit off silently, so the connector checks all of them when it is made, and the executor does not start without them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from itertools import chain
from typing import Any, Final

import aiohttp
from aiohttp.client_proto import ResponseHandler
from aiohttp.http_exceptions import HttpProcessingError

# The size limit for one response header. aiohttp's default of 8 KiB is smaller than some content security policies.
HEADER_BYTES_MAX: Final = 32 * 1024
# The size limit for everything in a response except its body.
_HEADS_BYTES_MAX: Final = 2 * HEADER_BYTES_MAX
# The limit on unread response heads: the final one, and a few 1xx responses before it.
_HEADS_MAX: Final = 8
_PARSED_AT_ONCE: Final = 8 * 1024
# Open connections are counted after this many new ones. The number must stay below the spare file descriptors.
_COUNT_EVERY: Final = 50

_CONNECTOR_NAMES: Final = ("_factory", "_create_connection", "_get", "_acquired", "_conns")
_HANDLER_NAMES: Final = ("set_response_params", "should_close", "abort", "_buffer", "_payload", "_reading_paused")


class _BoundedHandler(ResponseHandler):
    """An aiohttp protocol handler that limits what one connection buffers, so that a receiver cannot exhaust the executor's memory.

    By itself, aiohttp buffers 128 headers of the maximum size and any number of unsolicited responses, even on an idle connection.
    """

    _heads_bytes = 0

    def set_response_params(self, **params: Any) -> None:
        """Reset the count of header bytes. aiohttp calls this before each request."""
        self._heads_bytes = 0
        super().set_response_params(**params)

    def data_received(self, data: bytes) -> None:
        for start in range(0, len(data) or 1, _PARSED_AT_ONCE):  # empty data tells the parser to resume
            piece, body_bytes = data[start : start + _PARSED_AT_ONCE], self._body_bytes()
            super().data_received(piece)
            if self.transport is None or self.transport.is_closing():
                return
            if self._body_bytes() == body_bytes and not self._reading_paused:
                self._heads_bytes += len(piece)
            if self._heads_bytes > _HEADS_BYTES_MAX or len(self._buffer) > _HEADS_MAX:
                self._buffer.clear()
                self.set_exception(
                    HttpProcessingError(message=f"the headers exceed {_HEADS_BYTES_MAX} bytes, or the server sent too many responses")
                )
                self.transport.abort()
                return

    def _body_bytes(self) -> int:
        return 0 if self._payload is None else self._payload.total_bytes


class ConnectionLimitingHttpConnector(aiohttp.TCPConnector):
    """An aiohttp connector that limits open connections, including idle ones, to roughly `open_max`.

    It relies on private attributes of aiohttp. The constructor raises `RuntimeError` if the installed version lacks any of them.
    """

    def __init__(self, open_max: int, **options: Any) -> None:
        super().__init__(**options)
        loop = asyncio.get_running_loop()
        missing = [name for name in _CONNECTOR_NAMES if name not in vars(self) and not hasattr(aiohttp.TCPConnector, name)]
        missing += [name for name in _HANDLER_NAMES if not hasattr(ResponseHandler(loop), name)]
        if missing or not isinstance(self._conns, Mapping):
            names = ", ".join(missing) or "_conns"
            raise RuntimeError(
                f"aiohttp {aiohttp.__version__} has changed {names}; install a version that this wheelsched was released with"
            )
        handler: Callable[..., ResponseHandler] = _BoundedHandler
        self._factory = partial(handler, loop=loop)
        self._open_max = open_max
        self._made = 0

    async def _create_connection(self, *arguments: Any) -> ResponseHandler:
        """Open a connection, first closing all idle ones if too many are open.

        Otherwise requests to thousands of hosts would use up the file descriptors.
        """
        self._made += 1
        if self._made % _COUNT_EVERY == 0 and len(self._acquired) + sum(map(len, self._conns.values())) > self._open_max:
            for protocol, _ in chain.from_iterable(self._conns.values()):
                protocol.abort()
            self._conns.clear()
        return await super()._create_connection(*arguments)

    async def _get(self, *arguments: Any) -> aiohttp.connector.Connection | None:
        """Return a usable pooled connection, skipping any that received unsolicited data.

        aiohttp would treat that data as the response to the next request, so a rejected job could be reported as succeeded.
        """
        while (connection := await super()._get(*arguments)) is not None:
            if connection.protocol is not None and not connection.protocol.should_close:
                break
            connection.close()
        return connection
