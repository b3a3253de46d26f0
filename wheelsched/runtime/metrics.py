"""A node's counters and histograms, and their rendering in Prometheus' text format. `metric_families.py` defines the metrics.

Hot paths add to plain integers and lists, which become samples only during a scrape. That takes 0.2 µs, whereas `observe` in
prometheus-client takes a lock and several microseconds, more than it costs to fire a job. There is no lock, so use these objects only on
the event loop's thread. A scrape can have ten thousand lines, so rendering pauses regularly to let other tasks run.
"""

from __future__ import annotations

import asyncio
import platform
import time
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain
from typing import Final

from prometheus_client import ProcessCollector, generate_latest

from wheelsched._native import NATIVE
from wheelsched.model.schedules import REASONS, SkipReason
from wheelsched.model.states import Outcome, Status, TimingLane
from wheelsched.model.tenants import SYSTEM
from wheelsched.runtime.first_starts import FirstStartCounters
from wheelsched.runtime.metric_families import FAMILIES, PREFIX

CONTENT_TYPE: Final = b"text/plain; version=0.0.4; charset=utf-8"
QUEUE_LABELS_MAX: Final = 1_000
OTHER: Final = ("other", "other")
# Starting a job takes a dozen event loop iterations, so a scrape must not add work to each of them. It pauses between slices, and then
# works for a third of the time that the pause really took, within these bounds. It thus barely affects a quiet node, and still finishes on
# a busy one.
PAUSE_S: Final = 0.001
SLICE_S_MIN, SLICE_S_MAX = 0.0003, 0.003

# The buckets start at the 1 ms target and grow by a factor of 2 to 3, so p99 can be estimated within a factor of 1.5.
LATENESS_BOUNDS_S: Final = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 30, 60, 300, 900, 3_600)
WAIT_BOUNDS_S: Final = (0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1, 2, 5, 10, 20, 30, 60)
RUN_BOUNDS_S: Final = (0.005, 0.02, 0.1, 0.5, 1, 5, 10, 30, 60, 300, 900, 3_600, 14_400, 43_200)
DISK_BOUNDS_S: Final = (0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5)

LANE_LABELS: Final = tuple(lane.name.lower() for lane in TimingLane)
_ATTEMPT_OUTCOMES: Final = tuple(outcome for outcome in Outcome if outcome not in (Outcome.NONE, Outcome.RUNNING))

_HEADERS: Final = {name: f"# HELP {PREFIX}{name} {it.text}\n# TYPE {PREFIX}{name} {it.kind}\n".encode() for name, it in FAMILIES.items()}
_LABEL_TEMPLATES: Final = {name: ",".join(f'{label}="%s"' for label in family.labels) for name, family in FAMILIES.items()}
_PROCESS: Final = ProcessCollector(registry=None)


class Histogram:
    """A Prometheus histogram without labels: a count for each bucket, and the sum of all observations."""

    __slots__ = ("bounds", "counts", "sum")

    def __init__(self, bounds: tuple[float, ...]) -> None:
        assert list(bounds) == sorted(set(bounds))
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.sum = 0.0

    def observe(self, seconds: float) -> None:
        # Bucket bounds are inclusive, so bisect_left puts a value that equals a bound into that bound's bucket.
        self.counts[bisect_left(self.bounds, seconds)] += 1
        self.sum += seconds

    def observe_many(self, seconds: float, count: int) -> None:
        """Record the same value `count` times, as for a batch of jobs that share one start time or one fsync."""
        self.counts[bisect_left(self.bounds, seconds)] += count
        self.sum += seconds * count

    @property
    def count(self) -> int:
        return sum(self.counts)

    def quantile(self, q: float) -> float | None:
        """Estimate the quantile `q` as the upper bound of the bucket that contains it.

        Return infinity if the quantile is above the highest bound, and None if the histogram is empty.
        """
        left = q * self.count
        if not self.count:
            return None
        for bound, count in zip((*self.bounds, float("inf")), self.counts, strict=True):
            left -= count
            if left <= 0:
                return bound
        return float("inf")

    def buckets(self) -> list[tuple[str, float]]:
        """Return each bucket's `le` label and cumulative count, as Prometheus expects them."""
        total, out = 0, []
        for bound, count in zip((*self.bounds, None), self.counts, strict=True):
            total += count
            out.append(("+Inf" if bound is None else repr(float(bound)), float(total)))
        return out


