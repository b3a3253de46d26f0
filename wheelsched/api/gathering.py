"""Gathers the single creates that one caller sends in one iteration of the event loop, so that they share a pass through the API.

A group has one task, one check of its caller, one turn in the fair queue and one proposal. That halves the cost of a create. Each request
keeps its own idempotency key, request id, trace and response. `Api.handle_creates` handles a group.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final, Protocol

from multidict import CIMultiDict, MultiMapping

from wheelsched import tracing
from wheelsched.api.app import Api, RouteListener, valid_traceparent
from wheelsched.api.context.request import Response
from wheelsched.api.handlers.create_jobs import SingleCreate
from wheelsched.api.routes import Route

# A group is parsed without a pause, which takes about a millisecond at either limit.
CREATES_MAX: Final = 100
GROUP_BYTES_MAX: Final = 256 * 1024
# The headers that do not separate two callers: those of one request, and those that play no part in a create. Any other header may
# decide who the caller is or whether it is admitted, so it must be equal in all requests of a group.
_UNSHARED_HEADERS: Final = frozenset(
    {"idempotency-key", "x-request-id", "traceparent"}
    | {"content-length", "connection", "accept-encoding", "accept-language", "user-agent", "tracestate", "baggage", "sentry-trace"}
    | {"x-forwarded-for", "x-forwarded-host", "x-forwarded-port", "x-forwarded-proto", "x-real-ip", "x-amzn-trace-id", "forwarded", "via"}
)


class WaitingConnection(RouteListener, Protocol):
    """The connection of a gathered create. `HttpConnection` implements it."""

    def respond_to_gathered(self, response: Response, request_id: str) -> None: ...


class GatheredCreates:
    """A group of single creates, and the connections that wait for their responses."""

    __slots__ = ("connections", "headers", "size_bytes", "task")

    def __init__(self, headers: MultiMapping[str]) -> None:
        self.headers = headers
        self.connections: dict[SingleCreate, WaitingConnection] = {}
        self.size_bytes = 0
        self.task: asyncio.Task[None] | None = None

    def on_route(self, route: Route) -> None:
        if route.is_poll:
            for connection in self.connections.values():
                connection.on_route(route)

    def waiting(self) -> list[SingleCreate]:
        return [*self.connections]

    def respond(self, single: SingleCreate, response: Response) -> None:
        if (connection := self.connections.pop(single, None)) is not None:
            connection.respond_to_gathered(response, single.request_id)

    def abandon(self, lost: WaitingConnection) -> None:
        """Drop the request of a connection that was lost. If no other request waits, cancel the group, as a lone request would be."""
        self.connections = {single: connection for single, connection in self.connections.items() if connection is not lost}
        if not self.connections and self.task is not None:
            self.task.cancel()


class CreateGatherer:
    """Sorts a server's single creates into groups, and starts a task for each group."""

    def __init__(self, api: Api, loop: asyncio.AbstractEventLoop) -> None:
        self._api = api
        self._loop = loop
        self._open: dict[tuple[tuple[str, str], ...], GatheredCreates] = {}  # by shared headers

    def add(self, connection: WaitingConnection, headers: Iterable[tuple[str, str]], body: bytes) -> GatheredCreates | None:
        """Add a whole `POST /v1/jobs` to its caller's group, and return the group. Return None if `Api.handle` must take the request.

        That is so if it may wait for the object store or for the look-up of a quoted key, or if it gets a span of its own.
        """
        shared, own = [], {}
        for header in headers:
            if (name := header[0].lower()) not in _UNSHARED_HEADERS:
                shared.append(header)
            elif name not in own:
                own[name] = header[1]
        key, traceparent = own.get("idempotency-key"), own.get("traceparent", "")
        if body[:1] != b"{" or body.find(b'"payload_ref"') >= 0 or (key and key[0] == '"'):
            return None
        if traceparent and (traceparent := valid_traceparent(traceparent)) and tracing.is_on() and int(traceparent[-2:], 16) & 1:
            return None
        group = self._open.get(caller := tuple(shared))
        if group is None or not 0 < len(group.connections) < CREATES_MAX or group.size_bytes + len(body) > GROUP_BYTES_MAX:
            group = self._open[caller] = GatheredCreates(CIMultiDict(shared))
            # The task starts in the next iteration of the event loop, after all the input of this one has been read.
            group.task = self._loop.create_task(self._handle(group), name="creates")
        group.connections[SingleCreate(body, key, self._api.request_id(own.get("x-request-id")), traceparent)] = connection
        group.size_bytes += len(body)
        return group

    async def _handle(self, group: GatheredCreates) -> None:
        self._open.clear()
        await self._api.handle_creates(group)
