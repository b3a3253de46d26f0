"""Send one HTTP request for a callback or sink: build its headers and signature, connect, and read the response."""

from __future__ import annotations

import asyncio
import os
import re
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Sequence
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any, Final, Self

import aiohttp
import structlog
from aiohttp.abc import AbstractResolver, ResolveResult
from aiohttp.client_reqrep import ConnectionKey
from aiohttp.http_exceptions import HttpProcessingError
from msgspec.structs import replace
from multidict import CIMultiDict, CIMultiDictProxy
from yarl import URL

from wheelsched import tracing
from wheelsched.client.plain_requests import PLAIN_BODY_BYTES_MAX, PlainRequests
from wheelsched.core.instants import format_instant
from wheelsched.core.schemas.callbacks import METHODS_WITHOUT_BODY, OutgoingWebhookRequest, origin_of
from wheelsched.core.schemas.executor import ClaimedCallback, ExpectedCall
from wheelsched.core.schemas.jobs import SecretHeader
from wheelsched.core.tracebacks import without_frames
from wheelsched.executor.connections.address_policy import Network, is_address, may_be_called, plain_host
from wheelsched.executor.blobs import BlobBody, BlobReadsBusy, BlobUnavailable, ExecutorBlobReader
from wheelsched.executor.connections.connection_limits import HEADER_BYTES_MAX, BoundedResponseHandler, ConnectionLimitingHttpConnector
from wheelsched.executor.connections.connection_sharing import ConnectionSharing
from wheelsched.executor.connections.dns import Addresses, DnsResolver
from wheelsched.executor.host_secrets import CallbackHostCredentials, CallbackHostSecretCache, CallbackSecretError, system_tls
from wheelsched.executor.outcomes import BODY_BYTES_MAX, KEPT_BYTES_MAX, CallbackHttpResponse, CallbackTransportFailure, Trouble
from wheelsched.executor.connections.server_turns import PLAIN_TURN_S, PLAIN_TURNS, TLS_TURNS, WAIT_S_MAX, WAIT_SHARE, ServerBusy, ServerTurns
from wheelsched.webhooks import Signer

log = structlog.get_logger("wheelsched.executor")

# The time limit for the DNS lookup, the TCP connection and a proxy's tunnel together. Waiting for a turn does not count. Nor does the TLS
# handshake, which waits in a busy server's backlog just as a plain request does. The event loop ends a handshake after a minute.
CONNECT_S: Final = 10.0
# A reused connection that closes within this time, without a byte of response, is taken to have been closed while it was idle.
RESENT_WITHIN_S = 1.0
# A tenant's long responses may take this share of the CPU to parse. Each one pauses whenever it has used `_PARSE_SLICE_S`.
_PARSE_SHARE, _PARSE_SLICE_S = 0.1, 0.001
# TCP keep-alive, where the system has these options. It keeps a NAT from dropping the connection of a long call.
_KEEPALIVE: Final = {"TCP_KEEPIDLE": 30, "TCP_KEEPALIVE": 30, "TCP_KEEPINTVL": 15, "TCP_KEEPCNT": 8}
_NULL_HINT: Final = "the body was null because the job has no payload, and some JSON parsers reject that; try the payload {}"
_RETRIED_BY_AIOHTTP: Final = frozenset({"GET", "PUT", "DELETE"})
_AUTHORITY: Final = re.compile(r"^\w+://[^/?]*")

_Pause = Callable[[str, float], Awaitable[None]]


