"""How long an enqueue is retried. A restart outlasts any sensible number of retries, so an outage is waited for by time instead."""

from __future__ import annotations

import logging
import math
import time
from datetime import timedelta
from typing import Final

import msgspec

from wheelsched.client.durations import Seconds, seconds
from wheelsched.core.errors import OutcomeUnknown, Unavailable, WheelschedError

log = logging.getLogger("wheelsched.client")

ENQUEUE_TIMEOUT_S_DEFAULT: Final = 30.0
# A retry is safe only while the node knows the automatic idempotency key, which is for 14 minutes.
ENQUEUE_TIMEOUT_S_MAX: Final = 600.0
# The last try begins this long before the deadline. A shorter one might time out, and so leave the outcome unknown.
_LAST_TRY_S: Final = 1.0
# One failed try is routine, for example when a node has closed an idle connection.
_FAILURES_BEFORE_WARNING: Final = 2


def checked_enqueue_timeout(timeout_s: Seconds) -> float:
    """Return the option `enqueue_timeout_s` in seconds. Raise ValueError if it is invalid."""
    if not isinstance(timeout_s, int | float | timedelta) or not 0 < seconds(timeout_s) <= ENQUEUE_TIMEOUT_S_MAX:
        raise ValueError(f"enqueue_timeout_s must be above 0 and at most {ENQUEUE_TIMEOUT_S_MAX:g} seconds, not {timeout_s!r}")
    return seconds(timeout_s)


def is_outage(result: object) -> bool:
    """Return whether `result` is an error that a node's restart can cause, unlike an old format or an untrusted certificate."""
    return (
        isinstance(result, Unavailable | OutcomeUnknown) and result.required_format is None and not hasattr(result.__cause__, "verify_code")
    )


class OutageState:
    """What all the enqueues of one transport know about its nodes. Times are on the monotonic clock.

    A worker's own node is routinely missing while that worker starts, so a wait for it is logged only after half of the deadline.
    """

    __slots__ = ("is_own_node", "logged_at_s", "stored_at_s")

    def __init__(self, *, is_own_node: bool = False) -> None:
        self.is_own_node = is_own_node
        self.logged_at_s = self.stored_at_s = -math.inf

    def new_deadline(self, timeout_s: float, waits: bool = True) -> EnqueueDeadline:
        """Return the deadline of a request that begins now."""
        return EnqueueDeadline(self, timeout_s, time.monotonic() + timeout_s, waits)


class EnqueueDeadline(msgspec.Struct, gc=False):
    """Limits the tries of one request that enqueues, and the pauses between them. It is a struct because every create makes one.

    Attributes:
        until_s: The deadline, on the monotonic clock.
        waits: Whether an outage is retried until then, however many tries that takes.
    """

    state: OutageState
    timeout_s: float
    until_s: float
    waits: bool = True
    failure_count: int = 0
    paused_s: float = 0.0

    def on_stored(self) -> None:
        self.state.stored_at_s = time.monotonic()

    def on_crowded(self) -> None:
        """Extend the deadline of a request that has only waited for a connection, while those ahead of it were succeeding."""
        self.until_s = max(self.until_s, self.state.stored_at_s + self.timeout_s)

    def outlasts(self, error: WheelschedError) -> bool:
        """Return whether a retry after `error` does not count towards the client's `retries`."""
        return self.waits and is_outage(error)

    def take_pause(self, error: WheelschedError, wait_s: float) -> float | None:
        """Return how much of `wait_s` to pause after `error`, or None if there is no time for another try."""
        now_s, state = time.monotonic(), self.state
        if is_outage(error):
            self.failure_count += 1
        last_try_s = min(_LAST_TRY_S, self.timeout_s / 4)
        # The pauses are added up too, because an application's tests may have frozen the clock.
        spare_s = min(self.until_s - now_s, self.timeout_s - self.paused_s) - last_try_s
        if spare_s < 0.001:
            return None
        is_routine = self.failure_count < _FAILURES_BEFORE_WARNING or (state.is_own_node and spare_s + last_try_s > self.timeout_s / 2)
        if self.waits and not is_routine and now_s >= state.logged_at_s + self.timeout_s:
            state.logged_at_s = now_s
            log.warning("enqueueing waits up to %g s for a node: %s", self.timeout_s, error.detail)
        wait_s = min(wait_s, spare_s)
        self.paused_s += wait_s
        return wait_s
