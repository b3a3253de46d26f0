"""A customer's server: the example's stand-in, with each request recorded as a run, and with faults."""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import Callable
from contextlib import ExitStack
from datetime import datetime
from typing import Final
from weakref import WeakSet

from aiohttp import web
from aiohttp.typedefs import Handler

from examples.billing.stand_in import StandIn
from tests.drill.name_servers import DOMAIN
from tests.drill.record import Record
from tests.harness.links import free_ports

RECEIVER_HOST: Final = f"customers.{DOMAIN}"
ERROR: Final = "500"
BUSY: Final = "429"
SLOW: Final = "slow"
CRASH: Final = "crash"
SLOW_S: Final = 20
# A reused connection that closes within a second may be retried within the attempt, so a crash comes later than that.
CRASH_AFTER_S: Final = 2


class Receiver:
    """Receives the callbacks of jobs that have `max_attempts`. `fault_for` takes a request's reference, and returns its fault or None."""

    def __init__(self, stand_in: StandIn, record: Record, max_attempts: int, tls: ssl.SSLContext) -> None:
        self.max_attempts = max_attempts
        self.fault_for: Callable[[str], str | None] = lambda _: None
        (self._port,) = free_ports(1)
        self.url = f"https://{RECEIVER_HOST}:{self._port}/webhooks"
        self._stand_in, self._record, self._tls = stand_in, record, tls
        self._serving = ExitStack()
        self._used_connections: WeakSet[object] = WeakSet()

    def start(self) -> None:
        @web.middleware
        async def receive(request: web.Request, handler: Handler) -> web.StreamResponse:
            return await self._receive(request, handler)

        self._serving.enter_context(self._stand_in.serving(receive, port=self._port, tls=self._tls))

    def stop(self) -> None:
        """Finish the open requests, and refuse connections."""
        self._serving.close()

    async def _receive(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        reference, headers = json.loads(await request.read())["reference"], request.headers
        run = {"job": headers["Wheelsched-Job-Id"], "token": int(headers["Wheelsched-Fencing-Token"])}
        facts = {"queue": "webhooks", "key": headers["webhook-id"], "attempt": int(headers["Wheelsched-Attempt"]), "is_fenced": True}
        due_at = datetime.fromisoformat(headers["Wheelsched-Fire-At"]).timestamp()
        self._record.add("started", **run, **facts, reference=reference, due_at=due_at, max_attempts=self.max_attempts)
        fault = self.fault_for(reference)
        if fault == CRASH and request.writer.transport not in self._used_connections:
            fault = None  # only on a reused connection can a sender mistake a crash for an idle timeout
        self._used_connections.add(request.writer.transport)
        if fault is not None:
            self._record.add("fault", **run, point="receiver", fault=fault)
        if fault in (ERROR, BUSY):
            response = web.Response(status=int(fault), headers={"Retry-After": "1"} if fault == BUSY else {})
        else:
            await asyncio.sleep({SLOW: SLOW_S, CRASH: CRASH_AFTER_S}.get(fault, 0))
            response = await handler(request)
        if fault != CRASH:
            self._record.add("ended", **run, outcome="returned" if response.status < 300 else "raised", error=response.status)
        elif request.transport is not None:
            request.transport.close()
        return response
