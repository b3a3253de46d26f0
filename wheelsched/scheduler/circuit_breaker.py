"""The circuit breaker of a callback target, with a concurrency window that grows with successes and shrinks with failures.

Time is passed in, as monotonic milliseconds. Every change of state starts a new *epoch*. The outcome of a call that began in an earlier
epoch is ignored, because it no longer says anything about the target.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

WINDOW_FIRST: Final = 10
FAILURES_MAX: Final = 10  # consecutive failures that open the breaker
# How long the breaker stays open the first time, the second time, and so on. The last value repeats.
OPEN_MS: Final = (1_000, 2_000, 4_000, 8_000, 15_000)
RETRY_AFTER_MS_MAX: Final = 60_000
FAILING_AFTER_MS: Final = 24 * 3_600_000


class BreakerState(IntEnum):
    """The state of a circuit breaker, from best to worst.

    PROBING is the half-open state, which allows one call. FAILING is entered after a day of failures. The breaker then lets calls through
    again, and each failure uses up one of its job's attempts, so that the jobs eventually finish.
    """

    CLOSED = 0
    PROBING = 1
    OPEN = 2
    FAILING = 3


class CircuitBreakerCallOutcome(IntEnum):
    """What the outcome of an HTTP callback shows about the health of the endpoint that was called."""

    UNKNOWN = 0  # the call was deliberately not made, or its outcome was never reported
    SUCCESS = 1
    ALIVE = 2  # the target responded, but rejected the request
    FAILURE = 3


class CircuitBreaker:
    """Decides how many calls to one target may be in flight. Call `begin` before each call and `end` after it."""

    __slots__ = ("_down_since_ms", "_is_probed", "_open_count", "_retry_after", "epoch", "failures", "opens_at_ms", "state", "window")

    def __init__(self) -> None:
        self.epoch = 0
        self._down_since_ms = -1  # the time of the first failure since the target last responded, or -1
        self._close()

    def _close(self) -> None:
        self._enter(BreakerState.CLOSED)
        self.failures = 0  # consecutive
        self.opens_at_ms = -1  # while open, the time at which a probe is allowed
        self._open_count = 0
        self._retry_after: tuple[int, ...] = ()  # the Retry-After times of the last `FAILURES_MAX` consecutive failures; -1 if absent

    def _enter(self, state: BreakerState) -> None:
        self.state = state
        self.epoch += 1
        self.window = WINDOW_FIRST
        self._is_probed = False  # whether the single probe call is in flight

    def capacity(self, in_flight: int, now_ms: int) -> int:
        """Return how many more calls may begin. If the breaker has been open for long enough, this also moves it to its next state."""
        if self.state is BreakerState.OPEN:
            if now_ms < self.opens_at_ms:
                return 0
            # After a day of failures, stop holding jobs back. Their attempts count again, so that every job eventually finishes.
            is_over = now_ms - self._down_since_ms >= FAILING_AFTER_MS
            self._enter(BreakerState.FAILING if is_over else BreakerState.PROBING)
        if self.state is BreakerState.PROBING:
            return 0 if self._is_probed else 1
        return max(self.window - in_flight, 0)

    def begin(self) -> int:
        """Note that a call begins, and return a number to pass to `end`. If the breaker changes state meanwhile, `end` ignores the call."""
        self._is_probed = self.state is BreakerState.PROBING
        return self.epoch

    def end(self, epoch: int, endpoint: CircuitBreakerCallOutcome, now_ms: int, retry_after_ms: int = -1) -> bool:
        """Record a call's outcome, and return whether the attempt counts against the job's attempt limit.

        Every attempt counts except a failed probe of a half-open breaker. `epoch` is the number that `begin` returned for the call.
        """
        if epoch != self.epoch:
            return True
        if self.state is BreakerState.PROBING:
            return self._end_probe(endpoint, now_ms, retry_after_ms)
        if endpoint is CircuitBreakerCallOutcome.FAILURE:
            self._fail(now_ms, retry_after_ms)
        elif endpoint is not CircuitBreakerCallOutcome.UNKNOWN:
            self.failures, self._down_since_ms = 0, -1
            if endpoint is CircuitBreakerCallOutcome.SUCCESS:
                if self.state is BreakerState.FAILING:
                    self._close()
                self.window += 1
        return True

    def _end_probe(self, endpoint: CircuitBreakerCallOutcome, now_ms: int, retry_after_ms: int) -> bool:
        if endpoint is CircuitBreakerCallOutcome.UNKNOWN:
            self._is_probed = False  # allow another probe
        elif endpoint is CircuitBreakerCallOutcome.FAILURE:
            self.failures += 1
            self._note_retry_after(now_ms, retry_after_ms)
            self._open(now_ms)
            return False
        else:
            self._down_since_ms = -1
            self._close()
        return True

    def _fail(self, now_ms: int, retry_after_ms: int) -> None:
        if self._down_since_ms < 0:
            self._down_since_ms = now_ms
        self.failures += 1
        if self.state is BreakerState.FAILING:
            return
        self._note_retry_after(now_ms, retry_after_ms)
        self.window = max(self.window - 1, 1)
        if self.failures >= FAILURES_MAX:
            self._open(now_ms)

    def _note_retry_after(self, now_ms: int, retry_after_ms: int) -> None:
        at_ms = -1 if retry_after_ms < 0 else now_ms + min(retry_after_ms, RETRY_AFTER_MS_MAX)
        self._retry_after = (*self._retry_after, at_ms)[-FAILURES_MAX:]

    def _open(self, now_ms: int) -> None:
        self._enter(BreakerState.OPEN)
        pause_ms = OPEN_MS[min(self._open_count, len(OPEN_MS) - 1)]
        self._open_count += 1
        self.opens_at_ms = max(now_ms + pause_ms, *self._retry_after)

    def reset(self) -> None:
        """Close the breaker and restore the initial limit on concurrent calls, because the target is known to be healthy."""
        self._down_since_ms = -1
        self._close()
