"""The token bucket of a strict rate limit, which bounds when jobs actually start. A single node and a cluster's coordinator both use it.

Time passes between taking a token and starting its job, and that time varies. If the bucket refilled meanwhile, a slow start could be
followed too closely by a quick one. So a token that was taken still counts against the burst until it is known to be used or returned.
"""

from __future__ import annotations

from typing import Final

NEVER_STARTED: Final = -1
# Absorbs rounding, so that one interval yields one whole token. At one start a day it is a tenth of a millisecond.
_ROUNDING: Final = 1e-9


class StrictTokenBucket:
    """The token bucket of a strict rate limit, which bounds when jobs actually start. Times are monotonic.

    It fills at `rate_per_s` up to `burst`. A token that was taken keeps counting against `burst` until its job is known to have started.
    """

    __slots__ = ("_filled_at_ms", "burst", "rate_per_s", "tokens")

    def __init__(self, rate_per_s: float, burst: float, now_ms: int, idle_ms: int) -> None:
        """Create a bucket as if it had been empty `idle_ms` ago, when a job of its queue last started.

        If `idle_ms` is `NEVER_STARTED`, the bucket starts full.
        """
        self.rate_per_s, self.burst = rate_per_s, burst
        self.tokens = burst if idle_ms == NEVER_STARTED else min(burst, rate_per_s * idle_ms / 1000)
        self._filled_at_ms = now_ms

    def fill(self, now_ms: int, out: int) -> None:
        """Add the tokens that have accrued since the last call, until the bucket holds `burst - out`.

        `out` is the number of tokens that were handed out for jobs that are not yet known to have started. Those jobs could still all start
        at once, so their tokens count against the burst.
        """
        self.tokens = min(self.tokens + self.rate_per_s * (now_ms - self._filled_at_ms) / 1000, self.burst - out)
        self._filled_at_ms = now_ms

    @property
    def whole_tokens(self) -> int:
        return max(int(self.tokens + _ROUNDING), 0)

    def wait_ms(self) -> int:
        """Return the minimum time until the bucket holds a whole token."""
        return int(max(1 - self.tokens, 0.0) * 1000 / self.rate_per_s) + 1
