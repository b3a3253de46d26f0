"""Workers that poll without waiting (`wait_s: 0`), against a simulated cluster whose nodes share a cap or a rate."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import pytest

from tests.harness.cluster import GROUP_COUNT, TestCluster, open_test_cluster

pytestmark = pytest.mark.virtual_time

QUEUE, TENANT = "/v1/queues/q", "/v1/tenants/default"


@asynccontextmanager
async def open_limited(limits: dict[str, dict[str, float]], *, jobs: int = 100, delay_ms: int = 1) -> AsyncIterator[TestCluster]:
    """Start three nodes that each lead a group, set `limits` (by path), and enqueue `jobs` in queue `q`."""
    async with open_test_cluster() as cluster:
        for group in range(GROUP_COUNT):
            leader, wanted = cluster.leader_of(group), group % 3 + 1
            if leader is not None and leader != wanted:
                cluster.face(leader).replicas.transfer(group, wanted)
        await asyncio.sleep(2)
        assert {cluster.leader_of(group) for group in range(GROUP_COUNT)} == {1, 2, 3}
        cluster.weather = replace(cluster.weather, delay_ms=delay_ms)
        for path, limit in limits.items():
            await cluster.call(1, "PUT", path, limit)
        if jobs:
            await cluster.call(1, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "q"}] * jobs})
        await asyncio.sleep(2)
        yield cluster


async def claim(cluster: TestCluster, node: int, **body: Any) -> Any:
    return (await cluster.call(node, "POST", f"{QUEUE}:claim", body))["jobs"]


async def complete(cluster: TestCluster, node: int, jobs: list[Any]) -> None:
    for job in jobs:
        await cluster.call(node, "POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "succeeded"})


@pytest.mark.parametrize(("pause_s", "delay_ms"), [(0.5, 1), (2.0, 30)])
@pytest.mark.parametrize(
    "limits",
    [
        {QUEUE: {"rate_per_s": 100}},
        {QUEUE: {"max_concurrency": 1}},
        {QUEUE: {"max_concurrency": 2, "rate_per_s": 100}},
        {TENANT: {"max_concurrency": 1}},
        {TENANT: {"max_concurrency": 1}, QUEUE: {"rate_per_s": 100}},
    ],
    ids=str,
)
async def test_every_claim_below_the_limit_gets_a_job(limits: dict[str, dict[str, float]], pause_s: float, delay_ms: int) -> None:
    async with open_limited(limits, delay_ms=delay_ms) as cluster:
        counts = []
        for node in (1, 1, 2, 3):
            jobs = await claim(cluster, node)
            counts.append(len(jobs))
            await complete(cluster, node, jobs)
            await asyncio.sleep(pause_s)
        assert counts == [1] * 4


@pytest.mark.parametrize("limit", [{"rate_per_s": 100}, {"max_concurrency": 1}], ids=str)
@pytest.mark.parametrize("wait_s", [0, 0.001])
async def test_a_single_job_is_found_on_whichever_node_leads_its_group(limit: dict[str, float], wait_s: float) -> None:
    async with open_limited({QUEUE: limit}, jobs=0, delay_ms=10) as cluster:
        for _ in range(4):
            made = await cluster.call(1, "POST", "/v1/jobs", {"queue": "q"})
            jobs = await claim(cluster, 1, wait_s=wait_s)
            assert [job["job_id"] for job in jobs] == [made["job_id"]]
            await complete(cluster, 1, jobs)
            await asyncio.sleep(1.3)


async def test_a_claim_at_the_cap_returns_empty_after_a_moment() -> None:
    async with open_limited({QUEUE: {"max_concurrency": 1}}) as cluster:
        assert len(await claim(cluster, 1, max=10)) == 1
        for node in (1, 2, 3):
            async with asyncio.timeout(0.2):
                assert await claim(cluster, node, max=10) == []


@pytest.mark.parametrize("jobs", [0, 9], ids=["empty", "paused"])
async def test_a_claim_does_not_wait_for_a_share_that_would_give_it_nothing(jobs: int) -> None:
    async with open_limited({QUEUE: {"max_concurrency": 1}}, jobs=jobs) as cluster:
        if jobs:
            await cluster.call(1, "POST", f"{QUEUE}:pause")
        began_s = cluster.loop.time()
        assert await claim(cluster, 1) == []
        assert cluster.loop.time() - began_s < 0.01


@pytest.mark.parametrize(("wait_s", "pause_s"), [(30, 0), (0, 0.4)])
async def test_a_low_rate_under_a_cap_is_reached_and_not_exceeded(wait_s: float, pause_s: float) -> None:
    async with open_limited({QUEUE: {"rate_per_s": 0.2, "max_concurrency": 1}}) as cluster:
        started, end_s = 0, cluster.loop.time() + 32
        while cluster.loop.time() < end_s:
            jobs = await claim(cluster, 1, wait_s=min(wait_s, round(end_s - cluster.loop.time(), 3)))
            started += len(jobs)
            await complete(cluster, 1, jobs)
            await asyncio.sleep(pause_s + 0.001)
        assert 6 <= started <= 7


async def test_a_node_whose_place_is_taken_leaves_the_rate_to_the_others() -> None:
    async with open_limited({QUEUE: {"rate_per_s": 0.5, "max_concurrency": 3}}) as cluster:
        for _ in range(2):
            assert await claim(cluster, 1, wait_s=10, lease_s=600), "these two keep running"
        started_s = []
        for _ in range(7):
            await complete(cluster, 1, await claim(cluster, 1, wait_s=30))
            started_s.append(round(cluster.loop.time(), 2))
        assert started_s[-1] - started_s[0] < 6 * 2 * 1.1, started_s


async def test_a_claim_is_filled_from_all_nodes() -> None:
    async with open_limited({}) as cluster:
        first, second = await claim(cluster, 1, max=90), await claim(cluster, 2, max=90)
        assert (len(first), len(second)) == (90, 10)
        assert len({job["job_id"] for job in first + second}) == 100
