"""What a node knows about each callback host, route and call. `callback_targets.py` uses this state to admit calls."""

from __future__ import annotations

from typing import Final

from wheelsched.core.schemas.callback_rewrites import StoredRewrites
from wheelsched.core.schemas.callbacks import NO_TOKEN, path_pattern_of
from wheelsched.scheduler.callbacks.circuit_breaker import CircuitBreaker
from wheelsched.scheduler.parking.parked_jobs import LimitBlockedJobs
from wheelsched.scheduler.structures import PriorityRoundRobin

# The first URLs of a pattern get a route each, and later ones share one. Beyond `ROUTES_MAX`, all new URLs share one more route.
OWN_ROUTES, ROUTES_MAX = 2, 32
# A host is taken to be down, and gets no trial calls, once this many of its routes have failed or are waiting for a response.
SUSPECT_ROUTES_MAX: Final = 8
# The epoch of a call that a breaker did not admit.
BYPASSED: Final = -1
_SLOW_TOKEN: Final = f"{NO_TOKEN}: the token server has not responded yet"


class CallbackHostState:
    """A host (`scheme://host:port`) that receives a tenant's callbacks, with its circuit breaker and its routes.

    A *route* (`CallbackRouteState`) is one URL, or a pattern for URLs that differ only in ids.

    `routes` is keyed by URL or pattern, least recently called first. `failed` has the keys of the routes that have failed since the host
    last responded. `gates` is keyed by the name of the client's secret, and its values are also in `routes`.
    """

    __slots__ = ("breaker", "failed", "gates", "in_flight", "last_error", "last_error_at_ms", "name", "routes")

    def __init__(self, name: str) -> None:
        self.name = name
        self.breaker = CircuitBreaker()
        self.routes: dict[str, CallbackRouteState] = {}
        self.gates: dict[str, OAuthTokenGate] = {}
        self.failed: set[str] = set()
        self.in_flight = 0
        self.last_error = ""
        self.last_error_at_ms = -1

    def route_of(self, url: str) -> tuple[str, str]:
        """Return (the key in `routes` under which calls to a URL are tracked, the URL's pattern). The entry may not exist yet.

        The pattern is the URL's path without ids and query. The key is normally the URL itself. If many URLs have the same pattern, the
        later ones share the pattern as their key. Once the host has `ROUTES_MAX` routes, URLs that match none of them share a catch-all
        key.
        """
        if (route := self.routes.get(url)) is not None:
            return url, route.pattern
        pattern = path_pattern_of(url) + " *"
        if pattern in self.routes:
            return pattern, pattern
        if len(self.routes) - len(self.gates) >= ROUTES_MAX:
            return " *", " *"
        return (url if sum(route.pattern == pattern for route in self.routes.values()) < OWN_ROUTES else pattern), pattern

    def allows_trial(self, target: CallbackRouteState) -> bool:
        """Return whether one of this host's URLs (`target`) may get a single trial call while the host's circuit breaker blocks calls.

        The host's failures may all come from one broken URL, and that should not hold up its other URLs.
        """
        if target.in_flight or target.key in self.failed:
            return False
        return sum(route.in_flight > 0 or route.key in self.failed for route in self.routes.values()) < SUSPECT_ROUTES_MAX

    @property
    def worst_breaker(self) -> CircuitBreaker:
        return max((self.breaker, *(route.breaker for route in self.routes.values())), key=lambda one: (one.state, one.failures))


class CallbackRouteState:
    """A callback endpoint, with its circuit breaker and the jobs that are waiting to call it. It is also called a *route*.

    An endpoint is a single URL, or several URLs of one host that differ only in ids.

    `name`: the name of the host.
    `failed_urls`: the URLs of the latest consecutive failed calls.
    `error_count`: the calls that have ended with an error since the last success, even those that the breaker ignores, such as a 404.
    `answers`: False while the endpoint counts as unresponsive, because it has not responded yet or has failed repeatedly.
    """

    __slots__ = (
        "answers",
        "breaker",
        "called_at_ms",
        "error_count",
        "failed_urls",
        "has_responded",
        "host",
        "in_flight",
        "key",
        "name",
        "newest_first_until_ms",
        "parked",
        "pattern",
        "probed_newest",
        "returning",
        "shares",
        "tenant",
    )

    def __init__(self, tenant: str, name: str, called_at_ms: int, *, answers: bool = False, host: CallbackHostState | None = None) -> None:
        self.tenant = tenant
        self.name = name
        self.host = host or CallbackHostState(name)
        self.key = self.pattern = ""
        self.failed_urls: tuple[str, ...] = ()
        self.error_count = 0
        self.newest_first_until_ms = 0
        self.probed_newest = False  # whether the latest probe went to the newest untried job
        self.has_responded = False  # whether the most recently ended call got a response
        self.breaker = CircuitBreaker()
        self.answers = answers
        self.in_flight = 0
        self.parked = LimitBlockedJobs()
        # An estimate of the jobs that were unparked and have not been examined since; `CallbackTargetLimiter.sweep` resets it. Without it
        # the same capacity would be handed out repeatedly, and a thousand calls ending one by one would unpark half a million jobs only to
        # park them again.
        self.returning = 0
        self.shares = PriorityRoundRobin()
        self.called_at_ms = called_at_ms

    @property
    def line(self) -> tuple[str, bool]:
        """The key of the wait list that this target joins if it gets no call slot: (tenant, whether the target is responsive)."""
        return self.tenant, self.answers


class OAuthTokenGate(CallbackRouteState):
    """The route on which an OAuth client's jobs are parked while it gets no token. It exists only for that time.

    Its breaker decides when one of them may probe the token server. That call then takes a slot of its URL's route, like any other.
    """

    __slots__ = ("error", "secret")

    def __init__(self, route: CallbackRouteState, secret: str, now_ms: int) -> None:
        super().__init__(route.tenant, route.name, now_ms, answers=route.answers, host=route.host)
        self.key = f"oauth2/{secret}"
        self.secret = secret
        self.error = _SLOW_TOKEN
        self.breaker.trip(now_ms)


class CallbackConcurrencySlot:
    """One of the node's limited slots for concurrent HTTP calls, held from when a job is chosen until its outcome is reported."""

    __slots__ = (
        "began_at_ms",
        "epoch",
        "gate",
        "gate_epoch",
        "host_epoch",
        "is_probe",
        "is_running",
        "is_trial",
        "rewrites",
        "secret",
        "target",
        "url",
    )

    def __init__(self, target: CallbackRouteState, url: str, began_at_ms: int, secret: str) -> None:
        self.target = target
        self.url = url
        self.rewrites: StoredRewrites = ()  # the queue's rules at the time when `url` was decided
        self.secret = secret  # the name of the secret in its Authorization header, which may be an OAuth client
        self.gate: OAuthTokenGate | None = None  # set while the call is known to lack a token
        self.epoch = self.host_epoch = self.gate_epoch = BYPASSED
        self.is_trial = False  # whether the call bypassed a host's breaker that is not closed
        self.is_probe = False  # whether it tests a route or host whose breaker is not closed
        self.is_running = False  # whether its windows have been widened for it
        self.began_at_ms = began_at_ms
