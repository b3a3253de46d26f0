"""Sets the clocks of a simulated cluster, and waits for what follows."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from tests.harness.cluster import TestCluster, open_test_cluster
from wheelsched.core.instants import parse_instant
from wheelsched.model.formats import offered_format
from wheelsched.model.rows import GroupState

MINUTE_MS, HOUR_MS, DAY_MS, YEAR_MS = 60_000, 3_600_000, 86_400_000, 365 * 86_400_000


class Site:
    """A simulated cluster whose clocks a test sets."""

    def __init__(self, cluster: TestCluster) -> None:
        self.cluster = cluster
        self.skipped_ms = 0  # true time that has passed while all nodes were down

    @property
    def now_ms(self) -> int:
        return self.cluster.true_ms() + self.skipped_ms

    async def call(self, method: str, path: str, body: Any = None, **headers: str) -> Any:
        return await self.cluster.call(self.cluster.up()[0].node_id, method, path, body, **headers)

    async def create(self, queue: str = "q", **fields: Any) -> str:
        job_id: str = (await self.call("POST", "/v1/jobs", {"queue": queue, **fields}))["job_id"]
        return job_id

    async def job(self, job_id: str) -> Any:
        return await self.call("GET", f"/v1/jobs/{job_id}")

    async def claim(self, queue: str = "q", **fields: Any) -> Any:
        return (await self.call("POST", f"/v1/queues/{queue}:claim", {"max": 100, "wait_s": 0.3, "lease_s": 600, **fields}))["jobs"]

    async def complete(self, job: Any, outcome: str = "succeeded", **fields: Any) -> None:
        await self.call("POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": outcome, **fields})

    async def drain(self, queue: str = "q") -> list[Any]:
        done = []
        while jobs := await self.claim(queue):
            for job in jobs:
                await self.complete(job)
            done += jobs
        return done

    def step_clocks(self, error_ms: int) -> None:
        for node in self.cluster.nodes.values():
            node.machine_clock.stepped_ms = self.skipped_ms + error_ms

    async def set_clocks(self, error_ms: int) -> None:
        """Make every clock wrong by `error_ms`, and let the nodes act on that."""
        self.step_clocks(error_ms)
        await asyncio.sleep(2.5)
        await self.cluster.wait_led()

    async def correct_clocks(self) -> None:
        await self.set_clocks(0)
        await self.wait_rewound()

    async def restart(self, *, down_ms: int = 0, error_ms: int = 0) -> None:
        for node in self.cluster.up():
            await node.stop()
        self.skipped_ms += down_ms
        self.step_clocks(error_ms)
        for node in self.cluster.nodes.values():
            await node.start()
        await self.cluster.wait_led()

    def states(self) -> list[GroupState]:
        return [node.face_now.replicas.group_state(group) for node in self.cluster.up() for group in self.cluster.groups]

    async def wait_rewound(self) -> None:
        await self.wait(lambda: all(state.time_ms <= self.now_ms + 1_000 and state.rewinding is None for state in self.states()))

    async def wait(self, is_done: Callable[[], bool], within_s: float = 60) -> None:
        async with asyncio.timeout(within_s):
            while not is_done():  # noqa: ASYNC110  # virtual time
                await asyncio.sleep(0.02)

    def seconds_until(self, instant: str) -> float:
        return (parse_instant(instant) - self.now_ms) / 1_000


@asynccontextmanager
async def open_site(count: int = 1, **options: Any) -> AsyncIterator[Site]:
    async with open_test_cluster(count, **options) as cluster:
        await cluster.wait_for_format(offered_format(cluster.settings))
        yield Site(cluster)
