"""What a job costs the SDK, counted and not timed, as `test_costs.py` does for a node.

Counted are the requests, and the interpreter's instructions in the SDK and in whatever it calls, such as asyncio and structlog. A stand-in
answers in place of the sockets and the node. What C code does is for `benchmarks/scenarios/sdk_instructions.py`.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any, Final

import msgspec
import pytest
import structlog

from wheelsched import tracing
from wheelsched.client import AsyncClient, Client, NewJob, auto_batch, encoding
from wheelsched.client.async_transport import PooledTransport
from wheelsched.client.blocking_transport import BlockingTransport
from wheelsched.client.transport import Request
from wheelsched.core.placed_keys import PLACE_HEADER, format_place
from wheelsched.worker import App, Job
from wheelsched.worker.running.attempts import Attempts

URL: Final = "http://127.0.0.1:9"  # never called
JOBS: Final = 800
PAYLOAD: Final = {"at": 1.5, "text": "x" * 100}
_AT: Final = "2026-01-01T00:00:00Z"
_JOB: Final = {"job_id": "job_1", "queue": "mail", "status": "QUEUED", "fire_at": _AT, "payload": PAYLOAD}

pytestmark = pytest.mark.virtual_time


class StandIn:
    """Answers creates, and hands out `JOBS` jobs."""

    def __init__(self) -> None:
        self.request_count = 0
        self._numbers = iter(range(JOBS))

    async def exchange(self, _address: object, request: Request) -> Any:
        self.request_count += 1
        body = msgspec.json.decode(request.body or b"{}")
        answer: dict[str, Any] = _JOB if request.target == "/v1/jobs" else {}
        if "jobs" in body:
            answer["results"] = [{"status": 201, "job": _JOB}] * len(body["jobs"])
        if "completions" in body:
            answer["results"] = [{"status": 200, "job_id": "job_1", "job_status": "SUCCEEDED"}] * len(body["completions"])
        if "max" in body:
            lease = {"attempt": 1, "lease_expires_at": _AT, "idempotency_key": "k", "fencing_token": 1, "timeout_s": 3600}
            answer["jobs"] = [_JOB | lease | {"lease_token": f"att_{n}"} for _, n in zip(range(body["max"]), self._numbers, strict=False)]
            await (asyncio.Future() if body["wait_s"] and not answer["jobs"] else asyncio.sleep(0))
        return 200, {PLACE_HEADER: format_place(0, 0)}, msgspec.json.encode(answer)


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Iterator[StandIn]:
    stand_in, before = StandIn(), structlog.get_config()
    for transport in (PooledTransport, BlockingTransport):
        monkeypatch.setattr(transport, "exchange", stand_in.exchange)
    monkeypatch.setattr(tracing, "is_on", lambda: False)  # another test may have imported OpenTelemetry
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING), cache_logger_on_first_use=False)
    yield stand_in
    structlog.configure(**before)


@contextmanager
def counted() -> Iterator[Counter[str]]:
    """Count by function what this thread runs within the block, except for tests and the event loop itself."""
    counts: Counter[str] = Counter()

    def within(frame: FrameType, event: str, _argument: Any) -> Any:
        counts[frame.f_code.co_qualname] += event == "opcode"
        return within

    def enter(frame: FrameType, _event: str, _argument: Any) -> Any:
        module = frame.f_globals.get("__name__", "")
        if not module.startswith(("wheelsched.", "asyncio.", "structlog.", "json", "contextlib", "threading", "inspect", "uuid")):
            return None
        if module.startswith(("asyncio.base_events", "asyncio.events", "wheelsched.testing")):
            return None
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        return within

    before = sys.gettrace()
    sys.settrace(enter)
    try:
        yield counts
    finally:
        sys.settrace(before)


async def create_blocking() -> None:
    with Client(URL) as client:
        for _ in range(JOBS):
            client.jobs.create("mail", PAYLOAD)


async def create_concurrently() -> None:
    async def call() -> None:
        for _ in range(JOBS // 32):
            await client.jobs.create("mail", PAYLOAD)

    async with AsyncClient(URL) as client:
        await asyncio.gather(*(call() for _ in range(32)))


async def create_in_batches() -> None:
    async with AsyncClient(URL) as client:
        for _ in range(JOBS // 100):
            await client.jobs.create_many([NewJob("mail", PAYLOAD)] * 100)


async def work() -> None:
    app, numbers = App(URL, slots=400, lease_s=3_600), iter(range(1, JOBS + 1))

    @app.task("mail")
    async def handle(job: Job) -> None:
        assert job.payload == PAYLOAD
        if next(numbers) == JOBS:
            app.stop()

    await app.serve()
    assert app.statistics().succeeded == JOBS


Use = Callable[[], Awaitable[None]]
# Instructions and requests a job. Each bound is up to a tenth above the count.
BOUNDS: Final[dict[Use, tuple[int, float]]] = {
    create_blocking: (880, 1),
    create_concurrently: (500, 0.035),
    create_in_batches: (310, 0.01),
    work: (1_390, 0.024),
}


async def check_bounds(node: StandIn, use: Use) -> None:
    with counted() as counts:
        await use()
    instructions, requests = counts.total() / JOBS, node.request_count / JOBS
    largest = ", ".join(f"{name} {count / JOBS:.0f}" for name, count in counts.most_common(10))
    assert instructions <= BOUNDS[use][0] and requests <= BOUNDS[use][1], f"{instructions:.0f} and {requests:.3f} a job: {largest}"


@pytest.mark.slow
@pytest.mark.parametrize("use", BOUNDS)
async def test_a_job_costs_the_sdk_no_more_than_it_did(node: StandIn, use: Use) -> None:
    await check_bounds(node, use)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("use", "owner", "name", "waste"),
    [
        (create_concurrently, auto_batch, "JOBS_MAX", 8),
        (create_in_batches, encoding, "_are_plain", lambda *_: False),
        (work, Attempts, "_end", lambda self, attempt, _now_ms: self._finish_later(attempt, self._wind_up(attempt))),
    ],
    ids=["smaller batches", "the standard library's encoder", "a second task for each job"],
)
async def test_a_waste_breaks_the_bound(
    node: StandIn, monkeypatch: pytest.MonkeyPatch, use: Use, owner: Any, name: str, waste: Any
) -> None:
    monkeypatch.setattr(owner, name, waste)
    with pytest.raises(AssertionError, match="a job: "):
        await check_bounds(node, use)
