"""Fencing tokens rise with every claim of a job key, whichever of its jobs is claimed."""

import asyncio
from functools import partial

import pytest

from tests.harness.callers import Callers
from tests.harness.cluster import open_test_cluster
from tests.harness.node import open_test_node
from tests.support.backups import back_up, restored_node

pytestmark = pytest.mark.slow


async def run_a_job_of_each_key(call, highest):
    await call("POST", "/v1/jobs:batch", {"jobs": [{"queue": "q", "job_key": key} for key in highest]})
    for _ in range(len(highest)):
        (job,) = (await call("POST", "/v1/queues/q:claim", {"wait_s": 5}))["jobs"]
        assert job["fencing_token"] > highest[job["job_key"]]
        highest[job["job_key"]] = job["fencing_token"]
        await call("POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "succeeded"})


@pytest.mark.virtual_time
@pytest.mark.parametrize("is_ordered", [True, False])
async def test_tokens_rise_within_a_key_across_failovers(is_ordered):
    highest = dict.fromkeys("abcdefgh", 0)
    async with open_test_cluster() as cluster:
        await cluster.call(1, "PUT", "/v1/queues/q", {"ordered_keys": is_ordered})
        for node_id, node in cluster.nodes.items():
            await node.crash()
            await asyncio.sleep(2)
            await run_a_job_of_each_key(partial(cluster.call, cluster.others(node_id)[0]), highest)
            await node.start()
            await cluster.wait_led()


async def test_tokens_rise_within_a_key_across_a_restore_into_more_groups(tmp_path):
    highest = dict.fromkeys("abcdefgh", 0)
    async with open_test_node(settings={"cluster": {"group_count": 2}}) as node:
        await node.client.queues.set("q", ordered_keys=True)
        await run_a_job_of_each_key(partial(Callers(node).ok, token=None), highest)
        await back_up(node, tmp_path / "backup")
        await run_a_job_of_each_key(partial(Callers(node).ok, token=None), highest)  # the backup knows nothing of these tokens
        now_ms = node.now_ms
    for group_count in (4, 16):
        now_ms += 60_000
        async with restored_node(tmp_path / "backup", now_ms=now_ms, settings={"cluster": {"group_count": group_count}}) as node:
            assert node.node.group_count == group_count
            await run_a_job_of_each_key(partial(Callers(node).ok, token=None), highest)
