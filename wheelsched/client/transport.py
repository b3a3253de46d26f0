"""One call and its repetitions. Here and nowhere else is decided what is safe to send twice.

How a call gets to the node is another's to say: `aiohttp` beside an event loop (`pooled.py`), sockets that block (`blocking.py`).

A client with several addresses starts at a random one, and moves to the next when a node is unreachable, answers 503 or 504, or is silent.
A long poll is silent on purpose, so a request that has waited `QUIET_S` is not given up: the node is sent a `PROBE` on another connection,
and counts as silent only if that times out too. The nodes' half of this rule is in `cluster/routing/reachability.py`.
"""

from __future__ import annotations

import errno
import math
import os
import socket
import struct
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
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
from wheelsched.client.places import Places, rejects_placed_key
from wheelsched.core import placed_keys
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
from wheelsched.core.schemas.problem import from_problem
from wheelsched.core.urls import DEFAULT_URL, URL_VARIABLE, NodeEndpoint, parse_addresses, split_addresses

# A wait the server asks for beyond this is the caller's to plan: the error says how long (`retry_after_s`).
RETRY_AFTER_S_MAX: Final = 30.0
CONNECT_S_MAX: Final = 5.0
# The next three apply only if there is another address to try. A silent node is left after `QUIET_S + PROBE_S` at most.
CONNECT_S_WITH_FALLBACK: Final = 2.0
QUIET_S: Final = 3.0
PROBE_S: Final = 4.0

# What a proxy in front of a node answers without a problem document. Its 503 may come after it has forwarded the request.
_CODE_BY_STATUS: Final = {
    401: Unauthenticated.code,
    403: Forbidden.code,
    413: PayloadTooLarge.code,
    429: QuotaExceeded.code,
    502: OutcomeUnknown.code,
    503: OutcomeUnknown.code,
    504: OutcomeUnknown.code,
}
READ_METHODS: Final = frozenset({"GET", "HEAD"})


def urls_of(given: str | Sequence[str] | None) -> list[str]:
    """The addresses given, in a row or with commas between; without any those of `WHEELSCHED_URL`, or else the node on this machine."""
    if given is None:
        given = os.environ.get(URL_VARIABLE) or DEFAULT_URL
    return split_addresses(given) if isinstance(given, str) else list(given)


class Unreachable(Unavailable):
    """The client could not connect to any node, so nothing was accepted."""


class Silent(TimeoutError):
    """The node answered neither a request nor the probe that followed it."""

    def __init__(self) -> None:
        super().__init__(f"the node did not respond to the request, or to /livez within {PROBE_S:g} s")


class Repeat(Enum):
    """When a call may be sent again."""

    ALWAYS = "always"  # a repetition changes nothing, or carries an idempotency key
    REFUSED = "refused"  # only when it is sure that the first one was not accepted
    NEVER = "never"


class _Random(Protocol):
    def random(self) -> float: ...


class Headers(Protocol):
    """An answer's headers; capitals do not count."""

    def get(self, name: str, /) -> str | None: ...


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
        # A proxy's page says "tomorrow", and so does a date where this machine's clock is wrong; a node is back in seconds.
        asked_s = min(retry_after_s or 0.0, RETRY_AFTER_S_MAX)
        # 2^n of a large n overflows a float; beyond 2^30 every cap is long reached.
        return asked_s + rng.random() * min(seconds(self.cap_s), seconds(self.initial_s) * 2.0 ** min(tries - 1, 30))


class Answer(msgspec.Struct, frozen=True):
    """A 2xx answer. `after_unknown`: an earlier try of the same call may have been accepted as well. `url`: the node that gave it."""

    status: int
    body: bytes
    after_unknown: bool = False
    url: str = ""


class Request(msgspec.Struct, frozen=True):
    """One try. `target` is path and query, escaped; `timeout_s` bounds it. A claim waits on purpose: see `Transport`."""

    method: str
    target: str
    body: bytes | None
    headers: Mapping[str, str]
    timeout_s: float
    is_claim: bool


# Any response shows that the node is alive, whatever its status.
PROBE: Final = Request("GET", "/livez", None, {}, PROBE_S, is_claim=False)


