"""An HTTP server on a free loopback port, which can be made to disappear like a killed process."""

from __future__ import annotations

import ssl
from collections.abc import Awaitable, Callable

from aiohttp import web


class Listener:
    """Passes every request to `handle`, which is cancelled if its client disconnects."""

    def __init__(self, handle: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]) -> None:
        self._server = web.Server(handle, handler_cancellation=True, access_log=None)
        self._runner = web.ServerRunner(self._server, shutdown_timeout=0.1)
        self.url = ""

    async def start(self, host: str = "127.0.0.1", tls: ssl.SSLContext | None = None) -> None:
        """Start listening. `host` is the name for 127.0.0.1 that `url` has."""
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", 0, ssl_context=tls).start()
        self.url = f"{'https' if tls else 'http'}://{host}:{self._runner.addresses[0][1]}"

    async def close(self) -> None:
        """Refuse new connections, and break the open ones without a response."""
        for site in self._runner.sites:
            await site.stop()
        for connection in self._server.connections:
            if connection.transport is not None:
                connection.transport.abort()
        await self._runner.cleanup()
