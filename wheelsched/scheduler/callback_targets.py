"""The targets of callbacks: how many calls each may have under way, and the jobs that wait until it may have more.

A `Host` is a tenant's `scheme://host:port`, and a `Target` is one route of it: a URL, or URLs that differ only in ids. Each has a breaker
(`breaker.py`), and a call needs room in both. The route's breaker holds back a broken URL, and the host's spares a host that is down.
So that a broken route does not hold up the others, a route that has not failed may make one trial call regardless of the host's breaker.

Places are a second bound. A call begins
only while its tenant holds fewer places than are free, and its host fewer than are free less its tenant's: so one tenant alone gets half
of them, one host alone a third, and whoever comes next finds as much free, however many endpoints hang.
Targets that nobody has had an answer from yet, or lately, count as one: a thousand hosts that hang have ten calls each before they are
known to, and would else fill their tenant's half. While another tenant has calls made, too, these begin at a pace: what begins at once
also times out at once, and each time the executor would be busy with nothing else for tenths of a second.

A job whose target has no room is put aside by target and comes back when a call to it ends. What is known here is this node's alone, of
the calls that it handed out, wherever the groups of their jobs have gone since. Time is real, in monotonic milliseconds.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator
from copy import copy
from itertools import islice
from typing import Final

from wheelsched.core.ids import PARTITION_COUNT
from wheelsched.core.schemas.callbacks import Origin
from wheelsched.model.rows import CALLBACK_INDEX_BASE, TIMER_BYTES
from wheelsched.model.states import Lane
from wheelsched.scheduler.circuit_breaker import FAILING_AFTER_MS, FAILURES_MAX, BreakerState, CircuitBreaker, TargetHealth
from wheelsched.scheduler.parked import Parked, ReadyQueueRef
from wheelsched.scheduler.queues import PRIORITY_COUNT, QueueState
from wheelsched.scheduler.structures import PriorityShares

# A target is known for so long after its last call. One that failed then is for as long as that would keep jobs waiting.
KNOWN_MS: Final = 600_000
FAILED_KNOWN_MS: Final = FAILING_AFTER_MS
# Of more than this, those called longest ago are forgotten before: each has a kilobyte, and a tenant may have each job go elsewhere.
KNOWN_MAX: Final = 100_000
# Targets whose jobs wait for places that others hold stand in lines. When a call ends so many are looked at in each of so many, in turn.
LOOKS, LINES = 8, 32
# Looked at once a second: a few milliseconds.
SWEPT: Final = 1_000
JUDGED: Final = 5 * SWEPT  # whether they are still to be known: more than can be called for the first time
# Of the jobs put aside, those that moved on are dropped when the oldest is asked for, so many at once.
DROPPED: Final = 100
ERROR_LENGTH_MAX: Final = 200
# Failures in a row: such a target is one of those that do not answer.
DOUBTED_AFTER: Final = 3
# The pace of a tenant's calls to those. Each needs a new connection, of which an executor makes some 600 a second with TLS. Each one
# that is answered adds to the calls of a step, for up to a second: a thousand hosts that are well are all called within a few round trips.
PACE_MS, PACE_CALLS = 10, 3
# It is kept while so many are under way, two new targets' worth, and for so long after a call of another tenant.
UNPACED: Final = 20
SHARED_MS: Final = 10_000
# The first URLs of a pattern get a route each, and later ones share one. Beyond `ROUTES_MAX`, all new URLs share one more route.
OWN_ROUTES, ROUTES_MAX = 2, 32
# A URL leaves a shared route if it caused this many of the failures that opened the route's breaker.
SPLIT_AFTER: Final = 4
# A host is taken to be down, and gets no trial calls, once this many of its routes have failed or are waiting for a response.
SUSPECT_ROUTES_MAX: Final = 8
# The epoch of a call that a breaker did not admit.
_BYPASSED: Final = -1
_ID_OR_QUERY: Final = re.compile(r"\?.*|(?<=/)(?!v[0-9]+/)[^/?0-9]*[0-9][^/?]*")


class Host:
    """One origin of one tenant. `routes` are by URL or pattern, least recently called first; `failed` since the host last responded."""

    __slots__ = ("breaker", "failed", "in_flight", "last_error", "name", "routes")

    def __init__(self, name: str) -> None:
        self.name = name
        self.breaker = CircuitBreaker()
        self.routes: dict[str, Target] = {}
        self.failed: set[str] = set()
        self.in_flight = 0
        self.last_error = ""

    def route_of(self, url: str) -> tuple[str, str]:
        """Return the key of the route that a URL belongs to, which may not exist yet, and the URL's pattern."""
        if (route := self.routes.get(url)) is not None:
            return url, route.pattern
        pattern = _ID_OR_QUERY.sub("", "/" + url.partition("://")[2].partition("/")[2]) + " *"
        if pattern in self.routes:
            return pattern, pattern
        if len(self.routes) >= ROUTES_MAX:
            return " *", " *"
        return (url if sum(route.pattern == pattern for route in self.routes.values()) < OWN_ROUTES else pattern), pattern

    def allows_trial(self, target: Target) -> bool:
        """Return whether a route may make one call although the host's breaker has no room."""
        if target.in_flight or target.key in self.failed:
            return False
        return sum(route.in_flight > 0 or route.key in self.failed for route in self.routes.values()) < SUSPECT_ROUTES_MAX

    @property
    def worst_breaker(self) -> CircuitBreaker:
        return max((self.breaker, *(route.breaker for route in self.routes.values())), key=lambda one: (one.state, one.failures))


