"""One seed: a caller makes numbered calls, one after another, while leaders with different clocks come and go.

Workers serve the ordered queue `ledger`, and receivers `hooks`. Every job of `pages` replaces the last, and runs only at the end.
A long list must cost little here, so the limits at which lists are split are lowered to a few items.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any, Final
from unittest.mock import patch

from multidict import CIMultiDict

from tests.harness import http, virtual_cluster
from tests.harness.cluster import TestCluster
from tests.harness.virtual_cluster import Down, Gone, VirtualNode
from tests.harness.virtual_loop import VirtualLoop
from tests.sim.call_order.callers import CallerProcess, Message
from tests.sim.call_order.judge import Call, Run, violations
from wheelsched.api.handlers import bulk, create_jobs, dead_letters
from wheelsched.cluster.replication import multi_raft
from wheelsched.cluster.replication.settings_and_status import RaftReplicaSettings
from wheelsched.core.errors import WheelschedError
from wheelsched.core.instants import format_instant, parse_instant
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.model.rows import ClaimedJob
from wheelsched.model.states import Outcome
from wheelsched.node import Node
from wheelsched.raft import RaftConfig
from wheelsched.scheduler.callbacks.circuit_breaker import CircuitBreakerCallOutcome
from wheelsched.services.callbacks.executor_handoff import CallbackExecutorSession, CallbackResult
from wheelsched.services.tenants.quotas import QuotaEnforcer
from wheelsched.store import StoreFailed

PATHS: Final = (
    *("python.single", "python.many", "python.fan_out", "python.outbox", "python.command_line"),
    *("typescript.single", "typescript.many", "typescript.fan_out"),
)
FEATURES: Final = (*PATHS, "times", "deadlines", "spread", "blobs", "redrives", "skew", "transfers", "failovers", "quotas", "few_retries")
STEPS, GROUP, SKEW_MS, TRIES_MAX = 6, 0, 200, 12
_FULL_MINUTE: Final = "max_due_per_minute"


class Story:
    def __init__(self, seed: int, callers: dict[str, CallerProcess], features: Collection[str]) -> None:
        self.rng, self.callers, self.features = Random(seed), callers, features
        settings = {"cluster": {"group_count": 1}, "executor": {"allow_networks": ["127.0.0.0/8"]}}
        self.cluster = TestCluster(3, seed=seed, settings=settings, latency_ms=2)
        self.cluster.replica_settings = RaftReplicaSettings(raft=RaftConfig(max_uncommitted=self.rng.choice((1_000, 1_000_000))))
        self.calls: list[Call] = []
        self.runs: list[Run] = []
        self.counts = Counter[str]()
        self.has_deaths, self.is_redriven = self.chance("redrives", 0.3), False
        self.has_minute_quota = self.chance("quotas", 0.15)
        self.timings: list[Message] = [{}]
        self.fault: asyncio.Task[None] | None = None
        self.consumers: list[asyncio.Task[None]] = []

    def chance(self, feature: str, probability: float) -> bool:
        happens = feature in self.features and self.rng.random() < probability
        self.counts[feature] += happens
        return happens

    async def run(self) -> list[str]:
        """Play the story, and return the promises that were broken."""
        try:
            await self._set_up()
            consumers_step = self.rng.choice((0, 3, STEPS - 1))
            for step in range(STEPS):
                await self._create()
                if step == consumers_step:
                    self._consume("ledger", "hooks", "parts")
            self._consume("pages")
            await self._drain()
            if self.has_deaths:
                await self._redrive()
        finally:
            for task in self.consumers:
                task.cancel()
            ended = await asyncio.gather(*self.consumers, return_exceptions=True)
            errors = [*self.cluster.loop.failures, *(end for end in ended if isinstance(end, Exception))]
            await self.cluster.close()
            http._apis.clear()  # each value refers to its key, so the nodes of every seed would stay in memory
            if errors := [error for error in errors if not isinstance(error, StoreFailed)]:  # a crashed node's callbacks still run here
                raise errors[0]
        self.counts["runs"] = len(self.runs)
        return [*violations(self.calls, self.runs)]

    async def _set_up(self) -> None:
        cluster, rng = self.cluster, self.rng
        offsets_ms = rng.sample((0, SKEW_MS // 2, SKEW_MS), 3) if self.chance("skew", 0.8) else [SKEW_MS] * 3
        for node, offset_ms in zip(cluster.nodes.values(), offsets_ms, strict=True):
            node.machine_clock.stepped_ms = offset_ms
            await node.start()
        await cluster.wait_for_format(NEWEST_FORMAT)
        for queue in ("ledger", "hooks", "pages"):
            settings = {"ordered_keys": queue != "pages" or rng.random() < 0.5, "fair_keys": rng.random() < 0.3}
            await cluster.call(1, "PUT", f"/v1/queues/{queue}", settings)
        if self.chance("quotas", 0.15):
            await cluster.call(1, "PUT", "/v1/tenants/default", {"creates_per_s": 12})
        if self.chance("times", 0.7):
            soon, past = (format_instant(cluster.true_ms() + ms) for ms in (400, -5_000))
            choices: list[Message] = [{"delay_s": 0.05}, {"delay_s": 0.5}, {"run_at": soon}, {"run_at": past}, {"priority": "bulk"}]
            self.timings += rng.sample([*choices, {"window_s": 1}, {"window_s": 2}], 2)

    # The caller.

    async def _create(self) -> None:
        # A fan-out would wait for the next minute to have room.
        paths = [path for path in PATHS if path in self.features and not (self.has_minute_quota and "fan_out" in path)]
        path = self.rng.choice(paths + [path for path in paths if "many" in path])
        count = {"single": 2, "fan_out": 1, "outbox": 4}.get(path.partition(".")[2]) or self.rng.randint(3, 10)
        queues = self.rng.choice((["ledger"], ["ledger"], ["hooks"], ["pages"], ["ledger", "hooks", "pages"]))
        now_ms = self.cluster.true_ms() + self.rng.choice((0, SKEW_MS))
        calls = [self._new_call(path, "ledger" if "fan_out" in path else self.rng.choice(queues), now_ms) for _ in range(count)]
        await self._call_until_done(
            path, calls, now_ms=now_ms, spread_s=1 if path == "python.many" and self.chance("spread", 0.4) else None
        )

    def _new_call(self, path: str, queue: str, now_ms: int) -> Call:
        rng, number = self.rng, len(self.calls)
        job: Message = {"queue": queue, "job_key": rng.choice("aab"), "labels": {"call": str(number)}, "idempotency_key": f"call-{number}"}
        job |= rng.choice(self.timings) | {"retry": {"max_attempts": 20, "initial_backoff_s": 0.1, "max_backoff_s": 0.1}, "timeout_s": 2}
        if self.chance("deadlines", 0.3):
            job["start_deadline_s"] = 3_600
        if "command_line" not in path and self.chance("blobs", 0.05):
            job["payload"] = f"{number:07}" * 10_000
        if queue == "hooks":
            job["target"] = {"type": "http", "url": "http://127.0.0.1/"}
        earliest_ms = parse_instant(job["run_at"]) if "run_at" in job else now_ms + int(job.get("delay_s", 0) * 1_000)
        if queue == "pages":
            job |= rng.choice(
                ({"on_conflict": "replace"}, {"on_conflict": "replace", "max_delay_s": 1}, {"on_conflict": "replace_payload"})
            )
            earliest_ms = 0  # it may inherit an earlier time
        self.calls.append(Call(number, path, job, earliest_ms if "outbox" in path or "run_at" in job else earliest_ms - SKEW_MS))
        return self.calls[-1]

    async def _redrive(self) -> None:
        await asyncio.sleep(SKEW_MS / 1_000)  # a redrive leaves out the jobs that are in the future by its node's clock
        self.is_redriven = True
        await self._call_until_done(self.rng.choice(("python.redrive_all", "python.redrive_at_rate", "python.redrive_each")), [])
        await self._drain("DEAD")

    async def _call_until_done(self, path: str, calls: list[Call], **options: Any) -> None:
        """Make a call, and repeat it with the jobs that failed for the moment, as the manual advises."""
        language, _, how = path.partition(".")
        self.counts[path] += 1
        options |= {
            "how": how,
            "urls": [f"http://127.0.0.1:{node}" for node in self.cluster.nodes],
            "batch_items": self.rng.choice((3, 6, 1_000)),
        }
        options["retries"] = 0 if self.chance("few_retries", 0.4) else 10
        for tries in range(TRIES_MAX):
            message = options | {"jobs": [call.job for call in calls], "seed": self.rng.getrandbits(30), "is_repeat": tries > 0}
            outcomes = await self.callers[language].call(message, self._serve)
            outcomes = [outcomes] * max(len(calls), 1) if isinstance(outcomes, str) else outcomes
            for call, outcome in zip(calls, outcomes, strict=False):
                call.is_accepted = outcome == "ok"
            self.counts["items over quota"] += outcomes.count(_FULL_MINUTE)
            if {"ok", _FULL_MINUTE}.issuperset(outcomes):
                return
            calls = [call for call, outcome in zip(calls, outcomes, strict=False) if outcome not in ("ok", _FULL_MINUTE)]
            self.counts["repeated calls"] += 1
            await asyncio.sleep(0.5)
        raise AssertionError(f"{path} keeps failing: {outcomes}")

    # The network and its faults.

    async def _serve(self, request: Message) -> Message:
        """Deliver a request after a random delay, perhaps just as a fault begins. Return its response, or nothing if that is lost."""
        await asyncio.sleep(self.rng.random() * 0.01)
        node, leader = self.cluster.nodes[int(request["url"][-1])], self.cluster.leader_of(GROUP)
        if leader is not None and (self.fault is None or self.fault.done()):
            if self.chance("failovers", 0.05):
                self.fault = asyncio.create_task(self._fail(self.cluster.nodes[leader]))
                node = self.rng.choice((node, self.cluster.nodes[leader]))
            elif self.chance("transfers", 0.2):
                with suppress(WheelschedError):
                    self.cluster.face(leader).replicas.transfer(GROUP, self.rng.choice(self.cluster.others(leader)))
        sent, body = CIMultiDict({"Host": "127.0.0.1", **request["headers"]}), http.Body(request["body"].encode())
        try:
            response, _ = await node.call(lambda face: http._apis[face].handle(request["method"], request["target"], sent, body))
        except (Down, Gone):
            return {}
        if self.chance("failovers", 0.02):
            return {}
        headers = dict(line.lower().split(": ", 1) for line in b"".join(response.headers).decode().splitlines())
        return {"status": response.status, "headers": headers, "body": response.body.decode()}

    async def _fail(self, leader: VirtualNode) -> None:
        await asyncio.sleep(self.rng.choice((0, 0, 0.004, 0.008)))
        if self.rng.random() < 0.3:
            await leader.crash()
            await leader.start()
        else:
            self.cluster.isolate(leader.node_id)
            await asyncio.sleep(self.rng.choice((1, 2)))
            self.cluster.heal()

    # Handlers and receivers.

    def _consume(self, *queues: str) -> None:
        for node in self.cluster.nodes.values():
            steps = [partial(self._work, queues), *[self._receive] * ("hooks" in queues)]
            self.consumers += [asyncio.create_task(self._repeat(node, step)) for step in steps]

    async def _repeat(self, node: VirtualNode, step: Any) -> None:
        while True:
            with suppress(Down, Gone, WheelschedError):
                await node.call(step)
                continue
            await asyncio.sleep(0.2)

    async def _work(self, queues: tuple[str, ...], node: Node) -> None:
        jobs = await node.claim("default", queues, jobs_max=4, wait_ms=10_000, lease_ms=5_000, worker="worker")
        await node.complete_many([(*_lease_of(job), self._handle(job), b"", b"", -1) for job in jobs])

    async def _receive(self, node: Node) -> None:
        """Take callbacks as the node's executor does, and hand them straight to the receiver."""
        session = CallbackExecutorSession(node, node.dispatcher.callbacks, node.metrics, partial(node.leaders.propose_later, GROUP))
        jobs = await session.claim(jobs_max=4, wait_ms=10_000, worker="executor")
        healthy = CircuitBreakerCallOutcome.SUCCESS
        await session.complete_many([CallbackResult(*_lease_of(job), self._handle(job), b"", b"", -1, healthy) for job in jobs])

    def _handle(self, job: ClaimedJob) -> int:
        if job.state.queue == "parts":
            return int(Outcome.SUCCEEDED)
        call = self.calls[int(job.spec.labels["call"])]
        self.runs.append(Run(call, job.state.fencing, self.cluster.true_ms() + SKEW_MS, self.is_redriven))
        if self.has_deaths and not self.is_redriven and call.key == ("ledger", "a"):
            return int(Outcome.FATAL_FAILURE)
        return int(Outcome.RETRYABLE_FAILURE if self.rng.random() < 0.05 else Outcome.SUCCEEDED)

    async def _drain(self, *also: str) -> None:
        """Wait until no job is unfinished, or has one of the statuses `also`."""
        if self.fault is not None:
            await self.fault
        query = "&".join(f"status={status}" for status in ("SCHEDULED", "QUEUED", "RUNNING", "RETRYING", *also))
        left = None
        for _ in range(150):
            await asyncio.sleep(0.3)
            with suppress(WheelschedError):
                if not (left := (await self.cluster.call(1, "GET", f"/v1/jobs?limit=1&view=basic&{query}"))["jobs"]):
                    return
        raise AssertionError(f"a job is stranded: {json.dumps(left)}")


