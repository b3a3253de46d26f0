"""Sends a finished request over a pooled connection, and reads its response within limits."""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

import aiohttp
from multidict import CIMultiDict, CIMultiDictProxy

from wheelsched.executor.blobs import BlobBody
from wheelsched.executor.connections.connection_limits import HEADER_BYTES_MAX, BoundedResponseHandler, ConnectionLimitingHttpConnector
from wheelsched.executor.connections.dialer import CallbackDialer
from wheelsched.executor.connections.progress import PROGRESS, HttpRequestProgress
from wheelsched.executor.connections.proxy import OutboundProxy
from wheelsched.executor.destinations import Destination
from wheelsched.executor.outcomes import BODY_BYTES_MAX, CallbackHttpResponse, CallbackTransportFailure
from wheelsched.executor.plain_requests import PLAIN_BODY_BYTES_MAX, PlainRequests

# A tenant's long responses may take this share of the CPU to parse. Each one pauses whenever it has used `_PARSE_SLICE_S`.
_PARSE_SHARE, _PARSE_SLICE_S = 0.1, 0.001
_RETRIED_BY_AIOHTTP: Final = frozenset({"GET", "PUT", "DELETE"})

_Pause = Callable[[str, float], Awaitable[None]]


class HttpExchanger:
    """Owns the connection pool. Create it on the event loop that will use it, and `close` it afterwards."""

    def __init__(self, dialer: CallbackDialer, proxy: OutboundProxy) -> None:
        self._idle_closes = dialer.idle_closes
        self._proxy = proxy
        self._parse_resumes_at_s: dict[str, float] = {}  # by tenant
        self._kept = dialer.open_session()
        assert isinstance(self._kept.connector, ConnectionLimitingHttpConnector)
        self.pool = self._kept.connector
        self._plain = PlainRequests(self._kept, header_bytes_max=HEADER_BYTES_MAX, decompress=False)
        # Used to retry after a keep-alive connection turns out to be closed, because the next pooled one may be just as stale.
        self._fresh = dialer.open_session(force_close=True)

    async def close(self) -> None:
        await self._kept.close()
        await self._fresh.close()

    def describe_connection(self, place: Destination, tls: ssl.SSLContext | None) -> aiohttp.ClientRequest:
        """Return a request that is never sent, and that stands for the connection which `send` would use."""
        proxy = self._proxy.url_for(place)
        return self._plain.origin_request(place.origin, tls or True, *([proxy] if proxy else []))

    async def open_ahead(self, request: aiohttp.ClientRequest) -> BoundedResponseHandler | None:
        return await self.pool.open_ahead(request, self._kept.timeout)

    async def send(
        self, method: str, place: Destination, headers: CIMultiDict[str], body: bytes | BlobBody | None, tls: ssl.SSLContext | None
    ) -> CallbackHttpResponse | CallbackTransportFailure:
        """Send the current task's request and return its response, or raise aiohttp's error. Redirects are not followed."""
        progress, proxy = PROGRESS.get(), self._proxy.url_for(place)
        request = {
            "method": method,
            "url": place.url,
            "data": body,
            "headers": headers,
            "ssl": tls or True,
            "proxy": proxy,
            "allow_redirects": False,
            "middlewares": (_prevent_retry,) if method in _RETRIED_BY_AIOHTTP else None,
        }
        try:
            if proxy is None and not isinstance(body, BlobBody) and len(body or b"") <= PLAIN_BODY_BYTES_MAX:
                response = await self._exchange_plain(place, request, progress)
            else:
                response = await _exchange(self._kept, request, progress, self._pause_parsing)
            was_closed_as_idle = self._idle_closes.met_timeout(progress)
        except (aiohttp.ServerDisconnectedError, aiohttp.ClientOSError, aiohttp.ClientPayloadError):
            if not (was_closed_as_idle := self._idle_closes.met_close(progress) or self._idle_closes.met_timeout(progress)):
                raise
        if was_closed_as_idle:
            # This is the only case in which one attempt sends two requests. After any other disconnect the handler may have run.
            progress.status, progress.yields_turn, progress.turn_wait_s = None, False, None
            response = await _exchange(self._fresh, request, progress, self._pause_parsing)
        return response

    async def _exchange_plain(
        self, place: Destination, request: dict[str, Any], progress: HttpRequestProgress
    ) -> CallbackHttpResponse | CallbackTransportFailure:
        connection, is_complete = await self._plain.connect(place.origin, request["ssl"]), False
        try:
            head, content = await self._plain.send(connection, request["method"], place.url, request["headers"], request["data"])
            response, is_complete = await _read_response(head.code, head.headers, content, progress, self._pause_parsing)
            return response
        finally:
            self._plain.finish(connection, is_complete=is_complete)

    async def _pause_parsing(self, tenant: str, used_s: float) -> None:
        """Wait until the tenant may parse more of its long responses, now that it has used `used_s` of CPU time on one."""
        now_s = time.monotonic()
        until_s = self._parse_resumes_at_s[tenant] = max(self._parse_resumes_at_s.get(tenant, 0.0), now_s) + used_s / _PARSE_SHARE
        await asyncio.sleep(until_s - now_s)


class _NotRetried(Exception):
    """A wrapper that hides a connection error from aiohttp's automatic retry."""

    def __init__(self, error: aiohttp.ClientError) -> None:
        self.error = error


async def _prevent_retry(request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Run a request as aiohttp middleware, and wrap any connection error so that aiohttp does not retry the request.

    aiohttp normally repeats an idempotent request after a disconnect, even if the connection was new. That would call a receiver twice in
    one attempt.
    """
    try:
        return await handler(request)
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        raise _NotRetried(error) from None


async def _exchange(
    session: aiohttp.ClientSession, request: dict[str, Any], progress: HttpRequestProgress, pause: _Pause
) -> CallbackHttpResponse | CallbackTransportFailure:
    try:
        response = await session.request(**request)
    except _NotRetried as carried:
        raise carried.error from carried.error.__cause__
    async with response:
        result, is_complete = await _read_response(response.status, response.headers, response.content, progress, pause)
        if not is_complete:
            response.close()
        return result


async def _read_response(
    status: int, headers: CIMultiDictProxy[str], content: aiohttp.StreamReader, progress: HttpRequestProgress, pause: _Pause
) -> tuple[CallbackHttpResponse | CallbackTransportFailure, bool]:
    """Read a response to its end, and keep the start of its body. Also return whether the connection can be reused."""
    if not 200 <= status <= 599:
        return CallbackTransportFailure("invalid-answer", f"the server returned {status}, which is not a valid final HTTP status"), False
    progress.status = status
    body, size, handler = b"", 0, progress.handler
    assert handler is not None
    while not content.at_eof() and (part := await content.readany()):
        body += part[: progress.kept_bytes_max + 1 - len(body)]  # one byte more shows that the body was cut
        size += len(part)
        if size > BODY_BYTES_MAX:
            return CallbackTransportFailure("invalid-answer", f"the response's body exceeds {BODY_BYTES_MAX:,} bytes", status), False
        if not content.is_eof() and handler.parse_s >= _PARSE_SLICE_S:
            used_s, handler.parse_s = handler.parse_s, 0.0
            await pause(progress.tenant, used_s)
    content_type, location = _plain(headers.get("Content-Type")), _plain(headers.get("Location"))
    return CallbackHttpResponse(status, body, content_type, location, tuple(headers.getall("Retry-After", ()))), True


def _plain(value: str | None) -> str | None:
    """Make a header value safe to store: truncate it, and replace the lone surrogates that stand for invalid UTF-8."""
    return None if value is None else value[:200].encode(errors="replace").decode()
