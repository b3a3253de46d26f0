"""`max_delay_s`, `rate_per_key_per_s`, timed pauses and `retry.for_s` keep their times through a failover, a restart and a restore."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from tests.harness.cluster import open_test_cluster
from tests.harness.http import call, open_api
from tests.harness.node import open_test_node
from tests.support.backups import back_up, restored_node
from wheelsched.core.instants import parse_instant

DEBOUNCED = {"queue": "debounced", "job_key": "k", "on_conflict": "replace", "delay_s": 40, "max_delay_s": 60}
QUEUES = ("debounced", "paced", "paused")


async def claim(send, queue, wait_s=0):
    return (await send("POST", f"/v1/queues/{queue}:claim", {"max": 10, "wait_s": wait_s}))["jobs"]


async def fail(send, wait_s):
    (job,) = await claim(send, "retried", wait_s)
    return (await send("POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "retryable_failure", "retry_after_s": 0}))[
        "status"
    ]


async def start_a_minute_of_each(send, wait_s):
    """Start a debounce, a key's interval, a pause and a retry period that all end in a minute. Return the time in milliseconds."""
    began_ms = parse_instant((await send("POST", "/v1/jobs", DEBOUNCED))["created_at"])
    await send("POST", "/v1/jobs", DEBOUNCED)
    await send("PUT", "/v1/queues/paced", {"rate_per_key_per_s": 1 / 60})
    await send("POST", "/v1/jobs", {"queue": "paced", "job_key": "k"})
    (job,) = await claim(send, "paced", wait_s)
    await send("POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "succeeded"})
    await send("POST", "/v1/queues/paused:pause", {"for_s": 60})
    await send("POST", "/v1/jobs", {"queue": "paused"})
    await send("POST", "/v1/jobs", {"queue": "retried", "retry": {"for_s": 60, "initial_backoff_s": 0}})
    assert await fail(send, wait_s) != "DEAD"
    return began_ms


async def continue_halfway(send, wait_s):
    await send("POST", "/v1/jobs", DEBOUNCED)
    await send("POST", "/v1/jobs", {"queue": "paced", "job_key": "k"})
    for _ in range(10):
        assert await fail(send, wait_s) != "DEAD"


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("lost", [1, 2, 3, "all"])
async def test_on_three_nodes_through_a_failover(lost):
    async with open_test_cluster() as cluster:
        await cluster.wait_for_format()
        send = partial(cluster.call, 2 if lost == 1 else 1)
        began_ms = await start_a_minute_of_each(send, 5)
        for node in cluster.nodes.values() if lost == "all" else [cluster.nodes[lost]]:
            await node.crash()
        for node in cluster.nodes.values() if lost == "all" else ():
            await node.start()
        await asyncio.sleep(30)
        await continue_halfway(send, 5)

        async def seconds_until_start(queue):
            assert len(await claim(send, queue, 60)) == 1
            return (cluster.true_ms() - began_ms) // 1_000

        assert await asyncio.gather(*map(seconds_until_start, QUEUES)) == [60, 60, 60]
        await asyncio.sleep(1)
        assert await fail(send, 5) == "DEAD"


def sender(node):
    open_api(node.node)
    return lambda *request: node.while_running(call(node.node, *request))


async def test_through_a_backup_and_a_restore(tmp_path):
    async with open_test_node() as node:
        began_ms = await start_a_minute_of_each(sender(node), 0)
        await back_up(node, tmp_path / "backup")
    async with restored_node(tmp_path / "backup", now_ms=began_ms + 30_000) as node:
        send = sender(node)
        await continue_halfway(send, 0)
        await node.advance(s=29.999)
        assert [len(await claim(send, queue)) for queue in QUEUES] == [0, 0, 0]
        await node.advance(s=0.001)
        assert [len(await claim(send, queue)) for queue in QUEUES] == [1, 1, 1]
        assert await fail(send, 0) == "DEAD"
