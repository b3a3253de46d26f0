"""What an operator sees of a forced promotion: refusals, the hold, the old side's end, the way back, and `cluster.standby_lag_max_s`."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from tests.harness.risks import risk_details
from tests.harness.virtual_regions import VirtualRegions, open_regions
from tests.sim.promotion_sim import Load, check_jobs, promote
from wheelsched.cluster.promotion import coordinator
from wheelsched.core.errors import CursorExpired, InvalidRequest, Unavailable
from wheelsched.core.instants import parse_instant
from wheelsched.core.settings import NodeSettings

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

OLD, NEW = ("n1", "n2", "n3"), ("s1", "s2", "s3")


async def claim(regions: VirtualRegions, name: str) -> list[Any]:
    jobs: list[Any] = (await regions.call(name, "POST", "/v1/queues/q:claim", {"max": 10, "wait_s": 1}))["jobs"]
    return jobs


async def test_an_unsafe_promotion_is_refused_and_changes_nothing() -> None:
    async with open_regions(group_count=1) as regions:
        with pytest.raises(InvalidRequest, match=r"s\d still hears from n\d, which leads a group"):
            await promote(regions, "s1")
        with pytest.raises(InvalidRequest, match="n1 is not a standby node"):
            await promote(regions, "n1")
        with pytest.raises(InvalidRequest, match="hold needs force"):
            await regions.call("s1", "POST", "/v1/cluster:promote", {"hold": True})
        await regions.kill(*OLD, "s3")
        for without, reason in (
            ([], "no response from s3; .* `--without s3`"),
            (["s2", "s3"], "group 0 has only 1 of its 3 standby copies at hand, and needs a majority; bring back s2, s3"),
            (["n1"], "n1 cannot be left out, because it is not one of the standby nodes: s1, s2, s3"),
            (["s1"], "s1 cannot be left out, because it is this node"),
        ):
            with pytest.raises(InvalidRequest, match=reason):
                await promote(regions, "s1", without=without)
        assert [regions.identity(name).seal for name in NEW] == [None] * 3
        await regions.start(*OLD, "s3")
        cluster = await regions.settle("n1", lambda cluster: all(node["up"] for node in cluster["nodes"]))
        assert (cluster["era"], len(cluster["nodes"])) == (0, 6)


async def test_a_cluster_is_held_and_released_and_goes_back_to_the_old_machine() -> None:
    async with open_regions(active=1, standby=1) as regions:
        job = await regions.call("n1", "POST", "/v1/jobs", {"queue": "q"})
        cursor = (await regions.call("n1", "GET", "/v1/events"))["next_cursor"]
        await asyncio.sleep(1)
        await regions.kill("n1")
        outcome = await promote(regions, "s1", hold=True)
        assert (outcome["era"], outcome["held"], [group["group"] for group in outcome["groups"]]) == (1, True, ["0", "1", "meta"])
        await regions.settle("s1")
        assert await promote(regions, "s1") == outcome
        assert await claim(regions, "s1") == []
        with pytest.raises(CursorExpired):
            await regions.call("s1", "GET", f"/v1/events?cursor={cursor}")
        (entry,) = (await regions.call("s1", "GET", "/v1/audit?action=cluster_promote"))["entries"]
        assert entry["object"] == "era 1"
        assert (await regions.call("s1", "POST", "/v1/hold:release"))["was_held"]
        assert [claimed["job_id"] for claimed in await claim(regions, "s1")] == [job["job_id"]]

        # The old node stops at its first contact, and then no longer needs any.
        await regions.start("n1")
        await regions.until(lambda: "n1" in regions.ended, "the_old_side_stops", within_s=5)
        assert "promoted without n1 (era 1)" in regions.ended["n1"]
        regions.cut(["n1"], ["s1"])
        await regions.start("n1")
        assert "promoted without n1 (era 1)" in regions.ended["n1"]

        regions.links.heal()
        regions.wipe("n1")
        await regions.add("n1", at="s1", standby=True)
        await regions.settle("s1", lambda cluster: len(cluster["nodes"]) == 2)
        with pytest.raises(InvalidRequest, match="s1 is not a standby node"):
            await promote(regions, "s1")
        assert await regions.call("n1", "POST", "/v1/cluster:promote") == {"era": 2, "held": False, "groups": []}
        await regions.settle("n1", lambda cluster: {group["leader"] for group in cluster["groups"]} == {"n1"})

        # The node that was once promoted by force can be promoted again.
        await asyncio.sleep(1)
        await regions.kill("n1")
        assert (await promote(regions, "s1"))["era"] == 3
        await regions.settle("s1")
        assert (await regions.call("s1", "GET", f"/v1/jobs/{job['job_id']}"))["queue"] == "q"


async def test_a_planned_promotion_that_loses_the_old_side_halfway_is_finished_by_force() -> None:
    async with open_regions() as regions:
        old = Load(regions, OLD).start()
        await regions.until(lambda: old.claims, "jobs_run")
        await regions.call("s1", "POST", "/v1/cluster:promote")
        copies = [regions.nodes[name].replicas for name in NEW]
        await regions.until(lambda: any(one.configuration(0).is_voter(one.node_id) for one in copies), "voters_move")
        await regions.kill(*OLD)
        old.stop()
        outcome = await promote(regions, "s1")
        assert outcome["era"] == 2
        await regions.settle("s1")
        new = Load(regions, NEW).start()
        await regions.until(lambda: new.claims, "jobs_run")
        new.stop_producing()
        await check_jobs(regions, "s1", outcome, old, new)
        new.stop()


@pytest.mark.parametrize("waits", [True, False], ids=["as built", "planted bug: no wait"])
async def test_with_a_lag_limit_the_old_side_stops_before_the_new_one_starts(waits: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not waits:
        monkeypatch.setattr(coordinator.ForcedPromotionCoordinator, "_outwait_old_side", lambda *_: asyncio.sleep(0))
    size = 3 if waits else 1
    async with open_regions(active=size, standby=size, lag_max_s=6) as regions:
        old = Load(regions, OLD[:size]).start()
        await regions.until(lambda: old.claims, "jobs_run")
        regions.cut(OLD[:size], NEW[:size])
        cut_ms = regions.clock.wall_ms()
        new = Load(regions, NEW[:size]).start()
        outcome = await promote(regions, "s1")
        await regions.until(lambda: new.claims and regions.clock.wall_ms() > cut_ms + 7_000, "jobs_run")
        old.stop()
        new.stop_producing()
        lost = await check_jobs(regions, "s1", outcome, old, new)
        new.stop()
    assert (old.claims[-1][0] < new.claims[0][0]) == waits
    lost_ms = [old.acknowledged[job] for job in lost]
    assert 4_000 < max(lost_ms) - min(lost_ms) <= 6_000


async def test_the_lag_limit_stops_the_active_side_until_it_is_lifted() -> None:
    async with open_regions(active=1, standby=3, group_count=1, lag_max_s=5) as regions:

        async def takes_writes() -> bool:
            try:
                await regions.call("n1", "POST", "/v1/jobs", {"queue": "q"})
            except Unavailable as error:
                if "cluster.standby_lag_max_s" not in error.detail:
                    raise
                return False
            return True

        assert await takes_writes()
        regions.cut(["n1"], NEW)
        await asyncio.sleep(5)
        assert not await takes_writes()
        (trouble,) = [each for each in (await regions.call("n1", "GET", "/v1/overview"))["trouble"] if each["code"] == "no-leader"]
        assert "cluster.standby_lag_max_s" in trouble["detail"] and "no leader" not in trouble["detail"]
        assert trouble["detail"] in risk_details(await regions.call("n1", "GET", "/v1/cluster"), "waiting-for-standby")
        await regions.kill("n1")
        await regions.start("n1")
        assert not await takes_writes(), "a restart must not give the old side more time"
        regions.nodes["n1"].use_standby_lag_max(0)
        assert await takes_writes()
        regions.nodes["n1"].use_standby_lag_max(5)
        await asyncio.sleep(5)
        assert not await takes_writes()
        regions.links.heal()
        await regions.until(lambda: regions.nodes["n1"].replicas.leads(0), "the_group_resumes")
        assert await takes_writes()
        await regions.kill(*NEW)
        await asyncio.sleep(5)
        assert not await takes_writes()
        for name in NEW:
            await regions.call("n1", "DELETE", f"/v1/cluster/nodes/{name}?force=true")
        await regions.until(lambda: regions.nodes["n1"].replicas.leads(0), "the_group_resumes")
        assert await takes_writes()


async def test_a_long_lag_limit_tells_the_caller_when_to_come_back() -> None:
    async with open_regions(active=1, standby=1, group_count=1, lag_max_s=20) as regions:
        await regions.kill("n1")
        with pytest.raises(Unavailable, match=r"sealed, but .* up to 22 s more"):
            await promote(regions, "s1")
        # Until the promotion is complete, the old side is rejected but not told to stop, for it may be all that is left.
        await regions.start("n1")
        assert "n1" in regions.nodes
        await asyncio.sleep(8)
        assert (await promote(regions, "s1"))["era"] == 1
        await regions.until(lambda: "n1" in regions.ended, "the_old_side_stops", within_s=5)


async def test_with_a_lag_limit_an_old_write_survives_a_crash_of_the_standby_nodes_too() -> None:
    """A replica saves its commit index with the next entry, and a quiet group has none."""
    async with open_regions(active=1, standby=1, group_count=1, lag_max_s=5) as regions:
        job = await regions.call("n1", "POST", "/v1/jobs", {"queue": "q", "delay_s": 3_600})
        await asyncio.sleep(5)
        await regions.kill("n1", "s1")
        await regions.start("s1")
        await promote(regions, "s1")
        await regions.settle("s1")
        assert (await regions.call("s1", "GET", f"/v1/jobs/{job['job_id']}"))["status"] == "SCHEDULED"


async def test_an_empty_node_joins_a_cluster_whose_members_have_all_been_added_again() -> None:
    """No member then has the raft id that the settings imply."""
    async with open_regions(active=1, standby=1, group_count=1) as regions:
        for era, (old, new) in enumerate([("n1", "s1"), ("s1", "n1")], 1):
            await regions.kill(old)
            assert (await promote(regions, new))["era"] == era
            await regions.settle(new)
            regions.wipe(old)
            await regions.add(old, at=new, standby=True)
            await regions.settle(new, lambda cluster: len(cluster["nodes"]) == 2)


async def test_the_lag_limit_also_stops_an_old_side_that_is_cut_off_during_a_planned_promotion() -> None:
    """The old side's nodes are then flagged as standby nodes, but still lead, and must not confirm their own writes."""
    async with open_regions(active=1, standby=1, lag_max_s=5) as regions:
        await regions.call("s1", "POST", "/v1/cluster:promote")
        regions.cut(["n1"], ["s1"])
        old = Load(regions, ["n1"]).start()
        await regions.until(lambda: old.claims, "jobs_run")
        await promote(regions, "s1")
        promoted_ms = regions.clock.wall_ms()
        await asyncio.sleep(3)
        old.stop()
    assert max(*old.acknowledged.values(), old.claims[-1][0]) < promoted_ms


