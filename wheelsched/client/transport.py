"""Sends a request, retries it, and fails over to other nodes. This is the only module that decides which requests are safe to resend.

Subclasses do the I/O: `async_transport.py` on an event loop, and `blocking_transport.py` with blocking sockets. Both make a try with
`connection_pool.py`, and speak HTTP through `http1.py`.

A client with several addresses starts at a random one. It moves to the next when a node is unreachable, returns 503 or 504, or stops
responding, and when a caller interrupts a request, because the caller's deadline may be shorter than any of the client's.

A long poll is slow on purpose, so a request is not abandoned just because it has waited `QUIET_S`. Instead, the client sends a
`PROBE` on another connection, and treats the node as unresponsive only if that times out too. Nodes apply the same rule to each other in
`cluster/routing/reachability.py`.
"""

from __future__ import annotations

import errno
import math
import os
import re
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from enum import Enum
from random import Random
from typing import Any, Final, Protocol
from urllib.parse import quote, urlencode

import msgspec

from wheelsched import tracing
from wheelsched.client.access import Access
from wheelsched.client.durations import Seconds, seconds
from wheelsched.client.encoding import decode
from wheelsched.client.enqueue_deadline import EnqueueDeadline, OutageState
from wheelsched.client.open_claims import OpenClaims
from wheelsched.client.places import Places
from wheelsched.core import placed_keys
from wheelsched.core.data_dirs import DATA_DIR_VARIABLE, TOKEN_FILE, url_of_data_dir
from wheelsched.core.errors import (
    BY_CODE,
    Forbidden,
    OutcomeUnknown,
    PayloadTooLarge,
    QuotaExceeded,
    Unauthenticated,
    Unavailable,
    WheelschedError,
)
from wheelsched.core.masking import drop_tracebacks, hides_frames, masked_url
from wheelsched.core.schemas.problem import TYPE_PREFIX, from_problem
from wheelsched.core.urls import DEFAULT_URL, URL_VARIABLE, NodeEndpoint, parse_addresses, split_addresses

# If the server asks for a longer wait than this, the client does not retry. The caller finds the wait in the error's `retry_after_s`.
RETRY_AFTER_S_MAX: Final = 30.0
RETRIES_DEFAULT: Final = 4
# A token can be rotated several times during one call, such as a long poll.
TOKEN_RENEWALS_MAX: Final = 10
CONNECT_S_MAX: Final = 5.0
# A try that begins just before its call's deadline still gets this long.
TRY_S_MIN: Final = 0.05
# Whoever abandons a claim is usually shutting down, and must not wait long for a node.
ABANDON_S_MAX: Final = 2.0
# The next three apply only if there is another address to try. The client leaves an unresponsive node within `QUIET_S + PROBE_S`.
CONNECT_S_WITH_FALLBACK: Final = 2.0
QUIET_S: Final = 3.0
PROBE_S: Final = 4.0

# Error codes for responses without a problem document, which come from a proxy. A proxy may return 503 after forwarding the request.
_CODE_BY_STATUS: Final = {
    401: Unauthenticated.code,
    403: Forbidden.code,
    413: PayloadTooLarge.code,
    429: QuotaExceeded.code,
    502: OutcomeUnknown.code,
    503: OutcomeUnknown.code,
    504: OutcomeUnknown.code,
}
# The requests that enqueue, each with a field that a node's successful response always has.
_FIELD_BY_ENQUEUE: Final = {"/v1/jobs": b'"job_id"', "/v1/jobs:batch": b'"results"', "/v1/blobs": b'"payload_ref"'}
_SUCCESS_STATUSES: Final = frozenset(range(200, 300))
_CONFLICT_STATUSES: Final = (404, 409, 412)
READ_METHODS: Final = frozenset({"GET", "HEAD"})


