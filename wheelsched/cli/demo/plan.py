"""What the demo schedules: a few hundred jobs of several kinds, the same ones every time."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

QUEUE: Final = "demo"
# Longer than the outage: a worker's word given while the node was dead still counts when it is back.
LEASE_S: Final = 10
# A run with no attempt left would be DEAD because the node was killed and not because the handler failed: one to spare.
_HOPELESS_ATTEMPTS: Final = 3
# The first calls that the receiver answers with 503: fewer than would have it left alone for a while.
RECEIVER_FAILURES: Final = 8


@dataclass(frozen=True, slots=True)
class DemoKind:
    """A row of the demo's table. `from_s` and `to_s`: between which seconds of the run its jobs are due; 0 and 0: at once.
    `fail_times`: how many attempts the handler fails, -1 all of them. `run_s`: how long it works."""

    name: str
    count: int
    from_s: float
    to_s: float
    fields: dict[str, Any]
    fail_times: int = 0
    run_s: float = 0.03
    ends: str = "SUCCEEDED"
    is_called: bool = False  # the node makes the call itself, to a URL


KINDS: Final = (
    DemoKind("at once", 60, 0, 0, {}),
    DemoKind("delayed", 160, 3, 40, {}),
    DemoKind("flexible", 60, 3, 28, {"timing": {"class": "flexible", "window_s": 12}}),
    DemoKind("critical", 40, 5, 38, {"priority": "critical"}),
    DemoKind("bulk", 40, 5, 38, {"priority": "bulk"}),
    # Under a lease when the node dies: either the worker's word still counts afterwards, or the lease ends and they run again.
    DemoKind("at work at the kill", 20, 13.2, 14.8, {"retry": {"initial_backoff_s": 1, "max_backoff_s": 2}}, run_s=2.0),
    DemoKind("fails twice", 24, 3, 34, {"retry": {"max_attempts": 8, "initial_backoff_s": 1, "max_backoff_s": 2}}, fail_times=2),
    DemoKind(
        "fails for ever",
        8,
        3,
        30,
        {"retry": {"max_attempts": _HOPELESS_ATTEMPTS, "initial_backoff_s": 1, "max_backoff_s": 2}},
        fail_times=-1,
        ends="DEAD",
    ),
    DemoKind("called by URL", 30, 3, 34, {"retry": {"max_attempts": 8, "initial_backoff_s": 1, "max_backoff_s": 2}}, is_called=True),
)
# Created one by one while the node dies and comes back, each sent again with its key until it is answered.
STEADY: Final = DemoKind("through the kill", 60, 0, 0, {})
FLOW_TASK: Final = DemoKind("tasks of a flow", 4, 0, 0, {}, run_s=1.0)

KIND_BY_NAME: Final = {kind.name: kind for kind in (*KINDS, STEADY, FLOW_TASK)}


@dataclass(frozen=True, slots=True)
class PlannedJob:
    key: str
    kind: DemoKind
    body: dict[str, Any]


def planned_jobs(start_s: float, callback_url: str, pace: float = 1.0) -> Iterator[PlannedJob]:
    """All jobs of `KINDS`, in mixed order. `start_s`: Unix seconds of the run's start; `pace`: below 1, all comes sooner."""
    rng = random.Random(20_260_101)
    planned = [_planned(kind, number, start_s, callback_url, pace, rng) for kind in KINDS for number in range(kind.count)]
    rng.shuffle(planned)
    yield from planned


def steady_job(number: int) -> PlannedJob:
    return PlannedJob(f"steady-{number}", STEADY, {"queue": QUEUE, "payload": _payload(STEADY)})


def flow_job(delay_s: float) -> dict[str, Any]:
    """A night's billing, in which the invoices fail once."""
    task = {"queue": QUEUE, "retry": {"initial_backoff_s": 1, "max_backoff_s": 2}}
    invoices = task | {"after": ["rollup", "rates"], "payload": _payload(FLOW_TASK) | {"fail_times": 1}}
    tasks = {"rollup": task, "rates": task, "invoices": invoices, "mails": task | {"after": ["invoices"]}}
    return {"queue": "billing", "delay_s": delay_s, "payload": _payload(FLOW_TASK), "tasks": tasks}


def _payload(kind: DemoKind) -> dict[str, Any]:
    return {"kind": kind.name, "fail_times": kind.fail_times, "run_s": kind.run_s}


def _planned(kind: DemoKind, number: int, start_s: float, callback_url: str, pace: float, rng: random.Random) -> PlannedJob:
    body: dict[str, Any] = {"queue": QUEUE, "payload": _payload(kind), **kind.fields}
    if kind.is_called:
        body["target"] = {"type": "http", "url": callback_url}
    if kind.to_s:
        due = datetime.fromtimestamp(start_s + pace * rng.uniform(kind.from_s, kind.to_s), UTC)
        body["run_at"] = due.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    if timing := kind.fields.get("timing"):
        body["timing"] = {**timing, "window_s": max(1, round(timing["window_s"] * pace))}
    return PlannedJob(f"{kind.name.replace(' ', '-')}-{number}", kind, body)
