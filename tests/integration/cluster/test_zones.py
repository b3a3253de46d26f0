"""Whole nodes spread their groups over zones, and the cluster outlasts any one zone."""

from __future__ import annotations

import asyncio
import random
from collections import Counter

import pytest

from tests.harness.http import call
from tests.harness.socket_cluster import GROUPS, SocketCluster, all_there, cluster_of, create, in_memory, is_settled, metrics_of
from wheelsched.cluster.membership.admin import ClusterStatusReport

pytestmark = pytest.mark.virtual_time

NAMES = [f"n{number}" for number in range(1, 10)]
# Neighbours by name share a zone, which is the worst case for the initial placement.
PLACES = {name: (zone, "") for name, zone in zip(NAMES, "aaabbbccc", strict=True)}


def warnings_of(view: ClusterStatusReport, *codes: str) -> list[str]:
    return [risk.detail for risk in view.risks if risk.code in codes]


def is_spread(view: ClusterStatusReport) -> bool:
    zones = {member.name: member.zone for member in view.members}
    counts = [Counter(zones[replica.name] for replica in group.replicas if replica.role == "voter") for group in view.groups]
    shapes = [sorted(count.values()) for count in counts]
    at_risk = warnings_of(view, "zone-risk", "zone-unset")
    return view.is_settled and is_settled(view) and shapes == [[1, 1, 1]] * GROUPS + [[1, 2, 2]] and not at_risk


async def troubles(cluster: SocketCluster) -> dict[str, tuple[str, int]]:
    found = (await call(cluster.nodes["n1"], "GET", "/v1/overview"))["trouble"]
    return {trouble["code"]: (trouble["severity"], trouble["count"]) for trouble in found if not trouble["queue"]}


@pytest.mark.slow
async def test_a_cluster_founded_in_three_zones_outlasts_each_of_them(monkeypatch: pytest.MonkeyPatch) -> None:
    in_memory(monkeypatch).kept = dict.fromkeys(NAMES)
    async with cluster_of(*NAMES, places=PLACES) as cluster:
        cluster.poll_s = 0.5
        jobs = await create(cluster.nodes["n1"], 20)
        await cluster.wait(is_spread)
        for zone in "abc":
            lost = [name for name in NAMES if PLACES[name][0] == zone]
            for name in lost:
                await cluster.kill(name)
            await asyncio.sleep(5)
            name, node = next(iter(cluster.nodes.items()))
            assert is_settled(await cluster.view(name)), "every group has a leader again, and no replica is moving"
            jobs += await create(node, 20)
            assert await all_there(node, jobs)
            await asyncio.gather(*(cluster.start(name, NAMES) for name in lost))
            await cluster.wait(lambda view: is_spread(view) and all(member.is_up for member in view.members))


@pytest.mark.slow
async def test_a_cluster_that_grows_out_of_one_zone_warns_until_it_is_spread(monkeypatch: pytest.MonkeyPatch) -> None:
    in_memory(monkeypatch)
    async with cluster_of(*NAMES[:3], spare=NAMES[3:], places=PLACES) as cluster:
        cluster.poll_s = 0.5
        first = cluster.nodes["n1"]
        jobs = await create(first, 20)
        view = await cluster.wait(lambda view: bool(warnings_of(view, "zone-risk")) and view.is_settled)
        assert "at least three zones" in warnings_of(view, "zone-risk")[0]
        assert await troubles(cluster) == {"zone-risk": ("warning", GROUPS + 1)}
        assert (await metrics_of(first))["groups_at_zone_risk"] == GROUPS + 1
        for name in random.Random(1).sample(NAMES[3:], 6):
            await cluster.add(name)
        await cluster.wait(lambda view: is_spread(view) and all(member.state == "active" for member in view.members))
        assert "zone-risk" not in await troubles(cluster)
        assert (await metrics_of(first))["groups_at_zone_risk"] == 0
        assert [node["zone"] for node in (await call(first, "GET", "/v1/cluster"))["nodes"]] == list("aaabbbccc")
        assert await all_there(first, jobs)


@pytest.mark.slow
async def test_data_is_spread_once_the_nodes_are_restarted_with_zones(monkeypatch: pytest.MonkeyPatch) -> None:
    in_memory(monkeypatch).kept = dict.fromkeys(NAMES)
    async with cluster_of(*NAMES) as cluster:
        cluster.poll_s = 0.5
        jobs = await create(cluster.nodes["n1"], 20)
        await cluster.wait(lambda view: view.is_settled)
        cluster.places = PLACES
        for name in NAMES:
            await cluster.stop(name)
            await cluster.start(name, NAMES)
        await cluster.wait(is_spread)
        assert await all_there(cluster.nodes["n1"], jobs)


@pytest.mark.slow
async def test_nodes_that_share_two_machines_get_a_warning_of_their_own(monkeypatch: pytest.MonkeyPatch) -> None:
    in_memory(monkeypatch)
    async with cluster_of("n1", "n2", "n3", places={"n1": ("", "x"), "n2": ("", "x"), "n3": ("", "y")}) as cluster:
        await cluster.wait(lambda view: bool(warnings_of(view, "machine-risk")))
        assert await troubles(cluster) == {"machine-risk": ("warning", GROUPS + 1)}
        seen = await metrics_of(cluster.nodes["n1"])
        assert (seen["groups_at_machine_risk"], seen["groups_at_zone_risk"]) == (GROUPS + 1, 0)
