"""Time-zone data that changes under several nodes: all go on, and what waits follows, whoever leads it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.harness.cluster import GROUP_COUNT, TestCluster, open_test_cluster
from tests.harness.zone_data import zone_data
from wheelsched.core.errors import OutcomeUnknown
from wheelsched.cron import ZoneData
from wheelsched.model.commands import AnyCommand, ApplyTimeZoneUpdate, Reply
from wheelsched.model.rows import JobSpec, encode_spec
from wheelsched.model.schedules import Definition
from wheelsched.services import time_zones

pytestmark = pytest.mark.virtual_time

TENANT = "default"
SPEC = encode_spec(JobSpec())
SOON = {"zone_check_interval_s": 0.05}


@pytest.fixture(autouse=True)
def installed_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time_zones, "SETTLE_S", 0.01)


async def put_schedules(cluster: TestCluster, count: int = 12) -> None:
    """Every morning at nine in Berlin, spread over all groups."""
    for number in range(count):
        definition = Definition(b"", TENANT, f"s{number}", "q", cron="0 9 * * *", zone="Europe/Berlin", spec=SPEC)
        await cluster.leader(TENANT, definition.name).schedules.put(definition)


async def versions(cluster: TestCluster) -> set[str]:
    """By which data what waits was computed."""
    schedules, _ = await cluster.face(1).schedules.page(TENANT, queue="", after="", limit=100)
    return {each.course.zone_version for each in schedules}


async def wait_until(is_so: Callable[[], bool]) -> None:
    async with asyncio.timeout(20):
        while not is_so():  # noqa: ASYNC110  # what is waited for is in several nodes
            await asyncio.sleep(0.01)


@pytest.mark.slow
async def test_a_cluster_outlives_new_zone_data_and_follows_it(tmp_path: Path) -> None:
    """`pip install --upgrade tzdata` on all machines at once."""
    folder = zone_data(tmp_path / "zones", "2098a")
    async with open_test_cluster(read_zones=lambda: ZoneData.of_folder(folder), scheduler=SOON) as cluster:
        await put_schedules(cluster)
        zone_data(folder, "2099a", Berlin="Asia/Tokyo")
        faces = [cluster.face(node) for node in cluster.nodes]
        await wait_until(lambda: all(face.zones.version == "2099a" and face.zones.is_followed for face in faces))
        assert await versions(cluster) == {"2099a"}
        assert not [number for number, node in cluster.nodes.items() if node.has_ended]


@pytest.mark.slow
async def test_who_comes_to_lead_a_group_with_newer_data_moves_what_waits_there(tmp_path: Path) -> None:
    """One node has the new data, the others do not: what it leads follows, and nobody takes it back."""
    old, new = zone_data(tmp_path / "old", "2098a"), zone_data(tmp_path / "new", "2099a", Berlin="Asia/Tokyo")
    installed = [old]
    async with open_test_cluster(read_zones=lambda: ZoneData.of_folder(installed[0]), scheduler=SOON) as cluster:
        await put_schedules(cluster)
        upgraded = cluster.face(3)
        installed[0] = new
        await upgraded.zones.reload()
        installed[0] = old
        for group in range(GROUP_COUNT):
            leader = cluster.leader_of(group)
            assert leader is not None
            if leader != 3:
                cluster.face(leader).replicas.transfer(group, upgraded.replicas.node_id)
        await wait_until(lambda: len(upgraded.dispatcher.led) == GROUP_COUNT and upgraded.zones.is_followed)
        assert await versions(cluster) == {"2099a"}
        await cluster.nodes[3].stop()
        await cluster.wait_led()
        await wait_until(lambda: all(cluster.face(node).zones.is_followed for node in (1, 2)))
        assert await versions(cluster) == {"2099a"}


@pytest.mark.slow
async def test_a_cluster_asked_to_reload_its_zone_data_moves_each_schedule_once(tmp_path: Path) -> None:
    folder = zone_data(tmp_path / "zones", "2098a")
    async with open_test_cluster(read_zones=lambda: ZoneData.of_folder(folder)) as cluster:
        await put_schedules(cluster)
        zone_data(folder, "2098a", Berlin="Asia/Tokyo")  # patched, under the same version
        told = await cluster.face(2).zones.reload_everywhere()
        assert (told.version, told.zones, told.moved) == ("2098a", ("Europe/Berlin",), 12)
        assert (await cluster.face(1).zones.reload_everywhere()).moved == 0


async def test_a_move_that_came_to_nothing_is_tried_again(tmp_path: Path) -> None:
    """The outcome of one is not known; the group is looked through anew, by the rules of a patched copy as well."""
    folder = zone_data(tmp_path / "zones", "2098a")
    async with open_test_cluster(1, read_zones=lambda: ZoneData.of_folder(folder), scheduler=SOON) as cluster:
        await put_schedules(cluster)
        local = cluster.face(1)
        propose = local.zones._propose
        lost: list[AnyCommand] = []

        async def lose_the_first(group: int, command: AnyCommand) -> Reply:
            if not lost:
                assert isinstance(command, ApplyTimeZoneUpdate)
                lost.append(command)
                raise OutcomeUnknown("the leader changed")
            return await propose(group, command)

        local.zones._propose = lose_the_first
        zone_data(folder, "2098a", Berlin="Asia/Tokyo")
        assert (await local.zones.reload_everywhere()).moved < 12
        await wait_until(lambda: local.zones.is_followed)
        assert lost and (await local.zones.reload_everywhere()).moved == 0
