"""A simulated cluster whose nodes all stall repeatedly, as under a CPU quota: past a leader's lease, but without an election."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from structlog.testing import capture_logs

from tests.harness.cluster import GROUP_COUNT, TestCluster, open_test_cluster

pytestmark = pytest.mark.virtual_time


@asynccontextmanager
async def stalling(cluster: TestCluster, *, stall_s: float, every_s: float) -> AsyncIterator[None]:
    async def stall() -> None:
        while True:
            await asyncio.sleep(every_s - stall_s)
            for node in cluster.nodes:
                cluster.loop.pause(node)
            try:
                await asyncio.sleep(stall_s)
            finally:
                for node in cluster.nodes:
                    cluster.loop.resume(node)

    terms = [cluster.face(1).replicas.term_of(group) for group in range(GROUP_COUNT)]
    task = asyncio.create_task(stall())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait({task})
    assert terms == [cluster.face(1).replicas.term_of(group) for group in range(GROUP_COUNT)], "the stalls should cause no election"


async def claim_all(cluster: TestCluster, count: int, *, lease_s: float) -> list[Any]:
    await cluster.call(1, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "q", "retry": {"max_attempts": 1}}] * count})
    jobs: list[Any] = []
    while len(jobs) < count:
        jobs += (await cluster.call(1, "POST", "/v1/queues/q:claim", {"max": count, "lease_s": lease_s, "wait_s": 5}))["jobs"]
    return jobs


async def statuses(cluster: TestCluster) -> list[str]:
    return [job["status"] for job in (await cluster.call(1, "GET", "/v1/jobs"))["jobs"]]


async def test_abandoned_leases_end_although_the_leaders_keep_stalling() -> None:
    async with open_test_cluster() as cluster:
        await claim_all(cluster, 12, lease_s=5)
        with capture_logs() as logs:
            async with stalling(cluster, stall_s=0.3, every_s=1.2):
                await asyncio.sleep(4.5)
                assert await statuses(cluster) == ["RUNNING"] * 12
                await asyncio.sleep(3.5)
                assert await statuses(cluster) == ["DEAD"] * 12
        assert "peers_slow" in [line["event"] for line in logs]


async def test_a_stall_does_not_count_against_a_lease() -> None:
    """No heartbeat can be accepted during the stall, which is longer than the whole lease."""
    async with open_test_cluster() as cluster:
        jobs = await claim_all(cluster, 12, lease_s=2)
        async with stalling(cluster, stall_s=3, every_s=3.5):
            await asyncio.sleep(3.9)
        for job in jobs:
            await cluster.call(1, "POST", f"/v1/attempts/{job['lease_token']}:heartbeat", {})
        await asyncio.sleep(1.5)
        assert await statuses(cluster) == ["RUNNING"] * 12
