"""The client's way to a node in the same process: calls go through the whole API, and no socket."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable
from typing import Protocol, TypeVar

from multidict import CIMultiDict

from wheelsched.api import Api
from wheelsched.api.routes import Route
from wheelsched.client.transport import Backoff, Headers, Request, Transport, Unreachable, unanswered
from wheelsched.core.errors import PayloadTooLarge
from wheelsched.core.urls import NodeEndpoint

T = TypeVar("T")


class Gone(RuntimeError):
    """The node has ended, as it was told to."""


class NodeHere(Protocol):
    """A node that may come and go."""

    @property
    def api(self) -> Api | None:
        """None while the node is down."""
        ...

    async def while_running(self, call: Awaitable[T]) -> T:
        """Await a call; raises what ended the node meanwhile, `Gone` where it was told to end."""
        ...


class DirectTransport(Transport):
    """A refusal is final: time stands still, so the same call would be answered the same."""

    def __init__(self, node: NodeHere) -> None:
        super().__init__(["http://127.0.0.1"], timeout_s=30.0, retries=0, backoff=Backoff())
        self._node = node

    async def exchange(self, address: NodeEndpoint, request: Request) -> tuple[int, Headers, bytes]:
        api = self._node.api
        if api is None:
            raise Unreachable("the node is not running")
        sent = CIMultiDict({"Host": "127.0.0.1", **request.headers})
        answering = asyncio.ensure_future(api.handle(request.method, request.target, sent, _Body(request.body or b"")))
        try:
            async with asyncio.timeout(request.timeout_s):
                response, _ = await self._node.while_running(answering)
        except asyncio.CancelledError:
            if answering.done() and not answering.cancelled() and (jobs := answering.result()[0].claimed_jobs):
                # Cancelled in the very turn in which it was served: as for a worker that hangs up, the jobs go back.
                api.node.give_back(jobs)
            raise
        except (TimeoutError, Gone) as error:
            raise unanswered(address, request, error) from error
        if response.download is not None:
            response.body = b"".join([piece async for piece in response.download.pieces])
        lines = (line.decode().partition(":") for line in response.headers)
        return response.status, CIMultiDict((name, value.strip()) for name, _, value in lines), response.body

    async def pause(self, wait_s: float) -> None:
        await asyncio.sleep(wait_s)

    async def close(self) -> None:
        pass


class _Body:
    def __init__(self, data: bytes) -> None:
        self._data = data

    async def read(self, bytes_max: int, tenant: str = "") -> bytes:
        if len(self._data) > bytes_max:
            raise PayloadTooLarge(f"the body has {len(self._data)} bytes; the limit is {bytes_max}")
        return self._data

    async def pieces(self, bytes_max: int) -> AsyncIterator[bytes]:
        yield await self.read(bytes_max)

    def on_route(self, route: Route) -> None:
        pass
