"""The timing wheel, compiled and plain, against a heap that does the obvious."""

from __future__ import annotations

import heapq
import importlib
import os
import random
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.harness.skips import compiled_or_skip
from wheelsched.scheduler.structures import TIMER
from wheelsched.scheduler.structures.timing_wheel import CASCADE_MAX, OVERDUE_MAX

Record = tuple[int, int, int, int]

START_MS = 1_700_000_000_000
# Where a timer changes level, seen from the tick: the turns of 1 ms, 1.024 s, 70 min, 198 days and 34.8 years.
TURNS = (1 << 10, 1 << 22, 1 << 34, 1 << 40)
FAR_AHEAD = 1 << 45


def twin(name: str) -> Any:
    """Return the compiled or the plain module that implements the wheel."""
    return compiled_or_skip("wheel") if name == "native" else importlib.import_module("wheelsched.scheduler.structures.timing_wheel")


@pytest.fixture(scope="session", params=["native", "pure"])
def wheels(request: pytest.FixtureRequest) -> Any:
    return twin(request.param)


@pytest.fixture(scope="session")
def native() -> Any:
    return twin("native")


def pack(records: list[Record]) -> bytes:
    return b"".join(TIMER.pack(*record) for record in records)


def unpack(records: bytes) -> list[Record]:
    return list(TIMER.iter_unpack(records))  # type: ignore[arg-type]


@dataclass
class HeapTimers:
    """The model: a heap of records, a cancel filters it, advancing pops."""

    hand_ms: int
    heap: list[Record] = field(default_factory=list)

    def add(self, record: Record) -> None:
        heapq.heappush(self.heap, record)

    def cancel(self, key: tuple[int, int, int]) -> None:
        self.heap = [record for record in self.heap if record[:3] != key]
        heapq.heapify(self.heap)

    def take(self, records: list[Record]) -> None:
        for record in records:
            self.heap.remove(record)
        heapq.heapify(self.heap)


def drain_to(wheel: Any, now_ms: int, due_max: int = 1 << 20) -> list[Record]:
    """Advance until the hand is at `now_ms` and nothing is due any more."""
    due: list[Record] = []
    while True:
        due += unpack(wheel.advance(now_ms, due_max))
        deadline = wheel.next_deadline()
        if wheel.hand_ms >= now_ms and not 0 <= deadline <= now_ms:
            return due


# -- moves of the model test; ids and versions are few, so that keys meet

near = st.integers(0, 3_000)
level_edges = st.builds(lambda turn, off: turn + off, st.sampled_from(TURNS), st.integers(-3, 3))
far = st.integers(0, FAR_AHEAD)
distances = st.one_of(near, near, level_edges, far, st.integers(-5_000, 0))
keys = st.tuples(distances, st.integers(0, 5), st.integers(0, 1))
moves = st.lists(
    st.one_of(
        st.tuples(st.just("add"), keys),
        st.tuples(st.just("batch"), st.lists(keys, max_size=60)),
        st.tuples(st.just("cancel"), keys),
        st.tuples(st.just("cancel_known"), st.integers(0, 1 << 16)),
        st.tuples(st.just("cancel_and_add_again"), st.integers(0, 1 << 16)),
        st.tuples(st.just("advance"), st.tuples(st.one_of(near, level_edges, far), st.integers(1, 40))),
        st.tuples(st.just("advance_to_deadline"), st.integers(1, 40)),
    ),
    max_size=40,
)


