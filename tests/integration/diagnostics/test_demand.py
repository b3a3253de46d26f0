"""`GET /v1/demand` asks for as many slots as workers can then fill."""

import asyncio

import pytest

from tests.harness.http import call
from tests.harness.socket_cluster import cluster_of, in_memory

CASES = {
    "no limit": ("queues/q", {}, [None] * 30, 30),
    "large key": ("queues/q", {"max_concurrency_per_key": 1}, ["a"] * 1_000, 1),
    "small keys": ("queues/q", {"max_concurrency_per_key": 2}, ["a", "b", None] * 10, 14),
    "key rate": ("queues/q", {"rate_per_key_per_s": 0.01}, ["a", "b"] * 10, 2),
    "tenant": ("tenants/default", {"max_concurrency": 2}, [None] * 100, 2),
}


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("case", CASES)
async def test_demand_counts_only_the_jobs_that_can_start(monkeypatch, case):
    path, settings, keys, slots = CASES[case]
    in_memory(monkeypatch)
    async with cluster_of("n1", "n2", "n3") as cluster:
        node = cluster.nodes["n1"]
        await call(node, "PUT", f"/v1/{path}", settings)
        await call(node, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "q"} | ({"job_key": key} if key else {}) for key in keys]})
        await asyncio.sleep(1)
        assert await call(node, "GET", "/v1/demand?queue=q") == {"jobs": slots, "due": slots, "running": 0}
        while (await call(node, "POST", "/v1/queues/q:claim", {"max": 100, "wait_s": 1}))["jobs"]:
            pass
        assert await call(node, "GET", "/v1/demand?queue=q") == {"jobs": slots, "due": 0, "running": slots}
