"""The targets of callbacks: how many calls each may have under way, and the jobs that wait until it may have more.

A target is a tenant's `scheme://host:port`. Two bounds hold for it. Its breaker (`breaker.py`) follows how it answers. And a call begins
only while its tenant holds fewer places than are free, and its target fewer than are free less its tenant's: so one tenant alone gets half
of them, one target alone a third, and whoever comes next finds as much free, however many endpoints hang.
Targets that nobody has had an answer from yet, or lately, count as one: a thousand hosts that hang have ten calls each before they are
known to, and would else fill their tenant's half. While another tenant has calls made, too, these begin at a pace: what begins at once
also times out at once, and each time the executor would be busy with nothing else for tenths of a second.

A job whose target has no room is put aside by target and comes back when a call to it ends. What is known here is this node's alone, of
the calls that it handed out, wherever the groups of their jobs have gone since. Time is real, in monotonic milliseconds.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from wheelsched.contract.targets import Origin
from wheelsched.core.ids import PARTITION_COUNT
from wheelsched.dispatch.breaker import FAILING_AFTER_MS, Breaker, BreakerState, Endpoint
from wheelsched.dispatch.parked import Parked, Place
from wheelsched.dispatch.queues import PRIORITY_COUNT, QueueMemory
from wheelsched.model.rows import CALLBACK_SHELF, TIMER_BYTES
from wheelsched.model.states import Lane
from wheelsched.timers import PriorityShares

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
COMPANY_MS: Final = 10_000


class Target:
    """One target of one tenant."""

    __slots__ = ("answers", "breaker", "called_at_ms", "in_flight", "last_error", "name", "parked", "returning", "shares", "tenant")

    def __init__(self, tenant: str, name: str, called_at_ms: int, *, answers: bool = False) -> None:
        self.tenant = tenant
        self.name = name
        self.breaker = Breaker()
        self.answers = answers
        self.in_flight = 0
        self.parked = Parked()
        # Jobs that were let back and not looked at since. What is let back a second time meanwhile would be put aside again, and
        # again: a thousand calls that end one by one would bring back half a million jobs. A guess, forgotten by `Targets.sweep`.
        self.returning = 0
        self.shares = PriorityShares()
        self.called_at_ms = called_at_ms
        self.last_error = ""

    @property
    def line(self) -> tuple[str, bool]:
        return self.tenant, self.answers


class HeldPlace:
    """A place that is held, from the moment in which a job is chosen to the report of how its call ended."""

    __slots__ = ("began_at_ms", "epoch", "target")

    def __init__(self, target: Target, epoch: int, began_at_ms: int) -> None:
        self.target = target
        self.epoch = epoch
        self.began_at_ms = began_at_ms


class Targets:
    """All targets that were called lately, are under way, or are waited for."""

    def __init__(self, places: int, now_ms: Callable[[], int]) -> None:
        self._places = places
        self._now_ms = now_ms
        self._by_name: dict[tuple[str, str], Target] = {}  # called or looked at longest ago first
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
        self._oldest: dict[QueueMemory, tuple[int, Target, Place]] = {}
        self._next_oldest: dict[QueueMemory, tuple[int, Target, Place]] = {}
        self._left_in_round = 0
        self._last_tenant, self._alone_from_ms = "", 0
        self._paced: Counter[str] = Counter()  # calls by tenant since `next_step`
        self._answered: Counter[str] = Counter()  # targets that began to answer since `sweep`, by tenant
        self.in_flight = 0

    def __iter__(self) -> Iterator[Target]:
        return iter(self._by_name.values())

    def get(self, tenant: str, name: str) -> Target | None:
        return self._by_name.get((tenant, name))

    @property
    def free(self) -> int:
        """Places that nobody holds."""
        return self._places - self.in_flight

    def tenant_room(self, tenant: str) -> int:
        """How many more calls a tenant may begin if nobody else does."""
        return max((self.free - self._held[tenant] + 1) // 2, 0)

    def statistics(self) -> tuple[int, int]:
        """(jobs that wait, targets that are not called because they fail)."""
        states = [target.breaker.state for target in self._by_name.values()]
        return self._parked_count, states.count(BreakerState.OPEN) + states.count(BreakerState.PROBING)

    # Calls.

    def begin(self, tenant: str, origin: Origin) -> HeldPlace | None:
        """Hold a place for a call, until `end`; None where the target has no room."""
        target = self._by_name.get((tenant, origin.name))
        if target is None:
            target = self._by_name[tenant, origin.name] = Target(tenant, origin.name, self._now_ms())
        if target.returning:
            target.returning -= 1
            self._returning[tenant] = max(self._returning[tenant] - 1, 0)
        if self._room(target) <= 0:
            return None
        now_ms = target.called_at_ms = self._now_ms()
        self._hold(target, 1)
        if self._last_tenant not in ("", tenant):
            self._alone_from_ms = now_ms + COMPANY_MS
        self._last_tenant = tenant
        if self._is_paced(target):
            self._paced[tenant] += 1
        return HeldPlace(target, target.breaker.begin(), now_ms)

    def _is_paced(self, target: Target) -> bool:
        return not target.answers and self._now_ms() < self._alone_from_ms

    @property
    def is_pacing(self) -> bool:
        """Whether `next_step` is to be called, `PACE_MS` after this became so."""
        return bool(self._paced)

    def next_step(self) -> None:
        self._paced.clear()

    def take_place(self, target: Target) -> bool:
        """A place without a breaker, until `leave_place`, if there is one: for sinks, which have targets and a backoff of their own."""
        has_room = self._left(target) > 0
        if has_room:
            self._hold(target, 1)
        return has_room

    def leave_place(self, target: Target) -> None:
        self._hold(target, -1)

    def _hold(self, target: Target, count: int) -> None:
        """Places more, or less where it is negative."""
        target.in_flight += count
        self.in_flight += count
        for by_tenant in (self._held,) if target.answers else (self._held, self._unanswered):
            by_tenant[target.tenant] += count
            if not by_tenant[target.tenant]:
                del by_tenant[target.tenant]

    def _room(self, target: Target) -> int:
        """How many calls to a target may begin. Notes where only places of others are in the way."""
        room = target.breaker.room(target.in_flight, self._now_ms())
        if room <= 0:
            return 0
        left = self._left(target)
        if left <= 0:
            self._behind.setdefault(target.line, {})[target] = None
        return min(room, left)

    def _left(self, target: Target) -> int:
        """How many places the others leave to a target."""
        held = target.in_flight if target.answers else self._unanswered[target.tenant]
        # Each call that begins takes from what is free, and adds to what its tenant and its target hold.
        left = (self.free - self._held[target.tenant] - held + 2) // 3
        if not self._is_paced(target):
            return left
        return min(left, max(UNPACED - held, PACE_CALLS + self._answered[target.tenant] - self._paced[target.tenant]))

    def end(self, call: HeldPlace, endpoint: Endpoint, *, retry_after_ms: int = -1, error: str = "") -> bool:
        """The call is over; False where its attempt is not to count (`Breaker.end`)."""
        target = call.target
        self._hold(target, -1)
        if error:
            target.last_error = error[:ERROR_LENGTH_MAX]
        # Those called last stand last.
        name = (target.tenant, target.name)
        if self._by_name.get(name) is target:  # else its tenant is gone
            self._by_name[name] = self._by_name.pop(name)
        target.called_at_ms = self._now_ms()
        counts = target.breaker.end(call.epoch, endpoint, self._now_ms(), retry_after_ms)
        self._judge(target, endpoint)
        self._touched[target] = None
        return counts

    def _judge(self, target: Target, endpoint: Endpoint) -> None:
        """Whether it answers. Its calls under way count as what it is now."""
        answers = target.answers
        if endpoint in (Endpoint.SUCCESS, Endpoint.ALIVE):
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
        """There may be room: `let_back` looks at it."""
        self._touched[target] = None

    def reset(self, tenant: str, name: str) -> Target | None:
        """Close a target's breaker; None where there is no such target."""
        target = self._by_name.get((tenant, name))
        if target is not None:
            target.breaker.reset()
            self._touched[target] = None
        return target

    def forget_tenant(self, tenant: str) -> None:
        """It is gone with all its jobs, and whoever gets its name is not to see whom it called."""
        for target in [target for target in self._by_name.values() if target.tenant == tenant]:
            del self._by_name[tenant, target.name]
            self._parked.pop(target, None)
            self._parked_count -= target.parked.count
            target.parked = Parked()

    # Jobs that wait.

    def park(self, tenant: str, origin: Origin, place: Place, record: bytes) -> None:
        """Put a job aside whose target had no room."""
        target = self._by_name[tenant, origin.name]
        target.parked.add(place, record)
        self._parked[target] = None
        self._parked_count += 1
        for oldest in (self._oldest, self._next_oldest):
            if place.queue not in oldest:
                oldest[place.queue] = (target.parked.first(place)[0], target, place)

    def let_back(self) -> list[QueueMemory]:
        """Let jobs return to their queues whose targets have room again; the queues that got some."""
        if not self._touched and not self._behind:
            return []
        touched, self._touched = self._touched, {}
        queues: dict[QueueMemory, None] = {}
        for target in touched:
            self._let_back(target, queues)
        for line in list(islice(self._behind, LINES)):
            behind, vain = self._behind[line], 0
            for target in list(islice(behind, SWEPT)):
                if vain >= LOOKS:
                    break
                del behind[target]  # noted again, at the end, where it still waits
                vain = 0 if self._let_back(target, queues) else vain + 1
            if self._behind.pop(line):
                self._behind[line] = behind
        return list(queues)

    def _let_back(self, target: Target, queues: dict[QueueMemory, None]) -> bool:
        if not target.parked:
            return False
        room = self._room(target) - target.returning
        if not target.answers:
            left = self._left(target) - self._returning[target.tenant]
            if left <= 0:
                self._behind.setdefault(target.line, {})[target] = None
            room = min(room, left)
        if room <= 0:
            return False
        if target.breaker.state is BreakerState.PROBING:
            count = self._let_back_probe(target, queues)
        else:
            count = self._let_back_lane(target, Lane.PRECISE, room, queues)
            count += self._let_back_lane(target, Lane.FLEXIBLE, room - count, queues)
        self._parked_count -= count
        target.returning += count
        self._expected[target] = None
        self._returning[target.tenant] += count
        if not target.parked:
            del self._parked[target]
        return count > 0

    @staticmethod
    def _let_back_probe(target: Target, queues: dict[QueueMemory, None]) -> int:
        """The job that has waited longest, of each place in turn: one that breaks its receiver goes behind the others."""
        for place in list(target.parked):
            if place.queue.may_take():
                count = target.parked.let_back(place, 1)
                if place in target.parked:
                    target.parked[place] = target.parked.pop(place)
                queues[place.queue] = None
                return count
        return 0

    @staticmethod
    def _let_back_lane(target: Target, lane: int, room: int, queues: dict[QueueMemory, None]) -> int:
        """By priority shares, then those first whose first job was due first. What its queue holds back stays where it is: it would
        keep the others waiting."""
        parked = target.parked
        places = [place for place in parked if place.lane == lane and place.queue.may_take()]
        if not places or not room:
            return 0
        places.sort(key=parked.first)
        by_priority = [[place for place in places if place.shelf == CALLBACK_SHELF + priority] for priority in range(PRIORITY_COUNT)]
        critical, default, bulk = (sum(len(parked[place]) for place in of_one) // TIMER_BYTES for of_one in by_priority)
        count = 0
        for of_one, share in zip(by_priority, target.shares.split(room, (critical, default, bulk)), strict=True):
            left = share
            for place in of_one:
                if left <= 0:
                    break
                left -= parked.let_back(place, left)
                queues[place.queue] = None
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

    def oldest_parked(self, queue: QueueMemory, due_at_ms: Callable[[int, tuple[int, int]], int | None]) -> tuple[int, int] | None:
        """(when it was due, lane) of the job that has waited longest among those put aside of a queue, known within a second for each
        `SWEPT` targets. What has moved on is dropped on the way: `due_at_ms(lane, (fire_at, serial))` is None of that."""
        for _ in range(DROPPED):
            found = self._oldest.get(queue)
            if found is None:
                return None
            _, target, place = found
            if place not in target.parked:
                return None  # the next round finds another
            if (due_ms := due_at_ms(place.lane, target.parked.first(place))) is not None:
                return due_ms, place.lane
            target.parked.drop_first(place)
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

    def has_parked(self, queue: QueueMemory) -> bool:
        """Whether jobs of a queue are put aside, or were within a second."""
        return queue in self._oldest

    def _find_oldest(self, count: int) -> list[Target]:
        """Look at the next `count` targets that have jobs put aside, in turn; which those were."""
        if self._left_in_round <= 0:
            self._left_in_round = len(self._parked)
        targets = list(islice(self._parked, count))
        for target in targets:
            self._parked[target] = self._parked.pop(target)
            for place in target.parked:
                at_ms = target.parked.first(place)[0]
                known = self._next_oldest.get(place.queue)
                if known is None or at_ms < known[0]:
                    self._next_oldest[place.queue] = (at_ms, target, place)
        self._left_in_round -= count
        if self._left_in_round <= 0:
            self._oldest, self._next_oldest = self._next_oldest, {}
        return targets

    # Once a second.

    def sweep(self) -> None:
        """Look again at those for whom jobs wait, whatever was missed, so many in turn; forget who was not called for long."""
        self._returning.clear()
        self._answered.clear()
        for target in self._find_oldest(SWEPT):
            target.returning = 0
            if target not in self._behind.get(target.line, ()):  # which are looked at in turn
                self._touched[target] = None
        self._forget_unused()

    def _forget_unused(self) -> None:
        now_ms, surplus = self._now_ms(), len(self._by_name) - KNOWN_MAX
        for name, target in list(islice(self._by_name.items(), JUDGED)):
            del self._by_name[name]
            is_well = target.breaker.state is BreakerState.CLOSED
            is_old = target.called_at_ms <= now_ms - (KNOWN_MS if is_well else FAILED_KNOWN_MS)
            if target.in_flight or target.parked or not (is_old or (is_well and surplus > 0)):
                self._by_name[name] = target  # behind the others
            else:
                surplus -= 1
