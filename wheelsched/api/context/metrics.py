"""What the API counts of its calls: plain additions on the way, samples when somebody scrapes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from wheelsched.runtime.metrics import Histogram, Samples

# From one call's share of a loop's turn to the longest poll.
_BOUNDS_S: Final = (0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1, 5, 10, 60)


class RouteCounter:
    __slots__ = ("seconds", "statuses")

    def __init__(self) -> None:
        self.statuses: dict[int, int] = {}
        self.seconds = Histogram(_BOUNDS_S)

    def add(self, status: int, seconds: float) -> None:
        statuses = self.statuses
        statuses[status] = statuses.get(status, 0) + 1
        self.seconds.observe(seconds)


@dataclass(frozen=True, slots=True)
class ConnectionStatistics:
    """`connections` open now; the others since the start. `given_back`: jobs whose answer did not arrive."""

    connections: int
    requests: int
    refused_connections: int
    given_back: int


class RequestMetrics:
    """Calls by route, and what the server counts of connections."""

    __slots__ = ("_calls", "_routes", "connections", "given_back", "refused_connections", "unrouted")

    def __init__(self, routes: Sequence[tuple[str, str]]) -> None:
        """`routes`: method and path of each."""
        self._routes = routes
        self._calls = [RouteCounter() for _ in routes]
        # Calls of no route: unknown paths, methods a path does not have, lines that could not be read.
        self.unrouted = RouteCounter()
        self.connections = 0
        self.refused_connections = 0
        self.given_back = 0

    def of(self, route_index: int) -> RouteCounter:
        return self._calls[route_index] if route_index >= 0 else self.unrouted

    def statistics(self) -> ConnectionStatistics:
        requests = sum(sum(call.statuses.values()) for call in (*self._calls, self.unrouted))
        return ConnectionStatistics(self.connections, requests, self.refused_connections, self.given_back)

    def samples(self) -> Samples:
        for labels, call in (*zip(self._routes, self._calls, strict=True), (("", ""), self.unrouted)):
            for status, count in sorted(call.statuses.items()):
                yield "http_requests_total", (*labels, str(status)), count
            if call.statuses:
                yield "http_request_seconds", labels, call.seconds
        yield "http_connections", (), self.connections
        yield "http_connections_refused_total", (), self.refused_connections
        yield "http_claims_given_back_total", (), self.given_back
