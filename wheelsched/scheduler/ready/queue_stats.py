"""Recent activity of each queue and tenant, for operators. It is kept only in memory, and no scheduling decision depends on it.

A node records what happened in the groups that it led at the time, so cluster totals are sums over all nodes. Times are wall milliseconds.
"""

from __future__ import annotations

import sys
from array import array
from collections import deque
from itertools import repeat
from typing import Final

LATENESS_WINDOW_MS: Final = 300_000
# A sample takes about 120 bytes and there may be thousands of queues, so 4,096 samples (half a megabyte per queue) would be too many. With
# this size, ten samples lie above the p99.
_LATENESS_SAMPLES_MAX: Final = 1_024
STARTS_WINDOW_MS: Final = 60_000
DEATHS_WINDOW_MS: Final = 900_000
SNOOZES_WINDOW_MS: Final = 120_000

STEP_MS: Final = 10_000
STEP_COUNT: Final = 360
# The first two series are gauges, and the others count events.
SERIES: Final = ("ready", "running", "started", "failed", "dead")

Quantiles = tuple[float, float]  # p50 and p99, seconds


class LatenessSamples:
    """A bounded sample of how late the most recent jobs started."""

    __slots__ = ("_latest_ms", "_samples")

    def __init__(self) -> None:
        self._samples: deque[tuple[int, int]] | tuple[()] = ()  # even an empty deque takes 760 bytes, and most queues are idle
        self._latest_ms = 0  # no sample has a later start

    def __len__(self) -> int:
        return len(self._samples)

    def add(self, started_at_ms: int, late_ms: int, count: int) -> None:
        if isinstance(samples := self._samples, tuple):
            samples = self._samples = deque(maxlen=_LATENESS_SAMPLES_MAX)
        while samples and samples[0][0] < started_at_ms - LATENESS_WINDOW_MS:
            samples.popleft()
        samples.extend(repeat((started_at_ms, late_ms), count))
        self._latest_ms = max(self._latest_ms, started_at_ms)

    def forget_after(self, now_ms: int) -> None:
        """Drop the samples that a clock which was ahead has dated after `now_ms`."""
        if self._latest_ms > now_ms:
            self._latest_ms = now_ms
            self._samples = deque((sample for sample in self._samples if sample[0] <= now_ms), maxlen=_LATENESS_SAMPLES_MAX)

    def quantiles(self, now_ms: int) -> Quantiles | None:
        """Return the p50 and p99 of lateness over the last five minutes, in seconds, or None if no job started."""
        from_ms = now_ms - LATENESS_WINDOW_MS
        recent = sorted([late for started, late in self._samples if started >= from_ms])
        return (recent[len(recent) // 2] / 1000, recent[len(recent) * 99 // 100] / 1000) if recent else None


class SlidingWindowCounter:
    """Counts events in a sliding window, with a resolution of one sixtieth of the window."""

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
        """Return (the number of events in the window, the time of the earliest of them). Events that have left the window are dropped."""
        buckets = self._buckets
        while buckets and buckets[0][1] <= now_ms - self._window_ms:
            self._total -= buckets.pop(0)[2]
        return self._total, buckets[0][0] if buckets else now_ms

    def peak(self, from_ms: int) -> int:
        """Return the recent peak rate, as the higher event count of the two newest buckets. A bucket is a sixtieth of the window.

        The newest bucket alone would understate the rate, because it may have only just begun. A bucket is ignored if it has had no event
        since `from_ms`.
        """
        return max((count for _, last_ms, count in self._buckets[-2:] if last_ms >= from_ms), default=0)


class QueueActivityTimeSeries:
    """One queue's last hour of activity, in ten-second steps: how many jobs were ready and running, and how many started, failed or died.

    There may be 100,000 queues, so only the steps in which something happened are stored: none for an idle queue, and 9 KB for a busy one.
    The caller increments `started`, `failed` and `dead`, and `sample` moves those counts into a step.
    """

    __slots__ = ("_rows", "dead", "failed", "started")
    _WIDTH: Final = 1 + len(SERIES)

    def __init__(self) -> None:
        self.started = self.failed = self.dead = 0
        self._rows = array("I")  # for each stored step, oldest first: the step, and then a value for each of `SERIES`

    @property
    def is_quiet(self) -> bool:
        """Whether no job was ready or running at the last sample, and none has started, failed or died since."""
        rows = self._rows
        return not (self.started or self.failed or self.dead or (rows and (rows[1 - self._WIDTH] or rows[2 - self._WIDTH])))

    def sample(self, step: int, ready: int, running: int) -> None:
        """Record the queue's activity for one ten-second step.

        Store the current numbers of `ready` and `running` jobs, and how many jobs started, failed or died since the previous call.
        """
        rows, width = self._rows, self._WIDTH
        gauges = (rows[1 - width], rows[2 - width]) if rows else (0, 0)
        if (ready, running) == gauges and not (self.started or self.failed or self.dead):
            return
        if rows and step < rows[-width] - 1:  # the clock was set back
            del rows[:]
        if not rows or step > rows[-width]:
            rows.extend((step, 0, 0, 0, 0, 0))
        rows[-5:] = array("I", (ready, running, rows[-3] + self.started, rows[-2] + self.failed, rows[-1] + self.dead))
        self.started = self.failed = self.dead = 0
        # Keep the last row from before the hour, because its gauges hold until the next row.
        while len(rows) > width and rows[width] <= step - STEP_COUNT:
            del rows[:width]

    def read(self, step: int) -> list[list[int]]:
        """Return the hour of activity that ends with the ten-second step `step`, as one list of values for each metric in `SERIES`."""
        rows, width = self._rows, self._WIDTH
        stored = {rows[at]: rows[at + 1 : at + width].tolist() for at in range(0, len(rows), width)}
        first = step - STEP_COUNT + 1
        values = next((row for at, row in reversed(stored.items()) if at < first), [0] * len(SERIES))
        steps = []
        for at in range(first, step + 1):
            values = stored.get(at) or [*values[:2], 0, 0, 0]
            steps.append(values)
        return [list(series) for series in zip(*steps, strict=True)]


class QueueActivityTracker:
    """The recent activity of one queue. A time of 0 means never."""

    __slots__ = ("deaths", "history", "last_claim_at_ms", "last_dead_id", "last_error", "lateness", "snoozes", "starts")

    def __init__(self) -> None:
        self.last_claim_at_ms = 0  # when a worker last claimed or stopped waiting
        self.history = QueueActivityTimeSeries()
        self.lateness = LatenessSamples()
        self.starts = SlidingWindowCounter(STARTS_WINDOW_MS)
        self.deaths = SlidingWindowCounter(DEATHS_WINDOW_MS)
        self.last_dead_id = b""  # the latest dead job, until its error has been read into `last_error`
        self.last_error = ""
        self.snoozes: dict[str, SlidingWindowCounter] | None = None  # by reason, those which this node has received

    def note_snooze(self, reason: str, at_ms: int) -> None:
        self.snoozes = self.snoozes or {}
        if reason not in self.snoozes:
            self.snoozes[reason] = SlidingWindowCounter(SNOOZES_WINDOW_MS)
        self.snoozes[reason].add(at_ms)

    def recent_snoozes(self, reason: str, now_ms: int) -> tuple[int, int] | None:
        """Return the number of recent snoozes with this reason and the time of the first, or None if there has never been one."""
        return self.snoozes[reason].read(now_ms) if self.snoozes and reason in self.snoozes else None


class TenantActivityHistory:
    """One tenant's last hour of activity, in ten-second steps: how many jobs were ready and running, and how many started, failed or died.

    That takes 7 KB. It also keeps samples of how late the tenant's jobs started.
    """

    def __init__(self) -> None:
        self.lateness = (LatenessSamples(), LatenessSamples())
        self._series = {name: array("I", [0]) * STEP_COUNT for name in SERIES}
        self._step = 0  # the step of each series' last element

    def add(self, name: str, at_ms: int, count: int = 1) -> None:
        self._move_to(at_ms // STEP_MS)
        self._series[name][-1] += count

    def fill(self, name: str, from_step: int, to_step: int, value: int) -> None:
        """Set a gauge to `value` for the steps from `from_step` to `to_step` inclusive."""
        self._move_to(to_step)
        count = min(max(to_step - from_step + 1, 1), STEP_COUNT)
        self._series[name][-count:] = array("I", [value]) * count

    def read(self, step: int) -> list[list[int]]:
        """Return the hour of activity that ends with the ten-second step `step`, as one list of values for each metric in `SERIES`."""
        self._move_to(step)
        return [values.tolist() for values in self._series.values()]

    def pack(self, step: int) -> bytes:
        """Return what `read` does, as the bytes of one array."""
        self._move_to(step)
        return b"".join(self._series.values())

    def _move_to(self, step: int) -> None:
        if step > self._step:
            count = min(step - self._step, STEP_COUNT)
            for values in self._series.values():
                values[:] = values[count:] + array("I", [0]) * count
        # Ignore being one step behind, which comes from another node's clock or an entry that was applied late. Being further behind means
        # that the clock was set back.
        if step != self._step - 1:
            self._step = step


class ActivityHistorySum:
    """The sum of many tenants' histories.

    A history has 1,800 values. Treating it as one large integer, with a 32-bit digit for each value, adds them all in one operation.
    """

    def __init__(self) -> None:
        self._sums: dict[int, int] = {}  # by last step, which may advance while tenants are being added

    def add(self, history: TenantActivityHistory, step: int) -> None:
        self._sums[step] = self._sums.get(step, 0) + int.from_bytes(history.pack(step), sys.byteorder)

    def read(self, step: int) -> list[list[int]]:
        """Return the hour that ends with `step`, in the same form as `TenantActivityHistory.read`."""
        total = [[0] * STEP_COUNT for _ in SERIES]
        for last_step, packed in self._sums.items():
            for at, value in enumerate(array("I", packed.to_bytes(4 * STEP_COUNT * len(SERIES), sys.byteorder))):
                if 0 <= (index := at % STEP_COUNT + last_step - step) < STEP_COUNT:
                    total[at // STEP_COUNT][index] += value
        return total
