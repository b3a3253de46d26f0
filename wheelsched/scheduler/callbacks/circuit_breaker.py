"""The circuit breaker of a callback target, with a concurrency window that grows with successes and shrinks with failures.

The breaker decides when to call, and a job's retry policy decides how often. After a run of failures it does one of two things:

- If the target is unavailable or asks for a pause, the breaker opens, and sends a single *probe* from time to time.
- If the handler runs but fails, the jobs themselves may be at fault. So the breaker only *slows* the target to one probe a second.

Time is passed in, as monotonic milliseconds. Every change of state starts a new *epoch*. The outcome of a call that began in an earlier
epoch is ignored, because it no longer says anything about the target.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

WINDOW_FIRST: Final = 10
FAILURES_MAX: Final = 10  # consecutive failures that open the breaker or slow the target
# Fewer failures open it if the target is unavailable, so that even a lone job with the default six attempts survives an outage.
UNAVAILABLE_MAX: Final = 5
# How long the breaker stays open the first time, the second time, and so on. The last value repeats.
OPEN_MS: Final = (1_000, 2_000, 4_000, 8_000, 15_000)
SLOWED_INTERVAL_MS: Final = 1_000
RETRY_AFTER_MS_MAX: Final = 60_000
FAILING_AFTER_MS: Final = 24 * 3_600_000


class BreakerState(IntEnum):
    """The state of a circuit breaker, from best to worst.

    PROBING is the half-open state, which allows one call, or one a second if the target is slowed. FAILING is entered after a day of
    failures. The breaker then lets calls through again, and each failure uses up one of its job's attempts, so that the jobs eventually
    finish.
    """

    CLOSED = 0
    PROBING = 1
    OPEN = 2
    FAILING = 3


class CircuitBreakerCallOutcome(IntEnum):
    """What the outcome of an HTTP callback shows about the health of the endpoint that was called. The last three are failures."""

    UNKNOWN = 0  # the call was deliberately not made, or its outcome was never reported
    SUCCESS = 1
    ALIVE = 2  # the target responded, but rejected the request
    FAILURE = 3  # the handler may have run: a 500, a timeout or a lost connection
    BUSY = 4  # the target asked for a pause, as with 429 or Retry-After
    UNAVAILABLE = 5  # the handler did not run: no connection was made, or the status was 503 or a quick 502, without Retry-After


class CircuitBreaker:
    """Decides how many calls to one target may be in flight. Call `begin` before each call and `end` after it."""

    __slots__ = (
        "_down_since_ms",
        "_is_probed",
        "_open_count",
        "_retry_after",
        "_unavailable_count",
        "epoch",
        "failures",
        "is_slowed",
        "opens_at_ms",
        "state",
        "window",
    )

    def __init__(self) -> None:
        self.epoch = 0
        self.reset()

    def reset(self) -> None:
        """Close the breaker and restore the initial limit on concurrent calls, because the target is known to be healthy."""
        self._enter(BreakerState.CLOSED)
        self.failures = self._unavailable_count = 0  # both consecutive
        self.opens_at_ms = -1  # while open or slowed, the time at which the next probe is allowed
        self._down_since_ms = -1  # the time of the first failure since the target last responded, or -1
        self._open_count = 0
        self._retry_after: tuple[int, ...] = ()  # the Retry-After times of the last `FAILURES_MAX` consecutive failures; -1 if absent

    def trip(self, now_ms: int) -> None:
        """Open the breaker after a single failure, because further calls are known to fail in the same way."""
        self._unavailable_count = UNAVAILABLE_MAX
        self._fail(CircuitBreakerCallOutcome.UNAVAILABLE, now_ms, -1)

    def _enter(self, state: BreakerState) -> None:
        self.state = state
        self.epoch += 1
        self.window = WINDOW_FIRST
        self.is_slowed = False
        self._is_probed = False  # whether the single probe call is in flight

    def capacity(self, in_flight: int, now_ms: int) -> int:
        """Return how many more calls may begin. If the breaker has been open for long enough, this also moves it to its next state."""
        if self.state is BreakerState.OPEN or self.is_slowed:
            if now_ms < self.opens_at_ms:
                return 0
            if now_ms - self._down_since_ms >= FAILING_AFTER_MS:
                self._enter(BreakerState.FAILING)  # stop holding jobs back, so that every job eventually finishes
            elif self.is_slowed:
                return 1
            else:
                self._enter(BreakerState.PROBING)
        if self.state is BreakerState.PROBING:
            return 0 if self._is_probed else 1
        return max(self.window - in_flight, 0)

    def begin(self, now_ms: int) -> int:
        """Note that a call begins, and return a number to pass to `end`. If the breaker changes state meanwhile, `end` ignores the call."""
        if self.state is BreakerState.PROBING:
            self._is_probed, self.opens_at_ms = True, now_ms + SLOWED_INTERVAL_MS
        return self.epoch

    def widen(self, window: int) -> None:
        """Raise the window to at least `window`, unless the latest call has failed."""
        if not self.failures and window > self.window:
            self.window = window

    def on_running(self, epoch: int) -> None:
        """Note that a call has a connection and is taking its time. Other calls should not have to wait for its end."""
        if epoch == self.epoch and self.state is BreakerState.PROBING:
            self.is_slowed = True
        else:
            self.widen(self.window + 1)

    def end(self, epoch: int, endpoint: CircuitBreakerCallOutcome, now_ms: int, retry_after_ms: int = -1) -> None:
        """Record a call's outcome. `epoch` is the number that `begin` returned for the call."""
        if epoch != self.epoch:
            return
        if endpoint >= CircuitBreakerCallOutcome.FAILURE:
            self._fail(endpoint, now_ms, retry_after_ms)
        elif self.state is BreakerState.PROBING:
            if endpoint is CircuitBreakerCallOutcome.UNKNOWN:
                self._is_probed, self.opens_at_ms = False, now_ms  # allow another probe
            else:
                self.reset()
        elif endpoint is not CircuitBreakerCallOutcome.UNKNOWN:
            self.failures, self._unavailable_count, self._down_since_ms, self._retry_after = 0, 0, -1, ()
            if endpoint is CircuitBreakerCallOutcome.SUCCESS:
                if self.state is BreakerState.FAILING:
                    self.reset()
                self.window += 1

    def _fail(self, endpoint: CircuitBreakerCallOutcome, now_ms: int, retry_after_ms: int) -> None:
        if self._down_since_ms < 0:
            self._down_since_ms = now_ms
        self.failures += 1
        if self.state is BreakerState.FAILING:
            return
        self._unavailable_count = self._unavailable_count + 1 if endpoint is CircuitBreakerCallOutcome.UNAVAILABLE else 0
        at_ms = -1 if retry_after_ms < 0 else now_ms + min(retry_after_ms, RETRY_AFTER_MS_MAX)
        self._retry_after = (*self._retry_after, at_ms)[-FAILURES_MAX:]
        if self.state is BreakerState.CLOSED and self.failures < FAILURES_MAX and self._unavailable_count < UNAVAILABLE_MAX:
            self.window = max(self.window - 1, 1)
        elif endpoint is not CircuitBreakerCallOutcome.FAILURE:
            self._enter(BreakerState.OPEN)
            self.opens_at_ms = max(now_ms + OPEN_MS[min(self._open_count, len(OPEN_MS) - 1)], *self._retry_after)
            self._open_count += 1
        elif not self.is_slowed:
            self._enter(BreakerState.PROBING)
            self.is_slowed, self.opens_at_ms = True, max(now_ms + SLOWED_INTERVAL_MS, *self._retry_after)
