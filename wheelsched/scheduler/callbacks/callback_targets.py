"""Limits the concurrent calls to each callback target, and *parks* the jobs that must wait: keeps them out of their ready queues.

A `CallbackHostState` is a tenant's `scheme://host:port`, and a `CallbackRouteState` is one route of it: a URL, or URLs that
differ only in ids. Each has a circuit breaker (`circuit_breaker.py`), and a call needs capacity in both. The route's breaker holds back a
broken URL, and the host's spares a host that is down or busy. So that an unavailable route does not hold up the others, a route that has
not failed may make one trial call regardless of the host's breaker. So that failing jobs do not hold up the others of their route, probes
go to the newest jobs that have never been tried.

Each call also needs one of the node's *slots*. A call begins only while its tenant holds fewer slots than are free, and its host holds
fewer than the free slots minus its tenant's. So a single tenant gets at most half of the slots and a single host a third, and slots remain
for newcomers however many endpoints hang.

A tenant's *unresponsive* targets, which have not responded yet or recently, count as one host. Otherwise a thousand hanging hosts would get
ten calls each before their breakers open, and fill the tenant's half. While another tenant is also making calls, calls to unresponsive
targets are paced: calls that begin together also time out together, which would occupy the executor for tenths of a second.

While an OAuth client gets no token, its calls must also pass an `OAuthTokenGate`. The breakers of their routes and host ignore those
failures, so that other callbacks to the same URLs are not held up.

A parked job returns to its ready queue when a call to its target ends. All state here is local to this node and covers the calls that it
handed out, even if their groups have since moved. Times are real monotonic milliseconds.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator
from copy import copy
from itertools import islice
from typing import Final

from wheelsched.core.ids import PARTITION_COUNT
from wheelsched.core.schemas.callback_rewrites import StoredRewrites
from wheelsched.core.schemas.callbacks import NO_TOKEN, CallbackUrlOrigin, path_pattern_of
from wheelsched.model.rows import CALLBACK_INDEX_BASE, TIMER_BYTES
from wheelsched.model.states import TimingLane
from wheelsched.scheduler.callbacks.circuit_breaker import (
    FAILING_AFTER_MS,
    FAILURES_MAX,
    WINDOW_FIRST,
    BreakerState,
    CircuitBreaker,
    CircuitBreakerCallOutcome,
)
from wheelsched.scheduler.parking.parked_jobs import LimitBlockedJobs, ReadyQueueRef
from wheelsched.scheduler.ready.queues import PRIORITY_COUNT, QueueState
from wheelsched.scheduler.structures import PriorityRoundRobin

# How long a target is remembered after its last call. A failing one is remembered for as long as its breaker could hold back jobs.
KNOWN_MS: Final = 600_000
FAILED_KNOWN_MS: Final = FAILING_AFTER_MS
# A healthy target whose window has grown to `PROVEN_WINDOW` is remembered for over a day, so that hourly and daily bursts skip slow start.
PROVEN_WINDOW, PROVEN_KNOWN_MS = 20, 25 * 3_600_000
# Beyond this many targets, the least recently called are forgotten early. Each takes a kilobyte, and a tenant could give every job a
# different host.
KNOWN_MAX: Final = 100_000
# Targets that are waiting for slots stand in lines. When a call ends, `LINES` lines are visited in rotation, each until `LOOKS` targets in
# a row could unpark nothing.
LOOKS, LINES = 8, 32
# How many targets with parked jobs are checked each second, which takes a few milliseconds.
SWEPT: Final = 1_000
JUDGED: Final = 5 * SWEPT  # targets checked for expiry each second; more than can be added in that time
# The most stale records that one call of `oldest_parked` drops.
DROPPED: Final = 100
ERROR_LENGTH_MAX: Final = 200
# After this many consecutive failures, a target counts as unresponsive.
DOUBTED_AFTER: Final = 3
# A tenant may begin `PACE_CALLS` calls to unresponsive targets every `PACE_MS`. Each needs a new connection, and an executor makes about
# 600 TLS connections a second. Each target that responds raises the allowance for up to a second, so a thousand healthy hosts are all
# called within a few round trips.
PACE_MS, PACE_CALLS = 10, 3
# Pacing applies only once `UNPACED` such calls are in flight (the windows of two new targets), and only for `SHARED_MS` after a call of
# another tenant.
UNPACED: Final = 20
SHARED_MS: Final = 10_000
# The first URLs of a pattern get a route each, and later ones share one. Beyond `ROUTES_MAX`, all new URLs share one more route.
OWN_ROUTES, ROUTES_MAX = 2, 32
# A URL leaves a shared route if it caused this many of the failures that tripped the route's breaker.
SPLIT_AFTER: Final = 4
# For this long after it was slowed, a route still calls its newest untried jobs first. Its oldest are the likeliest to slow it again.
NEWEST_FIRST_MS: Final = 10_000
# A host is taken to be down, and gets no trial calls, once this many of its routes have failed or are waiting for a response.
SUSPECT_ROUTES_MAX: Final = 8
# The epoch of a call that a breaker did not admit.
_BYPASSED: Final = -1
# An error may quote a URL, as in "(redirect to URL); ". A private queue hides the query, but a host's last error is shown to every reader.
_QUOTED_QUERY: Final = re.compile(r"\?\S+?(?=\); |\s|$)")
_SLOW_TOKEN: Final = f"{NO_TOKEN}: the token server has not responded yet"

_QueueFilter = Callable[[QueueState], bool]


class CallbackHostState:
    """A host (`scheme://host:port`) that receives a tenant's callbacks, with its circuit breaker and its routes.

    A *route* (`CallbackRouteState`) is one URL, or a pattern for URLs that differ only in ids.

    `routes` is keyed by URL or pattern, least recently called first. `failed` has the keys of the routes that have failed since the host
    last responded. `gates` is keyed by the name of the client's secret, and its values are also in `routes`.
    """

    __slots__ = ("breaker", "failed", "gates", "in_flight", "last_error", "name", "routes")

    def __init__(self, name: str) -> None:
        self.name = name
        self.breaker = CircuitBreaker()
        self.routes: dict[str, CallbackRouteState] = {}
        self.gates: dict[str, OAuthTokenGate] = {}
        self.failed: set[str] = set()
        self.in_flight = 0
        self.last_error = ""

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
    `answers`: False while the endpoint counts as unresponsive, because it has not responded yet or has failed repeatedly.
    """

    __slots__ = (
        "answers",
        "breaker",
        "called_at_ms",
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
        self.epoch = self.host_epoch = self.gate_epoch = _BYPASSED
        self.is_trial = False  # whether the call bypassed a host's breaker that is not closed
        self.is_probe = False  # whether it tests a route or host whose breaker is not closed
        self.is_running = False  # whether its windows have been widened for it
        self.began_at_ms = began_at_ms


class CallbackTargetLimiter:
    """Decides whether a callback may be made now, using circuit breakers and a fair division of the node's slots for HTTP calls.

    A *target* is a URL, or URLs of one host that differ only in ids. If a job's target has no capacity, the job is *parked*: it waits
    outside its ready queue. A target is tracked while it has parked jobs or calls in flight, and for a while after its last call.
    """

    def __init__(self, slot_count: int, now_ms: Callable[[], int]) -> None:
        self._slot_count = slot_count
        self._now_ms = now_ms
        self._hosts: dict[tuple[str, str], CallbackHostState] = {}
        self._known: dict[CallbackRouteState, None] = {}  # least recently called or checked first
        self._unsorted: list[CallbackRouteState] = []  # split routes and removed gates, whose jobs are to be assigned to routes again
        self._held: Counter[str] = Counter()  # slots held, by tenant
        self._unanswered: Counter[str] = Counter()  # slots held by unresponsive targets, by tenant
        self._touched: dict[CallbackRouteState, None] = {}  # targets that may have capacity again
        self._returning: Counter[str] = Counter()  # the sum of `CallbackRouteState.returning`, by tenant
        # Targets that are waiting for slots, by `CallbackRouteState.line`. In a single line, a target could wait for minutes behind
        # thousands of another tenant's.
        self._behind: dict[tuple[str, bool], dict[CallbackRouteState, None]] = {}
        self._expected: dict[CallbackRouteState, None] = {}  # targets whose `returning` may be above 0
        self._parked: dict[CallbackRouteState, None] = {}  # targets that have parked jobs
        self._parked_count = 0
        # The due time and location of each queue's oldest parked job. There may be as many targets as jobs, so they are scanned in
        # incremental rounds. `_next_oldest` is built by the current round, and then replaces `_oldest`.
        self._oldest: dict[QueueState, tuple[int, CallbackRouteState, ReadyQueueRef]] = {}
        self._next_oldest: dict[QueueState, tuple[int, CallbackRouteState, ReadyQueueRef]] = {}
        self._left_in_round = 0
        self._last_tenant, self._alone_from_ms = "", 0
        self._paced: Counter[str] = Counter()  # paced calls since `next_step`, by tenant
        self._answered: Counter[str] = Counter()  # targets that began to answer since `sweep`, by tenant
        self.in_flight = 0

    def __iter__(self) -> Iterator[CallbackRouteState]:
        return iter(self._known)

    def all_hosts(self) -> dict[tuple[str, str], CallbackHostState]:
        """Return a copy of the table of hosts, by tenant and name."""
        return dict(self._hosts)

    def hosts(self, tenant: str) -> list[CallbackHostState]:
        return [host for (owner, _), host in self._hosts.items() if owner == tenant]

    def get(self, tenant: str, name: str, url: str | None = None) -> CallbackHostState | CallbackRouteState | None:
        """Return the host `name` or its endpoint for `url`, whichever has its circuit breaker in the worse state or is full.

        If `url` is None, all the host's endpoints are considered. Return None if the host is unknown.
        """
        host = self._hosts.get((tenant, name))
        if host is None:
            return None
        routes = host.routes.values() if url is None else filter(None, [host.routes.get(host.route_of(url)[0])])
        candidates: list[CallbackHostState | CallbackRouteState] = [*routes, host]
        return max(candidates, key=lambda one: (one.breaker.state, one.in_flight >= one.breaker.window))

    def healthy_window(self, tenant: str, name: str, window: int) -> int:
        """Return about how many calls a host would get at once, or 0 if its breaker is not closed. `window` is as for `begin`."""
        if (host := self._hosts.get((tenant, name))) is None:
            return max(WINDOW_FIRST, window)
        return max(host.breaker.window, window) if host.breaker.state is BreakerState.CLOSED else 0

    @property
    def free(self) -> int:
        """The number of unused slots."""
        return self._slot_count - self.in_flight

    def tenant_capacity(self, tenant: str) -> int:
        """Return how many more calls a tenant may begin if no other tenant begins any."""
        return max((self.free - self._held[tenant] + 1) // 2, 0)

    def statistics(self) -> tuple[int, int]:
        """Return the number of jobs waiting for their targets, and the number of hosts with any open or half-open circuit breaker."""
        held = (BreakerState.OPEN, BreakerState.PROBING)
        return self._parked_count, len({one.host for one in self._known if one.breaker.state in held or one.host.breaker.state in held})

    # Calls.

    def prepare(self, tenant: str, origin: CallbackUrlOrigin, url: str) -> None:
        """Create the route of a call that is expected soon. If none comes, it is forgotten like any unused route."""
        self._route(tenant, origin, url)

    def _route(self, tenant: str, origin: CallbackUrlOrigin, url: str) -> CallbackRouteState:
        host = self._hosts.get((tenant, origin.name))
        if host is None:
            host = self._hosts[tenant, origin.name] = CallbackHostState(origin.name)
        key, pattern = host.route_of(url)
        return host.routes.get(key) or self._add_route(tenant, host, key, pattern)

    def _add_route(self, tenant: str, host: CallbackHostState, key: str, pattern: str) -> CallbackRouteState:
        target = CallbackRouteState(
            tenant, host.name, self._now_ms(), answers=any(route.answers for route in host.routes.values()), host=host
        )
        target.key, target.pattern = key, pattern
        host.routes = {key: target} | host.routes
        self._known[target] = None
        return target

    def begin(
        self, tenant: str, origin: CallbackUrlOrigin, url: str = "", window: int = -1, secret: str = ""
    ) -> CallbackConcurrencySlot | None:
        """Take a slot for a call to `url`, to be freed with `end`. Return None if a circuit breaker or a lack of slots forbids the call.

        `window` is the `max_concurrency` of the job's queue, or -1. A target that is not failing is allowed that many calls at once.
        `secret` names the secret in the call's Authorization header.
        """
        target = self._route(tenant, origin, url)
        if window > 0:
            target.breaker.widen(window)
            target.host.breaker.widen(window)
        if target.returning:
            self._note_return(target)
        if (gate := target.host.gates.get(secret)) is not None:
            if gate.returning:
                self._note_return(gate)
            if not gate.breaker.capacity(0, self._now_ms()):
                self._touched[target] = None
                return None
        if self._capacity(target) <= 0:
            return None
        now_ms = target.called_at_ms = self._now_ms()
        host, call = target.host, CallbackConcurrencySlot(target, url, now_ms, secret)
        if gate is not None:
            call.gate, call.gate_epoch = gate, gate.breaker.begin(now_ms)
        # After a day of failures attempts count again. A breaker in that state overrides the other, which would keep jobs waiting.
        if host.breaker.state is not BreakerState.FAILING:
            call.epoch = target.breaker.begin(now_ms)
            call.is_probe = target.breaker.state is BreakerState.PROBING
        if host.breaker.state is BreakerState.FAILING or target.breaker.state is not BreakerState.FAILING:
            call.is_trial = host.breaker.state in (BreakerState.OPEN, BreakerState.PROBING) and not host.breaker.capacity(0, now_ms)
            call.host_epoch = _BYPASSED if call.is_trial else host.breaker.begin(now_ms)
            call.is_probe |= call.is_trial or host.breaker.state is BreakerState.PROBING
        host.routes[target.key] = host.routes.pop(target.key)
        self._hold(target, 1)
        if self._last_tenant not in ("", tenant):
            self._alone_from_ms = now_ms + SHARED_MS
        self._last_tenant = tenant
        if self._is_paced(target):
            self._paced[tenant] += 1
        return call

    def _note_return(self, target: CallbackRouteState) -> None:
        target.returning -= 1
        self._returning[target.tenant] = max(self._returning[target.tenant] - 1, 0)

    def on_running(self, call: CallbackConcurrencySlot) -> None:
        """Note that a call has a connection but no response yet."""
        self._on_token(call)
        self._make_room(call)

    def _make_room(self, call: CallbackConcurrencySlot) -> None:
        """Make room for another call, because this one is taking its time. This has an effect once for each call."""
        if not call.is_running:
            call.is_running = True
            call.target.breaker.on_running(call.epoch)
            call.target.host.breaker.on_running(call.host_epoch)
            self._touched[call.target] = None

    def _is_paced(self, target: CallbackRouteState) -> bool:
        return not target.answers and self._now_ms() < self._alone_from_ms

    @property
    def is_pacing(self) -> bool:
        """Whether a rate-limited call to an unresponsive endpoint has begun in the current interval.

        Each interval has a quota of such calls. `PACE_MS` after this becomes True, the caller must call `next_step` to renew the quota.
        """
        return bool(self._paced)

    def next_step(self) -> None:
        """Start a new interval of the rate limit on calls to unresponsive targets, so that every tenant may begin more of them."""
        self._paced.clear()

    def acquire_slot(self, target: CallbackRouteState) -> bool:
        """Take one of the node's call slots for `target`, ignoring circuit breakers, and return whether one was available.

        Free the slot with `release_slot`. This is for delivering events to their sinks, which have their own targets and backoff.
        """
        has_capacity = self._left(target) > 0
        if has_capacity:
            self._hold(target, 1)
        return has_capacity

    def release_slot(self, target: CallbackRouteState) -> None:
        self._hold(target, -1)

    def _hold(self, target: CallbackRouteState, count: int) -> None:
        """Add `count`, which may be negative, to the slots held by a target, its host and its tenant."""
        target.in_flight += count
        target.host.in_flight += count
        self.in_flight += count
        for by_tenant in (self._held,) if target.answers else (self._held, self._unanswered):
            by_tenant[target.tenant] += count
            if not by_tenant[target.tenant]:
                del by_tenant[target.tenant]

    def _capacity(self, target: CallbackRouteState, promised: int = 0) -> int:
        """Return how many more calls to an endpoint may begin, given its circuit breakers and the free call slots.

        If only a lack of slots prevents a call, the endpoint is added to a wait list. `promised` is the part of the host's capacity that is
        set aside for the requeued jobs of the host's other endpoints.
        """
        host, now_ms = target.host, self._now_ms()
        capacity = target.breaker.capacity(target.in_flight, now_ms)
        host_capacity = host.breaker.capacity(host.in_flight, now_ms) - promised
        if host_capacity <= 0:
            host_capacity = int(host.allows_trial(target))
        if (target.has_responded or target.breaker.is_slowed) and host.breaker.state is BreakerState.CLOSED:
            host_capacity = capacity  # the host's window shrinks with the failures of other routes
        if host.breaker.state is BreakerState.FAILING:
            capacity = host_capacity
        elif target.breaker.state is not BreakerState.FAILING:
            capacity = min(capacity, host_capacity)
        if capacity <= 0:
            return 0
        left = self._left(target)
        if left <= 0:
            self._behind.setdefault(target.line, {})[target] = None
        return min(capacity, left)

    def _left(self, target: CallbackRouteState) -> int:
        """Return how many more call slots a target may take, ignoring its circuit breakers.

        Some slots must stay free for other hosts and tenants, and calls to unresponsive targets may be rate limited.
        """
        # An idle route is not charged for the slots that the other routes of its host hold.
        held = (target.in_flight and target.host.in_flight) if target.answers else self._unanswered[target.tenant]
        # Divide by three: each new call takes one free slot, and adds one each to the tenant's and the target's counts.
        left = (self.free - self._held[target.tenant] - held + 2) // 3
        if not self._is_paced(target):
            return left
        return min(left, max(UNPACED - held, PACE_CALLS + self._answered[target.tenant] - self._paced[target.tenant]))

    def end(
        self,
        call: CallbackConcurrencySlot,
        endpoint: CircuitBreakerCallOutcome,
        *,
        retry_after_ms: int = -1,
        error: str = "",
        error_type: str = "",
    ) -> bool:
        """Free a call's slot, and report its outcome to the circuit breakers of its URL and of its host.

        Return whether the attempt counts against the job's attempt limit. It does, unless the call was a probe that found the target
        unavailable, or it got no OAuth token and its client has been without one for less than a day.
        """
        target, host = call.target, call.target.host
        self._hold(target, -1)
        if error:
            host.last_error = _QUOTED_QUERY.sub("?hidden", error)[:ERROR_LENGTH_MAX]
        now_ms = target.called_at_ms = self._now_ms()
        # A mistake in the file that replaces an expired secret must not kill the jobs that are waiting for it.
        if error_type == "token" or (error_type == "secret-missing" and call.gate is not None):
            return self._end_without_token(call, now_ms)
        if call.gate is not None:
            if endpoint is CircuitBreakerCallOutcome.UNKNOWN:
                call.gate.breaker.end(call.gate_epoch, endpoint, now_ms)
            else:
                self._on_token(call)
        has_failed = endpoint >= CircuitBreakerCallOutcome.FAILURE
        # A handler that fails shows that its host is up.
        of_host = CircuitBreakerCallOutcome.ALIVE if endpoint is CircuitBreakerCallOutcome.FAILURE else endpoint
        target.breaker.end(call.epoch, endpoint, now_ms, retry_after_ms)
        host.breaker.end(call.host_epoch, of_host, now_ms, retry_after_ms)
        if has_failed:
            target.failed_urls, target.has_responded = (*target.failed_urls[1 - FAILURES_MAX :], call.url), False
        elif endpoint is not CircuitBreakerCallOutcome.UNKNOWN:
            target.failed_urls, target.has_responded = (), True
            if (
                call.epoch == _BYPASSED
                and endpoint is CircuitBreakerCallOutcome.SUCCESS
                and target.breaker.state is not BreakerState.CLOSED
            ):
                target.breaker.reset()
        if of_host > CircuitBreakerCallOutcome.FAILURE:
            host.failed.add(target.key)
        elif of_host is not CircuitBreakerCallOutcome.UNKNOWN:
            host.failed.clear()
            is_proof = call.host_epoch == _BYPASSED and (call.is_trial or endpoint is CircuitBreakerCallOutcome.SUCCESS)
            if is_proof and host.breaker.state is not BreakerState.CLOSED:
                host.breaker.reset()
        if endpoint is CircuitBreakerCallOutcome.FAILURE and target.breaker.is_slowed:
            target.newest_first_until_ms = now_ms + NEWEST_FIRST_MS
        if target in self._known:  # otherwise its tenant was deleted
            self._known[target] = self._known.pop(target)  # move it to the most recently called end
            if has_failed and target.key == target.pattern and target.breaker.state in (BreakerState.OPEN, BreakerState.PROBING):
                self._split(target)
        self._judge(target, endpoint)
        self._touched[target] = None
        return not (call.is_probe and endpoint is CircuitBreakerCallOutcome.UNAVAILABLE)

    def _split(self, shared: CallbackRouteState) -> None:
        """Isolate the failing URLs in a group of URLs that share one circuit breaker, after that breaker has tripped.

        Each URL that failed at least `SPLIT_AFTER` times becomes a separate `CallbackRouteState` with a copy of that breaker. The shared
        breaker then closes, so that the other URLs can be called again.
        """
        host = shared.host
        urls = [url for url, count in Counter(shared.failed_urls).items() if count >= SPLIT_AFTER and url not in host.routes]
        if not urls or len(host.routes) >= 2 * ROUTES_MAX:
            return
        for url in urls:
            self._add_route(shared.tenant, host, url, shared.pattern).breaker = copy(shared.breaker)
            host.failed.add(url)
        shared.breaker.reset()
        shared.failed_urls = ()
        host.failed.discard(shared.key)
        self._unsorted.append(shared)

    def _judge(self, target: CallbackRouteState, endpoint: CircuitBreakerCallOutcome) -> None:
        """Mark a target as responsive or unresponsive after a call has ended.

        Call slots held by unresponsive targets are counted separately, so its calls in flight are recounted if its status changes.
        """
        answers = target.answers
        if endpoint in (CircuitBreakerCallOutcome.SUCCESS, CircuitBreakerCallOutcome.ALIVE):
            answers = True
        elif target.breaker.failures >= DOUBTED_AFTER:
            answers = False
        if answers is not target.answers:
            under_way = target.in_flight
            self._hold(target, -under_way)
            target.answers = answers
            self._answered[target.tenant] += answers
            self._hold(target, under_way)

    def touch(self, target: CallbackRouteState) -> None:
        """Note that an endpoint may have capacity again, so that the next `unpark` tries to requeue the jobs that are waiting for it."""
        self._touched[target] = None

    def reset(self, tenant: str, name: str) -> CallbackHostState | None:
        """Close the breakers of a host and its routes. Return None if there is no such host."""
        host = self._hosts.get((tenant, name))
        if host is not None:
            host.breaker.reset()
            host.failed.clear()
            for gate in list(host.gates.values()):
                self._remove_gate(gate)
            for target in host.routes.values():
                target.breaker.reset()
                self._touched[target] = None
        return host

    def forget_tenant(self, tenant: str) -> None:
        """Drop a deleted tenant's targets, so that a later tenant with the same name cannot see which hosts it called."""
        for target in [target for target in self._known if target.tenant == tenant]:
            self._forget(target)
            self._parked.pop(target, None)
            self._parked_count -= target.parked.count
            target.parked = LimitBlockedJobs()

    def _forget(self, target: CallbackRouteState) -> None:
        del self._known[target], target.host.routes[target.key]
        target.host.failed.discard(target.key)
        if isinstance(target, OAuthTokenGate):
            del target.host.gates[target.secret]
        if not target.host.routes:
            del self._hosts[target.tenant, target.name]

    # OAuth clients without a token.

    def token_gate(self, tenant: str, name: str, secret: str) -> OAuthTokenGate | None:
        """Return the gate of a host's secret, if that is an OAuth client which gets no token."""
        host = self._hosts.get((tenant, name))
        return None if host is None else host.gates.get(secret)

    def on_waiting_for_token(self, call: CallbackConcurrencySlot) -> None:
        """Hold back the other jobs of a client whose token server is slow, and let other clients have this call's place in its windows."""
        if call.gate is None and call.target in self._known:
            call.gate = self._ensure_gate(call)
            call.target.host.last_error = call.gate.error
            self._make_room(call)

    def _end_without_token(self, call: CallbackConcurrencySlot, now_ms: int) -> bool:
        """Count a failure against the call's client instead of its receiver. Return whether the call uses an attempt."""
        target, host = call.target, call.target.host
        target.breaker.end(call.epoch, CircuitBreakerCallOutcome.UNKNOWN, now_ms)
        host.breaker.end(call.host_epoch, CircuitBreakerCallOutcome.UNKNOWN, now_ms)
        if target not in self._known:  # its tenant was deleted
            return False
        if call.gate is not None:
            call.gate.breaker.end(call.gate_epoch, CircuitBreakerCallOutcome.UNAVAILABLE, now_ms)
        gate = call.gate = self._ensure_gate(call)
        gate.error, gate.called_at_ms = host.last_error, now_ms
        self._touched[target] = None
        return gate.breaker.state is BreakerState.FAILING

    def _on_token(self, call: CallbackConcurrencySlot) -> None:
        if call.gate is not None and call.gate in self._known:
            self._remove_gate(call.gate)
        call.gate = None

    def _ensure_gate(self, call: CallbackConcurrencySlot) -> OAuthTokenGate:
        host = call.target.host
        if (gate := host.gates.get(call.secret)) is None:
            gate = host.gates[call.secret] = OAuthTokenGate(call.target, call.secret, self._now_ms())
            host.routes[gate.key] = gate
            self._known[gate] = None
        return gate

    def _remove_gate(self, gate: OAuthTokenGate) -> None:
        self._forget(gate)
        self._unsorted.append(gate)
        self._touched[gate] = None

    # Parked jobs.

    def park(
        self,
        tenant: str,
        origin: CallbackUrlOrigin,
        ref: ReadyQueueRef,
        record: bytes,
        url: str = "",
        job_key: str | None = None,
        secret: str = "",
    ) -> None:
        """Set a callback job aside because its endpoint has no capacity. `unpark` later returns its `record` to the ready queue `ref`."""
        target = self._route(tenant, origin, url)
        if (gate := target.host.gates.get(secret)) is not None and not gate.breaker.capacity(0, self._now_ms()):
            target = gate
        target.parked.add(ref, record, job_key)
        self._parked[target] = None
        self._parked_count += 1
        for oldest in (self._oldest, self._next_oldest):
            if ref.queue not in oldest:
                oldest[ref.queue] = (target.parked.first(ref)[0], target, ref)

    def unpark(self) -> list[QueueState]:
        """Move waiting jobs back to their ready queues if their targets have capacity again. Return the queues that received jobs."""
        if not self._touched and not self._behind:
            return []
        touched, self._touched = self._touched, {}
        queues: dict[QueueState, None] = {}
        while self._unsorted:
            self._unpark_all(self._unsorted.pop(), queues)
        for host in {target.host: None for target in touched}:
            for target in host.routes.values():  # least recently called first, so that routes take turns
                self._unpark(target, queues)
        for line in list(islice(self._behind, LINES)):
            behind, misses = self._behind[line], 0
            for target in list(islice(behind, SWEPT)):
                if misses >= LOOKS:
                    break
                del behind[target]  # it rejoins at the back if it still lacks slots
                misses = 0 if self._unpark(target, queues) else misses + 1
            if self._behind.pop(line):
                self._behind[line] = behind
        return list(queues)

    def unpark_queue(self, queue: QueueState) -> None:
        """Requeue all of a queue's parked callbacks, because they are to wait in another order or for other targets."""
        for target in [target for target in self._parked if target.tenant == queue.tenant]:
            self._unpark_all(target, {}, queue)

    def _unpark_all(self, target: CallbackRouteState, queues: dict[QueueState, None], only: QueueState | None = None) -> None:
        for ref in [ref for ref in target.parked if only in (None, ref.queue)]:
            self._parked_count -= target.parked.unpark(ref, len(target.parked[ref]) // TIMER_BYTES)
            queues[ref.queue] = None
        if not target.parked:
            self._parked.pop(target, None)

    def _unpark(self, target: CallbackRouteState, queues: dict[QueueState, None]) -> bool:
        if not target.parked:
            return False
        promised = sum(route.returning for route in target.host.routes.values()) - target.returning
        capacity = self._capacity(target, promised) - target.returning
        if not target.answers:
            left = self._left(target) - self._returning[target.tenant]
            if left <= 0:
                self._behind.setdefault(target.line, {})[target] = None
            capacity = min(capacity, left)
        if capacity <= 0:
            return False
        # Queues that can start a job now come first. If all are full, their jobs must wait in their ready queues instead, because only
        # there do they get a turn. Those jobs are not counted as `returning`, so that they keep no capacity from other queues.
        can_start = any(ref.queue.may_take() for ref in target.parked)
        is_eligible = _can_start if can_start else _is_unpaused
        if BreakerState.PROBING in (target.breaker.state, target.host.breaker.state):
            count = self._unpark_probe(target, is_eligible, queues) if can_start or not target.in_flight else 0
        else:
            count = 0
            if self._now_ms() < target.newest_first_until_ms:
                # A ready queue puts the oldest first, so a queue with a concurrency limit gets only as many as it can start next.
                for queue in {ref.queue for ref in target.parked if ref.queue.limits.max_concurrency > 0 and not ref.queue.limits.paused}:
                    capacity = min(capacity, max(queue.limits.max_concurrency - queue.callback_count, 0))
                count = self._unpark_untried(target, capacity, _is_unpaused, queues)
            count += self._unpark_lane(target, TimingLane.PRECISE, capacity - count, is_eligible, queues)
            count += self._unpark_lane(target, TimingLane.FLEXIBLE, capacity - count, is_eligible, queues)
        self._parked_count -= count
        if can_start:
            target.returning += count
            self._expected[target] = None
            self._returning[target.tenant] += count
        if not target.parked:
            del self._parked[target]
        return count > 0

    @staticmethod
    def _unpark_untried(target: CallbackRouteState, capacity: int, is_eligible: _QueueFilter, queues: dict[QueueState, None]) -> int:
        """Requeue up to `capacity` of a target's newest waiting jobs that have never been tried, and return how many."""
        refs = [ref for ref in target.parked if ref.is_untried and is_eligible(ref.queue)]
        count = 0
        for ref in sorted(refs, key=target.parked.newest, reverse=True):
            if count < capacity:
                count += target.parked.unpark_newest(ref, capacity - count)
                queues[ref.queue] = None
        return count

    def _unpark_probe(self, target: CallbackRouteState, is_eligible: _QueueFilter, queues: dict[QueueState, None]) -> int:
        """Requeue one of a target's waiting jobs to probe its half-open circuit breaker. Return 1, or 0 if no job's queue is eligible.

        A slowed route probes with its newest untried job. Other probes can be 15 s apart, so only every second one does, or a trickle of
        failing jobs would take them all. The rest come from different ready queues in turn, so that one failing job cannot either.
        """
        wants_newest = target.breaker.is_slowed or not target.probed_newest
        target.probed_newest = wants_newest and bool(self._unpark_untried(target, 1, is_eligible, queues))
        if target.probed_newest:
            return 1
        for ref in list(target.parked):
            if is_eligible(ref.queue):
                count = target.parked.unpark(ref, 1)
                if ref in target.parked:
                    target.parked[ref] = target.parked.pop(ref)
                queues[ref.queue] = None
                return count
        return 0

    @staticmethod
    def _unpark_lane(
        target: CallbackRouteState, lane: int, capacity: int, is_eligible: _QueueFilter, queues: dict[QueueState, None]
    ) -> int:
        """Requeue up to `capacity` of the jobs that are waiting for a target in one lane (precise or flexible). Return how many.

        The capacity is divided among the priorities by weight, and the earliest jobs of a priority go first.
        """
        parked = target.parked
        refs = [ref for ref in parked if ref.lane == lane and is_eligible(ref.queue)]
        if not refs or not capacity:
            return 0
        refs.sort(key=parked.rank)
        by_priority = [[ref for ref in refs if ref.ready_index == CALLBACK_INDEX_BASE + priority] for priority in range(PRIORITY_COUNT)]
        critical, default, bulk = (sum(len(parked[ref]) for ref in of_one) // TIMER_BYTES for of_one in by_priority)
        count = 0
        for of_one, share in zip(by_priority, target.shares.split(capacity, (critical, default, bulk)), strict=True):
            left = share
            for ref in of_one:
                if left <= 0:
                    break
                left -= parked.unpark(ref, left)
                queues[ref.queue] = None
            count += share - left
        return count

    def forget_parked(self, partitions: tuple[int, int] = (0, PARTITION_COUNT - 1)) -> None:
        """Forget the callbacks that are waiting for their endpoints, in the inclusive range `partitions`.

        Pass a group's partitions when this node stops leading it. The default covers all jobs, for use before they are reloaded from disk.
        """
        for target in list(self._parked):
            target.parked.forget_partitions(*partitions)
            if not target.parked:
                del self._parked[target]
        self._parked_count = sum(target.parked.count for target in self._parked)
        self._left_in_round, self._next_oldest = 0, {}
        self._find_oldest(len(self._parked))

    def oldest_parked(self, queue: QueueState, due_at_ms: Callable[[int, tuple[int, int]], int | None]) -> tuple[int, int] | None:
        """Return (due time, lane) of the queue's oldest callback that is waiting for its endpoint, or None if none is known.

        The result can be out of date, because it comes from a background search that visits only `SWEPT` endpoints per second.

        `due_at_ms(lane, (fire_at, serial))` must return when a job became due, or None if the job is no longer QUEUED. Jobs for which it
        returns None are dropped.
        """
        for _ in range(DROPPED):
            found = self._oldest.get(queue)
            if found is None:
                return None
            _, target, ref = found
            if ref not in target.parked:
                return None  # the next round finds another
            if (due_ms := due_at_ms(ref.lane, target.parked.first(ref))) is not None:
                return due_ms, ref.lane
            target.parked.drop_first(ref)
            self._parked_count -= 1
            if not target.parked:
                del self._parked[target]
        return None

    def on_stale(self) -> None:
        """Free the capacity that endpoints have set aside for their requeued jobs, so that `unpark` can requeue other jobs.

        Call this after dropping ready queue entries whose jobs had changed, since those calls will never be made. An entry does not say
        which endpoint it was for, so this frees the capacity of all endpoints.
        """
        self._returning.clear()
        for target in self._expected:
            target.returning = 0
            self._touched[target] = None
        self._expected.clear()

    def has_parked(self, queue: QueueState) -> bool:
        """Return whether a queue has callbacks that are waiting for their targets. The answer may lag by about a second."""
        return queue in self._oldest

    def _find_oldest(self, count: int) -> list[CallbackRouteState]:
        """Continue the search for each queue's oldest callback that is waiting for its endpoint. Return the endpoints visited.

        One call visits the next `count` endpoints that have waiting jobs. Once all have been visited, `oldest_parked` starts to report the
        results, and a new search begins.
        """
        if self._left_in_round <= 0:
            self._left_in_round = len(self._parked)
        targets = list(islice(self._parked, count))
        for target in targets:
            self._parked[target] = self._parked.pop(target)
            for ref in target.parked:
                at_ms = target.parked.first(ref)[0]
                known = self._next_oldest.get(ref.queue)
                # A job that has been tried became due again later, so an untried one with the same `fire_at` has waited longer.
                if known is None or at_ms < known[0] or (at_ms == known[0] and ref.is_untried):
                    self._next_oldest[ref.queue] = (at_ms, target, ref)
        self._left_in_round -= count
        if self._left_in_round <= 0:
            self._oldest, self._next_oldest = self._next_oldest, {}
        return targets

    # Periodic maintenance.

    def sweep(self) -> None:
        """Recheck some targets with parked jobs in case a wake-up was missed, and forget unused targets. Call this once a second."""
        self._returning.clear()
        self._answered.clear()
        for target in self._expected:
            target.returning = 0
        self._expected.clear()
        for target in self._find_oldest(SWEPT):
            if target not in self._behind.get(target.line, ()):  # `unpark` already visits the targets that are in line
                self._touched[target] = None
        self._forget_unused()

    def _forget_unused(self) -> None:
        now_ms, surplus = self._now_ms(), len(self._known) - KNOWN_MAX
        for target in list(islice(self._known, JUDGED)):
            is_well = target.breaker.state is target.host.breaker.state is BreakerState.CLOSED
            well_known_ms = PROVEN_KNOWN_MS if target.breaker.window >= PROVEN_WINDOW else KNOWN_MS
            is_old = target.called_at_ms <= now_ms - (well_known_ms if is_well else FAILED_KNOWN_MS)
            if target.in_flight or target.parked or not (is_old or (is_well and surplus > 0)):
                self._known[target] = self._known.pop(target)  # move it to the back
            else:
                self._forget(target)
                surplus -= 1


def _can_start(queue: QueueState) -> bool:
    return queue.may_take() > 0


def _is_unpaused(queue: QueueState) -> bool:
    return not queue.limits.paused
