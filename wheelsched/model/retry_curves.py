"""The delays of a retry policy that has `delays_s`, `factor` or `jitter`. Since format 8."""

from __future__ import annotations

from typing import Final

import msgspec

from wheelsched.core.limits import BACKOFF_S_MAX, INITIAL_BACKOFF_S_DEFAULT, MAX_BACKOFF_S_DEFAULT

# The `initial_backoff_ms` of a job whose spec has a curve. It marks such a job in its state row, so that no other reads its spec to retry.
HAS_CURVE: Final = -1


class RetryCurve(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A policy's delays as they were given, with -1 for a value that was not. A list excludes the first three fields."""

    initial_ms: int = -1
    max_ms: int = -1
    factor_thousandths: int = -1
    jitter: int = -1  # 1 or 0
    delays_ms: tuple[int, ...] = ()

    @property
    def is_exact(self) -> bool:
        """Whether the delays have no jitter, which is the default for a list."""
        return self.jitter == 0 or (self.jitter < 0 and bool(self.delays_ms))

    @property
    def first_ms(self) -> int:
        return self.initial_ms if self.initial_ms >= 0 else INITIAL_BACKOFF_S_DEFAULT * 1000

    @property
    def longest_ms(self) -> int:
        """The limit on a growing delay. The default limit applies only to random delays."""
        if self.max_ms >= 0:
            return self.max_ms
        return BACKOFF_S_MAX * 1000 if self.is_exact else max(self.first_ms, MAX_BACKOFF_S_DEFAULT * 1000)

    def delay_ms(self, failure_count: int) -> int:
        """Return the delay after this many failed attempts, before any jitter. The last delay of a list repeats."""
        if self.delays_ms:
            return self.delays_ms[min(failure_count, len(self.delays_ms)) - 1]
        if self.first_ms == 0:
            return 0
        factor = self.factor_thousandths / 1000 if self.factor_thousandths >= 0 else 2.0
        return round(min(self.first_ms * _power(factor, failure_count - 1), self.longest_ms))


def _power(base: float, exponent: int) -> float:
    """Raise by repeated squaring. Unlike `pow`, multiplication gives the same bits on every replica, and overflows to infinity."""
    result = 1.0
    while exponent:
        if exponent & 1:
            result *= base
        base *= base
        exponent >>= 1
    return result
