"""An HTTP server on a free loopback port, which can be made to disappear like a killed process."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from aiohttp import web


class Listener:
    """Passes every request to `handle`, which is cancelled if its client disconnects."""

    def __init__(self, handle: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]) -> None:
        self._server = web.Server(handle, handler_cancellation=True, access_log=None)
        self._runner = web.ServerRunner(self._server, shutdown_timeout=0.1)
        self.url = ""

    async def start(self) -> None:
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", 0).start()
        self.url = f"http://127.0.0.1:{self._runner.addresses[0][1]}"

    async def close(self) -> None:
        """Refuse new connections, and break the open ones without a response."""
        for site in self._runner.sites:
            await site.stop()
        for connection in self._server.connections:
            if connection.transport is not None:
                connection.transport.abort()
        await self._runner.cleanup()