@dataclass(slots=True)
class HttpRequestProgress:
    """How far one HTTP request has got, which is used to classify a failure.

    `refused` is an IP address that the host resolved to but that may not be called.
    `is_dialled` says whether a connection to an allowed address was tried.
    `handler` belongs to the request's connection, which it got at `connected_at_s`.
    `status` is the response's HTTP status, once it has arrived.
    """

    tenant: str
    is_connection_new: bool = False
    is_signing_blob: bool = False
    is_waiting_to_share: bool = False
    is_waiting_for_turn: bool = False
    yields_turn: bool = False
    turn_wait_s: float | None = None  # None for a request that cannot be requeued
    release_turn: Callable[[], None] | None = None
    turn_timer: asyncio.TimerHandle | None = None
    connect_limit: asyncio.Timeout | None = None
    hops_left: int = 0  # until a new connection has reached the receiver, which ends `connect_limit`
    has_ended: bool = False
    was_opened_ahead: bool = False  # whether it is the first request on a connection that was opened ahead
    addresses: Addresses | None = None  # from the one lookup that a new connection and its turn share
    refused: str = ""
    is_dialled: bool = False
    handler: BoundedResponseHandler | None = None
    connected_at_s: float = 0.0
    status: int | None = None
    blob: BlobBody | None = None

    def end_turn(self) -> None:
        """Release the request's turn at its server, if it holds one."""
        if self.turn_timer is not None:
            self.turn_timer.cancel()
        if self.release_turn is not None:
            self.release_turn()
        self.turn_timer = self.release_turn = None

    @property
    def is_connected(self) -> bool:
        """Whether the request got a connection, and so may have reached the receiver."""
        return self.handler is not None

    @property
    def met_idle_close(self) -> bool:
        """Whether a disconnect at this moment means that the receiver had closed an idle connection just as it was reused."""
        if self.handler is None or self.is_connection_new or self.handler.has_received:
            return False
        return time.monotonic() - self.connected_at_s <= RESENT_WITHIN_S

    @property
    def met_idle_timeout(self) -> bool:
        """Whether the response is the 408 with which a server closes a silent connection, which crossed the first request on it."""
        if self.status != 408 or not self.was_opened_ahead or self.handler is None or self.handler.keeps_alive:
            return False
        return time.monotonic() - self.connected_at_s <= RESENT_WITHIN_S


# The progress of the current task's request. aiohttp asks for DNS lookups and sockets without saying which request needs them.
_PROGRESS: ContextVar[HttpRequestProgress] = ContextVar("progress")


def _on_connected(handler: BoundedResponseHandler) -> None:
    progress = _PROGRESS.get()
    progress.handler, progress.connected_at_s = handler, time.monotonic()
    progress.was_opened_ahead = handler.unused_since_s is not None
    handler.blob = progress.blob


def _on_hop() -> None:
    progress = _PROGRESS.get()
    progress.hops_left -= 1
    if progress.hops_left == 0 and progress.connect_limit is not None:
        progress.connect_limit.reschedule(None)


class CallbackAddressBlockedError(OSError):
    """The address is neither public nor in `executor.allow_networks`, so no connection is made."""