class HistogramByLabel:
    """A Prometheus histogram with one label that has a few fixed values.

    It keeps a separate `Histogram` for each value. Callers identify a value by its index in `labels`.
    """

    __slots__ = ("classes", "labels")

    def __init__(self, labels: tuple[str, ...], bounds: tuple[float, ...]) -> None:
        self.labels = labels
        self.classes = tuple(Histogram(bounds) for _ in labels)

    def observe(self, class_index: int, seconds: float, count: int = 1) -> None:
        self.classes[class_index].observe_many(seconds, count)


Labels = tuple[str, str]  # tenant, queue


class QueueLabelLimiter:
    """Limits the cardinality of the tenant and queue labels, since clients choose queue names.

    Up to 1,000 queues at a time are labelled by name, and all further ones as "other".
    """

    def __init__(self, labels_max: int = QUEUE_LABELS_MAX) -> None:
        self._known: set[Labels] = set()
        self._labels_max = labels_max

    def label(self, tenant: str, queue: str) -> Labels:
        labels = (tenant, queue)
        if labels in self._known:
            return labels
        if len(self._known) >= self._labels_max:
            return OTHER
        self._known.add(labels)
        return labels

    def release(self, tenant: str, queue: str) -> None:
        self._known.discard((tenant, queue))


class CounterByQueue:
    """Counts events per queue and per value of a small enum, such as finished jobs by status.

    The system tenant is not counted, because its jobs are only the scheduler's own health probes (canaries).
    """

    __slots__ = ("_labels", "_rows", "_width")

    def __init__(self, labels: QueueLabelLimiter, width: int) -> None:
        self._labels = labels
        self._rows: dict[Labels, list[int]] = {}
        self._width = width

    def add(self, tenant: str, queue: str, index: int, count: int = 1) -> None:
        row = self._rows.get((tenant, queue))
        if row is None:
            if tenant == SYSTEM:
                return
            row = self._rows.setdefault(self._labels.label(tenant, queue), [0] * self._width)
        row[index] += count

    def drop(self, tenant: str, queue: str) -> None:
        if (tenant, queue) != OTHER:
            self._rows.pop((tenant, queue), None)

    def rows(self) -> list[tuple[Labels, list[int]]]:
        return list(self._rows.items())


# A source yields (family name, label values, value). Other tasks may run between any two items, so a source must iterate over copies of
# anything that can change. Yielding None adds no sample and only gives them a chance to run.
Samples = Iterator[tuple[str, tuple[str, ...], float | Histogram] | None]