class Target:
    """One route of a host. `name` is the host's; `failed_urls` are those of the route's latest failures in a row."""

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
        "parked",
        "pattern",
        "returning",
        "shares",
        "tenant",
    )

    def __init__(self, tenant: str, name: str, called_at_ms: int, *, answers: bool = False, host: Host | None = None) -> None:
        self.tenant = tenant
        self.name = name
        self.host = host or Host(name)
        self.key = self.pattern = ""
        self.failed_urls: tuple[str, ...] = ()
        self.has_responded = False  # to the call that ended last
        self.breaker = CircuitBreaker()
        self.answers = answers
        self.in_flight = 0
        self.parked = Parked()
        # Jobs that were let back and not looked at since. What is let back a second time meanwhile would be put aside again, and
        # again: a thousand calls that end one by one would bring back half a million jobs. A guess, forgotten by `CallbackTargets.sweep`.
        self.returning = 0
        self.shares = PriorityShares()
        self.called_at_ms = called_at_ms

    @property
    def line(self) -> tuple[str, bool]:
        return self.tenant, self.answers


class CallbackSlot:
    """A place that is held, from the moment in which a job is chosen to the report of how its call ended."""

    __slots__ = ("began_at_ms", "epoch", "host_epoch", "is_trial", "target", "url")

    def __init__(self, target: Target, url: str, began_at_ms: int) -> None:
        self.target = target
        self.url = url
        self.epoch = self.host_epoch = _BYPASSED
        self.is_trial = False  # past a host's breaker that is not closed
        self.began_at_ms = began_at_ms