@hides_frames
def urls_of(given: str | Sequence[str] | None, data_dir: str | os.PathLike[str] | None = None) -> list[str]:
    """Return the URLs in a sequence or a comma-separated string, or the address of the node in `data_dir`.

    The default is `WHEELSCHED_URL` or `WHEELSCHED_DATA_DIR`, or else the local node.
    """
    if given is None and data_dir is None:
        given, data_dir = os.environ.get(URL_VARIABLE) or None, os.environ.get(DATA_DIR_VARIABLE) or None
        if given and data_dir:
            raise ValueError(f"{URL_VARIABLE} and {DATA_DIR_VARIABLE} are both set; unset one of them")
    if data_dir is not None:
        if given is not None:
            raise ValueError("a URL and a data directory cannot be combined; give only one of them")
        return [url_of_data_dir(data_dir)]
    urls = split_addresses(given) if isinstance(given, str) else given
    return [DEFAULT_URL] if urls is None else [masked_url(url) for url in urls]


class Unreachable(Unavailable):
    """The client could not connect to any node, so nothing was accepted."""


class NodeFailed(Unreachable):
    """The node of a data directory cannot start, so a retry is useless."""


class PoolExhausted(Unreachable):
    """The request was not sent, because other requests held all of the client's connections."""


class NotRouted(Unavailable):
    """A proxy has responded to an enqueue with 404, as some do while they have no node to forward it to."""


class Silent(TimeoutError):
    """The node responded neither to a request nor to the probe that followed it."""

    def __init__(self) -> None:
        super().__init__(f"the node did not respond to the request, or to /livez within {PROBE_S:g} s")


class Repeat(Enum):
    """When a request may be retried."""

    ALWAYS = "always"  # The request is idempotent, or has an idempotency key.
    REFUSED = "refused"  # Retry only if the previous try was certainly not accepted.
    NEVER = "never"


class _Random(Protocol):
    def random(self) -> float: ...


class Headers(Protocol):
    """A response's headers. Names are case-insensitive."""

    def get(self, name: str, /) -> str | None: ...


Exchanged = tuple[int, Headers, bytes]  # a response's status, headers and body


class Backoff(msgspec.Struct, frozen=True):
    """How long the client waits before retrying a request: a random time up to a limit that doubles with each try.

    This is "full jitter" from M. Brooker, "Exponential Backoff And Jitter", AWS Architecture Blog, 2015.

    Attributes:
        initial_s: The limit for the first retry.
        cap_s: The highest that the limit can grow.
    """

    initial_s: Seconds = 0.1
    cap_s: Seconds = 5.0

    def wait_s(self, tries: int, rng: _Random, *, retry_after_s: float | None = None) -> float:
        """Return the seconds to wait after `tries` failures, drawn from `rng`. The server's `retry_after_s` is added, up to 30 seconds."""
        assert tries >= 1
        # A proxy, or a date read with a wrong local clock, can ask for hours. A node usually recovers within seconds.
        asked_s = min(retry_after_s or 0.0, RETRY_AFTER_S_MAX)
        # The exponent is limited so that the float cannot overflow. Any realistic cap is reached before 2^30.
        return asked_s + rng.random() * min(seconds(self.cap_s), seconds(self.initial_s) * 2.0 ** min(tries - 1, 30))


class Answer(msgspec.Struct, frozen=True):
    """A 2xx response from the node at `url`. If `after_unknown` is true, an earlier try of the request may have been accepted too."""

    status: int
    body: bytes
    after_unknown: bool = False
    url: str = ""


class Request(msgspec.Struct, frozen=True):
    """One try of a request. `target` is the escaped path and query. `Transport` explains why a claim is treated differently.

    `is_long_poll` marks any other request that waits on purpose. `until_s` is the deadline of the whole call, on the monotonic clock.
    """

    method: str
    target: str
    body: bytes | None
    headers: Mapping[str, str]
    timeout_s: float
    is_claim: bool
    is_long_poll: bool = False
    until_s: float = math.inf
    before_sending: Callable[[], None] | None = None


# Any response shows that the node is alive, whatever its status.
PROBE: Final = Request("GET", "/livez", None, {}, PROBE_S, is_claim=False)


