"""When a node counts as cut off, and what it tells its callers then. Whole stories with the SDK are in `tests/sim/simulate_failover.py`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from tests.harness.cluster import GROUP_COUNT, TestCluster, open_test_cluster
from tests.harness.cluster_process import key_in_group
from tests.harness.virtual_loop import running_loop
from wheelsched.cluster.routing.reachability import CUT_OFF_AFTER_S, SILENT_AFTER_S
from wheelsched.core.errors import Unavailable
from wheelsched.raft import make_configuration

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

NOTICED_S = SILENT_AFTER_S + CUT_OFF_AFTER_S + 1


def ready(cluster: TestCluster) -> list[int]:
    return [node.node_id for node in cluster.up() if node.face_now.readiness().ready]


async def lead(cluster: TestCluster, leaders: dict[int, int]) -> None:
    for group, wanted in leaders.items():
        if (leader := cluster.leader_of(group)) != wanted:
            cluster.face(leader).replicas.transfer(group, wanted)
    await asyncio.sleep(2)


@asynccontextmanager
async def five_nodes() -> AsyncIterator[TestCluster]:
    """Group 0 needs n4 or n5, and the others can do without them."""
    cluster = TestCluster(5, seed=0, settings={})
    cluster.configurations = {group: make_configuration((1, 2, 3) if group else (3, 4, 5)) for group in range(GROUP_COUNT)}
    try:
        for node in cluster.nodes.values():
            await node.start()
        await cluster.wait_led()
        yield cluster
    finally:
        await cluster.close()


async def test_an_isolated_node_ends_its_long_polls_with_503_until_it_is_back() -> None:
    async with open_test_cluster() as cluster:
        poll = asyncio.create_task(cluster.call(1, "POST", "/v1/queues/q:claim", {"wait_s": 60}))
        await asyncio.sleep(1)
        cluster.isolate(1)
        with pytest.raises(Unavailable, match="cannot reach 2 of its peers"):
            await asyncio.wait_for(poll, NOTICED_S)
        assert ready(cluster) == [2, 3]
        cluster.heal()
        await asyncio.sleep(2)
        assert ready(cluster) == [1, 2, 3]
        assert await cluster.call(1, "POST", "/v1/queues/q:claim", {}) == {"jobs": []}


async def test_a_group_without_a_majority_makes_no_node_unready() -> None:
    async with five_nodes() as cluster:
        await lead(cluster, {0: 4})
        for node_id in (4, 5):
            await cluster.nodes[node_id].crash()
        for _ in range(40):
            await asyncio.sleep(0.25)
            assert ready(cluster) == [1, 2, 3]
        assert cluster.face(1).leaders.leader_of(0) is None, "the dead leader is forgotten"
        assert (await cluster.call(1, "GET", "/status"))["groups_without_leader"] == 1
        await cluster.nodes[1].crash()
        await cluster.nodes[1].start()
        await asyncio.sleep(NOTICED_S)
        assert ready(cluster) == [1, 2, 3]


async def test_a_minority_hands_out_the_jobs_of_the_groups_that_it_can_lead() -> None:
    async with five_nodes() as cluster:
        for node_id in (1, 2, 3):
            await cluster.nodes[node_id].crash()
        await asyncio.sleep(NOTICED_S)
        assert ready(cluster) == []
        await cluster.call(4, "POST", "/v1/jobs", {"queue": "q"}, Idempotency_Key=key_in_group("job", 0, GROUP_COUNT))
        await asyncio.sleep(0.1)
        assert len((await cluster.call(4, "POST", "/v1/queues/q:claim", {"wait_s": 20}))["jobs"]) == 1
        with pytest.raises(Unavailable, match="claim at another node"):
            await cluster.call(4, "POST", "/v1/queues/q:claim", {"wait_s": 20})


async def test_a_request_forwarded_to_a_frozen_leader_goes_to_its_successor() -> None:
    async with open_test_cluster() as cluster:
        await lead(cluster, {0: 1})
        key = key_in_group("job", 0, GROUP_COUNT)
        job = await cluster.call(2, "POST", "/v1/jobs", {"queue": "q"}, Idempotency_Key=key)
        running_loop().pause(1)
        async with asyncio.timeout(2):
            assert (await cluster.call(2, "GET", f"/v1/jobs/{job['job_id']}"))["job_id"] == job["job_id"]