@dataclass(slots=True)
class Metrics:
    """All of a node's counters and histograms, served at /metrics.

    Components update the fields directly: `metrics.jobs_created += 1`, or `metrics.lateness.observe(lane, 0.004)`.
    """

    version: str = "unknown"
    native: bool = NATIVE

    jobs_created: int = 0
    jobs_fired: int = 0
    lease_expired: int = 0
    stale_completions: int = 0
    audit_repairs: int = 0
    catch_up_runs: int = 0
    elections: int = 0
    executor_restarts: int = 0
    callback_addresses_refused: int = 0
    callbacks: list[int] = field(default_factory=lambda: [0] * len(Outcome))  # by outcome; RELEASED if the handler was not reached
    occurrences_skipped: list[int] = field(default_factory=lambda: [0] * len(SkipReason))

    queue_labels: QueueLabelLimiter = field(default_factory=QueueLabelLimiter)
    jobs_finished: CounterByQueue = field(init=False)
    attempts: list[int] = field(default_factory=lambda: [0] * len(Outcome))

    lateness: HistogramByLabel = field(default_factory=lambda: HistogramByLabel(LANE_LABELS, LATENESS_BOUNDS_S))
    first_starts: FirstStartCounters = field(default_factory=FirstStartCounters)
    claim_wait: Histogram = field(default_factory=lambda: Histogram(WAIT_BOUNDS_S))
    call_turn: Histogram = field(default_factory=lambda: Histogram(WAIT_BOUNDS_S))
    run_duration: Histogram = field(default_factory=lambda: Histogram(RUN_BOUNDS_S))
    callback_time: Histogram = field(default_factory=lambda: Histogram(RUN_BOUNDS_S))
    fsync: Histogram = field(default_factory=lambda: Histogram(DISK_BOUNDS_S))
    commit_latency: Histogram = field(default_factory=lambda: Histogram(DISK_BOUNDS_S))

    sources: list[Callable[[], Samples]] = field(default_factory=list)  # for components that keep their own numbers

    def __post_init__(self) -> None:
        self.jobs_finished = CounterByQueue(self.queue_labels, len(Status))

    def forget_queue(self, tenant: str, queue: str) -> None:
        """Drop a deleted queue's series, and free its label for another queue."""
        self.queue_labels.release(tenant, queue)
        self.jobs_finished.drop(tenant, queue)

    async def render(self, *more: Samples) -> bytes:
        """Return all metrics in Prometheus' text format: this object's fields, the samples from the `sources` callbacks, and `more`."""
        texts = {name: bytearray(head) for name, head in _HEADERS.items()}
        until_s = time.perf_counter() + SLICE_S_MIN
        for sample in chain(*(source() for source in self.sources), self._samples(), *more):
            if sample is not None:
                texts[sample[0]] += _lines(*sample).encode()
            if time.perf_counter() > until_s:
                await asyncio.sleep(PAUSE_S)
                now_s = time.perf_counter()
                until_s = now_s + min(max((now_s - until_s) / 3, SLICE_S_MIN), SLICE_S_MAX)
        # The process collector lists all open files, possibly tens of thousands, so it runs on a thread.
        process = await asyncio.to_thread(generate_latest, _PROCESS)
        return b"".join((*texts.values(), process))

    def _samples(self) -> Samples:
        yield "build_info", (self.version, platform.python_version(), "true" if self.native else "false"), 1
        yield "jobs_created_total", (), self.jobs_created
        yield "jobs_fired_total", (), self.jobs_fired
        yield "lease_expired_total", (), self.lease_expired
        yield "stale_completions_total", (), self.stale_completions
        yield "audit_repairs_total", (), self.audit_repairs
        yield "catch_up_runs_total", (), self.catch_up_runs
        yield "raft_elections_total", (), self.elections
        yield "callback_addresses_refused_total", (), self.callback_addresses_refused
        yield "claim_wait_seconds", (), self.claim_wait
        yield "call_turn_seconds", (), self.call_turn
        yield "run_duration_seconds", (), self.run_duration
        yield "callback_seconds", (), self.callback_time
        yield "fsync_seconds", (), self.fsync
        yield "commit_latency_seconds", (), self.commit_latency
        yield from by_label("lateness_seconds", zip(self.lateness.labels, self.lateness.classes, strict=True))
        yield from by_label("occurrences_skipped_total", zip(REASONS, self.occurrences_skipped, strict=True))
        yield from by_label("attempts_total", ((outcome.name.lower(), self.attempts[outcome]) for outcome in _ATTEMPT_OUTCOMES))
        yield from by_label("callback_requests_total", ((outcome.name.lower(), self.callbacks[outcome]) for outcome in _ATTEMPT_OUTCOMES))
        for labels, counts in self.jobs_finished.rows():
            for status, count in enumerate(counts):
                if count or status == Status.DEAD:
                    yield "jobs_finished_total", (*labels, Status(status).name), count


def by_label(name: str, values: Iterable[tuple[str, float | Histogram]]) -> Samples:
    """Return the samples of a metric that has one label, given (label value, value) pairs."""
    return iter([(name, (label,), value) for label, value in values])


def _lines(name: str, labels: tuple[str, ...], value: float | Histogram) -> str:
    # Tenant, queue and node names cannot contain characters that need escaping, and task names are escaped by their source.
    pairs = _LABEL_TEMPLATES[name] % labels
    braced = f"{{{pairs}}}" if pairs else ""
    if not isinstance(value, Histogram):
        return f"{PREFIX}{name}{braced} {float(value)}\n"
    before = f"{pairs}," if pairs else ""
    buckets = "".join(f'{PREFIX}{name}_bucket{{{before}le="{bound}"}} {count}\n' for bound, count in value.buckets())
    return f"{buckets}{PREFIX}{name}_count{braced} {float(value.count)}\n{PREFIX}{name}_sum{braced} {value.sum}\n"
