"""Sends requests to a node in the same process, without a socket, and completes or heartbeats jobs as a worker would."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from typing import Any
from weakref import WeakKeyDictionary

from multidict import CIMultiDict

from wheelsched.api import Api
from wheelsched.api.routes import Route
from wheelsched.core.errors import PayloadTooLarge
from wheelsched.core.ids import format_job_id
from wheelsched.core.schemas.problem import from_problem
from wheelsched.model.commands import Reply
from wheelsched.model.rows import ClaimedJob
from wheelsched.model.states import Outcome
from wheelsched.node import Node
from wheelsched.scheduler.running.leases import HeartbeatReply

_apis: WeakKeyDictionary[Node, Api] = WeakKeyDictionary()


def open_api(node: Node) -> Api:
    """Give a node its HTTP API, which also serves the requests that other nodes forward. Call this once, before any request."""
    _apis[node] = Api(node)
    return _apis[node]


def api_of(node: Node) -> Api:
    """Return the API that `open_api` has given a node."""
    return _apis[node]


async def call(node: Node, method: str, path: str, body: Any = None, **headers: str) -> Any:
    """Send a request and return the response's JSON, or raise the error that it describes. Write `_` for `-` in header names."""
    return (await call_with_headers(node, method, path, body, **headers))[0]


async def call_with_headers(node: Node, method: str, path: str, body: Any = None, **headers: str) -> tuple[Any, dict[str, str]]:
    """Make a request as `call` does, and return the response's JSON and the headers that its handler set."""
    sent = CIMultiDict({"Host": "127.0.0.1"} | {name.replace("_", "-"): value for name, value in headers.items()})
    response, _ = await _apis[node].handle(method, path, sent, Body(b"" if body is None else json.dumps(body).encode()))
    if response.download is not None:
        response.body = b"".join([piece async for piece in response.download.pieces])
    told: Any = json.loads(response.body) if response.body else None
    if response.status >= 400:
        raise from_problem(told)
    return told, dict(line.decode().rstrip().split(": ", 1) for line in b"".join(response.headers).splitlines())


class Body:
    def __init__(self, data: bytes) -> None:
        self._data = data

    async def read(self, bytes_max: int, tenant: str = "") -> bytes:
        if len(self._data) > bytes_max:
            raise PayloadTooLarge(f"the body has {len(self._data)} bytes")
        return self._data

    async def pieces(self, bytes_max: int) -> AsyncIterator[bytes]:
        yield await self.read(bytes_max)

    def on_route(self, route: Route) -> None:
        pass


async def read(node: Node, job_id: bytes) -> Any:
    """Return a job as this node's API shows it."""
    return await call(node, "GET", f"/v1/jobs/{format_job_id(job_id)}")


async def end(node: Node, job: ClaimedJob, outcome: Outcome = Outcome.SUCCEEDED) -> Reply:
    state = job.state
    (reply,) = await node.complete_many([(state.job_id, state.attempt, state.fencing, int(outcome), b"", b"", -1)])
    return reply


async def beat(node: Node, job: ClaimedJob, *, lease_ms: int | None = None) -> HeartbeatReply:
    state = job.state
    (reply,) = await node.heartbeat_many([(state.job_id, state.attempt, state.fencing, lease_ms, None)])
    reply.check_known()
    return reply
