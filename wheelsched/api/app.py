"""The steps that every request goes through: routing, authentication, header and query checks, the handler, errors and metrics."""

from __future__ import annotations

import re
import time
from asyncio import CancelledError, sleep
from collections.abc import AsyncIterator, Mapping
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Final, Protocol
from urllib.parse import parse_qs, unquote, unquote_plus

import structlog
from msgspec import Raw
from multidict import CIMultiDict, MultiMapping, istr

from wheelsched import tracing
from wheelsched.api import console, openapi
from wheelsched.api.codec import preconditions
from wheelsched.api.context.fair_queue import BYTES_PER_ITEM, ITEMS_MAX, RequestCategory
from wheelsched.api.context.metrics import RequestMetrics
from wheelsched.api.context.request import PROBLEM, Request, Response
from wheelsched.api.context.shared_state import SharedHttpHandlerState
from wheelsched.api.forwarding import RequestForwarder
from wheelsched.api.handlers import admin, attempts, blobs, claims, create_jobs
from wheelsched.api.handlers.audit import author_of
from wheelsched.api.handlers.create_jobs import SingleCreate
from wheelsched.api.origin_policy import OriginPolicy
from wheelsched.api.routes import ROUTES, Route, find
from wheelsched.cluster.routing.meta_gate import MetaGate
from wheelsched.core.errors import (
    InvalidRequest,
    MethodNotAllowed,
    NotAcceptable,
    NotFound,
    Unavailable,
    UnsupportedMediaType,
    WheelschedError,
)
from wheelsched.core.schemas import problem
from wheelsched.core.schemas.base import Nothing
from wheelsched.core.schemas.nulls import is_null_body
from wheelsched.core.schemas.problem import invalid
from wheelsched.core.schemas.strict_json import decode, encode, shown
from wheelsched.core.tracebacks import without_frames
from wheelsched.node import Node
from wheelsched.services.tenants.auth import Principal

log = structlog.get_logger(__name__)

_ACCEPT_CACHE_MAX: Final = 1_000
# Revoking a token must take effect within a second, so the token is checked again if the body took longer than this to arrive.
_ARRIVED_SOON_S: Final = 0.5
_FROZEN_MS: Final = 1_000
_ACKNOWLEDGEMENTS: Final = (attempts.acknowledge, attempts.acknowledge_batch)
# W3C Trace Context, 3.2: version, trace, parent, flags. Later versions may append fields after a dash.
_TRACEPARENT: Final = re.compile(r"(?!ff)[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}(?:\Z|-)")
_TRACEPARENT_LENGTH: Final = 55
# These headers are looked up in many requests, and a lookup by plain `str` takes twice as long.
_IF_MATCH: Final = istr(preconditions.IF_MATCH)
_IF_NONE_MATCH: Final = istr(preconditions.IF_NONE_MATCH)
_FORWARDED_PREFIX: Final = istr("X-Forwarded-Prefix")
# Only a plain path is accepted as a prefix, because anything else could redirect a client to another host.
_PREFIX: Final = re.compile(r"(?:/[A-Za-z0-9._~-]{1,64}){1,8}/?")
_ID: Final = re.compile(r"[!-~]{1,128}\Z")
# The paths, by prefix, that a standby node serves. Its `/readyz` responds with 503 and the reason "standby".
_SERVED_BY_STANDBY: Final = ("/livez", "/readyz", "/status", "/metrics", "/v1/cluster")
_CREATE_INDEX, _CREATE_ROUTE = next((index, route) for index, route in enumerate(ROUTES) if route.handler is create_jobs.create)
_STANDBY: Final = "standby: this node serves no requests until it is promoted; use an active node"


class RouteListener(Protocol):
    def on_route(self, route: Route) -> None:
        """Note which route the request matched. This is called before the body is read."""
        ...


class RequestBodySource(RouteListener, Protocol):
    """The source of a request's body: a network connection, or an in-process caller."""

    async def read(self, bytes_max: int, tenant: str = "") -> bytes:
        """Return the whole body. Raise `PayloadTooLarge` if it exceeds `bytes_max`, or `InvalidRequest` if it is incomplete."""
        ...

    def pieces(self, bytes_max: int) -> AsyncIterator[bytes]:
        """Yield the body in chunks as it arrives. Raise the same errors as `read`."""
        ...


