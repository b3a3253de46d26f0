"""The breaker of a target as a table of states: what ends how, and what may begin then."""

from __future__ import annotations

import pytest

from wheelsched.scheduler.callbacks.circuit_breaker import BreakerState, CircuitBreaker, CircuitBreakerCallOutcome

UNKNOWN, SUCCESS, ALIVE, FAILURE, BUSY, UNAVAILABLE = CircuitBreakerCallOutcome
HOUR_MS = 3_600_000


class Target:
    """A breaker with a clock and calls, each of which ends before the next begins unless `begin` is used."""

    def __init__(self) -> None:
        self.breaker = CircuitBreaker()
        self.now_ms = 1_000_000

    def capacity(self, in_flight: int = 0) -> int:
        return self.breaker.capacity(in_flight, self.now_ms)

    def call(self, *ends: CircuitBreakerCallOutcome, retry_after_ms: int = -1) -> None:
        for endpoint in ends:
            assert self.capacity() > 0
            self.end(self.breaker.begin(self.now_ms), endpoint, retry_after_ms=retry_after_ms)

    def end(self, epoch: int, endpoint: CircuitBreakerCallOutcome, *, retry_after_ms: int = -1) -> None:
        self.breaker.end(epoch, endpoint, self.now_ms, retry_after_ms)

    def wait_for_probe(self) -> int:
        """Go to the instant at which it may be called again; how long that took."""
        waited_ms = self.breaker.opens_at_ms - self.now_ms
        self.now_ms += waited_ms - 1
        assert self.capacity() == 0
        self.now_ms += 1
        return waited_ms


def a_dead_one() -> Target:
    target = Target()
    target.call(*[BUSY] * 10)
    assert target.breaker.state is BreakerState.OPEN
    return target


def test_the_window_grows_with_each_success_and_shrinks_with_each_failure() -> None:
    target = Target()
    assert target.capacity() == 10
    assert target.capacity(in_flight=10) == 0
    target.call(SUCCESS, SUCCESS, SUCCESS)
    assert target.capacity() == 13
    target.call(BUSY, BUSY)
    assert target.capacity() == 11
    target.call(ALIVE)
    assert target.capacity() == 11


def test_ten_calls_that_fail_together_leave_no_room_for_an_eleventh() -> None:
    target = Target()
    epochs = [target.breaker.begin(target.now_ms) for _ in range(10)]
    for left, epoch in reversed(list(enumerate(epochs))):
        target.end(epoch, BUSY)
        assert target.capacity(in_flight=left) == 0
    assert target.breaker.state is BreakerState.OPEN


@pytest.mark.parametrize("between", [SUCCESS, ALIVE])
def test_failures_that_are_not_in_a_row_open_nothing(between: CircuitBreakerCallOutcome) -> None:
    target = Target()
    target.call(*([BUSY] * 9 + [between]) * 5)
    assert target.breaker.state is BreakerState.CLOSED
    assert target.capacity() >= 1


def test_what_tells_nothing_about_the_target_is_not_counted() -> None:
    target = Target()
    target.call(*[BUSY] * 9, *[UNKNOWN] * 20)
    assert target.breaker.state is BreakerState.CLOSED
    target.call(BUSY)
    assert target.breaker.state is BreakerState.OPEN


def test_an_open_one_is_probed_after_1_2_4_8_and_then_always_15_seconds() -> None:
    target = a_dead_one()
    waited = []
    for _ in range(7):
        waited.append(target.wait_for_probe())
        assert target.capacity() == 1
        assert target.breaker.state is BreakerState.PROBING
        epoch = target.breaker.begin(target.now_ms)
        assert target.capacity() == 0
        target.end(epoch, BUSY)
    assert waited == [1_000, 2_000, 4_000, 8_000, 15_000, 15_000, 15_000]


@pytest.mark.parametrize("answer", [SUCCESS, ALIVE])
def test_a_probe_that_is_answered_closes_it_and_it_begins_anew(answer: CircuitBreakerCallOutcome) -> None:
    target = a_dead_one()
    target.wait_for_probe()
    target.call(BUSY)
    target.wait_for_probe()
    target.call(answer)
    assert target.breaker.state is BreakerState.CLOSED
    assert target.capacity() == 10
    target.call(*[BUSY] * 10)
    assert target.wait_for_probe() == 1_000