class Transport(ABC):
    """Calls to one or several nodes of a cluster; any node answers any call.

    A claim that is broken off has to look like what it is: while it waits, closing its connection, by us or by the kernel of a process
    that dies, sends a reset (`reset_on_close`). That is how a server learns that an answer on its way was not read, and gives the jobs
    back uncounted at once. Once the answer is read, a close is an ordinary one again: a worker that dies at work has its jobs, and that
    attempt has to count.
    """

    def __init__(
        self,
        base_urls: Sequence[str],
        *,
        timeout_s: float,
        retries: int,
        backoff: Backoff,
        access: Access | None = None,
        rng: _Random | None = None,
    ) -> None:
        self._addresses = parse_addresses(base_urls)
        self._access = access or Access(environment={})
        if self._access.is_token_given and (named := [address.url for address in self._addresses if address.authorization]):
            raise ValueError(f"the URL of {named[0]} includes credentials, and a token was also given; use only one of them")
        self.timeout_s = timeout_s
        self.retries = retries
        self.backoff = backoff
        self._rng: _Random = rng or Random()
        self._has_fallback = len(self._addresses) > 1
        self._base_index = first_index(len(self._addresses))
        self._places = Places()

    @property
    def url(self) -> str:
        """The node that is asked next."""
        return self._addresses[self._base_index].url

    def leave(self, url: str) -> None:
        """Turn from this node to the next. Many calls fail together when a node goes, and only the first of them turns."""
        if self.url == url:
            self._base_index = (self._base_index + 1) % len(self._addresses)

    def new_job_keys(self, count: int) -> list[str]:
        """Return automatic idempotency keys for `count` jobs that are about to be sent, placed if the node has named a place."""
        if self._has_fallback and self._places.is_time_to_move(count):
            self.leave(self.url)
        return placed_keys.new_keys(self._places.of(self.url), count)

    def leave_if_unavailable(self, answer: Answer, results: Iterable[object]) -> None:
        """Turn to the next node if this one could not reach the leader for some item of a batch."""
        if self._has_fallback and any(isinstance(result, Unavailable | OutcomeUnknown) for result in results):
            self.leave(answer.url)

    def _connect_s(self, request: Request) -> float:
        if request is PROBE:
            return request.timeout_s
        return min(request.timeout_s, CONNECT_S_WITH_FALLBACK if self._has_fallback else CONNECT_S_MAX)

    @abstractmethod
    async def exchange(self, address: NodeEndpoint, request: Request) -> tuple[int, Headers, bytes]:
        """Status, headers and body of whatever the node answers. Raises `Unreachable` where nobody takes the call, `OutcomeUnknown`
        where no answer comes."""

    @abstractmethod
    async def pause(self, wait_s: float) -> None:
        """Wait between two tries."""

    @abstractmethod
    async def close(self) -> None:
        """Close the connections; calls after it raise RuntimeError."""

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
        failed: WheelschedError | None = None,
    ) -> Answer:
        """The 2xx answer to a call, repeated as `repeat` allows and `retries` bounds.

        A token that is refused is read anew from its file, and the call made once more with another one.

        `path` is escaped already. `echo` is how the server refuses what it has done already (a lease given back twice): after a
        try with unknown outcome that refusal is an answer, with an empty body. Raises the error of the last try, except that
        `Unavailable` always means that no try was accepted.

        `failed` is the error of a first try that was already made, as part of a batch. The call goes on from there.
        """
        target = path + ("?" + urlencode(query, quote_via=quote, errors="backslashreplace") if query else "")
        # Bodies are small and the node is near: compressing them costs more than sending them.
        sent = {"Accept": "application/json, application/problem+json", "Accept-Encoding": "identity", **(headers or {})}
        if body is not None:
            sent.setdefault("Content-Type", "application/json")
        if parent := tracing.traceparent():
            sent.setdefault("traceparent", parent)
        tries, renewed = 0, False
        unknown: OutcomeUnknown | None = None
        while True:
            tries += 1
            token = self._access.token
            request = Request(method, target, body, self._access.headers() | sent, timeout_s or self.timeout_s, is_claim)
            address = self._addresses[self._base_index]
            try:
                if tries == 1 and failed is not None:
                    raise failed
                status, content = await self._try(address, request)
                return Answer(status, content, unknown is not None, address.url)
            except WheelschedError as error:
                if isinstance(error, Unauthenticated) and not renewed and self._access.renew(token):
                    renewed = True
                    continue
                if unknown is not None and echo is not None and isinstance(error, echo):
                    return Answer(error.status, b"", after_unknown=True)
                if isinstance(error, OutcomeUnknown):
                    unknown = error
                if tries > self.retries or not is_repeatable(error, repeat):
                    if unknown is not None and method not in READ_METHODS and (still_unknown := after_unknown(unknown.detail, error)):
                        raise still_unknown from error
                    raise
                if isinstance(error, Unreachable) and tries < len(self._addresses):
                    continue  # the next one is not known to be away
                if isinstance(error, Unavailable) and tries == 1 < len(self._addresses):
                    continue  # a node that stops says so, and its Retry-After is not the others'; a second refusal is the cluster's
                wait_s = self.wait_s(tries, retry_after_s=error.retry_after_s)
            await self.pause(wait_s)

    def wait_s(self, tries: int, *, retry_after_s: float | None = None) -> float:
        """Seconds to wait after the given number of failed tries."""
        return self.backoff.wait_s(tries, self._rng, retry_after_s=retry_after_s)

    async def _try(self, address: NodeEndpoint, request: Request) -> tuple[int, bytes]:
        try:
            status, headers, content = await self.exchange(address, request)
            if 200 <= status < 300:
                self._places.note(address.url, request.method, request.target, headers.get(placed_keys.PLACE_HEADER))
                return status, content
            raise _error_of(request, status, headers, content)
        except (Unavailable, OutcomeUnknown):
            self.leave(address.url)
            raise


