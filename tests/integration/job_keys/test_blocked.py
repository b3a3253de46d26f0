"""A key that one job holds for too long is reported as the queue's problem."""

import asyncio

import pytest

from tests.harness.cluster import open_test_cluster
from tests.integration.diagnostics.test_all_tenants import scrape
from tests.integration.job_keys.test_cluster import GROUP, JOB
from tests.integration.job_keys.test_concurrency import claim, end, enqueue
from tests.integration.job_keys.test_ordered import api, fail

__all__ = ["api"]


async def problems_after(api, wait_s):
    assert await claim(api) == {}
    await api.node.advance(s=wait_s)
    return [(found.code, found.count, found.job_id.hex()) for found in await api.node.node.queues.trouble("default")]


@pytest.mark.parametrize("behind", [1, 12])
async def test_a_key_is_blocked_through_its_holders_attempts_until_that_has_finished(api, behind):
    holder, *_ = await enqueue(api, *(f"a{number}" for number in range(behind + 1)))
    blocked = [("key-blocked", behind, holder["job_id"].removeprefix("job_"))]
    await fail(api, (await claim(api))["a0"])
    assert await problems_after(api, 55) == []
    assert await problems_after(api, 5) == blocked
    queue, demand = await api.good("GET", "/v1/queues/q"), await api.good("GET", "/v1/demand?queue=q")
    assert (queue["trouble"], queue["oldest_ready_age_s"], demand["due"]) == (["key-blocked"], None, 0)
    await api.node.advance(s=540)
    running = (await claim(api))["a0"]
    assert await problems_after(api, 5) == blocked
    await end(api, running)
    assert list(await claim(api)) == ["a1"]
    assert await problems_after(api, 5) == []


async def test_a_key_is_not_blocked_until_a_due_job_has_waited(api):
    await enqueue(api, "a0")
    await enqueue(api, "a1", delay_s=100)
    await fail(api, (await claim(api))["a0"])
    await api.node.advance(s=100)
    assert await problems_after(api, 55) == []
    assert len(await problems_after(api, 5)) == 1
    await api.good("POST", "/v1/queues/q:pause", {})
    assert await problems_after(api, 5) == [("paused", 1, "")]


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_every_node_and_the_metrics_report_a_blocked_key_after_a_failover():
    async with open_test_cluster() as cluster:
        await cluster.call(1, "PUT", "/v1/queues/q", {"ordered_keys": True, "late_after_s": 2})
        await cluster.call(1, "POST", "/v1/jobs:batch", {"jobs": [JOB] * 21})
        (job,) = (await cluster.call(1, "POST", "/v1/queues/q:claim", {"wait_s": 5}))["jobs"]
        await cluster.call(1, "POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "retryable_failure", "retry_after_s": 600})
        cluster.isolate(cluster.leader_of(GROUP))
        await asyncio.sleep(2)
        cluster.heal()
        await asyncio.sleep(3)
        for node in cluster.nodes:
            (found,) = (await cluster.call(node, "GET", "/v1/overview"))["trouble"]
            assert (found["code"], found["severity"], found["job_id"]) == ("key-blocked", "error", job["job_id"])
        assert sum([(await scrape(cluster.face(node))).get("queue_problem_jobs default q key-blocked", 0) for node in cluster.nodes]) == 20