class Transport(ABC):
    """Sends requests to one or more nodes of a cluster. Any node can serve any request.

    If `retries` is None, only `enqueue_timeout_s` limits how often an enqueue is retried during an outage.
    """

    def __init__(
        self,
        base_urls: Sequence[str],
        *,
        timeout_s: float,
        retries: int | None,
        backoff: Backoff,
        enqueue_timeout_s: float = math.inf,
        access: Access | None = None,
        rng: _Random | None = None,
    ) -> None:
        self._addresses = parse_addresses(base_urls)
        self._access = access or Access(environment={})
        if (data_dir := self._addresses[0].data_dir) is not None:
            self._access.default_to_token_file(os.path.join(data_dir, TOKEN_FILE))
        if self._access.is_token_given and (named := [address.url for address in self._addresses if address.authorization]):
            raise ValueError(f"the URL of {named[0]} includes credentials, and a token was also given; use only one of them")
        self.timeout_s = timeout_s
        self.retries = RETRIES_DEFAULT if retries is None else retries
        self.waits_for_outage = retries is None
        self.enqueue_timeout_s = enqueue_timeout_s
        self.outage = OutageState(is_own_node=data_dir is not None)
        self.backoff = backoff
        self._rng: _Random = rng or Random()
        self._has_fallback = len(self._addresses) > 1
        self._base_index = first_index(len(self._addresses))
        self._places = Places()
        self.open_claims = OpenClaims()

    @property
    def url(self) -> str:
        """The URL of the node that gets the next request."""
        return self._addresses[self._base_index].url

    def leave(self, url: str) -> None:
        """Switch to the next node if `url` is the current one. When many requests fail together, only the first causes a switch."""
        if self.url == url:
            self._base_index = (self._base_index + 1) % len(self._addresses)

    def new_job_keys(self, count: int) -> list[str]:
        """Return automatic idempotency keys for `count` jobs that are about to be sent, placed if the node has named a place."""
        if self._has_fallback and self._places.is_time_to_move(count):
            self.leave(self.url)
        return placed_keys.new_keys(self._places.of(self.url), count)

    def leave_if_unavailable(self, answer: Answer, results: Iterable[object]) -> None:
        """Switch to the next node if this one could not reach the leader for some item of a batch."""
        if self._has_fallback and any(isinstance(result, Unavailable | OutcomeUnknown) for result in results):
            self.leave(answer.url)

    def _connect_s(self, request: Request) -> float:
        if request is PROBE:
            return request.timeout_s
        return min(request.timeout_s, CONNECT_S_WITH_FALLBACK if self._has_fallback else CONNECT_S_MAX)

    @abstractmethod
    async def exchange(self, address: NodeEndpoint, request: Request) -> Exchanged:
        """Send one request, and return the response's status, headers and body.

        Raise `Unreachable` if no connection could be made, and `OutcomeUnknown` if no response arrived.
        """

    @abstractmethod
    async def pause(self, wait_s: float) -> None:
        """Wait between two tries."""

    @abstractmethod
    async def close(self) -> None:
        """Close the connections. Later requests raise RuntimeError."""

    def break_claims(self) -> None:  # noqa: B027
        """Break off the open claims from another thread, while their event loop is blocked. A transport without sockets cannot."""

    async def call(
        self,
        method: str,
        path: str,
        *,
        query: Sequence[tuple[str, str]] = (),
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        repeat: Repeat = Repeat.ALWAYS,
        timeout_s: float | None = None,
        is_claim: bool = False,
        echo: type[WheelschedError] | None = None,
        may_conflict: bool = False,
        failed: WheelschedError | None = None,
        until_s: float = math.inf,
        first_try_s: float = math.inf,
        retries: int | None = None,
        deadline: EnqueueDeadline | None = None,
        is_upload: bool = False,
        before_sending: Callable[[], None] | None = None,
    ) -> Answer:
        """Send a request and return its 2xx response. Retry up to `retries` times, as far as `repeat` allows.

        If the token is rejected and its file now holds a different one, the request is sent again with that. When all tries fail,
        raise the last one's error, except that `Unavailable` is raised only if no try can have been accepted.

        Args:
            path: The path, already escaped.
            echo: The error with which the server rejects a duplicate, such as a second release of a lease. After a try with an unknown
                outcome, this error counts as a success with an empty body.
            may_conflict: The request's own effect may make the server reject a duplicate. After a try with an unknown outcome, a 404,
                409 or 412 is then raised as `OutcomeUnknown`.
            failed: The error of a first try that was already made as part of a batch. Retrying continues from there.
            until_s: A deadline on the monotonic clock that covers all tries and the pauses between them.
            first_try_s: A shorter timeout for the first try, which doubles with each further one.
            retries: Overrides the transport's number of retries.
            deadline: Limits a request that enqueues, and may allow it more retries.
            is_upload: Lets a try that begins before the `deadline` take its whole timeout.
            before_sending: Is called when a try has its connection. It may raise an exception to withdraw the request.
        """
        target = path + ("?" + urlencode(query, quote_via=quote, errors="backslashreplace") if query else "")
        sent = {**headers} if headers else {}
        if body is not None:
            sent.setdefault("Content-Type", "application/json")
        if parent := tracing.traceparent():
            sent.setdefault("traceparent", parent)
        is_long_poll = bool(query) and any(name == "wait_s" and value.strip("0.") for name, value in query)
        tries, counted_tries, renewals = 0, 0, 0
        unknown: OutcomeUnknown | None = None
        while True:
            tries += 1
            token = self._access.token
            # These comparisons cost a fraction of `min` and `max`, which together would be 2% of a create.
            try_until_s = until_s if deadline is None or is_upload or until_s < deadline.until_s else deadline.until_s
            try_s, left_s = timeout_s or self.timeout_s, try_until_s - time.monotonic()
            if left_s < try_s and try_s > TRY_S_MIN:
                try_s = left_s if left_s > TRY_S_MIN else TRY_S_MIN
            if first_try_s < try_s:
                try_s = first_try_s
            request = Request(
                method, target, body, self._access.headers() | sent, try_s, is_claim, is_long_poll, try_until_s, before_sending
            )
            address = self._addresses[self._base_index]
            try:
                if failed is not None and tries == 1:
                    raise failed
                status, content = await self._try(address, request)
                return Answer(status, content, unknown is not None, address.url)
            except WheelschedError as error:
                if isinstance(error, Unauthenticated) and renewals < TOKEN_RENEWALS_MAX and self._access.renew(token):
                    renewals += 1
                    continue
                if unknown is not None and echo is not None and isinstance(error, echo):
                    return Answer(error.status, b"", after_unknown=True)
                if unknown is not None and may_conflict and error.status in _CONFLICT_STATUSES:
                    raise OutcomeUnknown(f"{unknown.detail}; then: {error.detail}") from error
                if isinstance(error, OutcomeUnknown):
                    unknown = error
                first_try_s *= 2
                counted_tries += deadline is None or not deadline.outlasts(error)
                may_retry = counted_tries <= (self.retries if retries is None else retries) and is_repeatable(error, repeat)
                wait_s = self._pause_after(error, tries, until_s, deadline) if may_retry else None
                if wait_s is None:
                    if unknown is not None and method not in READ_METHODS and (still_unknown := after_unknown(unknown.detail, error)):
                        raise still_unknown from error
                    raise
                if self._has_untried_node(error, tries):
                    continue
            await self.pause(wait_s)

    def _has_untried_node(self, error: WheelschedError, tries: int) -> bool:
        """Return whether to try the next node without waiting. One that is shutting down sends a Retry-After that concerns only itself."""
        return tries < len(self._addresses) and (isinstance(error, Unreachable) or (isinstance(error, Unavailable) and tries == 1))

    def _pause_after(self, error: WheelschedError, tries: int, until_s: float, deadline: EnqueueDeadline | None) -> float | None:
        """Return the seconds until the next try, or None if there is no time for one."""
        if (left_s := until_s - time.monotonic()) <= 0:
            return None
        wait_s = 0.0 if self._has_untried_node(error, tries) else min(self.wait_s(tries, retry_after_s=error.retry_after_s), left_s)
        if deadline is None:
            return wait_s
        if isinstance(error, PoolExhausted):
            deadline.on_crowded()
        return deadline.take_pause(error, wait_s)

    def wait_s(self, tries: int, *, retry_after_s: float | None = None) -> float:
        """Return how many seconds to wait after the given number of failed tries."""
        return self.backoff.wait_s(tries, self._rng, retry_after_s=retry_after_s)

    async def abandon_claims(self, claim_ids: Iterable[str]) -> None:
        """Ask for the jobs of these claims to be released without using an attempt. If that fails, their leases expire."""
        until_s = time.monotonic() + ABANDON_S_MAX
        with suppress(WheelschedError, RuntimeError):  # RuntimeError means that the client is closed.
            for claim_id in claim_ids:
                body = msgspec.json.encode({"claim_id": claim_id})
                await self.call("POST", "/v1/claims:abandon", body=body, until_s=until_s, retries=len(self._addresses) - 1)

    async def report_stop(self, worker: str) -> None:
        """Tell the cluster that a worker has stopped. If that fails, lists of workers only show it later."""
        body, until_s = msgspec.json.encode({"worker": worker}), time.monotonic() + ABANDON_S_MAX
        with suppress(WheelschedError):
            await self.call("POST", "/v1/workers:stopped", body=body, until_s=until_s, retries=0)

    async def _try(self, address: NodeEndpoint, request: Request) -> tuple[int, bytes]:
        earlier = sys.exception()
        try:
            status, headers, content = await self.exchange(address, request)
        except BaseException as failure:
            drop_tracebacks(failure, earlier)  # Those frames hold the encoded request, with its token.
            self.leave(address.url)
            raise
        if status in _SUCCESS_STATUSES:
            if (field := _field_of_enqueue(request)) and not _is_readable(headers, content, field):
                self.leave(address.url)
                # The body is not quoted, because a part of a node's response may hold the payload.
                what = f"{len(content)} bytes of {headers.get('Content-Type') or 'an unknown type'}"
                raise OutcomeUnknown(f"POST {request.target} returned {status} with {what}, which is not a node's whole response")
            self._places.note(address.url, request.method, request.target, headers.get(placed_keys.PLACE_HEADER))
            return status, content
        error = _error_of(request, status, headers, content)
        if isinstance(error, Unavailable | OutcomeUnknown):
            self.leave(address.url)
        raise error