def first_index(count: int) -> int:
    """Return the address at which a client starts. It is random, so that clients with the same list spread over the nodes."""
    return Random().randrange(count)


def reset_on_close(connection: socket.socket | None, *, on: bool) -> None:
    """Whether closing this connection sends a reset."""
    if connection is not None:
        with suppress(OSError, ValueError):  # closed meanwhile; uvloop raises ValueError for that
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", on, 0))


def is_silence(error: BaseException | None) -> bool:
    """Return whether a probe that failed with this error found nobody there. A node that is shutting down refuses or closes new
    connections, but still answers the requests that it has accepted."""
    return isinstance(error, TimeoutError) or (isinstance(error, OSError) and error.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH))


def unanswered(address: NodeEndpoint, request: Request, error: Exception) -> OutcomeUnknown:
    """What is raised where an answer did not come."""
    return OutcomeUnknown(f"{request.method} {request.target} got no response from {address.url}: {error or type(error).__name__}")


def after_unknown(detail: str, error: object) -> OutcomeUnknown | None:
    """Return the error to raise if a try had an unknown outcome, described by `detail`, and a later one ended with `error`.

    Return None if `error` can stand. It cannot if it would suggest that nothing was accepted without the node having looked.
    """
    if isinstance(error, WheelschedError) and (isinstance(error, Unavailable) or rejects_placed_key(error)):
        return OutcomeUnknown(f"{detail}; then: {error.detail}", retry_after_s=error.retry_after_s)
    return None


def is_repeatable(result: object, repeat: Repeat) -> bool:
    """Whether what came of a call is an error that a repetition may cure without harm."""
    error = result if isinstance(result, WheelschedError) else None
    if error is None or repeat is Repeat.NEVER or (error.retry_after_s or 0.0) > RETRY_AFTER_S_MAX:
        return False
    if isinstance(error, QuotaExceeded):
        return error.quota != "max_due_per_minute"  # that minute stays full
    if isinstance(error, Unavailable):
        return True
    return isinstance(error, OutcomeUnknown) and repeat is Repeat.ALWAYS


def _error_of(request: Request, status: int, headers: Headers, content: bytes) -> WheelschedError:
    try:
        problem = msgspec.json.decode(content, type=dict[str, Any])
    except msgspec.DecodeError:
        problem = {}
    if problem.get("code") not in BY_CODE and status in _CODE_BY_STATUS:
        is_refused_read = status == Unavailable.status and request.method in READ_METHODS  # it changed nothing, wherever it got to
        problem = {**problem, "code": Unavailable.code if is_refused_read else _CODE_BY_STATUS[status]}
    if not problem.get("detail") and not problem.get("title"):
        shown = content[:200].decode(errors="replace")
        problem["detail"] = f"{request.method} {request.target} returned {status}: {shown}"
    error = from_problem(problem, retry_after_s=parse_retry_after(headers.get("Retry-After")))
    # A code of a later release: its class is unknown, its status is not.
    if type(error) is WheelschedError:
        error.__dict__["status"] = status
    if request_id := problem.get("request_id") or headers.get("X-Request-Id"):
        error.add_note(f"request id {request_id}")
    return error


def parse_retry_after(text: str | None) -> float | None:
    """Seconds to wait, never negative; None where there is none to read (RFC 9110, 10.2.3: seconds or a date)."""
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
