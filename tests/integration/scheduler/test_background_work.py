"""What takes long keeps out of the way of jobs."""

from __future__ import annotations

import asyncio

import pytest

from tests.harness.http import call
from tests.harness.socket_cluster import cluster_of, in_memory
from wheelsched.scheduler.firing.fire_loop import DELIVERY_MS, SLICE_MS, YIELD_CROWDED_MS, YIELD_MS

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize(
    ("due_ms", "waits_ms"),
    [([SLICE_MS + 5], [0, 0]), ([8, 25], [25 + DELIVERY_MS, 0]), (range(5, 500, 5), [YIELD_MS, YIELD_CROWDED_MS])],
    ids=["in time", "until there is a gap", "not for long where there is none"],
)
async def test_long_work_gives_way_to_jobs(monkeypatch: pytest.MonkeyPatch, due_ms: list[int], waits_ms: list[int]) -> None:
    in_memory(monkeypatch)
    async with cluster_of("n1") as cluster:
        node = cluster.nodes["n1"]
        await asyncio.sleep(1.2)
        await call(node, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "mail", "delay_s": ms / 1000} for ms in due_ms]})
        for wait_ms in waits_ms:
            began_ms = node.clock.mono_ms()
            await node.dispatcher.firing.yield_to_due_jobs()
            assert node.clock.mono_ms() - began_ms == pytest.approx(wait_ms, abs=2)


async def test_but_not_to_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    in_memory(monkeypatch)
    async with cluster_of("n1") as cluster:
        node = cluster.nodes["n1"]
        await call(node, "POST", "/v1/jobs", {"queue": "mail"})
        await asyncio.sleep(1.2)
        (job,) = (await call(node, "POST", "/v1/queues/mail:claim", {}))["jobs"]
        await call(node, "POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "retryable_failure", "retry_after_s": 0.008})
        await node.dispatcher.firing.yield_to_due_jobs()
        assert (await call(node, "GET", f"/v1/jobs/{job['job_id']}"))["status"] == "RETRYING"


@pytest.mark.parametrize(("queue_count", "is_kept"), [(250, False), (1_000, True)])
async def test_the_overview_of_many_queues_is_kept_longer(monkeypatch: pytest.MonkeyPatch, queue_count: int, is_kept: bool) -> None:
    in_memory(monkeypatch)
    async with cluster_of("n1") as cluster:
        node = cluster.nodes["n1"]
        await call(node, "POST", "/v1/jobs:batch", {"jobs": [{"queue": f"q{number}"} for number in range(queue_count)]})
        first = await call(node, "GET", "/v1/overview")
        await asyncio.sleep(2.1)
        assert (await call(node, "GET", "/v1/overview") == first) is is_kept