def test_a_probe_of_which_nothing_was_heard_is_followed_by_another() -> None:
    target = a_dead_one()
    target.wait_for_probe()
    target.call(UNKNOWN)
    assert target.breaker.state is BreakerState.PROBING
    assert target.capacity() == 1


def test_the_longest_retry_after_of_the_last_ten_failures_is_waited_for() -> None:
    target = Target()
    target.call(BUSY, retry_after_ms=20_000)
    target.call(BUSY, retry_after_ms=5_000)
    target.call(*[BUSY] * 8)
    assert target.wait_for_probe() == 20_000
    target.call(BUSY, retry_after_ms=3_600_000)
    assert target.wait_for_probe() == 60_000


def test_a_retry_after_is_forgotten_once_the_target_has_responded() -> None:
    target = Target()
    target.call(BUSY, retry_after_ms=60_000)
    target.call(SUCCESS)
    target.call(*[CircuitBreakerCallOutcome.UNAVAILABLE] * 5)
    assert target.wait_for_probe() == 1_000


def test_a_call_that_ends_after_the_breaker_moved_changes_nothing() -> None:
    target = Target()
    late = [target.breaker.begin(target.now_ms) for _ in range(30)]
    target.call(*[BUSY] * 10)
    for epoch in late[:10]:
        target.end(epoch, SUCCESS)
    assert target.breaker.state is BreakerState.OPEN
    target.wait_for_probe()
    target.call(SUCCESS)
    for epoch in late[10:]:
        target.end(epoch, BUSY)
    assert target.breaker.state is BreakerState.CLOSED
    assert target.capacity() == 10


def test_after_a_day_without_an_answer_attempts_count_again() -> None:
    target = a_dead_one()
    began_ms = target.now_ms
    while target.breaker.state is not BreakerState.FAILING:
        target.wait_for_probe()
        assert target.capacity() > 0
        if target.breaker.state is BreakerState.PROBING:
            target.end(target.breaker.begin(target.now_ms), BUSY)
    assert 24 * HOUR_MS <= target.now_ms - began_ms <= 24 * HOUR_MS + 15_000
    target.call(*[BUSY] * 100)
    assert target.capacity() == 10
    target.call(SUCCESS)
    assert target.breaker.state is BreakerState.CLOSED


def test_a_failure_long_ago_does_not_make_a_day_of_failures() -> None:
    target = Target()
    target.call(BUSY, SUCCESS)
    target.now_ms += 48 * HOUR_MS
    target.call(*[BUSY] * 10)
    target.wait_for_probe()
    assert target.capacity() == 1
    assert target.breaker.state is BreakerState.PROBING


def test_a_reset_closes_it_at_once() -> None:
    target = a_dead_one()
    target.breaker.reset()
    assert target.capacity() == 10


def test_five_calls_that_find_it_unavailable_open_it() -> None:
    target = Target()
    target.call(*[UNAVAILABLE] * 4, FAILURE, *[UNAVAILABLE] * 4)
    assert target.breaker.state is BreakerState.CLOSED
    target = Target()
    target.call(*[UNAVAILABLE] * 5)
    assert target.breaker.state is BreakerState.OPEN


def test_a_failing_handler_slows_it_to_one_call_a_second_even_while_calls_hang() -> None:
    target = Target()
    target.call(*[FAILURE] * 10)
    for _ in range(20):
        assert target.wait_for_probe() == 1_000
        assert target.capacity(in_flight=100) == 1
        epoch = target.breaker.begin(target.now_ms)
    target.end(epoch, UNAVAILABLE)
    assert target.breaker.state is BreakerState.OPEN


def test_a_long_probe_does_not_hold_up_the_next_one() -> None:
    target = a_dead_one()
    target.wait_for_probe()
    assert target.capacity() == 1
    target.breaker.on_running(target.breaker.begin(target.now_ms))
    assert target.wait_for_probe() == 1_000
    assert target.capacity(in_flight=1) == 1


def test_the_window_is_not_widened_after_a_failure() -> None:
    target = Target()
    target.call(FAILURE)
    target.breaker.widen(200)
    target.breaker.on_running(target.breaker.epoch)
    assert target.capacity() == 9