def first_index(count: int) -> int:
    """Return the address at which a client starts. It is random, so that clients with the same list spread over the nodes."""
    return Random().randrange(count)


def is_silence(error: BaseException | None) -> bool:
    """Return whether a probe's error means that the node is unresponsive.

    A refused or closed connection does not: a node that is shutting down still responds to the requests that it has accepted.
    """
    return isinstance(error, TimeoutError) or (isinstance(error, OSError) and error.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH))


def unanswered(address: NodeEndpoint, request: Request, error: Exception) -> OutcomeUnknown:
    """Return the error for a request that got no response."""
    target = _without_search_text(request.target)
    return OutcomeUnknown(f"{request.method} {target} got no response from {address.url}: {reason_of(error, request.timeout_s)}")


def reason_of(error: Exception, timeout_s: float) -> str:
    """Describe a network error. A timeout often has no message of its own."""
    if isinstance(error, TimeoutError) and not isinstance(error, Silent) and error.errno is None:
        return f"timed out after {timeout_s:.3g} s"
    return getattr(error, "strerror", None) or str(error) or type(error).__name__


def after_unknown(detail: str, error: object) -> OutcomeUnknown | None:
    """Return the error to raise if a try had an unknown outcome, described by `detail`, and a later one ended with `error`.

    Return None if `error` itself can be raised. It cannot if it implies that nothing was accepted, although the node has not checked.
    """
    if isinstance(error, Unavailable):
        return OutcomeUnknown(f"{detail}; then: {error.detail}", retry_after_s=error.retry_after_s)
    return None


