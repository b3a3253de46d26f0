"""The HTTP proxy between the worker and the nodes. It records every call, and injects the faults that a scenario asks for."""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from http import HTTPStatus
from typing import Any, Final

import aiohttp
import msgspec
from aiohttp import web

from sdk.conformance.calls import Call, Kind, calls_of, json_object
from sdk.conformance.listener import Listener
from wheelsched.core.errors import QuotaExceeded, Unavailable, WheelschedError

RETRY_AFTER_S: Final = 1
_HEADERS_NOT_FORWARDED: Final = frozenset({"host", "connection", "keep-alive", "content-length", "transfer-encoding", "expect"})
# The nested names catch a worker that searches the text of a response instead of parsing it.
_UNKNOWN_FIELDS: Final = {"added_later": {"payload": [1.5, None], "status": 500, "cancel_requested": True}, "added_later_too": '"}]'}


class Effect(Enum):
    REJECT_401 = auto()  # a proxy's own error page, which says nothing about the lease
    REJECT_403 = auto()  # likewise
    REJECT_404 = auto()  # likewise
    REJECT_409 = auto()  # likewise
    REJECT_429 = auto()
    REJECT_500 = auto()  # a proxy's own error, without a problem document
    REJECT_503 = auto()
    REJECT_ITEMS = auto()  # 200, with a 503 for each item; a request that is not a batch gets a plain 503
    LOSE_REQUEST = auto()  # close the connection without forwarding the request
    LOSE_RESPONSE = auto()  # forward the request, and close the connection instead of responding
    DELAY_REQUEST = auto()  # forward the request once the proxy's `resume` is set
    DELAY_RESPONSE = auto()  # forward the request, and respond once the proxy's `resume` is set
    STALL = auto()  # never respond, to this request or to any later one of its kind


@dataclass
class Fault:
    """What happens to the next request that has a call of this kind. `call` is that call, once the fault has struck."""

    kind: Kind
    effect: Effect
    call: Call | None = None


@dataclass
class _Response:
    status: int
    body: bytes
    headers: dict[str, str] = field(default_factory=lambda: {"Content-Type": "application/json"})