class CallbackSender:
    """The HTTP client for callbacks and sinks. It is an async context manager, and must be used on the event loop that entered it.

    `allowed` lists the non-public networks that may be called.
    `connections_max` limits open connections, including idle keep-alive ones.
    """

    def __init__(
        self,
        *,
        allowed: Sequence[Network],
        hosts: CallbackHostSecretCache,
        names: DnsResolver,
        blobs: ExecutorBlobReader | None = None,
        proxy: str = "",
        version: str = "",
        connections_max: int = 4_000,
        wall_s: Callable[[], float] = time.time,
    ) -> None:
        self._may_be_called = lru_cache(4_096)(partial(may_be_called, allowed=allowed))
        self._hosts = hosts
        self._names = names
        self._blobs = blobs
        self._proxy = proxy or None
        self._agent = f"wheelsched/{version}" if version else "wheelsched"
        self._connections_max = connections_max
        self._wall_s = wall_s
        self._parse_resumes_at_s: dict[str, float] = {}  # by tenant
        self._sharing = ConnectionSharing()
        self._tls_turns, self._plain_turns = ServerTurns(TLS_TURNS), ServerTurns(PLAIN_TURNS)

    async def __aenter__(self) -> Self:
        self._kept = self._session()
        assert isinstance(self._kept.connector, ConnectionLimitingHttpConnector)
        self.pool = self._kept.connector
        self._plain = PlainRequests(self._kept, header_bytes_max=HEADER_BYTES_MAX, decompress=False)
        # Used to retry after a keep-alive connection turns out to be closed, because the next pooled one may be just as stale.
        self._fresh = self._session(force_close=True)
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self._kept.close()
        await self._fresh.close()
        self._names.close()
        if self._blobs is not None:
            await self._blobs.close()

    def _session(self, *, force_close: bool = False) -> aiohttp.ClientSession:
        connector = ConnectionLimitingHttpConnector(
            self._connections_max,
            _on_connected,
            self._connecting,
            _on_hop,
            limit=0,
            force_close=force_close,
            use_dns_cache=False,
            resolver=_AiohttpResolverAdapter(self._names),
            socket_factory=self._socket,
            ssl=system_tls(),
        )
        return aiohttp.ClientSession(
            connector=connector,
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
            timeout=aiohttp.ClientTimeout(total=None),  # `call` and `_connecting` set the limits
            max_line_size=HEADER_BYTES_MAX,
            max_field_size=HEADER_BYTES_MAX,
        )

    @asynccontextmanager
    async def _connecting(self, request: aiohttp.ClientRequest) -> AsyncIterator[None]:
        """Take a turn at a new connection's server, and limit the time that it takes to reach that server."""
        progress, loop, is_tls = _PROGRESS.get(), asyncio.get_running_loop(), request.is_ssl()
        turns, ends_at_s = self._tls_turns if is_tls else self._plain_turns, loop.time() + CONNECT_S
        async with asyncio.timeout_at(ends_at_s) as limit:
            server = await self._server_of(request, progress)
            has_turn = turns.try_acquire(server, progress.tenant)
            if not has_turn and (is_tls or progress.yields_turn):
                left_s = ends_at_s - loop.time()
                limit.reschedule(None)
                progress.is_waiting_for_turn = True
                await turns.acquire(server, progress.tenant, yields=progress.yields_turn, wait_s=progress.turn_wait_s)
                progress.is_waiting_for_turn, has_turn = False, True
                limit.reschedule(loop.time() + left_s)
            if has_turn:
                progress.release_turn = partial(turns.release, server, progress.tenant)
            if not is_tls:
                progress.turn_timer = loop.call_later(PLAIN_TURN_S, progress.end_turn)
                yield
                return
            progress.connect_limit, progress.hops_left = limit, 1 if self._proxy is None else 2
            try:
                yield
            finally:
                progress.connect_limit = None
                progress.end_turn()

    async def _server_of(self, request: aiohttp.ClientRequest, progress: HttpRequestProgress) -> Hashable:
        """Identify a request's server by its addresses and port. Only a proxy knows the addresses behind it, so the name stands in."""
        key = request.connection_key
        if self._proxy is not None or is_address(key.host):
            return frozenset([key.host]), key.port
        try:
            progress.addresses = await self._names.addresses(progress.tenant, key.host)
        except OSError as error:
            raise aiohttp.ClientConnectorDNSError(key, error) from error
        return frozenset(address for _, address in progress.addresses), key.port

    def _socket(self, address: tuple[Any, ...]) -> socket.socket:
        """Create the socket for an address, if the address is allowed. No URL spelling, DNS response or redirect can bypass this check."""
        progress = _PROGRESS.get()
        progress.is_connection_new = True
        family, kind, protocol, _, at = address
        if self._proxy is None and not self._may_be_called(at[0]):
            progress.refused = at[0]
            raise CallbackAddressBlockedError(f"{at[0]} is not an allowed address")
        progress.is_dialled = True
        made = socket.socket(family=family, type=kind, proto=protocol)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _KEEPALIVE.items():
            if hasattr(socket, name):
                made.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        return made

    def key_ahead(self, call: ExpectedCall) -> ConnectionKey | None:
        """Return the pool's key for the connection that a call will need, or None if none may be opened ahead."""
        request = self._request_ahead(call)
        return None if request is None else request.connection_key

    def _request_ahead(self, call: ExpectedCall) -> aiohttp.ClientRequest | None:
        request = self._reusable(call.tenant, call.url) if call.may_connect else None
        return request if request is not None and self.pool.habits.may_stay_open(request.connection_key) else None

    def _reusable(self, tenant: str, url: str) -> aiohttp.ClientRequest | None:
        """Return a request that describes a call's connection, if that uses TLS and can be reused."""
        place = _destination_of(url)
        if place.url.scheme != "https" or (place.address and not self._may_be_called(place.address)):
            return None
        if (host := self._hosts.get(tenant, place.host)).fault:
            return None
        request = self._plain.origin_request(place.origin, host.tls or True, *([URL(self._proxy)] if self._proxy else []))
        return request if self.pool.habits.keeps_alive(request.connection_key) else None

    async def connect_ahead(self, call: ExpectedCall, timeout_s: float) -> BoundedResponseHandler | None:
        """Open a connection under the same rules as the call itself, or only resolve its host if `key_ahead` forbids that.

        Return the connection, which is in the pool, or None. Errors are left for the call to find and report.
        """
        _PROGRESS.set(HttpRequestProgress(call.tenant))
        try:
            async with asyncio.timeout(timeout_s):
                if (request := self._request_ahead(call)) is not None:
                    return await self.pool.open_ahead(request, self._kept.timeout)
                if self._proxy is None and not (place := _destination_of(call.url)).address:
                    await self._names.addresses(call.tenant, place.host)
        except Exception as error:
            without_frames(error)
        return None

    async def _wait_to_share(self, job: ClaimedCallback, host: tuple[str, URL], progress: HttpRequestProgress) -> None:
        request = self._reusable(job.tenant, job.target.url)
        if request is not None and not self.pool.has_idle(request.connection_key):
            progress.is_waiting_to_share = True
            await self._sharing.wait(host)
            progress.is_waiting_to_share = False

    async def call(
        self, job: OutgoingWebhookRequest, progress: HttpRequestProgress | None = None
    ) -> CallbackHttpResponse | CallbackTransportFailure:
        """Send the request within the job's `timeout_s`. Every failure is returned as `CallbackTransportFailure`; only `CancelledError`,
        `BlobReadsBusy` and `ServerBusy` are raised. A caller that needs to know how far the request has got passes its own `progress`.
        """
        progress = progress or HttpRequestProgress(job.tenant)
        _PROGRESS.set(progress)
        if isinstance(job, ClaimedCallback):
            progress.yields_turn, progress.turn_wait_s = job.may_wait, min(job.timeout_s * WAIT_SHARE, WAIT_S_MAX)
        try:
            host = job.tenant, _destination_of(job.target.url).origin
            if isinstance(job, ClaimedCallback) and job.may_wait and self._sharing.is_worth_waiting(host):
                await self._wait_to_share(job, host, progress)  # the receiver still gets the whole of `timeout_s`
            self._sharing.begin(host)
            try:
                async with asyncio.timeout(job.timeout_s):
                    return await self._call(job, progress)
            finally:
                progress.has_ended = True
                progress.end_turn()
                self._sharing.end(host)
        except (BlobReadsBusy, ServerBusy):
            raise
        except CallbackSecretError as error:
            return CallbackTransportFailure("secret-missing", str(error))
        except Exception as error:
            failure = _failure_of(error, job, progress)
            without_frames(error)
            return failure

    async def _call(self, job: OutgoingWebhookRequest, progress: HttpRequestProgress) -> CallbackHttpResponse | CallbackTransportFailure:
        place = _destination_of(job.target.url)
        if place.address and not self._may_be_called(place.address):
            return _refused(place.address)  # with a proxy, this is the only address check
        host = self._hosts.get(job.tenant, place.host) if place.url.scheme == "https" else None
        if host is not None and host.fault:
            raise CallbackSecretError(host.fault)
        now_s = self._wall_s()
        headers = self._headers(job, host, now_s)
        signer = Signer(idempotency_key=job.idempotency_key, at_s=int(now_s), secrets=job.signing_secrets)
        body = None if job.target.method in METHODS_WITHOUT_BODY else await self._signed_body(job, signer, progress)
        progress.blob = body if isinstance(body, BlobBody) else None
        headers.update(signer.headers())
        request = {
            "method": job.target.method,
            "url": place.url,
            "data": body,
            "headers": headers,
            "ssl": True if host is None or host.tls is None else host.tls,
            "proxy": self._proxy,
            "allow_redirects": False,
            "middlewares": (_prevent_retry,) if job.target.method in _RETRIED_BY_AIOHTTP else None,
        }
        try:
            if self._proxy is None and not isinstance(body, BlobBody) and len(body or b"") <= PLAIN_BODY_BYTES_MAX:
                response = await self._exchange_plain(place, request, progress)
            else:
                response = await _exchange(self._kept, request, progress, self._pause_parsing)
            was_closed_as_idle = progress.met_idle_timeout
        except (aiohttp.ServerDisconnectedError, aiohttp.ClientOSError, aiohttp.ClientPayloadError):
            if not (was_closed_as_idle := progress.met_idle_close or progress.met_idle_timeout):
                raise
        if was_closed_as_idle:
            # This is the only case in which one attempt sends two requests. After any other disconnect the handler may have run.
            progress.status, progress.yields_turn, progress.turn_wait_s = None, False, None
            response = await _exchange(self._fresh, request, progress, self._pause_parsing)
        if isinstance(response, CallbackHttpResponse) and response.status >= 400:
            return self._explain(response, job, host, body)
        return response

    def _explain(
        self, response: CallbackHttpResponse, job: OutgoingWebhookRequest, host: CallbackHostCredentials | None, body: object
    ) -> CallbackHttpResponse:
        """Add what the sender knows about the cause of a rejection. `host` and `body` are those that the request was sent with."""
        place = _destination_of(job.target.url)
        if response.status == 400 and body == b"null" and not isinstance(job.target.body, str):
            return replace(response, hint=_NULL_HINT)
        if response.status == 407 and self._proxy is not None and place.url.scheme == "http":
            # The proxy may only be relaying the handler's response, so this uses an attempt. For https, the CONNECT fails instead.
            return replace(response, hint="executor.proxy must accept this node without a password", is_retryable=True)
        if response.status == 401 and host is not None:
            names = [value.secret for value in job.target.headers.values() if isinstance(value, SecretHeader)]
            current = self._hosts.reread(job.tenant, place.host) if names else host
            if any(current.values.get(name) != host.values[name] for name in names):
                return replace(response, hint="a secret in the request has changed since it was read", is_retryable=True)
        return response

    async def _exchange_plain(
        self, place: _Destination, request: dict[str, Any], progress: HttpRequestProgress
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

    async def _signed_body(self, job: OutgoingWebhookRequest, signer: Signer, progress: HttpRequestProgress) -> bytes | BlobBody:
        if job.payload_ref is None:
            signer.update(body := job.target.body.encode() if isinstance(job.target.body, str) else bytes(job.payload))
            return body

        assert self._blobs is not None
        progress.is_signing_blob = True
        size = await self._blobs.read_to_sign(job.tenant, job.payload_ref, signer.update, timeout_s=job.timeout_s)
        progress.is_signing_blob = False
        return BlobBody(partial(self._blobs.upload, job.tenant, job.payload_ref, origin_of(job.target.url).name), size)

    def _headers(self, job: OutgoingWebhookRequest, host: CallbackHostCredentials | None, now_s: float) -> CIMultiDict[str]:
        """Build the HTTP headers of a callback or sink request.

        `host` supplies the values of secret headers. It is None if the connection is not encrypted, and a secret header then raises
        `CallbackSecretError`.
        """
        headers = CIMultiDict({"User-Agent": self._agent, "Accept-Encoding": "identity"})  # responses are never decompressed
        if job.target.method not in METHODS_WITHOUT_BODY:
            headers["Content-Type"] = _default_content_type(job)
        for name, value in job.target.headers.items():
            if isinstance(value, SecretHeader):
                if host is None:
                    raise CallbackSecretError(f"the header {name} contains a secret, so the URL must use https")
                headers[name] = host.value(value.secret)
            else:
                headers[name] = value
        deadline_ms = int((now_s + job.timeout_s) * 1000)  # rounded down, so that the receiver is never promised time that it lacks
        own = {"Idempotency-Key": job.idempotency_key, "Wheelsched-Deadline": format_instant(deadline_ms)}
        if isinstance(job, ClaimedCallback):
            own |= _job_headers(job)
        headers.update(own)
        return headers


def _default_content_type(job: OutgoingWebhookRequest) -> str:
    if isinstance(job.target.body, str):
        return "text/plain; charset=utf-8"
    return "application/json" if job.payload_ref is None else "application/octet-stream"


def _job_headers(job: ClaimedCallback) -> dict[str, str]:
    values = {
        "Wheelsched-Job-Id": job.job_id,
        "Wheelsched-Queue": job.queue,
        "Wheelsched-Attempt": str(job.attempt),
        "Wheelsched-Max-Attempts": str(job.max_attempts),
        "Wheelsched-Fencing-Token": str(job.fencing_token),
        "Wheelsched-Fire-At": job.fire_at,
        "Wheelsched-Schedule": job.schedule,
        "Wheelsched-Scheduled-For": job.scheduled_for,
        "traceparent": tracing.traceparent() or job.traceparent,
    }
    return {name: value for name, value in values.items() if value is not None}


class _AiohttpResolverAdapter(AbstractResolver):
    """An adapter that makes aiohttp resolve names through `DnsResolver`, on behalf of the current request's tenant."""

    def __init__(self, names: DnsResolver) -> None:
        self._names = names

    async def resolve(self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET) -> list[ResolveResult]:
        progress = _PROGRESS.get()
        found = progress.addresses or await self._names.addresses(progress.tenant, host)
        return [
            ResolveResult(hostname=host, host=address, port=port, family=kind, proto=0, flags=socket.AI_NUMERICHOST)
            for kind, address in found
        ]

    async def close(self) -> None:
        """Do nothing, because `CallbackSender` closes the underlying resolver."""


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
        body += part[: KEPT_BYTES_MAX + 1 - len(body)]  # one byte more shows that the body was cut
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


def _refused(address: str) -> CallbackTransportFailure:
    return CallbackTransportFailure("address-refused", f"{address} is not a public address; add it to executor.allow_networks to allow it")


def _failure_of(error: Exception, job: OutgoingWebhookRequest, progress: HttpRequestProgress) -> CallbackTransportFailure:
    if progress.is_signing_blob or isinstance(error.__cause__, BlobUnavailable):
        reason = str(error.__cause__ or error) or "the read timed out"
        return CallbackTransportFailure("blob-unavailable", f"{job.payload_ref} cannot be read: {reason}")
    if progress.refused and not progress.is_dialled:
        return _refused(progress.refused)
    return replace(_classify_error(error, job, progress), is_unsent=not progress.is_connected)


def _classify_error(error: Exception, job: OutgoingWebhookRequest, progress: HttpRequestProgress) -> CallbackTransportFailure:
    status = progress.status
    match error:
        case aiohttp.ConnectionTimeoutError():
            return CallbackTransportFailure("connection", f"the connection attempt timed out after {CONNECT_S:g} s")
        case TimeoutError():
            return CallbackTransportFailure("timeout", f"the response was not complete after {job.timeout_s:g} s (timeout_s)", status)
        case aiohttp.ClientConnectorCertificateError(certificate_error=cause):
            return CallbackTransportFailure("tls", f"the server's certificate was rejected: {getattr(cause, 'verify_message', cause)}")
        case aiohttp.ClientConnectorError(os_error=cause):
            trouble: Trouble = "connection"
            if isinstance(error, aiohttp.ClientConnectorDNSError):
                trouble = "dns"
            elif isinstance(error, aiohttp.ClientSSLError):
                # This errno is OpenSSL's, and `os.strerror` would misreport it as "Operation not permitted".
                return CallbackTransportFailure(
                    "tls", f"the TLS handshake with {error.host}:{error.port} failed: {getattr(cause, 'reason', None) or cause}"
                )
            why = os.strerror(cause.errno) if cause.errno is not None and cause.errno > 0 else cause.strerror or str(cause)
            return CallbackTransportFailure(trouble, f"cannot connect to {error.host}:{error.port}: {why}")
        case aiohttp.ClientHttpProxyError():
            return CallbackTransportFailure("connection", f"the proxy returned {error.status} {error.message}")
        case aiohttp.ClientResponseError() | HttpProcessingError():
            detail = " ".join(error.message.split())[:200]
            return CallbackTransportFailure("invalid-answer", f"the response is not valid HTTP: {detail}", status)
        case aiohttp.ClientPayloadError():
            return CallbackTransportFailure("connection", "the connection closed before the response was complete", status)
        case aiohttp.ServerDisconnectedError():
            what = "a complete" if progress.handler is not None and progress.handler.has_received else "a"
            return CallbackTransportFailure("connection", f"the connection was closed without {what} response")
        case aiohttp.ClientError() | OSError():
            return CallbackTransportFailure("connection", f"the connection was lost: {error}", status)
    # Anything else is a bug in the executor. It fails only this attempt.
    log.error("callback_failed", idempotency_key=job.idempotency_key, exc_info=error)
    return CallbackTransportFailure("internal", f"the request could not be sent: {error}", status)


@dataclass(frozen=True, slots=True)
class _Destination:
    """The parsed destination of a request.

    `host` is in lower case, without brackets. `address` equals `host` if that is an IP address, and is otherwise empty.
    """

    url: URL
    origin: URL
    host: str
    address: str


@lru_cache(maxsize=4_096)
def _destination_of(text: str) -> _Destination:
    """Parse a target URL. The path and query are not re-encoded, because turning `%2F` into a slash would break a signature over them."""
    origin, after = origin_of(text), _AUTHORITY.sub("", text)
    host = plain_host(origin.host)
    url = URL(origin.name.replace(origin.host, host, 1) + after, encoded=True)
    return _Destination(url, url.origin(), host, host if is_address(host) else "")
