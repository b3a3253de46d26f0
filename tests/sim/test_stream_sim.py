"""What a stream of single jobs costs on the beat, and that the beat loses none of them under faults."""

from __future__ import annotations

import asyncio

import pytest

from tests.harness.virtual_zones import VirtualZones, open_zones
from tests.sim.stream_sim import GOALS, RAMP_S, RATE, StreamLoad, count_stream

pytestmark = [pytest.mark.virtual_time, pytest.mark.timeout(300)]


async def test_the_stream_meets_its_goals() -> None:
    counts = await count_stream(3, 16, 200, RATE, beat_ms=40, seconds=0.4)
    assert all(0 < counts[name] <= goal for name, goal in GOALS.items()), counts


async def hand_over(cluster: VirtualZones, name: str) -> None:
    assert await cluster.nodes[name].replicas.hand_over() == 0


async def cut_power(cluster: VirtualZones, name: str) -> None:
    await cluster.kill(name)


async def step_forward(cluster: VirtualZones, _name: str) -> None:
    cluster.clock.stepped_ms += 2_017


async def step_back(cluster: VirtualZones, _name: str) -> None:
    await asyncio.sleep((30 - cluster.clock.wall_ms()) % 40 / 1000)  # a job on its way to a worker would seem to be early
    cluster.clock.stepped_ms -= 517


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 4))])
@pytest.mark.parametrize("fault", [hand_over, cut_power, step_forward, step_back])
async def test_no_job_is_lost_or_early_after_a_fault_on_the_beat(fault, seed: int) -> None:
    async with open_zones(3, 4, seed=seed) as cluster, StreamLoad(cluster, 20, seed=seed) as load:

        async def strike() -> None:
            await asyncio.sleep(RAMP_S + seed * 0.011)
            name = max(cluster.names, key=lambda name: len(cluster.nodes[name].dispatcher.led))
            assert cluster.nodes[name].dispatcher.beat.is_active
            await fault(cluster, name)
            await asyncio.sleep(0.7)

        await load.start()
        phase = await load.during(strike(), rate=70)
        assert phase.jobs > 300 and load.completed == load.acknowledged
        if fault is not cut_power:
            assert set(load.starts.values()) == {1}
        assert not any(node.dispatcher.statistics().audit_repairs for node in cluster.nodes.values())