def is_repeatable(result: object, repeat: Repeat) -> bool:
    """Return whether `result` is a temporary error after which a retry is safe."""
    error = result if isinstance(result, WheelschedError) else None
    if error is None or repeat is Repeat.NEVER or (error.retry_after_s or 0.0) > RETRY_AFTER_S_MAX:
        return False
    if isinstance(error, QuotaExceeded):
        return error.quota != "max_due_per_minute"  # A full minute does not get more room.
    if isinstance(error, Unavailable):
        return not isinstance(error, NodeFailed)
    return isinstance(error, OutcomeUnknown) and repeat is Repeat.ALWAYS


def _field_of_enqueue(request: Request) -> bytes | None:
    """Return a field of the response to `request`, or None if that does not enqueue. Closing a parent makes it due, and so counts."""
    if request.method != "POST":
        return None
    path = request.target.partition("?")[0]
    return _FIELD_BY_ENQUEUE.get("/v1/jobs" if path.endswith(":close") else path)


def _is_readable(headers: Headers, content: bytes, field: bytes) -> bool:
    """Return whether a success is neither a proxy's page nor cut off. Only a body without a length can be cut off unnoticed."""
    if headers.get("Content-Length") is None:
        try:
            decode(content, msgspec.Raw)
        except (ValueError, msgspec.DecodeError, RecursionError):
            return False
    return field in content