async def test_a_new_node_is_not_taken_for_the_old_side_by_a_member_that_has_not_heard_of_it() -> None:
    async with open_regions(active=3, standby=3, group_count=1) as regions:
        await regions.kill(*OLD)
        await promote(regions, "s1")
        await regions.settle("s1")
        regions.cut(["s3"], ["s1", "s2"])
        await asyncio.sleep(5)
        regions.wipe("n1")
        await regions.add("n1", at="s1", standby=True)
        await regions.until(lambda: "n1" in regions.nodes or "n1" in regions.ended, "nodes_start")
        await asyncio.sleep(3)
        assert "n1" not in regions.ended
        regions.links.heal()
        await regions.settle("s1", lambda cluster: [node["up"] for node in cluster["nodes"]] == [True] * 4)


async def lose_the_old_side(regions: VirtualRegions) -> None:
    """Promote the standby nodes by force, and empty the old nodes' disks. Their settings still list only each other."""
    await regions.kill(*OLD)
    await promote(regions, "s1")
    await regions.settle("s1")
    for name in OLD:
        regions.wipe(name)


async def add_again(regions: VirtualRegions, *names: str) -> None:
    for name in names:
        address = regions.address(name)
        await regions.call("s1", "POST", "/v1/cluster/nodes", {"id": name, "http": address.http, "peer": address.peer, "standby": True})


