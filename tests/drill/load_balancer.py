"""The first hop of the application's requests. It loses, delays and repeats requests, and records what nodes have confirmed."""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import aiohttp
from aiohttp import web

from sdk.conformance.calls import Call, Kind, calls_of, json_object
from sdk.conformance.proxy import Effect, Fault, FaultyProxy, _forwarded, _Response
from tests.drill.name_servers import DOMAIN
from tests.drill.record import Record
from tests.harness.certificates import Authority


class Request(NamedTuple):
    """A request that can be delivered again. `run` is the job and fencing token of the lease that it names, if any."""

    kind: Kind
    run: tuple[str, int] | None
    method: str
    url: str
    headers: dict[str, str]
    body: bytes


class LoadBalancer(FaultyProxy):
    """Has one URL for each node or proxy. `writes` holds the latest requests that were not GETs. Any thread may call `deliver`."""

    def __init__(self, node_urls: Sequence[str], record: Record, authority: Authority) -> None:
        super().__init__(node_urls, aiohttp.TCPConnector(limit=0, ssl=authority.client_context()))
        self.writes: deque[Request] = deque(maxlen=5_000)
        self.moved: dict[str, str] = {}  # the URL of the node that has replaced each original one
        self._record = record
        self._loop = asyncio.get_running_loop()
        self._runs: dict[str | None, tuple[str, int]] = {}  # by lease token
        self._held: dict[int, Request] = {}  # by the id of the call that was not forwarded

    def lose_response(self, kind: Kind) -> Fault:
        """Lose the response to the next request of this kind. The fault's `call` is set once that has happened."""
        return self.inject(kind, Effect.LOSE_RESPONSE)

    def hold_request(self, kind: Kind) -> Fault:
        """Close the connection of the next request of this kind, and keep the request for `take_held`."""
        return self.inject(kind, Effect.LOSE_REQUEST)

    def take_held(self, fault: Fault) -> Request | None:
        return self._held.pop(id(fault.call), None)

    def deliver(self, request: Request) -> bool:
        """Send a request to its node, and return whether the node responded."""

        async def send() -> bool:
            with suppress(aiohttp.ClientError, TimeoutError):
                async with (
                    asyncio.timeout(5),
                    self._session.request(request.method, request.url, data=request.body, headers=request.headers),
                ):
                    return True
            return False

        return asyncio.run_coroutine_threadsafe(send(), self._loop).result()

    async def _respond(self, node_url: str, request: web.BaseRequest, body: bytes, calls: Sequence[Call]) -> _Response | None:
        self.calls.clear()  # a long drill would otherwise keep every request
        node_url = self.moved.get(node_url, node_url)
        url = node_url + request.rel_url.raw_path_qs
        copy = Request(calls[0].kind, self._runs.get(calls[0].token), request.method, url, _forwarded(request), body)
        if request.method != "GET":
            self.writes.append(copy)
        for call in calls:
            if call.kind == "release":
                self._add("released", call)
        response = await super()._respond(node_url, request, body, calls)
        if response is None:
            self._held |= {id(fault.call): copy for fault in self._faults if fault.effect is Effect.LOSE_REQUEST and fault.call is calls[0]}
        return response

    async def _forward(self, node_url: str, request: web.BaseRequest, body: bytes) -> _Response | None:
        response = await super()._forward(node_url, request, body)
        if response is not None and response.status == 200:
            self._observe(calls_of(node_url, request.path, body), json_object(response.body))
        return response

    def _observe(self, calls: Sequence[Call], document: dict[str, Any]) -> None:
        for call in calls:
            if call.kind == "claim":
                self._runs |= {job["lease_token"]: (job["job_id"], job["fencing_token"]) for job in document["jobs"]}
            elif call.kind == "complete":
                call.record_response(200, document)
                if call.status == 200:
                    self._add("reported", call, outcome=call.fields["outcome"])

    def _add(self, kind: str, call: Call, **fields: Any) -> None:
        if run := self._runs.get(call.token):
            self._record.add(kind, job=run[0], token=run[1], **fields)


@contextmanager
def running_load_balancer(node_urls: Sequence[str], record: Record, authority: Authority) -> Iterator[LoadBalancer]:
    """Run a load balancer in a thread during the block."""
    host = f"jobs.{DOMAIN}"
    tls = authority.issue("load-balancer", f"DNS:{host}").server_context()
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, name="load balancer", daemon=True)
    thread.start()

    def call(coroutine: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, loop).result()

    async def start() -> LoadBalancer:
        balancer = LoadBalancer(node_urls, record, authority)
        await balancer.start(host, tls)
        return balancer

    balancer = call(start())
    try:
        yield balancer
    finally:
        call(balancer.close())
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