class _ProblemFields(msgspec.Struct):
    """The fields of a problem document whose types the client relies on."""

    type: str = ""
    code: str = ""
    errors: list[dict[str, str]] | None = None


def _problem_in(content: bytes) -> dict[str, Any]:
    """Return the problem document in an error's body, or nothing if that is some other page."""
    try:
        problem = msgspec.json.decode(content, type=dict[str, Any])
        msgspec.convert(problem, _ProblemFields)
    except (ValueError, msgspec.DecodeError, RecursionError):
        return {}
    return problem


def _error_of(request: Request, status: int, headers: Headers, content: bytes) -> WheelschedError:
    problem = _problem_in(content)
    if not problem.get("detail") and not problem.get("title"):
        shown = content[:200].decode(errors="replace")
        if 300 <= status < 400 and (location := headers.get("Location")):
            shown = f"a redirect to {_without_secrets(location)}; give the client the node's final URL"
        problem["detail"] = f"{request.method} {_without_search_text(request.target)} returned {status}: {shown}"
    if problem.get("code") not in BY_CODE:
        is_from_node = problem.get("type", "").startswith(TYPE_PREFIX) or problem.get("code") == WheelschedError.code
        if status in _CODE_BY_STATUS:
            is_refused_read = status == Unavailable.status and request.method in READ_METHODS  # A read changes nothing.
            problem["code"] = Unavailable.code if is_refused_read else _CODE_BY_STATUS[status]
        elif not is_from_node and _field_of_enqueue(request):
            if status == 404:
                return NotRouted(f"{problem.get('detail') or problem['title']}; no node wrote this 404, so check the URL and any proxy")
            if status >= 500:
                problem["code"] = OutcomeUnknown.code
    error = from_problem(problem, retry_after_s=parse_retry_after(headers.get("Retry-After")))
    # An error code from a later release has no class here, so keep its status on the instance.
    if type(error) is WheelschedError:
        error.__dict__["status"] = status
    if request_id := problem.get("request_id") or headers.get("X-Request-Id"):
        error.add_note(f"request id {request_id}")
    return error


def parse_retry_after(text: str | None) -> float | None:
    """Return the seconds in a Retry-After header, or None if it is missing or invalid. It may be a date (RFC 9110, section 10.2.3)."""
    if text is None:
        return None
    try:
        seconds = float(text)
    except ValueError:
        try:
            at = parsedate_to_datetime(text)
        except (ValueError, TypeError):
            return None
        seconds = (at if at.tzinfo else at.replace(tzinfo=UTC)).timestamp() - datetime.now(UTC).timestamp()
    return max(0.0, seconds) if math.isfinite(seconds) else None


def _without_secrets(url: str) -> str:
    """Return a URL without its credentials, query and fragment. A redirect to a login page may have a token there."""
    return re.sub(r"(?<=//)[^/]*@|[?#].*", "", url)[:200]


def _without_search_text(target: str) -> str:
    """Hide the text of a search in a request's target. It is often personal data, and error messages end up in logs."""
    return re.sub(r"([?&](?:payload|error)=)[^&]*", r"\1hidden", target)