def _lease_of(job: ClaimedJob) -> tuple[bytes, int, int]:
    return job.state.job_id, job.state.attempt, job.state.fencing


def run_seed(seed: int, callers: dict[str, CallerProcess], features: Collection[str] = FEATURES) -> tuple[list[str], Counter[str]]:
    """Run one seed. Return the promises that were broken, and what happened, counted."""

    async def run() -> tuple[list[str], Counter[str]]:
        story = Story(seed, callers, features)
        with patch.object(QuotaEnforcer, "minute_max", lambda *_: 18 if story.has_minute_quota else 0):  # the API allows no quota this low
            return await story.run(), story.counts

    with (
        patch.object(multi_raft, "ENTRY_COMMANDS_MAX", 3),
        patch.object(create_jobs, "FORWARD_BYTES_MAX", (900, 1_000_000)[seed % 2]),
        patch.object(virtual_cluster, "CHECK_CACHE_EVERY", 1_000),
        patch("wheelsched.services.blobs.service.has_local_blobs", return_value=False),  # the harness's settings name no peers
        patch.object(bulk.changes, "_COMMANDS_AT_ONCE", 4),
        patch.object(dead_letters, "_SLICE", 4),
        asyncio.Runner(loop_factory=partial(VirtualLoop, turn_us=20)) as runner,
    ):
        return runner.run(run())