@dataclass
class Pair:
    """A wheel and its model, driven by the same moves."""

    wheel: Any
    model: HeapTimers
    word: int = 0

    def record(self, key: tuple[int, int, int]) -> Record:
        self.word += 1  # tells apart timers that share a key
        return (self.model.hand_ms + key[0], key[1], key[2], self.word)

    def add(self, key: tuple[int, int, int]) -> None:
        record = self.record(key)
        self.wheel.add(*record)
        self.model.add(record)

    def batch(self, batch: list[tuple[int, int, int]]) -> None:
        records = [self.record(key) for key in batch]
        assert self.wheel.add_batch(pack(records)) == len(records)
        for record in records:
            self.model.add(record)

    def cancel(self, key: tuple[int, int, int]) -> None:
        at_ms = self.model.hand_ms + key[0]
        self.wheel.cancel(at_ms, key[1], key[2])
        self.model.cancel((at_ms, key[1], key[2]))

    def cancel_known(self, choice: int) -> None:
        if self.model.heap:
            key = self.model.heap[choice % len(self.model.heap)][:3]
            self.wheel.cancel(*key)
            self.model.cancel(key)

    def cancel_and_add_again(self, choice: int) -> None:
        if self.model.heap:
            key = self.model.heap[choice % len(self.model.heap)][:3]
            self.cancel_known(choice)
            self.add((key[0] - self.model.hand_ms, key[1], key[2]))

    def advance(self, arguments: tuple[int, int]) -> None:
        ahead_ms, due_max = arguments
        self.advance_to(self.model.hand_ms + ahead_ms, due_max)

    def advance_to_deadline(self, due_max: int) -> None:
        deadline = self.wheel.next_deadline()
        if deadline >= 0:
            self.advance_to(deadline, due_max)

    def advance_to(self, now_ms: int, due_max: int) -> None:
        before_ms = self.wheel.hand_ms
        due = unpack(self.wheel.advance(now_ms, due_max))
        due_at = [at_ms for at_ms, *_ in due]
        assert len(due) <= due_max
        assert due_at == sorted(due_at)
        assert before_ms <= self.wheel.hand_ms <= max(now_ms, before_ms)
        # The oldest come first, in whatever order within a millisecond; never early, and nothing twice.
        assert due_at == [record[0] for record in sorted(self.model.heap)[: len(due)]]
        assert all(at_ms <= max(now_ms, before_ms) for at_ms in due_at)
        self.model.take(due)
        self.model.hand_ms = self.wheel.hand_ms
        assert len(due) == due_max or self.wheel.hand_ms >= now_ms
        if len(due) < due_max:
            assert not self.model.heap or self.model.heap[0][0] > now_ms

    def compare(self) -> None:
        self.wheel.check()
        assert self.wheel.hand_ms == self.model.hand_ms
        assert len(self.wheel) >= len(self.model.heap)
        deadline = self.wheel.next_deadline()
        if self.model.heap:
            assert 0 <= deadline <= max(self.model.heap[0][0], 0)


@pytest.mark.slow
@given(moves=moves, start_ms=st.one_of(st.just(START_MS), st.integers(0, 1 << 41), st.sampled_from([0, 1023, (1 << 40) - 1])))
@settings(max_examples=250, deadline=None)
def test_wheel_fires_what_a_heap_fires(wheels: Any, moves: list[tuple[str, Any]], start_ms: int) -> None:
    """Insert, cancel, advance; near, far, and across level boundaries."""
    pair = Pair(wheels.TimingWheel(start_ms), HeapTimers(start_ms))
    for name, argument in moves:
        getattr(pair, name)(argument)
        pair.compare()
    rest = drain_to(pair.wheel, pair.model.hand_ms + (1 << 46))
    assert sorted(rest) == sorted(pair.model.heap)
    assert len(pair.wheel) == 0
    assert pair.wheel.next_deadline() == -1
    pair.wheel.check()


