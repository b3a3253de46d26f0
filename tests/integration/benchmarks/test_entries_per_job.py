"""Bounds the log entries per job on three nodes with 32 groups, by counting them on a virtual cluster.

An entry's fixed cost on all replicas is most of what a job costs a cluster. The callers use placed keys as the SDK does, and are spread
over the nodes.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import AsyncIterator, Awaitable
from typing import Any

import pytest

from tests.harness.cluster import TestCluster, open_test_cluster
from tests.harness.http import call, call_with_headers
from wheelsched.core.placed_keys import PLACE_HEADER
from wheelsched.node import Node

pytestmark = pytest.mark.virtual_time


@pytest.fixture(autouse=True)
def jobs_in_all_groups() -> None:
    """Override the fixture of `conftest.py`, so that places change as often as in production."""


@pytest.fixture
async def cluster() -> AsyncIterator[TestCluster]:
    async with open_test_cluster(latency_ms=1, cluster={"group_count": 32}) as cluster:
        await cluster.wait_for_format()
        yield cluster


class Caller:
    """One connection to a node."""

    def __init__(self, node: Node, number: int) -> None:
        self._node = node
        self._tails = (f"{number}-{count}" for count in itertools.count())
        self._place = ""

    async def create(self, size: int, queue: str = "q") -> None:
        prefix = f"wheelsched-retry:{self._place} " if self._place else "wheelsched-retry:"
        if size == 1:
            key = prefix + next(self._tails)
            _, headers = await call_with_headers(self._node, "POST", "/v1/jobs", {"queue": queue}, Idempotency_Key=key)
        else:
            jobs = [{"queue": queue, "idempotency_key": prefix + next(self._tails)} for _ in range(size)]
            _, headers = await call_with_headers(self._node, "POST", "/v1/jobs:batch", {"jobs": jobs})
        self._place = headers.get(PLACE_HEADER, "")

    async def produce(self, size: int, requests: int, rng: random.Random | None = None, gap_s: float = 0.0) -> None:
        for _ in range(requests):
            if rng is not None:
                await asyncio.sleep(rng.expovariate(1 / gap_s))
            await self.create(size)

    async def work(self, size: int, finished: asyncio.Queue[int]) -> None:
        """Claim and complete jobs until cancelled. Like the SDK's worker, do not wait in a claim that carries completions."""
        ends: list[Any] = []
        while True:
            body = {"max": size, "wait_s": 0 if ends else 20, "completions": ends}
            jobs = (await call(self._node, "POST", "/v1/queues/q:claim", body))["jobs"]
            finished.put_nowait(len(ends))
            ends = [{"token": job["lease_token"], "outcome": "succeeded"} for job in jobs]


async def callers(cluster: TestCluster, count: int) -> list[Caller]:
    """Return callers that have each been offered a place."""
    made = [Caller(cluster.face(1 + number % 3), number) for number in range(count)]
    await asyncio.gather(*(caller.create(1, "warm-up") for caller in made))
    return made


async def entries_per_job(cluster: TestCluster, job_count: int, producers: list[Awaitable[None]], workers: int = 0, size: int = 1) -> float:
    def entries() -> int:
        return sum(cluster.face(node).replicas.entry_count for node in cluster.nodes)

    before, finished = entries(), asyncio.Queue[int]()
    working = [asyncio.ensure_future(Caller(cluster.face(1 + number % 3), 0).work(size, finished)) for number in range(workers)]
    async with asyncio.timeout(60):
        await asyncio.gather(*producers)
        left = job_count if workers else 0
        while left:
            left -= await finished.get()
    for task in working:
        task.cancel()
    return (entries() - before) / job_count


@pytest.mark.slow
async def test_single_creates(cluster: TestCluster) -> None:
    assert await entries_per_job(cluster, 640, [caller.produce(1, 20) for caller in await callers(cluster, 32)]) <= 0.25


@pytest.mark.slow
async def test_single_creates_claims_and_completions(cluster: TestCluster) -> None:
    assert await entries_per_job(cluster, 640, [caller.produce(1, 40) for caller in await callers(cluster, 16)], workers=16) <= 0.65


@pytest.mark.slow
async def test_batches_of_100(cluster: TestCluster) -> None:
    producers = [caller.produce(100, 5) for caller in await callers(cluster, 4)]
    assert await entries_per_job(cluster, 2_000, producers, workers=4, size=100) <= 0.05


@pytest.mark.slow
async def test_a_trickle_of_200_jobs_a_second(cluster: TestCluster) -> None:
    producers = [caller.produce(1, 25, random.Random(number), 8 / 200) for number, caller in enumerate(await callers(cluster, 8))]
    assert await entries_per_job(cluster, 200, producers, workers=6) <= 2.1