class CallbackTargets:
    """All targets that were called lately, are under way, or are waited for."""

    def __init__(self, slot_count: int, now_ms: Callable[[], int]) -> None:
        self._slot_count = slot_count
        self._now_ms = now_ms
        self._hosts: dict[tuple[str, str], Host] = {}
        self._known: dict[Target, None] = {}  # called or looked at longest ago first
        self._unsorted: list[Target] = []  # shared routes that a URL has left; their jobs are to be assigned to routes again
        self._held: Counter[str] = Counter()  # places by tenant
        self._unanswered: Counter[str] = Counter()  # those among them of targets that do not answer
        self._touched: dict[Target, None] = {}  # there may be room again
        self._returning: Counter[str] = Counter()  # the sum of `Target.returning`, by tenant
        # Their jobs wait for places that others hold. By `Target.line`: behind another tenant's thousands one would wait for minutes.
        self._behind: dict[tuple[str, bool], dict[Target, None]] = {}
        self._expected: dict[Target, None] = {}  # those whose `returning` may be more than 0
        self._parked: dict[Target, None] = {}  # there are any
        self._parked_count = 0
        # When the first was due that is put aside of a queue, and where. There may be as many targets as jobs, so all of them are gone
        # through in rounds: the other one is that which the round makes.
        self._oldest: dict[QueueState, tuple[int, Target, ReadyQueueRef]] = {}
        self._next_oldest: dict[QueueState, tuple[int, Target, ReadyQueueRef]] = {}
        self._left_in_round = 0
        self._last_tenant, self._alone_from_ms = "", 0
        self._paced: Counter[str] = Counter()  # calls by tenant since `next_step`
        self._answered: Counter[str] = Counter()  # targets that began to answer since `sweep`, by tenant
        self.in_flight = 0

    def __iter__(self) -> Iterator[Target]:
        return iter(self._known)

    def hosts(self, tenant: str) -> list[Host]:
        return [host for (owner, _), host in self._hosts.items() if owner == tenant]

    def get(self, tenant: str, name: str, url: str | None = None) -> Host | Target | None:
        """Return the route of a URL or its host, whichever has the worse breaker. Without a URL, consider all routes."""
        host = self._hosts.get((tenant, name))
        if host is None:
            return None
        routes = host.routes.values() if url is None else filter(None, [host.routes.get(host.route_of(url)[0])])
        candidates: list[Host | Target] = [host, *routes]
        return max(candidates, key=lambda one: one.breaker.state)

    @property
    def free(self) -> int:
        """Places that nobody holds."""
        return self._slot_count - self.in_flight

    def tenant_capacity(self, tenant: str) -> int:
        """How many more calls a tenant may begin if nobody else does."""
        return max((self.free - self._held[tenant] + 1) // 2, 0)

    def statistics(self) -> tuple[int, int]:
        """(jobs that wait, hosts that are not called, wholly or in part, because they fail)."""
        held = (BreakerState.OPEN, BreakerState.PROBING)
        return self._parked_count, len({one.host for one in self._known if one.breaker.state in held or one.host.breaker.state in held})

    # Calls.

    def _route(self, tenant: str, origin: Origin, url: str) -> Target:
        host = self._hosts.get((tenant, origin.name))
        if host is None:
            host = self._hosts[tenant, origin.name] = Host(origin.name)
        key, pattern = host.route_of(url)
        return host.routes.get(key) or self._add_route(tenant, host, key, pattern)

    def _add_route(self, tenant: str, host: Host, key: str, pattern: str) -> Target:
        target = Target(tenant, host.name, self._now_ms(), answers=any(route.answers for route in host.routes.values()), host=host)
        target.key, target.pattern = key, pattern
        host.routes = {key: target} | host.routes
        self._known[target] = None
        return target

    def begin(self, tenant: str, origin: Origin, url: str = "") -> CallbackSlot | None:
        """Hold a place for a call, until `end`; None where the target has no room."""
        target = self._route(tenant, origin, url)
        if target.returning:
            target.returning -= 1
            self._returning[tenant] = max(self._returning[tenant] - 1, 0)
        if self._capacity(target) <= 0:
            return None
        now_ms = target.called_at_ms = self._now_ms()
        host, call = target.host, CallbackSlot(target, url, now_ms)
        # After a day of failures attempts count again. A breaker in that state overrides the other, which would keep jobs waiting.
        if host.breaker.state is not BreakerState.FAILING:
            call.epoch = target.breaker.begin()
        if host.breaker.state is BreakerState.FAILING or target.breaker.state is not BreakerState.FAILING:
            call.is_trial = host.breaker.state in (BreakerState.OPEN, BreakerState.PROBING) and not host.breaker.capacity(0, now_ms)
            call.host_epoch = _BYPASSED if call.is_trial else host.breaker.begin()
        host.routes[target.key] = host.routes.pop(target.key)
        self._hold(target, 1)
        if self._last_tenant not in ("", tenant):
            self._alone_from_ms = now_ms + SHARED_MS
        self._last_tenant = tenant
        if self._is_paced(target):
            self._paced[tenant] += 1
        return call

    def _is_paced(self, target: Target) -> bool:
        return not target.answers and self._now_ms() < self._alone_from_ms

    @property
    def is_pacing(self) -> bool:
        """Whether `next_step` is to be called, `PACE_MS` after this became so."""
        return bool(self._paced)

    def next_step(self) -> None:
        self._paced.clear()

    def acquire_slot(self, target: Target) -> bool:
        """A place without a breaker, until `release_slot`, if there is one: for sinks, which have targets and a backoff of their own."""
        has_capacity = self._left(target) > 0
        if has_capacity:
            self._hold(target, 1)
        return has_capacity

    def release_slot(self, target: Target) -> None:
        self._hold(target, -1)

    def _hold(self, target: Target, count: int) -> None:
        """Places more, or less where it is negative."""
        target.in_flight += count
        target.host.in_flight += count
        self.in_flight += count
        for by_tenant in (self._held,) if target.answers else (self._held, self._unanswered):
            by_tenant[target.tenant] += count
            if not by_tenant[target.tenant]:
                del by_tenant[target.tenant]

    def _capacity(self, target: Target, promised: int = 0) -> int:
        """How many calls to a target may begin. Notes where only places of others are in the way.

        `promised` is the part of the host's room that jobs let back to its other routes will take.
        """
        host, now_ms = target.host, self._now_ms()
        capacity = target.breaker.capacity(target.in_flight, now_ms)
        host_capacity = host.breaker.capacity(host.in_flight, now_ms) - promised
        if host_capacity <= 0:
            host_capacity = int(host.allows_trial(target))
        if target.has_responded and host.breaker.state is BreakerState.CLOSED:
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

    def _left(self, target: Target) -> int:
        """How many places the others leave to a target."""
        # An idle route is not charged for the places that the other routes of its host hold.
        held = (target.in_flight and target.host.in_flight) if target.answers else self._unanswered[target.tenant]
        # Each call that begins takes from what is free, and adds to what its tenant and its target hold.
        left = (self.free - self._held[target.tenant] - held + 2) // 3
        if not self._is_paced(target):
            return left
        return min(left, max(UNPACED - held, PACE_CALLS + self._answered[target.tenant] - self._paced[target.tenant]))

    def end(self, call: CallbackSlot, endpoint: TargetHealth, *, retry_after_ms: int = -1, error: str = "") -> bool:
        """The call is over; False where its attempt is not to count (`CircuitBreaker.end`)."""
        target, host = call.target, call.target.host
        self._hold(target, -1)
        if error:
            host.last_error = error[:ERROR_LENGTH_MAX]
        now_ms = target.called_at_ms = self._now_ms()
        counts = target.breaker.end(call.epoch, endpoint, now_ms, retry_after_ms)
        counts &= host.breaker.end(call.host_epoch, endpoint, now_ms, retry_after_ms)
        if endpoint is TargetHealth.FAILURE:
            counts &= not call.is_trial
            host.failed.add(target.key)
            target.has_responded = False
            target.failed_urls = (*target.failed_urls[1 - FAILURES_MAX :], call.url)
        elif endpoint is not TargetHealth.UNKNOWN:
            host.failed.clear()
            target.failed_urls, target.has_responded = (), True
            for breaker, epoch in ((target.breaker, call.epoch), (host.breaker, call.host_epoch)):
                if epoch == _BYPASSED and (call.is_trial or endpoint is TargetHealth.SUCCESS) and breaker.state is not BreakerState.CLOSED:
                    breaker.reset()
        if target in self._known:  # else its tenant is gone
            self._known[target] = self._known.pop(target)  # those called last stand last
            if target.key == target.pattern and target.breaker.state is BreakerState.OPEN:
                self._split(target)
        self._judge(target, endpoint)
        self._touched[target] = None
        return counts

    def _split(self, shared: Target) -> None:
        """Give the URLs that opened a shared route's breaker routes of their own, and let its other URLs go on."""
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

    def _judge(self, target: Target, endpoint: TargetHealth) -> None:
        """Whether it answers. Its calls under way count as what it is now."""
        answers = target.answers
        if endpoint in (TargetHealth.SUCCESS, TargetHealth.ALIVE):
            answers = True
        elif target.breaker.failures >= DOUBTED_AFTER:
            answers = False
        if answers is not target.answers:
            under_way = target.in_flight
            self._hold(target, -under_way)
            target.answers = answers
            self._answered[target.tenant] += answers
            self._hold(target, under_way)

    def touch(self, target: Target) -> None:
        """There may be room: `unpark` looks at it."""
        self._touched[target] = None

    def reset(self, tenant: str, name: str) -> Host | None:
        """Close the breakers of a host and its routes. Return None if there is no such host."""
        host = self._hosts.get((tenant, name))
        if host is not None:
            host.breaker.reset()
            host.failed.clear()
            for target in host.routes.values():
                target.breaker.reset()
                self._touched[target] = None
        return host

    def forget_tenant(self, tenant: str) -> None:
        """It is gone with all its jobs, and whoever gets its name is not to see whom it called."""
        for target in [target for target in self._known if target.tenant == tenant]:
            self._forget(target)
            self._parked.pop(target, None)
            self._parked_count -= target.parked.count
            target.parked = Parked()

    def _forget(self, target: Target) -> None:
        del self._known[target], target.host.routes[target.key]
        target.host.failed.discard(target.key)
        if not target.host.routes:
            del self._hosts[target.tenant, target.name]

    # Jobs that wait.

    def park(self, tenant: str, origin: Origin, ref: ReadyQueueRef, record: bytes, url: str = "") -> None:
        """Put a job aside whose target had no room."""
        target = self._route(tenant, origin, url)
        target.parked.add(ref, record)
        self._parked[target] = None
        self._parked_count += 1
        for oldest in (self._oldest, self._next_oldest):
            if ref.queue not in oldest:
                oldest[ref.queue] = (target.parked.first(ref)[0], target, ref)

    def unpark(self) -> list[QueueState]:
        """Let jobs return to their queues whose targets have room again; the queues that got some."""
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
                del behind[target]  # noted again, at the end, where it still waits
                misses = 0 if self._unpark(target, queues) else misses + 1
            if self._behind.pop(line):
                self._behind[line] = behind
        return list(queues)

    def _unpark_all(self, target: Target, queues: dict[QueueState, None]) -> None:
        for ref in list(target.parked):
            self._parked_count -= target.parked.unpark(ref, len(target.parked[ref]) // TIMER_BYTES)
            queues[ref.queue] = None
        self._parked.pop(target, None)

    def _unpark(self, target: Target, queues: dict[QueueState, None]) -> bool:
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
        if BreakerState.PROBING in (target.breaker.state, target.host.breaker.state):
            count = self._unpark_probe(target, queues)
        else:
            count = self._unpark_lane(target, Lane.PRECISE, capacity, queues)
            count += self._unpark_lane(target, Lane.FLEXIBLE, capacity - count, queues)
        self._parked_count -= count
        target.returning += count
        self._expected[target] = None
        self._returning[target.tenant] += count
        if not target.parked:
            del self._parked[target]
        return count > 0

    @staticmethod
    def _unpark_probe(target: Target, queues: dict[QueueState, None]) -> int:
        """The job that has waited longest, of each place in turn: one that breaks its receiver goes behind the others."""
        for ref in list(target.parked):
            if ref.queue.may_take():
                count = target.parked.unpark(ref, 1)
                if ref in target.parked:
                    target.parked[ref] = target.parked.pop(ref)
                queues[ref.queue] = None
                return count
        return 0

    @staticmethod
    def _unpark_lane(target: Target, lane: int, capacity: int, queues: dict[QueueState, None]) -> int:
        """By priority shares, then those first whose first job was due first. What its queue holds back stays where it is: it would
        keep the others waiting."""
        parked = target.parked
        refs = [ref for ref in parked if ref.lane == lane and ref.queue.may_take()]
        if not refs or not capacity:
            return 0
        refs.sort(key=parked.first)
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
        """Groups are led no more, or the ready queues are made anew. `partitions`: the first and the last that are concerned."""
        for target in list(self._parked):
            target.parked.forget_partitions(*partitions)
            if not target.parked:
                del self._parked[target]
        self._parked_count = sum(target.parked.count for target in self._parked)
        self._left_in_round, self._next_oldest = 0, {}
        self._find_oldest(len(self._parked))

    def oldest_parked(self, queue: QueueState, due_at_ms: Callable[[int, tuple[int, int]], int | None]) -> tuple[int, int] | None:
        """(when it was due, lane) of the job that has waited longest among those put aside of a queue, known within a second for each
        `SWEPT` targets. What has moved on is dropped on the way: `due_at_ms(lane, (fire_at, serial))` is None of that."""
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
        """Jobs that were let back had moved on, and nobody knows to which targets: others may come in their places."""
        self._returning.clear()
        for target in self._expected:
            target.returning = 0
            self._touched[target] = None
        self._expected.clear()

    def has_parked(self, queue: QueueState) -> bool:
        """Whether jobs of a queue are put aside, or were within a second."""
        return queue in self._oldest

    def _find_oldest(self, count: int) -> list[Target]:
        """Look at the next `count` targets that have jobs put aside, in turn; which those were."""
        if self._left_in_round <= 0:
            self._left_in_round = len(self._parked)
        targets = list(islice(self._parked, count))
        for target in targets:
            self._parked[target] = self._parked.pop(target)
            for ref in target.parked:
                at_ms = target.parked.first(ref)[0]
                known = self._next_oldest.get(ref.queue)
                if known is None or at_ms < known[0]:
                    self._next_oldest[ref.queue] = (at_ms, target, ref)
        self._left_in_round -= count
        if self._left_in_round <= 0:
            self._oldest, self._next_oldest = self._next_oldest, {}
        return targets

    # Once a second.

    def sweep(self) -> None:
        """Look again at those for whom jobs wait, whatever was missed, so many in turn; forget who was not called for long."""
        self._returning.clear()
        self._answered.clear()
        for target in self._expected:
            target.returning = 0
        self._expected.clear()
        for target in self._find_oldest(SWEPT):
            if target not in self._behind.get(target.line, ()):  # which are looked at in turn
                self._touched[target] = None
        self._forget_unused()

    def _forget_unused(self) -> None:
        now_ms, surplus = self._now_ms(), len(self._known) - KNOWN_MAX
        for target in list(islice(self._known, JUDGED)):
            is_well = target.breaker.state is target.host.breaker.state is BreakerState.CLOSED
            is_old = target.called_at_ms <= now_ms - (KNOWN_MS if is_well else FAILED_KNOWN_MS)
            if target.in_flight or target.parked or not (is_old or (is_well and surplus > 0)):
                self._known[target] = self._known.pop(target)  # behind the others
            else:
                self._forget(target)
                surplus -= 1