@pytest.mark.slow
@given(seed=st.integers(0, 1 << 32), spread_ms=st.sampled_from([1, 50, 5_000, 3_000_000]), due_max=st.sampled_from([7, 300, 9_999]))
@settings(max_examples=60, deadline=None)
def test_full_slots_fire_what_a_heap_fires_under_many_cancels(wheels: Any, seed: int, spread_ms: int, due_max: int) -> None:
    """Slots of many chunks, so that tombstones, their compaction and partial drains all happen."""
    rng = random.Random(seed)
    wheel, live, now_ms = wheels.TimingWheel(START_MS), {}, START_MS
    gone: list[tuple[int, int, int]] = []
    for step in range(25):
        fresh = [(now_ms + rng.randint(1, spread_ms), step << 16 | i, rng.randint(0, 1), i) for i in range(rng.randint(0, 200))]
        wheel.add_batch(pack(fresh))
        live.update((record[:3], record) for record in fresh)
        for key in rng.sample(sorted(live), int(len(live) * rng.choice([0, 0.1, 0.6]))):
            wheel.cancel(*key)
            if rng.random() < 0.2:
                wheel.add(*key, 77)  # added after the cancel: it stays
                live[key] = (*key, 77)
            else:
                del live[key]
                gone.append(key)
        for key in gone[-20:]:
            wheel.cancel(*key)  # absent: nothing happens
        now_ms += rng.choice([0, 1, spread_ms // 10, spread_ms // 2])
        for record in unpack(wheel.advance(now_ms, due_max)):
            assert live.pop(record[:3]) == record
        wheel.check()
        assert len(wheel) >= len(live)
        now_ms = max(now_ms, wheel.hand_ms)
    assert sorted(drain_to(wheel, now_ms + spread_ms, due_max)) == sorted(live.values())
    assert len(wheel) == 0


def test_time_at_or_before_the_hand_is_due_at_the_next_advance(wheels: Any) -> None:
    wheel = wheels.TimingWheel(START_MS)
    for at_ms in (START_MS, START_MS - 5, -7, START_MS - 1):
        wheel.add(at_ms, 1, 1, 0)
    assert wheel.next_deadline() == 0
    assert [record[0] for record in unpack(wheel.advance(START_MS, 3))] == [-7, START_MS - 5, START_MS - 1]
    assert wheel.next_deadline() == START_MS
    assert [record[0] for record in unpack(wheel.advance(0, 3))] == [START_MS]
    assert wheel.hand_ms == START_MS


def test_overdue_cancel_reaches_only_what_was_added_before_it(wheels: Any) -> None:
    wheel = wheels.TimingWheel(START_MS)
    for word in range(3):
        wheel.add(START_MS - 1, 5, 1, word)
    wheel.cancel(START_MS - 1, 5, 1)
    wheel.add(START_MS - 1, 5, 1, 9)
    for absent in range(500):
        wheel.cancel(START_MS - 2, absent, 1)
    wheel.check()
    assert unpack(wheel.advance(START_MS, 10)) == [(START_MS - 1, 5, 1, 9)]
    assert len(wheel) == 0


def test_deadline_is_exact_within_the_turn_and_a_slot_start_beyond(wheels: Any) -> None:
    wheel = wheels.TimingWheel(1 << 40)
    wheel.add((1 << 40) + 5_000, 1, 1, 0)
    assert wheel.next_deadline() == (1 << 40) + 4_096
    assert wheel.advance((1 << 40) + 4_096, 1) == b""
    assert wheel.next_deadline() == (1 << 40) + 5_000


@pytest.mark.parametrize("beyond_ms", [1 << 40, 1 << 45, (1 << 62) - START_MS, (1 << 63) - 1 - START_MS])
def test_times_beyond_the_top_level_fire_and_can_be_cancelled(wheels: Any, beyond_ms: int) -> None:
    wheel, at_ms = wheels.TimingWheel(START_MS), START_MS + beyond_ms
    for serial in range(100):
        wheel.add(at_ms, serial, 1, 0)
        wheel.add(START_MS + (1 << 41), serial, 2, 0)
    for serial in range(50):
        wheel.cancel(at_ms, serial, 1)
    early = drain_to(wheel, at_ms - 1)
    assert all(version == 2 for _, _, version, _ in early)
    wheel.check()
    late = drain_to(wheel, at_ms)
    assert sorted(serial for _, serial, version, _ in late if version == 1) == list(range(50, 100))


@pytest.mark.slow
@pytest.mark.parametrize("rest", [5, 10_000])
def test_cancel_reaches_timers_on_their_way_down(wheels: Any, rest: int) -> None:
    """The cascade budget runs out in the middle of a slot, most of whose timers are already a level below.

    What is left is one chunk, which is searched directly otherwise, or enough to be compacted by so many cancels: either
    would lose the cancel of a timer that has gone ahead.
    """
    count = CASCADE_MAX + rest
    wheel, at_ms = wheels.TimingWheel(0), (1 << 22) + 7
    wheel.add_batch(pack([(at_ms, serial, 1, 0) for serial in range(count)]))
    assert wheel.advance(at_ms, count) == b""
    assert wheel.hand_ms == (1 << 22) - 1
    assert wheel.next_deadline() == 1 << 22
    cancelled = {*range(7_000), CASCADE_MAX - 1, CASCADE_MAX, count - 1}
    for serial in sorted(cancelled):
        wheel.cancel(at_ms, serial, 1)
    wheel.add(at_ms, 1, 1, 5)
    wheel.check()
    due = drain_to(wheel, at_ms, count)
    assert {record[1] for record in due} == (set(range(count)) - cancelled) | {1}
    assert len(due) == count - len(cancelled) + 1
    assert len(wheel) == 0


def test_cancel_reaches_timers_of_a_slot_being_drained(wheels: Any) -> None:
    wheel = wheels.TimingWheel(0)
    wheel.add_batch(pack([(9, serial, 1, 0) for serial in range(1_000)]))
    seen = {record[1] for record in unpack(wheel.advance(9, 100))}
    cancelled = set()
    while wheel.hand_ms < 9:
        victim = max(set(range(1_000)) - seen - cancelled, default=None)
        if victim is not None:
            wheel.cancel(9, victim, 1)
            cancelled.add(victim)
        due = {record[1] for record in unpack(wheel.advance(9, 10))}
        assert not due & (seen | cancelled)
        seen |= due
        wheel.check()
    assert seen | cancelled == set(range(1_000))


@pytest.mark.slow
def test_cancel_churn_does_not_leak(native: Any) -> None:
    """A million timers set and cancelled in one far slot, and as many cancels of what was never there."""
    wheel, at_ms = native.TimingWheel(0), 1 << 35
    wheel.add_batch(pack([(at_ms, serial, 0, 0) for serial in range(1_000)]))
    for serial in range(200_000):
        wheel.add(at_ms, serial, 1, 0)
        wheel.cancel(at_ms, serial, 1)
        wheel.cancel(at_ms, serial, 2)
    wheel.check()
    assert wheel.reserved_bytes < 1 << 20
    assert len(drain_to(wheel, at_ms)) == 1_000


@pytest.mark.slow
@given(seed=st.integers(0, 1 << 32))
@settings(max_examples=4, deadline=None)
def test_a_large_slot_is_compacted_in_steps(native: Any, seed: int) -> None:
    """Above 32,768 entries the cancels share the work; adding, cancelling and cascading go on in between."""
    rng = random.Random(seed)
    count, at_ms = 60_000, (1 << 22) * 3
    wheel = native.TimingWheel(0)
    live = {(at_ms + rng.randrange(2_000), serial, 1) for serial in range(count)}
    wheel.add_batch(pack([(*key, 0) for key in sorted(live)]))
    order = rng.sample(sorted(live), rng.choice([25_000, 35_000, 59_000]))
    checks = set(rng.sample(range(len(order)), 6))
    for place, key in enumerate(order):
        wheel.cancel(*key)
        live.discard(key)
        if place % 50 == 0:
            wheel.add(*key, 3)
            live.add(key)
        if place in checks:
            wheel.check()
    wheel.check()
    assert {record[:3] for record in drain_to(wheel, at_ms + 1_000, 999)} == {key for key in live if key[0] <= at_ms + 1_000}
    wheel.check()
    assert {record[:3] for record in drain_to(wheel, at_ms + 2_000)} == {key for key in live if key[0] > at_ms + 1_000}


@pytest.mark.slow
def test_memory_is_given_back_after_firing(native: Any) -> None:
    wheel = native.TimingWheel(0)
    empty_bytes = wheel.reserved_bytes
    rng = random.Random(7)
    for _ in range(2):
        base_ms = wheel.hand_ms
        wheel.add_batch(pack([(base_ms + rng.randint(1, 300_000), i, 1, 0) for i in range(300_000)]))
        assert wheel.reserved_bytes <= 300_000 * 27 + (4 << 20)
        assert len(drain_to(wheel, base_ms + 300_000, 65_536)) == 300_000
        for _ in range(20):
            wheel.advance(wheel.hand_ms + 1, 1)  # each call gives back two segments at most
        assert wheel.reserved_bytes < empty_bytes + (4 << 20)
    wheel.clear(0)
    assert wheel.hand_ms == 0
    assert empty_bytes < 40 << 10


@pytest.mark.slow
def test_a_call_stays_within_its_budgets(wheels: Any) -> None:
    """Budgets, not times: the hand stops short when 65,536 were cascaded or 16,384 overdue ones popped."""
    wheel = wheels.TimingWheel(0)
    wheel.add_batch(pack([(0, serial, 1, 0) for serial in range(OVERDUE_MAX + 5)]))
    assert len(wheel.advance(0, 1 << 30)) == OVERDUE_MAX * TIMER.size
    assert wheel.next_deadline() == 0
    assert len(wheel.advance(0, 1 << 30)) == 5 * TIMER.size
    wheel.add_batch(pack([((1 << 22) + serial % 9, serial, 1, 0) for serial in range(2 * CASCADE_MAX + 5)]))
    assert [len(wheel.advance(1 << 23, 1 << 30)) // TIMER.size for _ in range(3)] == [0, 0, 2 * CASCADE_MAX + 5]


def test_clear_forgets_everything_and_sets_the_hand(wheels: Any) -> None:
    wheel = wheels.TimingWheel(START_MS)
    for distance in (-1, 1, *TURNS, FAR_AHEAD):
        wheel.add(START_MS + distance, 1, 1, 0)
    wheel.clear(5)
    assert (len(wheel), wheel.hand_ms, wheel.next_deadline()) == (0, 5, -1)
    wheel.check()
    assert drain_to(wheel, START_MS + FAR_AHEAD) == []


@pytest.mark.parametrize(
    "call",
    [
        lambda wheels: wheels.TimingWheel(-1),
        lambda wheels: wheels.TimingWheel(0).add_batch(b"x" * 25),
        lambda wheels: wheels.TimingWheel(0).advance(1, 0),
        lambda wheels: wheels.WheelSet(0, 0),
        lambda wheels: wheels.WheelSet(1, 0).sweep(1, 0),
    ],
)
def test_bad_arguments_are_refused(wheels: Any, call: Callable[[Any], Any]) -> None:
    with pytest.raises(ValueError, match=r"-1|25|below 1"):
        call(wheels)


@pytest.mark.slow
@given(
    timers=st.lists(st.tuples(st.integers(0, 6), st.integers(-10, 5_000)), max_size=120),
    due_max=st.integers(1, 50),
    step_ms=st.integers(200, 3_000),
)
@settings(max_examples=50, deadline=None)
def test_a_set_sweeps_as_its_wheels_would_alone(wheels: Any, timers: list[tuple[int, int]], due_max: int, step_ms: int) -> None:
    together, alone = wheels.WheelSet(7, START_MS), [wheels.TimingWheel(START_MS) for _ in range(7)]
    for place, (index, distance) in enumerate(timers):
        for wheel in (together[index], alone[index]):
            wheel.add(START_MS + distance, place, 1, index)
    now_ms = START_MS
    while len(together):
        now_ms = max(now_ms, together.hand_ms) + step_ms
        expected, left = [], due_max
        for index, wheel in enumerate(alone):
            records = wheel.advance(now_ms, left) if left else b""
            left -= len(records) // TIMER.size
            expected += [(index, records)] if records else []
        assert together.sweep(now_ms, due_max) == expected
        together.check()
        assert together.hand_ms == min(wheel.hand_ms for wheel in alone)
        assert len(together) == sum(map(len, alone))
        assert together.next_deadline() == min((d for w in alone if (d := w.next_deadline()) >= 0), default=-1)
    together.clear(0)
    assert together.hand_ms == 0


def test_a_set_gives_the_budget_to_low_indexes_first(wheels: Any) -> None:
    together = wheels.WheelSet(3, 0)
    for index in (2, 0):
        for serial in range(4):
            together.wheel(index).add(5, serial, 1, index)
    first = together.sweep(5, 6)
    assert [(index, len(records) // TIMER.size) for index, records in first] == [(0, 4), (2, 2)]
    assert together.hand_ms == 4
    assert [(index, len(records) // TIMER.size) for index, records in together.sweep(5, 6)] == [(2, 2)]
    assert together.reserved_bytes >= 0
    with pytest.raises(IndexError):
        together.wheel(3)


def test_twins_offer_the_same_names(native: Any) -> None:
    pure = twin("pure")
    for name in ("TimingWheel", "WheelSet"):
        theirs = {member for member in vars(getattr(native, name)) if not member.startswith("_")}
        ours = {member for member in vars(getattr(pure, name)) if not member.startswith("_")}
        assert theirs == ours - {"run"}


@pytest.mark.slow
@pytest.mark.parametrize("pure", ["0", "1"])
def test_environment_chooses_the_twin(native: Any, pure: str) -> None:
    code = "import wheelsched.scheduler.structures as w, wheelsched.scheduler.structures as f; print(w.NATIVE, f.NATIVE)"
    environment = {**os.environ, "WHEELSCHED_PURE": pure}
    shown = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=True)
    assert shown.stdout.split() == [str(pure == "0")] * 2


@pytest.mark.slow
@pytest.mark.parametrize("cancelled_count", [200_000, 500_000], ids=["resolved when due", "compacted by the cancels"])
def test_each_call_does_a_bounded_part_of_a_huge_slots_work(native: Any, cancelled_count: int) -> None:
    """A cancelled timer counts in `len` until its tombstone is resolved, so the drop in `len` shows how much a call has resolved."""
    count, at_ms = 600_000, (1 << 34) + 7
    wheel = native.TimingWheel(0)
    for start in range(0, count, 50_000):
        wheel.add_batch(pack([(at_ms, serial, 1, 0) for serial in range(start, start + 50_000)]))
    for serial in range(cancelled_count):
        before = len(wheel)
        wheel.cancel(at_ms, serial, 1)
        assert before - len(wheel) <= CASCADE_MAX
    left = len(wheel)
    assert (left < count) == (cancelled_count > count / 2)

    fired = calls_before_due = 0
    while wheel.hand_ms < at_ms:
        before, calls_before_due = len(wheel), calls_before_due + (wheel.next_deadline() < at_ms)
        due_count = len(wheel.advance(at_ms, 65_536)) // TIMER.size
        assert before - len(wheel) - due_count <= CASCADE_MAX
        fired += due_count
    assert fired == count - cancelled_count
    assert calls_before_due >= left / CASCADE_MAX