async def test_empty_nodes_that_list_only_each_other_join_the_cluster_that_added_them() -> None:
    async with open_regions(group_count=1) as regions:
        await lose_the_old_side(regions)
        await add_again(regions, *OLD)
        await asyncio.sleep(5)
        await regions.start(*OLD)
        assert [regions.identity(name).era for name in OLD] == [1, 1, 1]
        await regions.settle("s1", lambda cluster: [node["up"] for node in cluster["nodes"]] == [True] * 6)


async def test_a_second_cluster_of_emptied_nodes_stops_when_the_real_one_reaches_it() -> None:
    async with open_regions(group_count=1) as regions:
        await lose_the_old_side(regions)
        await regions.start(*OLD)
        await add_again(regions, "n1")
        await regions.until(lambda: "n1" in regions.ended, "the_duplicate_stops", within_s=5)
        assert "has continued without this copy of n1" in regions.ended["n1"]
        # The two others were never added, but learn it from their former peer.
        regions.wipe("n1")
        await regions.start("n1")
        await regions.until(lambda: {"n2", "n3"} <= regions.ended.keys(), "the_duplicate_stops", within_s=10)
        await regions.settle("s1", lambda cluster: [node["up"] for node in cluster["nodes"]] == [True] * 4)


async def test_nodes_with_join_only_found_no_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_regions(group_count=1) as regions:
        await lose_the_old_side(regions)
        settings = regions.settings
        # One such node is enough, because founding needs the consent of all.
        monkeypatch.setattr(regions, "settings", lambda name: replace(settings(name), node=NodeSettings(id=name, join_only=name == "n1")))
        for name in OLD:
            regions.launch(name)
        await asyncio.sleep(10)
        assert all(regions.identity(name).is_blank for name in OLD)
        await add_again(regions, *OLD)
        await regions.settle("s1", lambda cluster: [node["up"] for node in cluster["nodes"]] == [True] * 6)


async def test_complete_until_is_not_in_the_future_after_a_wrong_clock_was_corrected() -> None:
    async with open_regions(active=1, standby=1, group_count=1) as regions:
        for ahead_ms in (300_000, 0):  # too small a leap for a rewind
            regions.clock.stepped_ms = ahead_ms
            await asyncio.sleep(2)
            await regions.call("n1", "POST", "/v1/jobs", {"queue": "q"})
        await asyncio.sleep(1)
        assert regions.nodes["s1"].replicas.group_state(0).time_ms > regions.clock.wall_ms()
        await regions.kill("n1")
        assert parse_instant((await promote(regions, "s1"))["groups"][0]["complete_until"]) <= regions.clock.wall_ms()
