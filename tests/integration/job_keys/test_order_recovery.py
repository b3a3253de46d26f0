"""Under `ordered_keys`, a job that waits for its retry keeps its key when the node that knew about it is gone."""

import asyncio
from functools import partial

import pytest

from tests.harness.callers import Callers
from tests.harness.cluster import open_test_cluster
from tests.harness.node import open_test_node
from tests.support.backups import back_up, restored_node

pytestmark = pytest.mark.slow


async def run_due_jobs(call, wait_s, outcome="succeeded", **fields):
    jobs = (await call("POST", "/v1/queues/q:claim", {"max": 10, "wait_s": wait_s}))["jobs"]
    for job in jobs:
        await call("POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": outcome, **fields})
    return [job["payload"] for job in jobs]


async def fail_the_first_of_two(call, wait_s):
    await call("PUT", "/v1/queues/q", {"ordered_keys": True})
    first, _ = [await call("POST", "/v1/jobs", {"queue": "q", "job_key": "ada", "payload": number}) for number in (1, 2)]
    assert await run_due_jobs(call, wait_s, "retryable_failure", retry_after_s=600) == [1]
    return first["job_id"]


@pytest.mark.virtual_time
async def test_a_retrying_job_keeps_its_key_through_failovers():
    async with open_test_cluster() as cluster:
        await cluster.wait_for_format()
        first = await fail_the_first_of_two(call := partial(cluster.call, 1), 5)
        for node_id, node in cluster.nodes.items():
            await node.crash()
            await asyncio.sleep(2)
            assert await run_due_jobs(partial(cluster.call, cluster.others(node_id)[0]), 2) == []
            await node.start()
            await cluster.wait_led()
        await call("POST", f"/v1/jobs/{first}:run")
        assert [await run_due_jobs(call, 5) for _ in range(2)] == [[1], [2]]


@pytest.mark.parametrize("group_count", [2, 8])
async def test_a_retrying_job_keeps_its_key_through_a_restore(tmp_path, group_count):
    async with open_test_node(settings={"cluster": {"group_count": 2}}) as node:
        await fail_the_first_of_two(partial(Callers(node).ok, token=None), 0)
        await back_up(node, tmp_path / "backup")
        now_ms = node.now_ms + 590_000
    async with restored_node(tmp_path / "backup", now_ms=now_ms, settings={"cluster": {"group_count": group_count}}) as node:
        call = partial(Callers(node).ok, token=None)
        await node.advance(s=5)
        assert await run_due_jobs(call, 0) == []
        await node.advance(s=10)
        assert [await run_due_jobs(call, 0) for _ in range(2)] == [[1], [2]]
