"""A stream of single, delayed jobs on a simulated cluster, dense enough to keep every node on the beat."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import pytest

from tests.harness.virtual_cluster import Down, Gone
from tests.harness.virtual_zones import VirtualZones, open_zones
from tests.harness.world import SlowStore
from tests.sim.scale_sim import Client, Executor, Load, OwnKeyClient, Tenant, TenantLoad
from wheelsched.client import Completion
from wheelsched.core.errors import BY_CODE, Unavailable
from wheelsched.executor.held_reports import HeldReports
from wheelsched.leasing.reporter import Reported, Reporter

RATE: Final = 1_087  # three nodes' share of a billion jobs a day on 32 nodes
# The most that the stream may cost at `RATE`, on three nodes with 16 groups.
GOALS: Final = {
    "log entries per job": 1.6,
    "Raft messages per job": 7.2,
    "fsyncs per job": 2.7,
    "executors' requests per job": 0.25,
    "lateness p99 in ms": 50,
}
DELAY_S: Final = 0.2
RAMP_S: Final = DELAY_S + 0.9  # until the beat is active, and callbacks that began on it are ending


class StreamExecutor(Executor):
    """Reports through the real executor's components. Each callback takes between 0.05 and 0.3 s."""

    def __init__(self, load: Load, cluster: VirtualZones, name: str) -> None:
        super().__init__(load, cluster, name)
        self.request_count = 0
        self._rng = random.Random(name)
        self._jobs: dict[str, dict[str, Any]] = {}  # by lease token
        self._reporter = Reporter(self._send, self)
        self._held = HeldReports(self._reporter.submit, cluster.clock.wall_ms)

    async def run(self) -> None:
        self._load.spawn(self._reporter.run())
        await super().run()

    async def _call(self, jobs: list[dict[str, Any]]) -> None:
        self._load.running.subtract(job["tenant"] for job in jobs)
        for job in jobs:
            self._jobs[job["lease_token"]] = job
            end = Completion(job["lease_token"], "succeeded")
            self._cluster.loop.call_later(self._rng.uniform(0.05, 0.3), self._held.add, end, job["beat_ms"])

    async def _send(self, completions: Sequence[Completion]) -> list[Any]:
        ends = [{"token": end.token, "outcome": end.outcome, "endpoint": "success"} for end in completions]
        results = (await self._post("/v1/attempts:complete", {"completions": ends}))["results"]
        return [result if result["status"] == 200 else BY_CODE[result["error"]["code"]]("rejected") for result in results]

    async def _post(self, path: str, body: Any) -> Any:
        self.request_count += 1
        with suppress(Down, Gone):
            return await super()._post(path, body)
        for completion in body.get("completions", ()):
            self._load.spawn(self._confirm(self._jobs[completion["token"]]))
        await asyncio.Event().wait()  # an executor ends with its node

    async def _confirm(self, job: dict[str, Any]) -> None:
        """Ask a surviving node whether a job has succeeded, because a report can be committed although its response is lost."""
        job_id = job["job_id"]
        while job_id not in self._load.completed:
            await asyncio.sleep(1)
            with suppress(Unavailable):
                stored = await self._cluster.call(min(self._cluster.nodes), "GET", f"/v1/jobs/{job_id}", Wheelsched_Tenant=job["tenant"])
                if stored["status"] == "SUCCEEDED":
                    self._load.completed.add(job_id)

    def is_held(self, token: str) -> bool:
        return False

    def on_reported(self, reported: Reported) -> None:
        for completion, answer in reported:
            if isinstance(answer, dict):
                self._load.completed.add(self._jobs[completion.token]["job_id"])


class StreamLoad(TenantLoad):
    """Nine tenants in ten have a callback host, and the tenth has a worker. No queue has a limit."""

    def __init__(self, cluster: VirtualZones, tenant_count: int, *, seed: int = 0) -> None:
        super().__init__(cluster, tenant_count, seed=seed)
        self.executors: list[StreamExecutor] = []
        self.starts: Counter[str] = Counter()  # by job id

    def _new_tenant(self, number: int) -> Tenant:
        name = f"tenant-{number}"
        fields = {"target": {"type": "http", "url": f"https://{name}.example/jobs"}} if number % 10 else {}
        return Tenant(OwnKeyClient(self._cluster, self._rng.choice(self._cluster.names), self._rng, name), {}, fields)

    def _new_executor(self, name: str) -> Executor:
        self.executors.append(StreamExecutor(self, self._cluster, name))
        return self.executors[-1]

    def _enqueue_for(self, producer: Client, size: int, **fields: Any) -> Any:
        return super()._enqueue_for(producer, size, delay_s=DELAY_S, **fields)

    def on_started(self, jobs: Sequence[dict[str, Any]], tenant: str) -> None:
        super().on_started(jobs, tenant)
        self.starts.update(job["job_id"] for job in jobs)


async def count_stream(nodes: int, groups: int, tenants: int, rate: int, *, beat_ms: int, seconds: float = 1) -> dict[str, float]:
    """Return the figures in `GOALS` for `seconds` of a steady stream, summed over all nodes. An fsync takes 1 ms."""
    counts: Counter[str] = Counter()
    fsync_count = 0

    def fsync_ms() -> int:
        nonlocal fsync_count
        fsync_count += 1
        return 1

    def totals() -> dict[str, int]:
        traffic = cluster.traffic()
        return {
            "jobs": len(load.acknowledged),
            "log entries": traffic.entries,
            "Raft messages": sum(count for kind, count in traffic.by_kind.items() if kind[0].isupper()),
            "fsyncs": fsync_count,
            "executors' requests": sum(executor.request_count for executor in load.executors),
        }

    async def measure() -> None:
        await asyncio.sleep(RAMP_S)
        counts.subtract(totals())
        await asyncio.sleep(seconds)
        counts.update(totals())

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(VirtualZones, "_new_disk", lambda _: SlowStore(fsync_ms))
        async with open_zones(nodes, groups) as cluster, StreamLoad(cluster, tenants) as load:
            for node in cluster.nodes.values():
                node.dispatcher.beat.period_ms = beat_ms
            await load.start()
            phase = await load.during(measure(), rate=rate / nodes)
    jobs = counts.pop("jobs")
    return {f"{name} per job": count / jobs for name, count in counts.items()} | {
        "lateness p99 in ms": phase.lateness_ms[phase.jobs * 99 // 100]
    }
