"""What went on lately, of each queue and each tenant: for operators, in memory alone, and deciding nothing.

A node keeps what happened in the groups that it led at the time; the whole is the sum over all nodes. Instants are wall ms.
"""

from __future__ import annotations

from array import array
from collections import deque
from itertools import repeat
from typing import Final

LATENESS_WINDOW_MS: Final = 300_000
# Some 120 bytes each, and queues come in thousands: 4,096 would be half a megabyte of each. The p99 stands on ten of these.
_LATENESS_SAMPLES_MAX: Final = 1_024
STARTS_WINDOW_MS: Final = 60_000
DEATHS_WINDOW_MS: Final = 900_000

STEP_MS: Final = 10_000
STEP_COUNT: Final = 360
# The first two are how many there were, the others how many times it happened.
SERIES: Final = ("ready", "running", "started", "failed", "dead")

Quantiles = tuple[float, float]  # p50 and p99, seconds


class LatenessSamples:
    """How late the latest starts were."""

    __slots__ = ("_samples",)

    def __init__(self) -> None:
        self._samples: deque[tuple[int, int]] = deque(maxlen=_LATENESS_SAMPLES_MAX)

    def __len__(self) -> int:
        return len(self._samples)

    def add(self, started_at_ms: int, late_ms: int, count: int) -> None:
        samples = self._samples
        while samples and samples[0][0] < started_at_ms - LATENESS_WINDOW_MS:
            samples.popleft()
        samples.extend(repeat((started_at_ms, late_ms), count))

    def quantiles(self, now_ms: int) -> Quantiles | None:
        """Of the last five minutes."""
        from_ms = now_ms - LATENESS_WINDOW_MS
        recent = sorted([late for started, late in self._samples if started >= from_ms])
        return (recent[len(recent) // 2] / 1000, recent[len(recent) * 99 // 100] / 1000) if recent else None


class MovingCount:
    """How often something happened within a window that ends now, to a sixtieth of it."""

    __slots__ = ("_buckets", "_total", "_window_ms", "last_at_ms")

    def __init__(self, window_ms: int) -> None:
        self._window_ms = window_ms
        self._buckets: list[list[int]] = []  # [first instant, last instant, count]
        self._total = 0
        self.last_at_ms = 0

    def add(self, at_ms: int, count: int = 1) -> None:
        buckets = self._buckets
        if not buckets or at_ms - buckets[-1][0] >= self._window_ms // 60:
            self.read(at_ms)
            buckets.append([at_ms, at_ms, 0])
        buckets[-1][1] = self.last_at_ms = at_ms
        buckets[-1][2] += count
        self._total += count

    def read(self, now_ms: int) -> tuple[int, int]:
        """(how often, when first); what is too old is forgotten on the way."""
        buckets = self._buckets
        while buckets and buckets[0][1] <= now_ms - self._window_ms:
            self._total -= buckets.pop(0)[2]
        return self._total, buckets[0][0] if buckets else now_ms

    def peak(self, from_ms: int) -> int:
        """The fuller of the last two buckets, since an instant: the very last may have just begun."""
        return max((count for _, last_ms, count in self._buckets[-2:] if last_ms >= from_ms), default=0)


class QueueStats:
    """Of one queue. Instants are 0 for never."""

    __slots__ = ("deaths", "last_claim_at_ms", "last_dead_id", "last_error", "lateness", "no_capacity_at_ms", "starts")

    def __init__(self) -> None:
        self.last_claim_at_ms = 0  # a worker asked, or stopped waiting
        self.no_capacity_at_ms = 0  # this node's share of `max_concurrency` was found used up
        self.lateness = LatenessSamples()
        self.starts = MovingCount(STARTS_WINDOW_MS)
        self.deaths = MovingCount(DEATHS_WINDOW_MS)
        self.last_dead_id = b""  # until somebody has looked up its error
        self.last_error = ""


class HourlySeries:
    """Of one tenant: `SERIES` in steps, 7 KB; and lateness by lane."""

    def __init__(self) -> None:
        self.lateness = (LatenessSamples(), LatenessSamples())
        self._series = {name: array("I", [0]) * STEP_COUNT for name in SERIES}
        self._step = 0  # of their last values

    def add(self, name: str, at_ms: int, count: int = 1) -> None:
        self._move_to(at_ms // STEP_MS)
        self._series[name][-1] += count

    def fill(self, name: str, from_step: int, to_step: int, value: int) -> None:
        """There were so many in all these steps, both included."""
        self._move_to(to_step)
        count = min(max(to_step - from_step + 1, 1), STEP_COUNT)
        self._series[name][-count:] = array("I", [value]) * count

    def read(self, step: int) -> list[list[int]]:
        """Each of `SERIES`, ending with this step."""
        self._move_to(step)
        return [values.tolist() for values in self._series.values()]

    def _move_to(self, step: int) -> None:
        if step > self._step:
            count = min(step - self._step, STEP_COUNT)
            for values in self._series.values():
                values[:] = values[count:] + array("I", [0]) * count
        # A step behind is another node's clock, or an entry that was applied late; more, a clock that was set back.
        if step != self._step - 1:
            self._step = step
