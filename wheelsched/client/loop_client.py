"""An `AsyncClient` that nobody has to close, for the async calls of an application that has supplied none."""

from __future__ import annotations

import os
import sys
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress

from wheelsched.client.aio import AsyncClient
from wheelsched.client.async_connection import AsyncConnection
from wheelsched.client.async_transport import PooledTransport
from wheelsched.client.auto_batch import AutoBatcher
from wheelsched.client.connection_pool import close_all
from wheelsched.client.sync import Client
from wheelsched.client.transport import Request, Transport
from wheelsched.core.urls import NodeEndpoint


def client_for_running_loop(base_urls: Sequence[str], origin: Client) -> AsyncClient:
    """Return a client with the options of `origin`, whose connections are closed when the running event loop shuts down."""
    calls = origin._noun._calls
    client = AsyncClient(transport=_LoopTransport(base_urls, calls.raw_transport), codec=calls.codec)
    client.jobs._batcher = AutoBatcher(client._calls)
    return client


class _LoopTransport(PooledTransport):
    """Shares everything but its connections with `origin`, because some frameworks make an event loop for every request.

    Each of those would otherwise load the system's certificates, try a node that is known to be down, and warn of the same outage.
    """

    def __init__(self, base_urls: Sequence[str], origin: Transport) -> None:
        super().__init__(
            base_urls,
            timeout_s=origin.timeout_s,
            enqueue_timeout_s=origin.enqueue_timeout_s,
            retries=None,
            backoff=origin.backoff,
            access=origin._access,
            rng=origin._rng,
            connections_max=100,
        )
        self._origin = origin
        self.outage, self._places, self._base_index = origin.outage, origin._places, origin._base_index
        self._shutdown_hook = self._stop_pooling_at_shutdown(os.getpid())
        _register_with_loop(self._shutdown_hook)

    def leave(self, url: str) -> None:
        super().leave(url)
        self._origin.leave(url)

    async def _connect(self, address: NodeEndpoint, request: Request, began_s: float) -> AsyncConnection:
        connection = await super()._connect(address, request, began_s)
        connection.owner = self  # The loop refers to its connections, but only weakly to the hook that closes them.
        return connection

    async def _stop_pooling_at_shutdown(self, pid: int) -> AsyncGenerator[None]:
        """Close the idle connections. The transport stays usable, because other generators may enqueue while they are closed."""
        try:
            yield
        finally:
            self._keeps_idle = False
            if pid == os.getpid():  # A forked process shares the loop's selector with its parent.
                for idle in self._idle.values():
                    close_all(idle)


def _register_with_loop(generator: AsyncGenerator[None]) -> None:
    """Run a generator to its `yield`. The running loop closes it when it shuts down, and has no other hook for that."""
    hooks = sys.get_asyncgen_hooks()
    # The loop's own finalizer schedules a task, which causes a warning if that loop never runs again.
    sys.set_asyncgen_hooks(finalizer=lambda _: None)
    try:
        with suppress(StopIteration):
            generator.asend(None).send(None)
    finally:
        sys.set_asyncgen_hooks(*hooks)
