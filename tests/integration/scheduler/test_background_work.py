"""What takes long keeps out of the way of jobs."""

from __future__ import annotations

import asyncio

import pytest

from tests.harness.http import call
from tests.harness.socket_cluster import cluster_of, in_memory
from wheelsched.runtime.pacer import Share

pytestmark = pytest.mark.virtual_time


async def test_background_work_gets_less_time_while_a_precise_job_starts(monkeypatch):
    in_memory(monkeypatch)
    async with cluster_of("n1") as cluster:
        node, shares = cluster.nodes["n1"], []
        await asyncio.sleep(1.2)
        await call(node, "POST", "/v1/jobs", {"queue": "mail", "delay_s": 0.1})
        for _ in range(3):
            await asyncio.sleep(0.052)
            shares.append(node.dispatcher.firing.background_share())
        assert shares == [Share.NORMAL, Share.BESIDE_PRECISE_JOB, Share.NORMAL]


async def test_background_work_does_not_yield_to_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    in_memory(monkeypatch)
    async with cluster_of("n1") as cluster:
        node = cluster.nodes["n1"]
        await call(node, "POST", "/v1/jobs", {"queue": "mail"})
        await asyncio.sleep(1.2)
        (job,) = (await call(node, "POST", "/v1/queues/mail:claim", {}))["jobs"]
        await call(node, "POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "retryable_failure", "retry_after_s": 0.008})
        await asyncio.sleep(0.012)
        assert node.dispatcher.firing.background_share() is Share.NORMAL
        assert (await call(node, "GET", f"/v1/jobs/{job['job_id']}"))["status"] == "QUEUED"


@pytest.mark.slow
@pytest.mark.parametrize(("queue_count", "is_kept"), [(250, False), (1_000, True)])
async def test_the_overview_of_many_queues_is_kept_longer(monkeypatch: pytest.MonkeyPatch, queue_count: int, is_kept: bool) -> None:
    in_memory(monkeypatch)
    async with cluster_of("n1") as cluster:
        node = cluster.nodes["n1"]
        await call(node, "POST", "/v1/jobs:batch", {"jobs": [{"queue": f"q{number}"} for number in range(queue_count)]})
        first = await call(node, "GET", "/v1/overview")
        await asyncio.sleep(2.1)
        assert (await call(node, "GET", "/v1/overview") == first) is is_kept