class FaultyProxy:
    """Listens on one port for each of `node_urls`. Faults strike in the order in which they were injected."""

    def __init__(self, node_urls: Sequence[str], connector: aiohttp.TCPConnector | None = None) -> None:
        self._listeners = [Listener(partial(self._handle, index)) for index in range(len(node_urls))]
        self._node_urls = node_urls
        self._faults: list[Fault] = []
        connector = connector or aiohttp.TCPConnector(force_close=True, limit=0)
        self._session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(), connector=connector)
        self.calls: list[Call] = []
        self.adds_unknown_fields = False
        self.silent_urls: set[str] = set()  # These accept requests, but never respond.
        self.resume = asyncio.Event()

    @property
    def urls(self) -> list[str]:
        return [listener.url for listener in self._listeners]

    async def start(self, host: str = "127.0.0.1", tls: ssl.SSLContext | None = None) -> None:
        for listener in self._listeners:
            await listener.start(host, tls)

    async def close(self) -> None:
        for listener in self._listeners:
            await listener.close()
        await self._session.close()

    async def take_down(self, url: str) -> None:
        """Make one of the proxy's URLs behave like a killed node."""
        await self._listeners[self.urls.index(url)].close()

    def inject(self, kind: Kind, effect: Effect) -> Fault:
        self._faults.append(Fault(kind, effect))
        return self._faults[-1]

    def find(self, kind: Kind, token: str | None = None) -> list[Call]:
        """Return the calls of one kind, oldest first, and only those for `token` if it is given."""
        return [call for call in self.calls if call.kind == kind and token in (None, call.token)]

    def _take_effect(self, calls: Sequence[Call]) -> Effect | None:
        for fault in self._faults:
            for call in calls:
                if call.kind == fault.kind and (fault.call is None or fault.effect is Effect.STALL):
                    fault.call = call
                    return fault.effect
        return None

    async def _handle(self, index: int, request: web.BaseRequest) -> web.Response:
        body = await request.content.read()
        calls = calls_of(self._listeners[index].url, request.path, body)
        for call in calls:
            call.headers = request.headers
        self.calls += calls
        try:
            response = await self._respond(self._node_urls[index], request, body, calls)
        finally:
            for call in calls:
                call.is_open = False
        if response is None:
            if request.transport is not None:
                request.transport.abort()
            return web.Response()
        document = json_object(response.body)
        for call in calls:
            call.record_response(response.status, document)
        if self.adds_unknown_fields and document and calls[0].kind != "blob":
            response.body = json.dumps(_with_unknown_fields(document)).encode()
        return web.Response(status=response.status, body=response.body, headers=response.headers)

    async def _respond(self, node_url: str, request: web.BaseRequest, body: bytes, calls: Sequence[Call]) -> _Response | None:
        """Return the response for the worker, or None if its connection is to be closed."""
        effect = Effect.STALL if calls[0].url in self.silent_urls else self._take_effect(calls)
        items = [call for call in calls if call.item_index is not None]
        is_claim = calls[0].kind == "claim"
        match effect:
            case Effect.REJECT_ITEMS if items:
                rejection = {"status": Unavailable.status, "problem": _problem(Unavailable)}
                results = {call.results_field: [rejection] * (call.item_index + 1) for call in items}
                return _Response(200, json.dumps(results | ({"jobs": []} if is_claim else {})).encode())
            case Effect.REJECT_401 | Effect.REJECT_403 | Effect.REJECT_404 | Effect.REJECT_409 | Effect.REJECT_500:
                status = HTTPStatus(int(effect.name.removeprefix("REJECT_")))
                return _Response(status.value, status.phrase.encode(), {"Content-Type": "text/plain"})
            case Effect.REJECT_429 | Effect.REJECT_503 | Effect.REJECT_ITEMS:
                error = QuotaExceeded if effect is Effect.REJECT_429 else Unavailable
                headers = {"Content-Type": "application/problem+json", "Retry-After": str(RETRY_AFTER_S)}
                return _Response(error.status, json.dumps(_problem(error)).encode(), headers)
            case Effect.LOSE_REQUEST:
                return None
            case Effect.DELAY_REQUEST:
                await self.resume.wait()
            case Effect.STALL:
                await asyncio.Event().wait()
        if is_claim and items:
            # The results of these completions would come only at the end of the long poll, and scenarios wait for them.
            body = msgspec.json.encode(msgspec.json.decode(body, type=dict[str, msgspec.Raw]) | {"wait_s": 0})
        response = await self._forward(node_url, request, body)
        if effect is Effect.DELAY_RESPONSE:
            await self.resume.wait()
        return None if effect is Effect.LOSE_RESPONSE else response

    async def _forward(self, node_url: str, request: web.BaseRequest, body: bytes) -> _Response | None:
        try:
            async with self._session.request(
                request.method,
                node_url + request.rel_url.raw_path_qs,
                data=body or None,
                headers=_forwarded(request),
                skip_auto_headers=("Content-Type", "Accept"),
                allow_redirects=False,
            ) as response:
                return _Response(response.status, await response.read(), _forwarded(response))
        except aiohttp.ClientError:
            return None


def _forwarded(message: web.BaseRequest | aiohttp.ClientResponse) -> dict[str, str]:
    return {name: value for name, value in message.headers.items() if name.lower() not in _HEADERS_NOT_FORWARDED}


def _problem(error: type[WheelschedError]) -> dict[str, Any]:
    detail = "injected by the conformance suite"
    return {
        "type": f"urn:wheelsched:problem:{error.code}",
        "title": error.code,
        "status": error.status,
        "code": error.code,
        "detail": detail,
    }


def _with_unknown_fields(document: dict[str, Any]) -> dict[str, Any]:
    """Add fields to a response and to each of its jobs and results. Payloads stay as they are."""
    lists = {name: [_UNKNOWN_FIELDS | item for item in document[name]] for name in ("jobs", "results") if name in document}
    return _UNKNOWN_FIELDS | document | lists
