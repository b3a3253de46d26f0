"""What /metrics shows."""

from __future__ import annotations

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st
from prometheus_client.parser import text_string_to_metric_families

from tests.harness.work import counting_lines
from wheelsched.model.states import Outcome, Status, TimingLane
from wheelsched.runtime.metrics import Histogram, Metrics, QueueLabelLimiter


def samples_of(metrics: Metrics) -> dict[tuple[str, tuple[tuple[str, str], ...]], float]:
    body = asyncio.run(metrics.render())
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(body.decode())
        for sample in family.samples
    }


def test_what_is_counted_is_shown() -> None:
    metrics = Metrics()
    metrics.jobs_created += 5
    metrics.jobs_finished.add("acme", "mail", Status.SUCCEEDED, 3)
    metrics.jobs_finished.add("acme", "mail", Status.DEAD)
    metrics.attempts[Outcome.LEASE_EXPIRED] += 2
    metrics.lateness.observe(TimingLane.FLEXIBLE, 0.0015)
    seen = samples_of(metrics)
    assert seen["wheelsched_jobs_created_total", ()] == 5
    assert seen["wheelsched_jobs_finished_total", (("queue", "mail"), ("status", "SUCCEEDED"), ("tenant", "acme"))] == 3
    assert seen["wheelsched_jobs_finished_total", (("queue", "mail"), ("status", "DEAD"), ("tenant", "acme"))] == 1
    assert seen["wheelsched_attempts_total", (("outcome", "lease_expired"),)] == 2
    assert seen["wheelsched_lateness_seconds_bucket", (("class", "flexible"), ("le", "0.001"))] == 0
    assert seen["wheelsched_lateness_seconds_bucket", (("class", "flexible"), ("le", "0.002"))] == 1
    assert seen["wheelsched_lateness_seconds_count", (("class", "flexible"),)] == 1
    assert seen["wheelsched_lateness_seconds_count", (("class", "precise"),)] == 0


def test_build_info_names_version_python_and_native() -> None:
    metrics = Metrics(version="9.9", native=True)
    labels = next(dict(labels) for name, labels in samples_of(metrics) if name == "wheelsched_build_info")
    assert (labels["version"], labels["native"]) == ("9.9", "true")
    assert labels["python"].startswith("3.")


def test_queue_labels_stop_at_their_bound() -> None:
    metrics = Metrics(queue_labels=QueueLabelLimiter(labels_max=3))
    for number in range(10):
        metrics.jobs_finished.add("acme", f"q{number}", Status.SUCCEEDED)
    metrics.jobs_finished.add("acme", "q1", Status.SUCCEEDED)
    shown = {
        labels[0][1]: value for (name, labels), value in samples_of(metrics).items() if name == "wheelsched_jobs_finished_total" and value
    }
    assert shown == {"q0": 1, "q1": 2, "q2": 1, "other": 7}


@given(st.lists(st.floats(0, 20), max_size=60))
def test_buckets_count_what_is_at_or_under_their_bound(values: list[float]) -> None:
    histogram = Histogram((0.5, 1, 5))
    for value in values:
        histogram.observe(value)
    obvious = [(str(float(bound)), float(sum(value <= bound for value in values))) for bound in (0.5, 1, 5)]
    assert histogram.buckets() == [*obvious, ("+Inf", float(len(values)))]
    assert histogram.sum == pytest.approx(sum(values))


def test_quantile_is_the_bound_of_its_bucket() -> None:
    histogram = Histogram((1, 2, 4))
    assert histogram.quantile(0.5) is None
    histogram.observe_many(0.5, 98)
    histogram.observe(3)
    histogram.observe(100)
    assert (histogram.quantile(0.5), histogram.quantile(0.99), histogram.quantile(1.0)) == (1, 4, float("inf"))


def test_observing_only_adds_to_a_bucket_and_the_sum() -> None:
    """Every job is observed, so a lock, a lookup by label or a loop over the buckets would be too much."""
    metrics = Metrics()
    with counting_lines() as work:
        metrics.lateness.observe(0, 0.004, count=1_000)
    assert metrics.lateness.classes[0].count == 1_000
    assert 0 < work.lines <= 4
