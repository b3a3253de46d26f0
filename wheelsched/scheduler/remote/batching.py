"""Sends the offers and deliveries of many queues to a peer in one request.

With many queues, each offer and each delivery carries a job or two, and costs less than the request around it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final, NamedTuple

from wheelsched.cluster.routing.router import Request
from wheelsched.cluster.routing.rpc import Rpc, RpcServer
from wheelsched.core.errors import OutcomeUnknown, WheelschedError
from wheelsched.core.tracebacks import without_frames

# A batch is closed once it has this many bytes, and a larger request is sent by itself.
BATCH_BYTES_MAX: Final = 1024 * 1024

# Takes (method, body) of each request, and returns the body of each response.
BATCH: Final[Rpc[list[bytes]]] = Rpc("claim_batch", tuple[list[tuple[str, bytes]]], list[bytes])

Spawn = Callable[[Coroutine[Any, Any, Any], str], "asyncio.Task[Any] | None"]


class _Queued(NamedTuple):
    """A request that waits for its batch. `response` gets its response or error, or None if it must be sent by itself after all."""

    method: str
    body: bytes
    timeout_ms: int
    response: asyncio.Future[bytes | WheelschedError | None]


class RpcBatcher:
    """Combines the requests that one event loop iteration makes to a peer. The handlers of those requests must not wait for anything."""

    def __init__(self, request: Request, spawn: Spawn) -> None:
        self._request = request
        self._spawn = spawn
        self._open: dict[int, list[_Queued]] = {}  # by node: the batch that is still being filled
        self._open_bytes: dict[int, int] = {}
        self._in_flight = 0

    async def request(self, node: int, method: str, body: bytes, timeout_ms: int) -> bytes:
        """Send a request as `Transport.request` does. It goes out at once if no other request is in flight."""
        self._in_flight += 1
        try:
            if self._in_flight > 1 and len(body) <= BATCH_BYTES_MAX:
                queued = _Queued(method, body, timeout_ms, asyncio.get_running_loop().create_future())
                response = await queued.response if self._add(node, queued) else None
                if isinstance(response, WheelschedError):
                    raise response
                if response is not None:
                    return response
            return await self._request(node, method, body, timeout_ms)
        finally:
            self._in_flight -= 1

    def _add(self, node: int, queued: _Queued) -> bool:
        """Add a request to the node's open batch. Return False if this node is stopping, so that no batch can be sent."""
        if node not in self._open or self._open_bytes[node] >= BATCH_BYTES_MAX:
            batch: list[_Queued] = []
            if self._spawn(self._send(node, batch), "send a batch") is None:
                return False
            self._open[node], self._open_bytes[node] = batch, 0
        self._open[node].append(queued)
        self._open_bytes[node] += len(queued.body)
        return True

    async def _send(self, node: int, batch: list[_Queued]) -> None:
        if self._open.get(node) is batch:
            del self._open[node]
        responses: list[bytes | WheelschedError | None] = [None] * len(batch)
        if len(batch) > 1:
            try:
                body = BATCH.encode(([(queued.method, queued.body) for queued in batch],))
                timeout_ms = max([queued.timeout_ms for queued in batch])
                responses = [*BATCH.decode_result(await self._request(node, BATCH.name, body, timeout_ms))]
                if len(responses) != len(batch):
                    raise OutcomeUnknown(f"a batch of {len(batch)} requests got {len(responses)} responses")
            except WheelschedError as error:
                responses = [without_frames(error)] * len(batch)
        for queued, response in zip(batch, responses, strict=True):
            if not queued.response.done():
                queued.response.set_result(response)


async def answer_batch(server: RpcServer, sender: int, requests: list[tuple[str, bytes]]) -> list[bytes]:
    return [await server.answer(sender, method, body) for method, body in requests]
