"""A node returns to a cluster whose tokens and settings have changed. These are fixed stories in the world of `membership_sim.py`."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from tests.sim.membership_sim import PROMISE_S, ChangingCluster
from wheelsched.cli.cluster.stop_blockers import stop_blockers
from wheelsched.cluster.membership import placement
from wheelsched.cluster.routing.meta_gate import MetaGate
from wheelsched.model.keys import META_GROUP

pytestmark = pytest.mark.virtual_time


@asynccontextmanager
async def running(monkeypatch, node_count, *, group_count=1, replace_after_s=4):
    cluster = ChangingCluster(monkeypatch, 0, node_count=node_count, group_count=group_count, replace_after_s=replace_after_s)
    try:
        await cluster.start(*cluster.founders)
        await cluster.settle("n1")
        await cluster.issue_tokens(1)
        yield cluster
        cluster.check_failures()
    finally:
        await cluster.close()


async def retire_n2(cluster):
    await cluster.retire_node("n2")
    await cluster.until(lambda: not cluster.table().held(cluster.members()["n2"].raft_id), "n2_loses_its_places")
    await cluster.change_settings()


async def outrun_the_logs(cluster):
    """Write more than the logs keep, so that a node that is down will need a snapshot of every group."""
    for number in range(30):
        await cluster.check_service()
        await cluster.call(cluster.leader(META_GROUP), "PUT", f"/v1/queues/other-{number}", {})


async def check_that_n2_obeys(cluster, unready_reasons=()):
    await asyncio.sleep(PROMISE_S)
    assert await cluster.obeys("n2", cluster.changes[-1]) and cluster.nodes["n2"].readiness().reasons == unready_reasons


@pytest.mark.parametrize("node_count", [4, pytest.param(7, marks=pytest.mark.soak)])
async def test_a_node_obeys_after_it_was_drained_and_lost_its_place(monkeypatch, node_count):
    async with running(monkeypatch, node_count) as cluster:
        await retire_n2(cluster)
        await cluster.start_node("n2")
        await check_that_n2_obeys(cluster)


async def test_the_simulation_finds_a_node_that_serves_without_a_place_in_the_meta_group(monkeypatch):
    async with running(monkeypatch, 4) as cluster:
        await retire_n2(cluster)
        monkeypatch.setattr(placement, "_meta_change", lambda *_: None)
        monkeypatch.setattr(MetaGate, "mark_for_peers", lambda _: None)
        await asyncio.sleep(1)
        await cluster.start_node("n2")
        with pytest.raises(AssertionError, match="changes_are_obeyed"):
            await check_that_n2_obeys(cluster)


@pytest.mark.parametrize("step", ["start", "replace"])
async def test_a_node_obeys_while_slow_copies_hold_all_slots(monkeypatch, step):
    async with running(monkeypatch, 4, group_count=8) as cluster:
        cluster.copy_delay_s = 300
        await cluster.stop_node("n2")
        await outrun_the_logs(cluster)
        await asyncio.sleep(8)
        assert sum(row.change is not None for row in cluster.table().groups.values()) == 4
        await cluster.change_settings()
        await getattr(cluster, f"{step}_node")("n2")
        await check_that_n2_obeys(cluster, ("the node is still copying its groups",) if step == "replace" else ())


async def test_a_node_obeys_from_its_first_request_after_a_restart(monkeypatch):
    async with running(monkeypatch, 3) as cluster:
        await cluster.disks["n2"].sync()  # a node that lost the token with its power would catch up to look for it
        await cluster.stop_node("n2")
        await cluster.check_service()
        await cluster.change_settings()
        cluster.disks["n2"].extra_delay_ms = 300  # so that the request comes before the missed entries are applied
        await cluster.start("n2")
        assert await cluster.obeys("n2", cluster.changes[-1])


async def test_a_node_outside_the_meta_group_lets_an_upgrade_continue_and_is_then_repaired(monkeypatch):
    async with running(monkeypatch, 4) as cluster:
        await retire_n2(cluster)
        leader = cluster.nodes[cluster.leader(META_GROUP)]
        with pytest.MonkeyPatch.context() as old_release:  # only the meta group's leader has not been upgraded
            old_release.setattr(placement, "_meta_change", lambda *_: None)
            old_release.setattr(leader.meta_gate, "mark_for_peers", lambda: None)
            await asyncio.sleep(1)
            await cluster.start_node("n2")
            await asyncio.sleep(PROMISE_S)
            assert cluster.nodes["n2"].readiness().ready
        await check_that_n2_obeys(cluster)


async def test_no_other_node_may_stop_while_a_ready_voter_waits_for_snapshots(monkeypatch):
    async with running(monkeypatch, 3, group_count=6, replace_after_s=0) as cluster:
        await cluster.settle("n1", lambda status: not stop_blockers(status))
        cluster.copy_delay_s = 300
        await cluster.stop_node("n2")
        await outrun_the_logs(cluster)
        await cluster.change_settings()
        assert stop_blockers(await cluster.settle("n1")) == ["these members are down: n2"]
        await cluster.start_node("n2")
        await check_that_n2_obeys(cluster)
        status = await cluster.settle("n1")
        assert (stop_blockers(status, ["n3"]), stop_blockers(status, ["n2"])) == (["n2 is catching up in 6 of 7 groups"], [])
        cluster.copy_delay_s = 0
        await cluster.settle("n1", lambda status: not stop_blockers(status))
