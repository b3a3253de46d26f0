"""Whole clusters through a crash loop, a full disk, a removal, a hand-over and the deaths of several members."""

import asyncio
from collections import Counter

import pytest

from tests.harness.calling import OK, Calling
from tests.harness.risks import risk_details
from tests.harness.virtual_zones import VirtualZones, open_zones
from tests.sim.test_node_health import groups_on, leaders, run_jobs, running
from wheelsched.core.ids import format_job_id

pytestmark = pytest.mark.virtual_time


@pytest.fixture(autouse=True)
def without_zones(monkeypatch):
    monkeypatch.setattr(VirtualZones, "zone_of", lambda *_: "")
    monkeypatch.setattr(VirtualZones, "wait_settled", lambda cluster: cluster.settle("n01"))


async def test_a_node_in_a_crash_loop_is_replaced_and_gets_nothing_back():
    async with open_zones(4, 4, replace_after_s=6) as cluster:
        held = []
        for _ in range(5):
            await cluster.kill("n04")
            await asyncio.sleep(2.5)
            await cluster.start("n04")
            await asyncio.sleep(2.5)
            held.append(len(groups_on(await cluster.call("n01", "GET", "/v1/cluster"), "n04") - {"meta"}))
        assert held[0] == 3 and held[-2:] == [0, 0]


async def test_a_full_node_gets_no_replicas_until_it_has_space_and_the_status_says_so():
    async with open_zones(4, 4) as cluster:
        before = groups_on(await cluster.settle("n01"), "n03")
        cluster.disks["n03"].writable = False
        await cluster.call("n01", "POST", "/v1/cluster/nodes/n04:drain")
        await asyncio.sleep(5)
        info = await cluster.call("n01", "GET", "/v1/cluster")
        assert groups_on(info, "n03") == before and "n03 gets no more replicas" in risk_details(info, "disk-low")[-1]
        cluster.disks["n03"].writable = True
        await asyncio.sleep(5)
        assert groups_on(await cluster.call("n01", "GET", "/v1/cluster"), "n04") <= {"meta"}


@pytest.mark.parametrize(("call_s", "is_awaited"), [(12, True), (3_600, False)])
async def test_a_removed_node_gets_the_grace_period_for_its_callbacks(call_s, is_awaited):
    async with open_zones(4, 4) as cluster:
        executor = Calling(cluster.nodes["n04"], lambda *_: OK._replace(after_s=call_s))
        async with running(executor.run()):
            await executor.create(count=24, max_attempts=1)
            await cluster.until(lambda: executor.in_flight, "calls_start")
            await cluster.call("n01", "DELETE", "/v1/cluster/nodes/n04")
            await cluster.until(lambda: "n04" in cluster.ended, "the_node_exits", within_s=20 if is_awaited else 40)
            assert bool(executor.calls) == (executor.in_flight == 0) == is_awaited
            for call in executor.calls:
                assert (await cluster.call("n01", "GET", f"/v1/jobs/{format_job_id(call.job_id)}"))["status"] == "SUCCEEDED"


async def test_a_node_spreads_its_leaderships_over_its_peers():
    async with open_zones(3, 18) as cluster:
        await asyncio.sleep(1)
        led = [group for group, name in leaders(cluster).items() if name == "n01"]
        await cluster.run_on("n01", lambda node: node.replicas.hand_over())
        await asyncio.sleep(1)
        taken = Counter(map(leaders(cluster).get, led))
        assert set(taken) == {"n02", "n03"} and abs(taken["n02"] - taken["n03"]) <= 1


async def test_dead_members_are_reported_and_do_not_make_the_survivors_unready():
    async with open_zones(5, 5, replace_after_s=2) as cluster:
        await run_jobs(cluster, "n01", 100)
        for dead in ("n05", "n04"):
            await cluster.kill(dead)
            info = await cluster.settle("n01", lambda info, dead=dead: groups_on(info, dead) <= {"meta"})
        await cluster.kill("n03")
        await asyncio.sleep(8)
        assert [node.readiness().reasons for node in cluster.nodes.values()] == [(), ()]
        await run_jobs(cluster, "n01", 100)
        assert [text.split("`")[1] for text in risk_details(info, "node-abandoned")] == [
            f"wheelsched cluster remove n0{number} --force" for number in (4, 5)
        ]
