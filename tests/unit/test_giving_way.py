"""What takes long keeps out of the way of jobs."""

from __future__ import annotations

import asyncio

import pytest

from tests.harness.http import call
from tests.harness.socket_cluster import cluster_of, in_memory
from wheelsched.dispatch.firing import SLICE_MS, WAY_MS

pytestmark = pytest.mark.virtual_time


async def test_a_job_has_right_of_way_around_its_instant_and_no_longer(monkeypatch: pytest.MonkeyPatch) -> None:
    in_memory(monkeypatch)
    async with cluster_of("n1") as cluster:
        node, waits_ms = cluster.nodes["n1"], []
        await asyncio.sleep(1)
        await call(node, "POST", "/v1/jobs", {"queue": "mail", "delay_s": 0.05})
        for _ in range(100):
            waits_ms.append(round(node.dispatcher.firing.right_of_way_s() * 1000))
            await asyncio.sleep(0.001)
    assert all(waits_ms[46:53]) and not any(waits_ms[60:]) and max(waits_ms) <= SLICE_MS + WAY_MS


@pytest.mark.parametrize(("queue_count", "is_kept"), [(250, False), (1_000, True)])
async def test_the_overview_of_many_queues_is_kept_longer(monkeypatch: pytest.MonkeyPatch, queue_count: int, is_kept: bool) -> None:
    in_memory(monkeypatch)
    async with cluster_of("n1") as cluster:
        node = cluster.nodes["n1"]
        await call(node, "POST", "/v1/jobs:batch", {"jobs": [{"queue": f"q{number}"} for number in range(queue_count)]})
        first = await call(node, "GET", "/v1/overview")
        await asyncio.sleep(2.1)
        assert (await call(node, "GET", "/v1/overview") == first) is is_kept
