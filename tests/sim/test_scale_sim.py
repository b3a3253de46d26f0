"""The traffic between nodes must not grow with their number. `benchmarks/scenarios/scale.py` measures the same with 32 nodes."""

from __future__ import annotations

import pytest

from tests.harness.virtual_zones import open_zones
from tests.sim.scale_sim import CONCURRENCY_MAX, Load, Phase, TenantLoad, lose_zone, upgrade_all
from wheelsched.core.ids import group_of, parse_job_id
from wheelsched.scheduler.remote.offers import DEMAND

pytestmark = [pytest.mark.virtual_time, pytest.mark.timeout(300)]

NODES, GROUPS = 9, 16


async def measure(nodes: int, groups: int) -> tuple[Phase, Phase, Phase]:
    async with open_zones(nodes, groups) as cluster, Load(cluster) as load:
        await load.start()
        return await load.idle(1), await load.steady(rate=40, size=1, seconds=1), await load.steady(rate=360, size=100, seconds=1)


async def test_messages_per_job_grow_little_from_three_nodes_to_nine() -> None:
    _, *small = await measure(3, 8)
    idle, *large = await measure(NODES, GROUPS)
    for few, many, demand_max in zip(small, large, (1.2, 0.35), strict=True):
        assert many.jobs == 3 * few.jobs > 0
        assert many.traffic.messages / many.jobs <= 2 * few.traffic.messages / few.jobs, many.traffic.by_kind
        # Demand is the only message about jobs that can go to every peer, so it shows growth long before the total does.
        renewals = idle.traffic.by_kind[DEMAND.name] * many.traffic.seconds / idle.traffic.seconds
        assert (many.traffic.by_kind[DEMAND.name] - renewals) / many.jobs <= demand_max, many.traffic.by_kind


@pytest.mark.soak
async def test_many_queues_with_limits_and_callbacks_need_few_messages_and_commands() -> None:
    nodes, tenants = 6, 480
    async with open_zones(nodes, GROUPS) as cluster, TenantLoad(cluster, tenants) as load:
        await load.start()
        idle = (await load.idle(2)).traffic
        singles, burst = await load.steady(rate=40, size=1, seconds=1), await load.top_of_hour(3)
    # Each bound is about a quarter above the measured count. Renewing each queue's demand in full would break the bound on idle bytes.
    assert idle.entries == 0
    assert idle.messages / nodes / idle.seconds <= 210, idle.by_kind
    assert idle.sent_bytes / nodes / idle.seconds <= 8_700
    for phase, jobs, messages_max, commands_max, entries_max in ((singles, 40 * nodes, 29, 5, 3.6), (burst, 3 * tenants, 7.3, 3.2, 0.3)):
        traffic = phase.traffic
        assert phase.jobs == jobs
        assert traffic.messages / jobs <= messages_max, traffic.by_kind
        assert 1 < traffic.commands.total() / jobs <= commands_max, traffic.commands
        assert traffic.entries / jobs <= entries_max
        assert phase.lateness_ms[-1] < 1_000
    limited = [load.most_running[tenant.client.tenant] for tenant in load.tenants if "max_concurrency" in tenant.limits]
    assert max(limited) == CONCURRENCY_MAX < max(load.most_running.values())


async def test_producers_at_different_nodes_start_in_different_groups() -> None:
    async with open_zones(6, 8) as cluster, Load(cluster) as load:
        await load.start()
        earlier = load.acknowledged.copy()
        await load.steady(rate=10, size=1, seconds=0.1)
        assert len({group_of(parse_job_id(job), 8) for job in load.acknowledged - earlier}) >= 3


async def test_no_job_is_lost_in_a_rolling_upgrade_followed_by_the_loss_of_a_zone() -> None:
    async with open_zones(4, 4, held_back=True) as cluster, Load(cluster) as load:
        await load.start()
        assert (await load.during(upgrade_all(cluster), rate=5)).jobs > 0
        await cluster.wait_settled()
        assert (await load.during(lose_zone(cluster, "a", seconds=3), rate=5)).jobs > 0
        assert sorted(cluster.nodes) == ["n02", "n03"]
        assert load.completed == load.acknowledged
