"""Runs a node and a fake callback executor on a virtual loop, so that hours of slow and failing callbacks take a moment.

No HTTP request is sent. The test supplies a function that gives each endpoint's response at each time.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, TypeVar

from tests.harness.node import make_settings
from tests.harness.virtual_loop import LoopClock, VirtualLoop
from wheelsched.core.ids import group_of
from wheelsched.core.schemas.callbacks import StoredCallbackTarget, decode_target, origin_of
from wheelsched.core.schemas.jobs import SecretHeader
from wheelsched.core.schemas.strict_json import encode
from wheelsched.model.commands import Create, ExpireAttempt
from wheelsched.model.rows import ClaimedJob, JobSpec, encode_spec
from wheelsched.model.states import Outcome, Priority
from wheelsched.node import Node
from wheelsched.node.build import open_alone
from wheelsched.scheduler.callbacks.callback_targets import CallbackRouteState
from wheelsched.scheduler.callbacks.circuit_breaker import CircuitBreakerCallOutcome
from wheelsched.services.callbacks.executor_handoff import CallbackExecutorSession, CallbackResult
from wheelsched.services.result_types import JobRecord
from wheelsched.store.memory import MemoryStore

T = TypeVar("T")
TENANT: Final = "default"
CLAIM_MAX: Final = 100
FIRST_BEAT_S: Final = 1.05  # the latest time at which a real executor reports that a call has a connection


class Answer(NamedTuple):
    """The result of a callback: how long it takes, what it means for the circuit breaker, and the outcome of the attempt."""

    after_s: float
    endpoint: CircuitBreakerCallOutcome
    outcome: Outcome
    retry_after_s: float = -1
    error_type: str = "http-status"


OK: Final = Answer(0.1, CircuitBreakerCallOutcome.SUCCESS, Outcome.SUCCEEDED)
FAILS: Final = Answer(0.1, CircuitBreakerCallOutcome.FAILURE, Outcome.RETRYABLE_FAILURE)
DOWN: Final = Answer(0.1, CircuitBreakerCallOutcome.UNAVAILABLE, Outcome.RETRYABLE_FAILURE)
REFUSED: Final = DOWN._replace(error_type="connection")
NO_TOKEN: Final = DOWN._replace(error_type="token")
GONE: Final = Answer(0.1, CircuitBreakerCallOutcome.ALIVE, Outcome.FATAL_FAILURE)
HANGS: Final = Answer(30, CircuitBreakerCallOutcome.FAILURE, Outcome.TIMED_OUT)


@dataclass(frozen=True, slots=True)
class Made:
    """The record of one finished callback."""

    at_s: float
    ended_s: float
    host: str
    job_id: bytes
    attempt: int
    answer: Answer


class Calling:
    """The fake executor. `answers(host, job_id, now_s)` gives the result of a callback that starts `now_s` seconds into the test."""

    def __init__(self, node: Node, answers: Callable[[str, bytes, float], Answer]) -> None:
        self.node = node
        self.answers = answers
        self.calls: list[Made] = []
        self.in_flight = 0
        self.in_flight_max = 0
        self._loop = asyncio.get_running_loop()
        self._began_s = self._loop.time()
        self.service = CallbackExecutorSession(node, node.dispatcher.callbacks, node.metrics, self._propose_later)

    def _propose_later(self, command: ExpireAttempt) -> None:
        self.node.leaders.propose_later(group_of(command.job_id, self.node.settings.cluster.group_count), command)

    @property
    def now_s(self) -> float:
        return self._loop.time() - self._began_s

    async def create(
        self,
        host: str = "a.example",
        *,
        count: int = 1,
        tenant: str = TENANT,
        queue: str = "q",
        priority: str = "default",
        delay_s: float = 0,
        window_s: float = 0,
        task: bool = False,
        path: str = "/",
        secret: str = "",
        **spec: Any,
    ) -> list[bytes]:
        """Create `count` callback jobs for a host and return their ids. With `task`, create jobs for workers instead."""
        headers: dict[str, str | SecretHeader] = {"Authorization": SecretHeader(secret=secret)} if secret else {}
        target = b"" if task else encode(StoredCallbackTarget(f"http://{host}{path}", headers=headers))
        row = encode_spec(JobSpec(window_ms=int(window_s * 1000), target=target, **{"timeout_ms": 60_000, **spec}))
        made = [
            Create(
                self.node.new_job_id(),
                tenant,
                queue,
                Priority[priority.upper()],
                -1,
                int(delay_s * 1000),
                int(window_s * 1000),
                0,
                row,
                b"1",
            )
            for _ in range(count)
        ]
        for start in range(0, count, 1_000):
            await self.node.propose_many(made[start : start + 1_000])
        return [command.job_id for command in made]

    async def run(self, *, places: int = 1 << 30) -> None:
        """Claim and run callbacks until cancelled, at most `places` at a time."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                while self.in_flight >= places:  # noqa: ASYNC110  # polling in virtual time is cheap
                    await asyncio.sleep(0.001)
                jobs = await self.service.claim(jobs_max=min(CLAIM_MAX, places - self.in_flight), wait_ms=20_000, worker="executor.n1")
                for job in jobs:
                    tasks.create_task(self._call(job))

    async def _call(self, job: ClaimedJob) -> None:
        at_s = self.now_s
        host = origin_of(decode_target(job.spec.target).url).host
        answer = self.answers(host, job.state.job_id, at_s)
        self.in_flight += 1
        self.in_flight_max = max(self.in_flight_max, self.in_flight)
        state = job.state
        if answer.after_s > FIRST_BEAT_S:
            on_beat = self.service.on_waiting_for_token if answer.error_type == "token" else self.service.on_running
            self._loop.call_later(FIRST_BEAT_S, on_beat, state.job_id, state.fencing)
        await asyncio.sleep(answer.after_s)
        self.in_flight -= 1
        self.calls.append(Made(at_s, self.now_s, host, state.job_id, state.attempt, answer))
        retry_after_ms = -1 if answer.retry_after_s < 0 else int(answer.retry_after_s * 1000)
        end = CallbackResult(
            state.job_id,
            state.attempt,
            state.fencing,
            int(answer.outcome),
            b"" if answer.outcome is Outcome.SUCCEEDED else b'"no"',
            b"",
            retry_after_ms,
            answer.endpoint,
            answer.error_type,
            "no",
        )
        await self.service.complete_many([end])

    async def job(self, job_id: bytes, tenant: str = TENANT) -> JobRecord:
        record = await self.node.jobs.read(tenant, job_id)
        assert record is not None
        return record

    async def statuses(self, job_ids: list[bytes], tenant: str = TENANT) -> dict[str, int]:
        """Count these jobs by status."""
        counts: dict[str, int] = {}
        for job_id in job_ids:
            name = (await self.job(job_id, tenant)).status.name
            counts[name] = counts.get(name, 0) + 1
        return counts

    def target(self, host: str = "a.example", tenant: str = TENANT) -> CallbackRouteState:
        """Return the node's state for a callback host."""
        return next(
            target for target in self.node.dispatcher.callbacks.targets if target.name == f"http://{host}:80" and target.tenant == tenant
        )


@asynccontextmanager
async def open_calling(
    answers: Callable[[str, bytes, float], Answer], *, places: int = 1 << 30, claims: int = 1, store: MemoryStore | None = None
) -> AsyncIterator[Calling]:
    """Run a node and a fake executor that keeps `claims` claim requests open at a time."""
    settings = make_settings({"cluster": {"group_count": 2}})
    node = await open_alone(settings, store=store or MemoryStore(), clock=LoopClock(), rng=random.Random(1))
    running = asyncio.create_task(node.run())
    calling = Calling(node, answers)
    executor = asyncio.gather(*(calling.run(places=places) for _ in range(claims)))
    try:
        yield calling
    finally:
        executor.cancel()
        with suppress(asyncio.CancelledError):
            await executor
        node.stop()
        await running


def on_virtual_loop(story: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on a new `VirtualLoop` and return its result. Also raise any unhandled exception from a background task."""
    loop = VirtualLoop()
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        result = runner.run(story)
    if loop.failures:
        raise loop.failures[0]
    return result
