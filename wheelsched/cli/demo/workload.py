"""The demo's workload: a few hundred jobs of several kinds, the same on every run."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

QUEUE: Final = "demo"
# Longer than the outage, so that a job that finishes while the node is down can still be completed afterwards.
LEASE_S: Final = 10
# This includes one spare attempt. Without it, a job could become DEAD because of the kill and not because its handler failed.
_HOPELESS_ATTEMPTS: Final = 3
# How many initial requests the failing receiver rejects with 503. They open its circuit breaker, which holds its later jobs back.
RECEIVER_FAILURES: Final = 8


@dataclass(frozen=True, slots=True)
class DemoJobKind:
    """One kind of demo job, shown as a row of the report.

    `from_s` and `to_s` bound the due times, in seconds from the start. If both are 0, the jobs are due immediately.
    `fail_times` is how many attempts the handler fails, or -1 for all.
    `run_s` is how long the handler works.
    """

    name: str
    count: int
    from_s: float
    to_s: float
    fields: dict[str, Any]
    fail_times: int = 0
    run_s: float = 0.03
    ends: str = "SUCCEEDED"


_CALLBACK_FIELDS: Final = {"retry": {"max_attempts": 8, "initial_backoff_s": 1, "max_backoff_s": 2}}
HEALTHY_CALLBACK: Final = DemoJobKind("called by URL", 30, 3, 34, _CALLBACK_FIELDS)
FAILING_CALLBACK: Final = DemoJobKind("receiver is down", 12, 3, 14, _CALLBACK_FIELDS)
KINDS: Final = (
    DemoJobKind("at once", 60, 0, 0, {}),
    DemoJobKind("delayed", 160, 3, 40, {}),
    DemoJobKind("flexible", 60, 3, 28, {"timing": {"class": "flexible", "window_s": 12}}),
    DemoJobKind("critical", 40, 5, 38, {"priority": "critical"}),
    DemoJobKind("bulk", 40, 5, 38, {"priority": "bulk"}),
    # These are running when the node dies. Either their completion is accepted afterwards, or the lease expires and they run again.
    DemoJobKind("at work at the kill", 20, 13.2, 14.8, {"retry": {"initial_backoff_s": 1, "max_backoff_s": 2}}, run_s=2.0),
    DemoJobKind("fails twice", 24, 3, 34, {"retry": {"max_attempts": 8, "initial_backoff_s": 1, "max_backoff_s": 2}}, fail_times=2),
    DemoJobKind(
        "fails for ever",
        8,
        3,
        30,
        {"retry": {"max_attempts": _HOPELESS_ATTEMPTS, "initial_backoff_s": 1, "max_backoff_s": 2}},
        fail_times=-1,
        ends="DEAD",
    ),
    HEALTHY_CALLBACK,
    FAILING_CALLBACK,
)
# These are created one by one during the outage. Each request is retried with its idempotency key until it succeeds.
STEADY: Final = DemoJobKind("through the kill", 60, 0, 0, {})
FLOW_TASK: Final = DemoJobKind("tasks of a flow", 4, 0, 0, {}, run_s=1.0)

# A kind's name is a key of the JSON report, so it cannot change. These are printed instead.
_LABELS: Final = {
    "at once": "due immediately",
    "called by URL": "HTTP callback",
    "at work at the kill": "running when the node was killed",
    "fails for ever": "always fails",
    "through the kill": "enqueued during the outage",
}


def label_of(kind_name: str) -> str:
    return _LABELS.get(kind_name, kind_name)


KIND_BY_NAME: Final = {kind.name: kind for kind in (*KINDS, STEADY, FLOW_TASK)}


@dataclass(frozen=True, slots=True)
class PlannedJob:
    """A job that the demo will create, with its idempotency key and request body."""

    key: str
    kind: DemoJobKind
    body: dict[str, Any]


def planned_jobs(start_s: float, url_by_kind: dict[str, str], pace: float = 1.0) -> Iterator[PlannedJob]:
    """Yield all jobs of `KINDS`, shuffled. `start_s` is the Unix time of the demo's start, and a `pace` below 1 speeds the demo up."""
    rng = random.Random(20_260_101)
    planned = [_planned(kind, number, start_s, url_by_kind, pace, rng) for kind in KINDS for number in range(kind.count)]
    rng.shuffle(planned)
    yield from planned


def steady_job(number: int) -> PlannedJob:
    return PlannedJob(f"steady-{number}", STEADY, {"queue": QUEUE, "payload": _payload(STEADY)})


def flow_job(delay_s: float) -> dict[str, Any]:
    """Return the request for a nightly billing flow whose invoices task fails once."""
    task = {"queue": QUEUE, "retry": {"initial_backoff_s": 1, "max_backoff_s": 2}}
    invoices = task | {"after": ["rollup", "rates"], "payload": _payload(FLOW_TASK) | {"fail_times": 1}}
    tasks = {"rollup": task, "rates": task, "invoices": invoices, "mails": task | {"after": ["invoices"]}}
    return {"queue": "billing", "delay_s": delay_s, "payload": _payload(FLOW_TASK), "tasks": tasks}


def _payload(kind: DemoJobKind) -> dict[str, Any]:
    return {"kind": kind.name, "fail_times": kind.fail_times, "run_s": kind.run_s}


def _planned(kind: DemoJobKind, number: int, start_s: float, url_by_kind: dict[str, str], pace: float, rng: random.Random) -> PlannedJob:
    body: dict[str, Any] = {"queue": QUEUE, "payload": _payload(kind), **kind.fields}
    if kind.name in url_by_kind:
        body["target"] = {"type": "http", "url": url_by_kind[kind.name]}
    if kind.to_s:
        due = datetime.fromtimestamp(start_s + pace * rng.uniform(kind.from_s, kind.to_s), UTC)
        body["run_at"] = due.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    if timing := kind.fields.get("timing"):
        body["timing"] = {**timing, "window_s": max(1, round(timing["window_s"] * pace))}
    return PlannedJob(f"{kind.name.replace(' ', '-')}-{number}", kind, body)