class CreateGroup(RouteListener, Protocol):
    """Single creates that arrived together, and the `headers` that they share. `gathering.py` forms such groups."""

    headers: MultiMapping[str]

    def waiting(self) -> list[SingleCreate]:
        """Return the requests that have no response yet, and whose clients are still there."""
        ...

    def respond(self, single: SingleCreate, response: Response) -> None: ...


class Api:
    """The client-facing API of one node, independent of the transport. Use it from a single event loop."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.counters = RequestMetrics([(route.method, route.path) for route in ROUTES])
        self._forwarder = RequestForwarder(node)
        self.shared = SharedHttpHandlerState(
            node.clock,
            self.counters,
            openapi.document,
            node.access,
            node.is_contended,
            node.metrics.call_turn.observe,
            self._forwarder.subrequest,
        )
        self._forwarder.serve(self.shared)
        self._origins = OriginPolicy(node.settings.http, checks_host=node.access.is_open)
        self._scheme = "https" if node.settings.http.tls.cert_file else "http"
        self._accepts: dict[str, bool] = {}
        self._request_ids = map(f"req_{node.rng.getrandbits(40):010x}{{:06x}}".format, count())
        if node.settings.http.console:
            console.files()  # load the files now, so that no request waits for the disk

    async def handle(self, method: str, target: str, headers: MultiMapping[str], body: RequestBodySource) -> tuple[Response, str]:
        """Handle one request, and return the response and the request id. Errors become responses, so only cancellation is raised."""
        began_s = time.perf_counter()
        request_id = self.request_id(headers.get("X-Request-Id"))
        route_index = -1
        end_span = None
        try:
            path, _, query = target.partition("?")
            route_index, route, name = _route(method, path)
            caller, tenant = await self._admit(route, method, target, headers, body)
            gate = self.node.meta_gate
            request = self._request(method, path, query, name, headers, request_id, route)
            request.caller, request.tenant = caller, tenant
            if request.traceparent:
                shown_path = route.path.replace("{lease_token}", "REDACTED") if "{lease_token}" in route.path else _origin_form(path)
                end_span = tracing.serving(request.traceparent, method, route.path, request_id, scheme=self._scheme, path=shown_path)
            if route.check_lease is not None and route.scope is not None and not caller.scopes & route.scope:
                await route.check_lease(self.node, request)
            if route.body is bytes:
                _check_content_encoding(headers)
                request.pieces = self._pieces(request, body.pieces(route.body_bytes_max))
            elif route.body is not None:
                # A JSON parser may ignore a byte order mark (RFC 8259, 8.1), and Windows tools write one.
                request.body = (await body.read(route.body_bytes_max, tenant)).removeprefix(b"\xef\xbb\xbf")
                if time.perf_counter() - began_s > _ARRIVED_SOON_S:
                    await self._check_again(route, request, headers)
                if request.body:
                    _check_media_type(headers)
                    if route.body_optional and is_null_body(route.body, request.body):
                        request.body = b"{}"
                elif route.body_optional:
                    request.body = b"{}"
                if route.body is Nothing:
                    decode(Nothing, request.body)
            if route.action:
                request.author = author_of(self.node, request, route.action)
            if route.creates or route.is_poll:
                self.node.check_admission(new_jobs=route.creates)
            elif route.lane is not RequestCategory.WORK and route.path.endswith(":heartbeat"):
                self._reject_if_no_lease_can_be_renewed()
            if name and route.method != "GET" and (_IF_MATCH in headers or _IF_NONE_MATCH in headers):
                await _check_preconditions(route, request, headers)
            if query and route.long_poll is not None:
                body.on_route(replace(route, is_poll=True))
                response = await route.long_poll(self.node, request, partial(self._dispatch_fairly, route))
            else:
                # Polls and long requests must not hold a fair-queue slot while they wait. A claim takes its own slot.
                response = await (self._forwarder.dispatch if route.is_poll or route.is_long else self._dispatch_fairly)(route, request)
            if gate is not None and route.method == "GET" and not gate.is_open():  # it may have closed during a long poll
                await self._wait_at_gate(gate, route, headers)
                self.node.access.check_valid(caller, tenant)
            if response.payload_ref:
                response = await blobs.with_blob(self.node, tenant, response.payload_ref, response.headers)
        except MethodNotAllowed as error:
            response = self._origins.preflight(headers, error.allowed) or self.error_response(error, request_id)
        except WheelschedError as error:
            if route_index >= 0:
                self.shared.rejections.note(error, request_id, route.operation_id)
            response = self.error_response(error, request_id)
        except Exception:
            log.exception("request_failed", request_id=request_id, method=method, path=target.partition("?")[0])
            response = self.error_response(_internal(request_id), request_id)
        except CancelledError:
            if end_span is not None:
                end_span(None)
            raise
        if end_span is not None:
            end_span(response.status)
        if response.headers and _FORWARDED_PREFIX in headers:
            response.headers = _with_prefix(response.headers, headers[_FORWARDED_PREFIX])
        response.headers += self._origins.headers(headers)
        self.counters.of(route_index).add(response.status, time.perf_counter() - began_s)
        return response, request_id

    async def handle_creates(self, group: CreateGroup) -> None:
        """Handle the simultaneous single creates of one caller, with the steps that `handle` takes for each of them alone.

        Every request that still waits gets its own response, through `group.respond`. Only cancellation is raised.
        """
        began_s, headers, route = time.perf_counter(), group.headers, _CREATE_ROUTE
        counter, prefix, origin_lines = self.counters.of(_CREATE_INDEX), headers.get(_FORWARDED_PREFIX), self._origins.headers(headers)

        def respond(single: SingleCreate, response: Response | WheelschedError) -> None:
            if type(response) is not Response:
                assert isinstance(response, WheelschedError)
                self.shared.rejections.note(response, single.request_id, route.operation_id)
                response = self.error_response(response, single.request_id)
            if prefix is not None:
                response.headers = _with_prefix(response.headers, prefix)
            response.headers += origin_lines
            counter.add(response.status, time.perf_counter() - began_s)
            group.respond(single, response)

        try:
            caller, tenant = await self._admit(route, "POST", route.path, headers, group)
            if not (singles := group.waiting()):
                return
            request = self._request("POST", route.path, "", "", headers, singles[0].request_id, route)
            request.caller, request.tenant, request.body = caller, tenant, b"".join([single.body for single in singles])
            if time.perf_counter() - began_s > _ARRIVED_SOON_S:
                await self._check_again(route, request, headers)
            _check_media_type(headers)
            self.node.check_admission(new_jobs=True)
            queue, size = self.shared.work_queue, max(len(singles), len(request.body) // BYTES_PER_ITEM)
            slot = queue.try_take(tenant, size)
            with slot or await queue.take(tenant, size):
                if slot is None:
                    self.node.access.check_valid(caller, tenant)  # the token may have been revoked during the wait
                    singles = group.waiting()
                await create_jobs.create_singles(self.node, request, singles, respond)
        except WheelschedError as error:
            for single in group.waiting():
                respond(single, error)
        except Exception:
            for single in group.waiting():
                log.exception("request_failed", request_id=single.request_id, method="POST", path=route.path)
                respond(single, _internal(single.request_id))

    async def _admit(
        self, route: Route, method: str, target: str, headers: MultiMapping[str], source: RouteListener
    ) -> tuple[Principal, str]:
        """Check that this node may serve the request and that its caller may make it. Return the caller and the tenant."""
        node = self.node
        source.on_route(route)
        if node.lag.lag_ms > _FROZEN_MS and _is_harmful_when_late(route):
            await _cancel_if_abandoned(route, source)
        self._origins.check(method, target, headers)
        if node.roster.is_standby and not route.path.startswith(_SERVED_BY_STANDBY):
            raise Unavailable(_STANDBY, retry_after_s=1)
        if route.tag == "clock":
            admin.require_virtual_clock(node)
        if (gate := node.meta_gate) is not None and not gate.is_open():
            await self._wait_at_gate(gate, route, headers)
        return await node.access.admit(route, headers)

    async def _check_again(self, route: Route, request: Request, headers: Mapping[str, str]) -> None:
        """Check that the token of a request that was admitted a while ago is still valid."""
        if (gate := self.node.meta_gate) is not None and not gate.is_open():
            await self._wait_at_gate(gate, route, headers)
        self.node.access.check_valid(request.caller, request.tenant)

    async def _wait_at_gate(self, gate: MetaGate, route: Route, headers: Mapping[str, str]) -> None:
        """Wait until this node has recent tokens and settings, or raise `Unavailable`, unless the request depends on neither.

        An operator can thus inspect a stale node with a token from the admin file, which is not stored in the meta group.
        """
        if route.scope is None and route.method == "GET":
            return
        if route.path.startswith(_SERVED_BY_STANDBY):
            caller, _ = await self.node.access.admit(route, headers)
            if not caller.token_id:
                return
        await gate.wait_open()

    def _reject_if_no_lease_can_be_renewed(self) -> None:
        """Reject a heartbeat at once if this node is behind a proxy and cut off from all leaders.

        Its worker cannot avoid this node, and would use up the lease by waiting here. A proxy also overlooks a 503 in a batch's results.
        """
        settings, reach = self.node.settings, self.node.leaders.reach
        if settings.http.behind_proxy and reach.is_cut_off and reach.missed_count > settings.cluster.group_count:
            raise Unavailable(f"{reach.reason()}; send the heartbeat to another node", retry_after_s=1)

    async def _pieces(self, request: Request, pieces: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        """Yield the chunks of a streamed body, checking for each that the caller's token is still valid."""
        async for piece in pieces:
            self.node.access.check_valid(request.caller, request.tenant)
            yield piece

    async def _dispatch_fairly(self, route: Route, request: Request) -> Response:
        """Dispatch a request once the fair queue, which shares this node's capacity between tenants, has admitted it.

        The request holds a slot in that queue while it is handled.
        """
        size = route.item_count(request.body)
        queue, tenant = self.shared.lanes[route.lane], request.tenant
        if route.lane is RequestCategory.WORK:
            if len(request.body) > size * BYTES_PER_ITEM:
                size = min(len(request.body) // BYTES_PER_ITEM, ITEMS_MAX)
            if b'"payload_ref"' in request.body:
                queue = self.shared.blob_queue
        slot = queue.try_take(tenant, size)
        with slot or await queue.take(tenant, size):
            if slot is None:
                self.node.access.check_valid(request.caller, request.tenant)  # the token may have been revoked during the wait
            return await self._forwarder.dispatch(route, request)

    def unreadable(self, error: WheelschedError) -> tuple[Response, str]:
        """Return the error response and a new request id for input that was rejected before routing, such as malformed HTTP."""
        request_id = next(self._request_ids)
        response = self.error_response(error, request_id)
        self.counters.unrouted.add(response.status, 0.0)
        return response, request_id

    def error_response(self, error: WheelschedError, request_id: str) -> Response:
        """Return the problem+json response for an error."""
        return Response(error.status, encode(problem.problem_of(without_frames(error), request_id)), PROBLEM, problem.headers(error))

    def request_id(self, given: str | None) -> str:
        """Return the value of a request's `X-Request-Id` header if it is valid, and otherwise a new id."""
        return given if given is not None and _ID.match(given) is not None else next(self._request_ids)

    def _request(self, method: str, path: str, query: str, name: str, headers: MultiMapping[str], request_id: str, route: Route) -> Request:
        request = Request(self.shared, method, path, headers, b"", request_id, _decoded(name) if "%" in name else name)
        if route.strict:
            accept = headers.get("Accept")
            if accept is not None and accept != "*/*" and accept != "application/json" and route.responses.get(200) not in (bytes, Raw):
                self._check_accept(", ".join(headers.getall("Accept")))
            if query:
                request.query = _query(query, route)
        elif query and route.query:
            request.query = parse_qs(query)
        if (traceparent := headers.get("traceparent")) is not None:
            request.traceparent = valid_traceparent(traceparent)
        return request

    def _check_accept(self, accept: str) -> None:
        allows = self._accepts.get(accept)
        if allows is None:
            if len(self._accepts) >= _ACCEPT_CACHE_MAX:
                self._accepts.clear()
            allows = self._accepts[accept] = _allows_json(accept)
        if not allows:
            raise NotAcceptable(f"Accept {shown(accept)} excludes application/json, the only supported type; omit the header")


def valid_traceparent(header: str) -> str:
    """Return a `traceparent` header as version 00. An invalid one is neither stored nor echoed (W3C Trace Context, 4.3), so return ""."""
    if _TRACEPARENT.match(header) is None:
        return ""
    if not header.startswith("00"):
        return "00" + header[2:_TRACEPARENT_LENGTH]
    return header if len(header) == _TRACEPARENT_LENGTH else ""


def _is_harmful_when_late(route: Route) -> bool:
    return route.method != "GET" if route.lane is RequestCategory.WORK else route.handler in _ACKNOWLEDGEMENTS


async def _cancel_if_abandoned(route: Route, source: RouteListener) -> None:
    """Let the client's end of file cancel this request, as it does a poll, and allow time to read one that has already arrived.

    The request may have waited while the node was frozen. If its client has given up and moved to another node, it would now undo the
    client's later changes, for example by pausing a queue that has been resumed. An acknowledgement would make a job DEAD, although its
    worker never got the response, and so never began the work.
    """
    source.on_route(replace(route, is_poll=True))
    for _ in range(3):  # a busy loop may run a timer before it reads its sockets again
        await sleep(0.005)


def is_urgent(method: str, target: str) -> bool:
    """Return whether a request is a health probe, a heartbeat or a completion. These are served even beyond the connection limit."""
    try:
        return _route(method, target.partition("?")[0])[1].lane is not RequestCategory.WORK
    except WheelschedError:
        return False


def is_claim(method: str, target: str) -> bool:
    """Return whether a request is a worker's claim."""
    try:
        return _route(method, target.partition("?")[0])[1].handler in (claims.claim_queue, claims.claim_queues)
    except WheelschedError:
        return False


def _internal(request_id: str) -> WheelschedError:
    return WheelschedError(f"internal server error; please report it with the node's log entry for request_id {request_id}")


async def _check_preconditions(route: Route, request: Request, headers: MultiMapping[str]) -> None:
    """Raise `VersionMismatch` if the request's `If-Match` or `If-None-Match` condition is false. This runs before anything changes.

    Some routes compare the resource's version with `If-Match` as part of the change itself. On such a route, the check is left to the
    handler if the request has no `If-None-Match`, and its `If-Match` lists versions rather than `*`.

    If the request repeats either header, its values are joined into one in `request.headers`, so that they are forwarded together.
    """
    request.headers = joined = CIMultiDict(headers)
    for name in (_IF_MATCH, _IF_NONE_MATCH):
        if name in headers:
            joined[name] = ", ".join(headers.getall(name))  # several lines are one list (RFC 9110, 5.3)
    if not route.compares_versions or _IF_NONE_MATCH in headers or preconditions.versions_in(request, _IF_MATCH) is None:
        await preconditions.check_first(request, route.resource_path(request.name))


def _with_prefix(lines: tuple[bytes, ...], prefix: str) -> tuple[bytes, ...]:
    """Return the response's header lines, with `prefix` inserted before the path in the `Location` header.

    `prefix` comes from `X-Forwarded-Prefix`, and is the part of the path that a reverse proxy removed. An invalid prefix is ignored.
    """
    if _PREFIX.fullmatch(prefix) is None:
        return lines
    start = b"Location: %b/" % prefix.removesuffix("/").encode()
    return tuple(start + line.removeprefix(b"Location: /") if line.startswith(b"Location: /") else line for line in lines)


def _origin_form(path: str) -> str:
    """Return the path of a request target, which may be in absolute form. A server must accept that form (RFC 9112, 3.2.2)."""
    return path if path.startswith("/") else "/" + path.partition("://")[2].partition("/")[2]


def _route(method: str, path: str) -> tuple[int, Route, str]:
    """Find the route for a request. Raise `NotFound` for an unknown path, or `MethodNotAllowed` for an unsupported method.

    Return the route's index in the route table, the route, and the value of the path's `{…}` parameter, still percent-encoded.
    """
    path = _origin_form(path)
    if method == "POST" and "%3" in path and ":" not in path:
        # Some clients escape the colon before a verb. No name holds a colon, so it cannot mean anything else.
        path = re.sub(r"%3[Aa](?=[a-z]+\Z)", ":", path)
    methods, name = find(path)
    if methods is None:
        raise NotFound(f"unknown path {shown(path)}; /openapi.json lists all endpoints")
    found = methods.get(method)
    if found is None and method == "HEAD":
        found = methods.get("GET")
    if found is None:
        allowed = sorted({*methods, *(("HEAD",) if "GET" in methods else ())})
        raise MethodNotAllowed(f"{path} does not support {method}; use {', '.join(allowed)}", allowed=allowed)
    return (*found, name)


def _decoded(name: str) -> str:
    try:
        return unquote(name, errors="strict")
    except UnicodeDecodeError:
        raise InvalidRequest(f"{shown(name)} in the path is not valid percent-encoded UTF-8") from None


def _query(text: str, route: Route) -> dict[str, list[str]]:
    """Parse a query string. Raise `InvalidRequest` for a parameter that is unknown, badly encoded or wrongly repeated."""
    allowed = {param.name: param for param in route.query}
    query: dict[str, list[str]] = {}
    for pair in text.partition("#")[0].split("&"):
        if not pair:
            continue
        name, _, value = pair.partition("=")
        try:
            name, value = unquote_plus(name, errors="strict"), unquote_plus(value, errors="strict")
        except UnicodeDecodeError:
            raise InvalidRequest(f"{shown(pair)} in the query is not valid percent-encoded UTF-8") from None
        param = allowed.get(name)
        if param is None:
            known = f"expected one of {', '.join(allowed)}" if allowed else "this endpoint takes no query parameters"
            raise invalid(f"?{name}", f"unknown query parameter {shown(name)}; {known}")
        if name in query and not param.repeats:
            raise invalid(f"?{name}", f"{name} is given more than once; give it once")
        query.setdefault(name, []).append(value)
    return query


def _check_media_type(headers: MultiMapping[str]) -> None:
    given = headers.get("Content-Type")
    if given is not None and given != "application/json":
        media_type, _, parameters = given.lower().partition(";")
        charset = re.search(r'charset\s*=\s*"?([^";\s]+)', parameters)
        if media_type.strip() != "application/json" or (charset is not None and charset[1] not in ("utf-8", "utf8")):
            raise UnsupportedMediaType(f"Content-Type {shown(given)} is not supported; send application/json in UTF-8")
    if "Content-Encoding" in headers:
        _check_content_encoding(headers)


def _check_content_encoding(headers: MultiMapping[str]) -> None:
    encoding = next((given for given in headers.getall("Content-Encoding", ()) if given.lower() != "identity"), None)
    if encoding is not None:
        raise UnsupportedMediaType(f"Content-Encoding {shown(encoding)} is not supported; send the body uncompressed")


def _allows_json(accept: str) -> bool:
    """Return whether an `Accept` header allows JSON. The most specific matching media range decides (RFC 9110, 12.5.1)."""
    best, allows = -1, False
    for text in accept.lower().split(","):
        media_range, *parameters = (part.strip() for part in text.split(";"))
        rank = {"*/*": 0, "application/*": 1, "application/json": 2}.get(media_range, -1)
        if rank < best or rank < 0:
            continue
        quality = next((part[2:].strip() for part in parameters if part.startswith("q=")), "1")
        try:
            is_wanted = float(quality) > 0
        except ValueError:
            is_wanted = True
        allows = is_wanted or (allows and rank == best)
        best = rank
    return allows or not accept.strip()
