"""Each lasting fault of a whole cluster appears in its status with a code and the node, and disappears with the fault."""

import asyncio
from types import SimpleNamespace

import pytest

from tests.harness.virtual_regions import open_regions
from tests.harness.virtual_zones import open_zones
from tests.sim.may_stop_sim import FaultyCluster
from wheelsched.cli.cluster.stop_blockers import stop_blockers
from wheelsched.cluster.membership import risks
from wheelsched.model.commands import PauseQueue

pytestmark = pytest.mark.virtual_time


def named(status):
    return {(risk["code"], risk["node"], risk["subject"]) for risk in status["risks"]}


async def test_every_node_names_a_broken_link_and_only_its_ends_may_stop():
    async with open_zones(3, 3) as cluster:
        for group, name in enumerate(cluster.names):  # An end that leads nothing would not be ready, because the other keeps its groups.
            if not cluster.nodes[name].replicas.leads(group):
                await cluster.call(name, "POST", f"/v1/cluster/groups/{group}:transfer", {"to": name})
        await asyncio.sleep(2)
        cluster.cut(["n01"], ["n02"])
        await asyncio.sleep(12)
        statuses = [await cluster.call(name, "GET", "/v1/cluster") for name in cluster.names]
        assert list(map(named, statuses)) == [{("link-broken", "n01", "n02")}] * 3
        status, blockers = statuses[2], ["the link between n01 and n02 is broken or too slow"]
        assert [stop_blockers(status, names) for names in (["n01"], ["n02"], ["n03"], [])] == [[], [], blockers, blockers]
        assert "other nodes still reach n02" in stop_blockers(statuses[0], ["n01"])[1]
        assert status["settled"] and all(node["ready"] for node in status["nodes"])
        cluster.links.heal()
        await cluster.settle("n01", lambda status: not status["risks"] and not stop_blockers(status))


@pytest.mark.parametrize(
    ("fault", "code"), [("crash", "node-down"), ("fill_disk", "disk-low"), ("damage", "store-damaged"), ("", "clock-off")]
)
async def test_a_faulty_node_gets_one_warning(monkeypatch, fault, code):
    cluster = FaultyCluster(monkeypatch, 0, 3, 3)
    try:
        await cluster.start(*cluster.founders)
        await cluster.settle("n1")
        await (getattr(cluster, fault)("n2") if fault else cluster.shift_clock("n2", -600))
        await asyncio.sleep(11)
        assert named(await cluster.status("n1")) == {(code, "n2", None)}
        assert await cluster.approved("n1") == (cluster.founders if code == "disk-low" else ["n2"])
    finally:
        await cluster.close()


async def test_a_slow_disk_blocks_a_stop_also_between_writes():
    async with open_zones(3, 3) as cluster:
        await cluster.call("n01", "POST", "/v1/cluster/nodes/n03:drain")
        await asyncio.sleep(3)
        cluster.disks["n03"].extra_delay_ms = 1_200
        for _ in range(5):
            await cluster.call("n01", "POST", "/v1/jobs", {"queue": "q", "delay_s": 900})
            await asyncio.sleep(4.2)
            (blocker,) = stop_blockers(await cluster.call("n01", "GET", "/v1/cluster"), ["n01"])
            assert "n03 cannot be relied on, because its fsyncs take 1,2" in blocker


async def test_a_node_without_its_peers_reports_them_its_groups_and_itself():
    async with open_zones(3, 3) as cluster:
        await cluster.kill("n02", "n03")
        await asyncio.sleep(12)
        expected = {("node-down", "n02", None), ("node-down", "n03", None), ("no-leader", None, None), ("not-ready", "n01", None)}
        assert named(await cluster.call("n01", "GET", "/v1/cluster")) == expected


async def test_a_nodes_own_findings_and_its_lag_show_on_another_node(monkeypatch):
    monkeypatch.setattr(risks, "BEHIND_ENTRIES", 0)
    async with open_zones(3, 3) as cluster:
        cluster.nodes["n02"].archive = SimpleNamespace(lag_s=8_000)
        await cluster.settle("n01", lambda status: ("archive-behind", "n02", None) in named(status))
        cluster.nodes["n02"].archive = None
        cluster.disks["n02"].extra_delay_ms = 300
        await cluster.run_on("n01", lambda node: node.leaders.propose_meta(PauseQueue("default", "q", True)))
        assert ("replica-behind", "n02", None) in named(await cluster.call("n01", "GET", "/v1/cluster"))


async def test_two_regions_have_no_warning_until_the_standby_copies_fall_behind(monkeypatch):
    monkeypatch.setattr(risks, "BEHIND_MS", 3_000)
    async with open_regions(group_count=3) as regions:
        await asyncio.sleep(11)
        for name in ("n1", "s1"):
            status = await regions.call(name, "GET", "/v1/cluster")
            assert (status["risks"], stop_blockers(status)) == ([], [])
        regions.cut(regions.founders, ["s1", "s2", "s3"])
        await regions.call("n1", "POST", "/v1/jobs", {"queue": "q"})
        await asyncio.sleep(6)
        status = await regions.call("n1", "GET", "/v1/cluster")
        assert ("standby-behind", None, None) in named(status) and not stop_blockers(status)


async def test_a_dead_workers_attempts_end_one_lease_after_a_power_cut_of_all_nodes():
    async with open_zones(5, 5) as cluster:
        await cluster.call("n01", "POST", "/v1/jobs:batch", {"jobs": [{"queue": "q"}] * 20})
        claimed = []
        while len(claimed) < 20:
            claimed += (await cluster.call("n01", "POST", "/v1/queues/q:claim", {"max": 20, "lease_s": 10, "wait_s": 1}))["jobs"]
        await cluster.kill(*cluster.names)
        await cluster.start(*cluster.names)
        await cluster.wait_settled()
        for wait_s, is_running in ((0, True), (11, False)):
            await asyncio.sleep(wait_s)
            jobs = [await cluster.call("n01", "GET", f"/v1/jobs/{job['job_id']}") for job in claimed]
            assert {job["status"] == "RUNNING" for job in jobs} == {is_running}
