"""One seed of the simulation: a feature, one worker, one fault, and then silence."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, NamedTuple

from tests.harness.virtual_cluster import Down, Gone
from tests.harness.virtual_zones import VirtualZones
from wheelsched.core.errors import OutcomeUnknown, StaleLease, Unavailable
from wheelsched.core.instants import format_instant
from wheelsched.node import Node

# The time within which the job must start, once the fault has ended and the feature's own delays have passed. It allows for reconnecting,
# an election, and the expiry of a lease whose job was lost on its way to the worker.
START_S_MAX: Final = 8
LEASE_S: Final = 3
WORK_S: Final = 0.2
QUEUE: Final = "/v1/queues/q"
RETRY: Final = {"max_attempts": 20, "initial_backoff_s": 0, "max_backoff_s": 0}
TEMPORARY_ERRORS: Final = (Down, Gone, Unavailable, OutcomeUnknown)
_SET_UP_S: Final = 0.15
_REQUEST_TIMEOUT_S: Final = 2
_RETRY_S: Final = 0.1


class Feature(NamedTuple):
    """`set_up` creates the jobs. Without a fault, the last of them starts about `span_s` after the first is due."""

    set_up: Callable[[Scenario], Awaitable[None]]
    span_s: float = 0
    extra_s: float = 0  # allowed in addition to `START_S_MAX`


class Scenario:
    """The state that a feature and a fault share.

    `started` has what the worker or a receiver has seen, such as job ids. The seed passes once it has `expected_count` items.
    `outcome_of(job)` gives the body with which the worker completes a job, or None to abandon it.
    `counts(job)` says whether a claimed job is one of those that are expected.
    """

    def __init__(self, cluster: VirtualZones, feature: Feature, rng: random.Random) -> None:
        self.cluster, self.rng = cluster, rng
        self.producer_node = rng.choice(sorted(cluster.nodes))
        self.started: set[object] = set()
        self.expected_count = 1
        self.work_s = WORK_S
        self.outcome_of: Callable[[Any], Any] = lambda _job: {"outcome": "succeeded"}
        self.counts: Callable[[Any], bool] = lambda _job: True
        self.trace: list[str] = []
        self.due_s = 0.0
        self.is_fault_first = False  # otherwise a first job may have started before the fault
        self._feature = feature
        self._worker_node = rng.choice(sorted(cluster.nodes))
        self._has_passed = asyncio.Event()

    async def run(self, fault: Callable[[Scenario], Awaitable[None]]) -> float | None:
        """Return how long the last job waited in the silence, or None if it did not start."""
        injecting = asyncio.ensure_future(fault(self))
        await asyncio.wait((injecting, asyncio.create_task(self._has_passed.wait())), return_when=asyncio.FIRST_COMPLETED)
        if not injecting.done():  # the job has started despite the fault
            self.cluster.check_failures()
            return 0
        injecting.result()
        self.note("the fault has ended")
        quiet_from_s = max(self.now_s, self.due_s) + self._feature.span_s
        with suppress(TimeoutError):
            async with asyncio.timeout_at(quiet_from_s + START_S_MAX + self._feature.extra_s):
                await self._has_passed.wait()
        self.cluster.check_failures()
        return max(self.now_s - quiet_from_s, 0) if self._has_passed.is_set() else None

    async def begin(self, fault_s: float, *, at_once: bool = False) -> None:
        """Set up the feature and the worker, and return at the moment for a fault that will take about `fault_s`.

        The work begins when the first job is due and the worker polls. Either can come last, before, during or just after the fault.
        With `at_once`, the work begins as soon as this returns.
        """
        rng = self.rng
        work_after_s = rng.uniform(-self._feature.span_s, fault_s * 1.25)
        self.is_fault_first = work_after_s > 0
        if at_once:
            work_after_s = 0.002
        elif rng.random() < 0.3:
            work_after_s = rng.uniform(-0.008, 0)  # the fault interrupts the messages that start the job
        fault_at_s = self.now_s + _SET_UP_S + max(-work_after_s, 0)
        work_at_s = fault_at_s + work_after_s
        earlier_s = rng.uniform(self.now_s + _SET_UP_S, work_at_s)
        self.due_s, poll_at_s = rng.sample((earlier_s, work_at_s), 2)
        await self.set_queue()
        await self._feature.set_up(self)
        self.note(f"the first job is due at {self.due_s:.3f}")
        self.spawn(self._poll(poll_at_s))
        await self.sleep_until(fault_at_s)

    @property
    def now_s(self) -> float:
        return self.cluster.loop.time()

    async def sleep_until(self, at_s: float) -> None:
        await asyncio.sleep(max(at_s - self.now_s, 0))

    def instant(self, after_s: float = 0) -> str:
        """Return the time at which the first job is due, or one that is `after_s` later, as the API writes it."""
        return format_instant(self.cluster.clock.wall_ms() + round((self.due_s + after_s - self.now_s) * 1000))

    def note(self, event: str) -> None:
        self.trace.append(f"{self.now_s:7.3f} {event}")

    def on_started(self, what: object) -> None:
        self.started.add(what)
        if len(self.started) >= self.expected_count:
            self._has_passed.set()

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` in the background. The seed fails if it raises."""
        self.cluster.loop.create_task(work).add_done_callback(lambda task: task.result())

    def run_on_each_node(self, work: Callable[[Node], Coroutine[Any, Any, None]]) -> None:
        """Run `work` on every node that is up, and again whenever it ends."""

        async def supervise(name: str) -> None:
            while True:
                with suppress(*TEMPORARY_ERRORS):
                    await self.cluster.run_on(name, work)
                await asyncio.sleep(_RETRY_S)

        for name in self.cluster.names:
            self.spawn(supervise(name))

    # The producer.

    async def call(self, method: str, path: str, body: Any = None, **headers: str) -> Any:
        """Repeat a request until a node accepts it."""
        while True:
            with suppress(TimeoutError, *TEMPORARY_ERRORS):
                async with asyncio.timeout(_REQUEST_TIMEOUT_S):
                    return await self.cluster.call(self.producer_node, method, path, body, **headers)
            await asyncio.sleep(_RETRY_S)
            self.producer_node = self.rng.choice(self.cluster.founders)

    async def set_queue(self, **settings: Any) -> None:
        await self.call("PUT", QUEUE, {"lease_s": LEASE_S} | settings)

    async def create(self, **fields: Any) -> str:
        """Create a job in a random group, and return its id."""
        body = {"queue": "q", "run_at": self.instant(), "retry": RETRY} | fields
        job = await self.call("POST", "/v1/jobs", body, Idempotency_Key=str(self.rng.random()))
        return job["job_id"]

    # The worker.

    async def _poll(self, at_s: float) -> None:
        """Keep one long poll open. It outlasts the seed, because a new poll could repair a stall."""
        await self.sleep_until(at_s)
        while True:
            self.note(f"the worker polls {self._worker_node}")
            jobs = []
            with suppress(*TEMPORARY_ERRORS):
                jobs = (await self.cluster.call(self._worker_node, "POST", f"{QUEUE}:claim", {"max": 1, "wait_s": 30}))["jobs"]
            for job in jobs:
                self.note(f"attempt {job['attempt']} of {job['job_id']} starts")
                if self.counts(job):
                    self.on_started(job["job_id"])
                self.spawn(self._work(job))
            if not jobs:
                await asyncio.sleep(_RETRY_S)
                self._worker_node = self.rng.choice(self.cluster.founders)

    async def _work(self, job: Any) -> None:
        if (outcome := self.outcome_of(job)) is not None:
            await asyncio.sleep(self.work_s)
            with suppress(StaleLease):
                await self.call("POST", f"/v1/attempts/{job['lease_token']}:complete", outcome)
                self.note(f"attempt {job['attempt']} of {job['job_id']} is reported")
