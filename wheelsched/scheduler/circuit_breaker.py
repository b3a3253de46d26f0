"""Whether a target may be called, and how often at once: a window that follows its answers, and a breaker that opens while it fails.

Time comes in as an argument, in monotonic milliseconds. A call belongs to the epoch in which it began: how it ends says nothing about
the target any more once the breaker has opened or closed since.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

WINDOW_FIRST: Final = 10
FAILURES_MAX: Final = 10  # in a row
# How long it stays open: the first time, the second …; from the last on always that.
OPEN_MS: Final = (1_000, 2_000, 4_000, 8_000, 15_000)
RETRY_AFTER_MS_MAX: Final = 60_000
FAILING_AFTER_MS: Final = 24 * 3_600_000


class BreakerState(IntEnum):
    """The later, the worse."""

    CLOSED = 0
    PROBING = 1
    OPEN = 2
    FAILING = 3


class TargetHealth(IntEnum):
    """What the end of a call says about its target."""

    UNKNOWN = 0  # nothing: the target was not reached on purpose, or nobody heard how it ended
    SUCCESS = 1
    ALIVE = 2  # it answers, and refuses
    FAILURE = 3


class CircuitBreaker:
    """Of one target. Each call begins with `begin` and ends with `end`."""

    __slots__ = ("_down_since_ms", "_is_probed", "_open_count", "_retry_after", "epoch", "failures", "opens_at_ms", "state", "window")

    def __init__(self) -> None:
        self.epoch = 0
        self._down_since_ms = -1  # the first failure since the target last answered
        self._close()

    def _close(self) -> None:
        self._enter(BreakerState.CLOSED)
        self.failures = 0  # in a row
        self.opens_at_ms = -1  # while it is open: when it is probed
        self._open_count = 0
        self._retry_after: tuple[int, ...] = ()  # instants that the last `FAILURES_MAX` failures in a row named, -1: none

    def _enter(self, state: BreakerState) -> None:
        self.state = state
        self.epoch += 1
        self.window = WINDOW_FIRST
        self._is_probed = False  # the one call of PROBING is under way

    def capacity(self, in_flight: int, now_ms: int) -> int:
        """How many more calls may begin. An open breaker that has waited long enough is probed from now on."""
        if self.state is BreakerState.OPEN:
            if now_ms < self.opens_at_ms:
                return 0
            # After a day jobs are not kept waiting any more: their attempts count, so that each ends.
            is_over = now_ms - self._down_since_ms >= FAILING_AFTER_MS
            self._enter(BreakerState.FAILING if is_over else BreakerState.PROBING)
        if self.state is BreakerState.PROBING:
            return 0 if self._is_probed else 1
        return max(self.window - in_flight, 0)

    def begin(self) -> int:
        """A call begins, of which `end` is to be told with the epoch returned."""
        self._is_probed = self.state is BreakerState.PROBING
        return self.epoch

    def end(self, epoch: int, endpoint: TargetHealth, now_ms: int, retry_after_ms: int = -1) -> bool:
        """A call ended; False where its attempt is not to count, for it was a probe that failed."""
        if epoch != self.epoch:
            return True
        if self.state is BreakerState.PROBING:
            return self._end_probe(endpoint, now_ms, retry_after_ms)
        if endpoint is TargetHealth.FAILURE:
            self._fail(now_ms, retry_after_ms)
        elif endpoint is not TargetHealth.UNKNOWN:
            self.failures, self._down_since_ms = 0, -1
            if endpoint is TargetHealth.SUCCESS:
                if self.state is BreakerState.FAILING:
                    self._close()
                self.window += 1
        return True

    def _end_probe(self, endpoint: TargetHealth, now_ms: int, retry_after_ms: int) -> bool:
        if endpoint is TargetHealth.UNKNOWN:
            self._is_probed = False  # the next one tells
        elif endpoint is TargetHealth.FAILURE:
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
        """Closed, from the first window on: somebody knows that the target is well."""
        self._down_since_ms = -1
        self._close()
