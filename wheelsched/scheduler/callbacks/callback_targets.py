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

`target_state.py` has the state of each host, route and call, and `parked_callbacks.py` chooses which parked jobs return.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator
from copy import copy
from itertools import islice
from typing import Final

from wheelsched.core.schemas.callbacks import CallbackUrlOrigin
from wheelsched.scheduler.callbacks.circuit_breaker import (
    FAILING_AFTER_MS,
    FAILURES_MAX,
    WINDOW_FIRST,
    BreakerState,
    CircuitBreakerCallOutcome,
)
from wheelsched.scheduler.callbacks.failing_urls import FailingUrls
from wheelsched.scheduler.callbacks.parked_callbacks import ParkedCallbacks
from wheelsched.scheduler.callbacks.target_state import (
    BYPASSED,
    ROUTES_MAX,
    CallbackConcurrencySlot,
    CallbackHostState,
    CallbackRouteState,
    OAuthTokenGate,
)
from wheelsched.scheduler.parking.parked_jobs import ReadyQueueRef
from wheelsched.scheduler.ready.queues import QueueState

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
# A URL leaves a shared route if it caused this many of the failures that tripped the route's breaker.
SPLIT_AFTER: Final = 4
# For this long after it was slowed, a route still calls its newest untried jobs first. Its oldest are the likeliest to slow it again.
NEWEST_FIRST_MS: Final = 10_000
# An error may quote a URL, as in "(redirect to URL); ". A private queue hides the query, but a host's last error is shown to every reader.
_QUOTED_QUERY: Final = re.compile(r"\?\S+?(?=\); |\s|$)")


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
        self._last_tenant, self._alone_from_ms = "", 0
        self._paced: Counter[str] = Counter()  # paced calls since `next_step`, by tenant
        self._answered: Counter[str] = Counter()  # targets that began to answer since `sweep`, by tenant
        self.in_flight = 0
        self.failing_urls = FailingUrls()
        self._parked = ParkedCallbacks(now_ms)
        # These need no decision from the limiter. They are bound instead of wrapped, which saves a call in each claim.
        self.has_parked = self._parked.has_parked
        self.oldest_parked = self._parked.oldest_parked
        self.failing_host = self._parked.failing_host
        self.unpark_queue = self._parked.unpark_queue
        self.forget_parked = self._parked.forget_parked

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
        return self._parked.count, len({one.host for one in self._known if one.breaker.state in held or one.host.breaker.state in held})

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
            call.host_epoch = BYPASSED if call.is_trial else host.breaker.begin(now_ms)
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
        now_ms = target.called_at_ms = self._now_ms()
        if error:
            host.last_error, host.last_error_at_ms = _QUOTED_QUERY.sub("?hidden", error)[:ERROR_LENGTH_MAX], now_ms
            # These errors say nothing about the target, and an unknown target's tenant was deleted.
            if error_type not in ("blob-unavailable", "internal", "aborted") and target in self._known:
                target.error_count += 1
                self.failing_urls.note_failure(target.tenant, host.name, call.url, host.last_error, now_ms)
        elif endpoint is CircuitBreakerCallOutcome.SUCCESS:
            target.error_count = 0
            self.failing_urls.forget(target.tenant, host.name, call.url)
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
            if call.epoch == BYPASSED and endpoint is CircuitBreakerCallOutcome.SUCCESS and target.breaker.state is not BreakerState.CLOSED:
                target.breaker.reset()
        if of_host > CircuitBreakerCallOutcome.FAILURE:
            host.failed.add(target.key)
        elif of_host is not CircuitBreakerCallOutcome.UNKNOWN:
            host.failed.clear()
            is_proof = call.host_epoch == BYPASSED and (call.is_trial or endpoint is CircuitBreakerCallOutcome.SUCCESS)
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
        if name in self.failing_urls.of_tenant(tenant):
            self.failing_urls.forget_host(tenant, name)
            host = host or CallbackHostState(name)
        if host is not None:
            host.breaker.reset()
            host.failed.clear()
            for gate in list(host.gates.values()):
                self._remove_gate(gate)
            for target in host.routes.values():
                target.breaker.reset()
                target.error_count = 0
                self._touched[target] = None
        return host

    def forget_tenant(self, tenant: str) -> None:
        """Drop a deleted tenant's targets, so that a later tenant with the same name cannot see which hosts it called."""
        self.failing_urls.forget_tenant(tenant)
        for target in [target for target in self._known if target.tenant == tenant]:
            self._forget(target)
            self._parked.forget_target(target)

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
            call.target.host.last_error, call.target.host.last_error_at_ms = call.gate.error, self._now_ms()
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
        self._parked.add(target, ref, record, job_key)

    def unpark(self) -> list[QueueState]:
        """Move waiting jobs back to their ready queues if their targets have capacity again. Return the queues that received jobs."""
        if not self._touched and not self._behind:
            return []
        touched, self._touched = self._touched, {}
        queues: dict[QueueState, None] = {}
        while self._unsorted:
            self._parked.unpark_all(self._unsorted.pop(), queues)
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
        count = self._parked.unpark(target, capacity, queues, can_start=can_start)
        if can_start:
            target.returning += count
            self._expected[target] = None
            self._returning[target.tenant] += count
        return count > 0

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

    # Periodic maintenance.

    def sweep(self) -> None:
        """Recheck some targets with parked jobs in case a wake-up was missed, and forget unused targets. Call this once a second."""
        self._returning.clear()
        self._answered.clear()
        for target in self._expected:
            target.returning = 0
        self._expected.clear()
        for target in self._parked.find_oldest(SWEPT):
            if target not in self._behind.get(target.line, ()):  # `unpark` already visits the targets that are in line
                self._touched[target] = None
        self._forget_unused()
        self.failing_urls.forget_old(self._now_ms())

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
