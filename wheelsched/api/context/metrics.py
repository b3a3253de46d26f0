"""The API's metrics. A request only increments counters, and samples are built when Prometheus scrapes them."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import structlog

from wheelsched.core.errors import Forbidden, QuotaExceeded, Unauthenticated, WheelschedError
from wheelsched.runtime.metrics import Histogram, Samples, by_label

# Histogram buckets, from a fraction of an event loop iteration up to the longest poll.
_BOUNDS_S: Final = (0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1, 5, 10, 60)
_LINES_A_SECOND: Final = 10
# These series are exported as 0 from the start, because a rate would miss the first event of a series that begins at 1.
_QUOTAS: Final = ("creates_per_s", "max_pending", "max_stored_bytes", "max_due_per_minute", "queues", "tokens")
log = structlog.get_logger(__name__)


class RouteMetrics:
    """The number of responses by status, and the latency histogram, of one route."""

    __slots__ = ("seconds", "statuses")

    def __init__(self) -> None:
        self.statuses: dict[int, int] = {}
        self.seconds = Histogram(_BOUNDS_S)

    def add(self, status: int, seconds: float) -> None:
        statuses = self.statuses
        statuses[status] = statuses.get(status, 0) + 1
        self.seconds.observe(seconds)


@dataclass(frozen=True, slots=True)
class HttpServerCounters:
    """A snapshot of a server's counters.

    `connections` is the number open now, and the others are totals since startup. `given_back` counts jobs that were released because
    their claim response was not delivered.
    """

    connections: int
    requests: int
    refused_connections: int
    given_back: int


class RequestMetrics:
    """Request counters for each route, and the server's connection counters."""

    __slots__ = ("_counters", "_routes", "connections", "given_back", "refused_connections", "unrouted")

    def __init__(self, routes: Sequence[tuple[str, str]]) -> None:
        """Create counters for `routes`, each given as its method and path."""
        self._routes = routes
        self._counters = [RouteMetrics() for _ in routes]
        # Requests that matched no route: an unknown path, an unsupported method or malformed HTTP.
        self.unrouted = RouteMetrics()
        self.connections = 0
        self.refused_connections = 0
        self.given_back = 0

    def of(self, route_index: int) -> RouteMetrics:
        return self._counters[route_index] if route_index >= 0 else self.unrouted

    def statistics(self) -> HttpServerCounters:
        requests = sum(sum(counter.statuses.values()) for counter in (*self._counters, self.unrouted))
        return HttpServerCounters(self.connections, requests, self.refused_connections, self.given_back)

    def samples(self) -> Samples:
        for labels, counter in (*zip(self._routes, self._counters, strict=True), (("", ""), self.unrouted)):
            for status, count in sorted(counter.statuses.items()):
                yield "http_requests_total", (*labels, str(status)), count
            if counter.statuses:
                yield "http_request_seconds", labels, counter.seconds
        yield "http_connections", (), self.connections
        yield "http_connections_refused_total", (), self.refused_connections
        yield "http_claims_given_back_total", (), self.given_back


class RejectionMetrics:
    """Counts the requests that fail authentication, authorisation or a quota.

    Authentication and authorisation failures are also logged, at a limited rate.
    """

    def __init__(self) -> None:
        self.by_code = Counter({Unauthenticated.code: 0, Forbidden.code: 0})
        self.by_quota = Counter(dict.fromkeys(_QUOTAS, 0))
        self._second = self._lines = 0

    def note(self, error: WheelschedError, request_id: str, action: str) -> None:
        """Count `error` if it is an authentication, authorisation or quota error. Log it too, unless it is a quota error.

        `action` is the route's operation id. It is logged instead of the path, because a path may contain a lease token.
        """
        if isinstance(error, QuotaExceeded):
            self.by_quota[error.quota] += 1
        elif error.code in self.by_code:
            self.by_code[error.code] += 1
            if (second := int(time.monotonic())) != self._second:
                self._second, self._lines = second, 0
            self._lines += 1
            if self._lines <= _LINES_A_SECOND:
                log.info("call_refused", code=error.code, action=action, request_id=request_id, detail=error.detail)

    def samples(self) -> Samples:
        yield from by_label("auth_refusals_total", self.by_code.items())
        yield from by_label("quota_refusals_total", self.by_quota.items())
