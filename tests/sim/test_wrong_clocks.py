"""While most clocks are right, no job fires early, whichever nodes are down or starting."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress

import pytest

from tests.harness.cluster import open_test_cluster
from tests.harness.process import share
from wheelsched.cluster.transport import clock_offsets
from wheelsched.core.errors import InvalidRequest, OutcomeUnknown, Unavailable

pytestmark = pytest.mark.virtual_time

HOUR_MS = 3_600_000
SAMPLE_LIFE_S = 2


@pytest.fixture(autouse=True)
def short_lived_samples(monkeypatch):
    monkeypatch.setattr(clock_offsets, "AGE_MS_MAX", SAMPLE_LIFE_S * 1_000)


async def create_later_jobs(cluster):
    await cluster.call(1, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "q", "delay_s": 1_800}] * 20})


async def watch(cluster, seconds):
    """Let time pass, and check that no group's watermark or timestamps are ahead of the true time."""
    await asyncio.sleep(seconds)
    for node in cluster.up():
        for group in cluster.groups:
            state = node.face_now.replicas.group_state(group)
            assert max(state.watermark_ms, state.time_ms) <= cluster.true_ms() + clock_offsets.OFF_MS, (node.node_id, group)


async def move_groups_to(cluster, node_id):
    for other in cluster.up():
        for group in cluster.groups:
            if other.node_id != node_id and other.face_now.replicas.leads(group):
                with suppress(InvalidRequest):  # a transfer is already in progress
                    other.face_now.replicas.transfer(group, node_id)
    await watch(cluster, 1)


async def test_a_jump_is_not_confirmed_while_a_node_is_down():
    async with open_test_cluster() as cluster:
        await create_later_jobs(cluster)
        await move_groups_to(cluster, 1)
        await cluster.nodes[3].crash()
        await watch(cluster, SAMPLE_LIFE_S + 1)
        cluster.nodes[1].machine_clock.stepped_ms = HOUR_MS
        await watch(cluster, 2)
        assert cluster.face(1).dispatcher.led
        assert (await cluster.call(1, "POST", "/v1/queues/q:claim", {"max": 20}))["jobs"] == []

        cluster.nodes[2].machine_clock.stepped_ms = HOUR_MS
        assert (await cluster.call(1, "POST", "/v1/queues/q:claim", {"max": 20, "wait_s": 10}))["jobs"]


async def test_a_node_that_starts_first_with_a_fast_clock_fires_nothing_early():
    async with open_test_cluster() as cluster:
        await create_later_jobs(cluster)
        for node in cluster.up():
            await node.crash(1.0)
        cluster.nodes[1].machine_clock.stepped_ms = HOUR_MS
        await cluster.nodes[1].start()
        await watch(cluster, 11)
        await cluster.nodes[2].start()
        await cluster.wait_led()
        await move_groups_to(cluster, 1)
        assert cluster.face(1).dispatcher.led
        assert (await cluster.call(1, "POST", "/v1/queues/q:claim", {"max": 20}))["jobs"] == []


async def test_a_node_is_not_elected_before_it_has_measured_a_clock(monkeypatch):
    async with open_test_cluster() as cluster:
        await create_later_jobs(cluster)
        for node in cluster.up():
            await node.crash(1.0)
        monkeypatch.setattr(cluster.network, "ping", lambda *_: None)
        cluster.nodes[1].machine_clock.stepped_ms = HOUR_MS
        for node in cluster.nodes.values():
            await node.start()
        await watch(cluster, 3)
        assert not any(cluster.acting(group) for group in cluster.groups)


@pytest.mark.parametrize("seed", range(share(12)))
async def test_a_minority_of_wrong_clocks_through_crashes_and_starts(seed):
    rng = random.Random(seed)
    count = rng.choice((3, 3, 5))
    async with open_test_cluster(count, seed=seed) as cluster:
        await create_later_jobs(cluster)
        nodes = list(cluster.nodes.values())
        wrong = rng.sample(nodes, count // 2)
        for _ in range(14):
            match rng.choice(("clock", "clock", "crash", "start", "start", "power cut")):
                case "clock":
                    by_ms = rng.choice((HOUR_MS, HOUR_MS, 5_000, 0, -HOUR_MS))
                    for node in wrong:  # wrong clocks that agree with each other are the hardest to detect
                        node.machine_clock.stepped_ms = by_ms
                case "crash" if cluster.up():
                    await rng.choice(cluster.up()).crash(1.0)
                case "power cut":
                    for node in cluster.up():
                        await node.crash(1.0)
                case "start":
                    down = [node for node in nodes if not node.is_up]
                    for node in rng.sample(down, min(len(down), count // 2 + 1)):
                        await node.start()
                        await watch(cluster, rng.choice((0, 1)))
            await watch(cluster, rng.choice((0.1, 1, SAMPLE_LIFE_S + 1)))
            if (leader := rng.choice(wrong)).is_up:
                await move_groups_to(cluster, leader.node_id)
                with suppress(Unavailable, OutcomeUnknown):
                    await cluster.call(leader.node_id, "POST", "/v1/jobs", {"queue": "q", "delay_s": 1_800})
