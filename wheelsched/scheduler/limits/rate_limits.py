"""The ways in which a node enforces a queue's rate limit. A job takes a token when it is reserved, and returns it if it does not start.

A single node fills its own bucket. A cluster node is granted its tokens by the coordinator (`shares/limit_shares.py`). In either case the
rate may be *strict*, which bounds when jobs actually start (`strict_rate.py`).
"""

from __future__ import annotations

from collections.abc import Callable

from wheelsched.core.clock import Clock
from wheelsched.scheduler.limits.strict_rate import StrictTokenBucket


class LocalRate:
    """The rate limit of a single node. The bucket starts full, and holds one second's tokens but at least one, so that low rates work."""

    __slots__ = ("_clock", "_filled_at_ms", "_rate_per_s", "_tokens")

    def __init__(self, clock: Clock, rate_per_s: float) -> None:
        self._clock = clock
        self._rate_per_s = rate_per_s
        self._tokens, self._filled_at_ms = max(rate_per_s, 1.0), clock.mono_ms()

    def available(self, _reserved: int) -> int:
        """Return the number of whole tokens that may be taken now."""
        now_ms, rate = self._clock.mono_ms(), self._rate_per_s
        self._tokens = min(max(rate, 1.0), self._tokens + rate * (now_ms - self._filled_at_ms) / 1000)
        self._filled_at_ms = now_ms
        return int(self._tokens)

    def add(self, count: int) -> None:
        """Refund `count` tokens, or take them if it is negative."""
        self._tokens += count

    def wait_ms(self, reserved: int) -> int | None:
        """Return the time until the next token, or None if no timer is needed."""
        if self._rate_per_s <= 0 or self.available(reserved) >= 1:
            return None
        return max(1, int((1 - self._tokens) * 1000 / self._rate_per_s) + 1)


class LocalStrictRate:
    """The strict rate limit of a single node. `idle_ms()` returns the time since a job of the queue last started."""

    __slots__ = ("_bucket", "_burst", "_clock", "_idle_ms", "_rate_per_s")

    def __init__(self, clock: Clock, rate_per_s: float, burst: float, idle_ms: Callable[[], int]) -> None:
        self._clock = clock
        self._rate_per_s, self._burst = rate_per_s, burst
        self._idle_ms = idle_ms
        self._bucket: StrictTokenBucket | None = None  # created lazily, because the settings are read before the log is replayed

    def available(self, reserved: int) -> int:
        if self._bucket is None:
            self._bucket = StrictTokenBucket(self._rate_per_s, self._burst, self._clock.mono_ms(), self._idle_ms())
        self.fill(reserved)
        return self._bucket.whole_tokens

    def fill(self, out: int) -> None:
        """Add the tokens that have accrued, given that `out` tokens were held meanwhile by jobs that had not started."""
        if self._bucket is not None:
            self._bucket.fill(self._clock.mono_ms(), out)

    def add(self, count: int) -> None:
        if self._bucket is not None:
            self._bucket.tokens += count

    def wait_ms(self, reserved: int) -> int | None:
        return None if self.available(reserved) >= 1 or self._bucket is None else self._bucket.wait_ms()

    def change(self, rate_per_s: float, burst: float, reserved: int) -> None:
        """Switch to another strict rate but keep the bucket's tokens, so that the change cannot allow an extra start."""
        self.fill(reserved)
        self._rate_per_s, self._burst = rate_per_s, burst
        if self._bucket is not None:
            self._bucket.rate_per_s, self._bucket.burst = rate_per_s, burst


class GrantedRate:
    """A cluster node's share of a rate limit: whole tokens that expire.

    Under a strict rate, the expired tokens are returned to the coordinator, because they may be a whole day's worth.
    """

    __slots__ = ("_clock", "_expired", "_tokens", "_until_ms")

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._tokens = self._expired = self._until_ms = 0

    def available(self, _reserved: int = 0) -> int:
        if self._clock.mono_ms() >= self._until_ms:
            self._expired += max(self._tokens, 0)
            self._tokens = 0
        return self._tokens

    def add(self, count: int) -> None:
        self._tokens += count

    def wait_ms(self, _reserved: int) -> None:
        """Return None, because the coordinator sends the next tokens."""

    def grant(self, count: int, until_ms: int) -> None:
        """Add `count` tokens from the coordinator. All tokens then expire at the monotonic time `until_ms`."""
        self._tokens = self.available() + count
        self._until_ms = until_ms

    def expire(self) -> None:
        self._until_ms = 0

    def take_unused(self) -> int:
        """Give up the tokens that are still valid, and return how many there were."""
        count, self._tokens = self.available(), 0
        return count

    def take_expired(self) -> int:
        """Return how many tokens have expired unused since the last call."""
        self.available()
        count, self._expired = self._expired, 0
        return count


RateLimit = LocalRate | LocalStrictRate | GrantedRate
