"""A new cluster does not begin on a location that is in use, and a cluster that has data deletes nothing in another's."""

import asyncio
import json

import pytest
from msgspec.structs import replace

from tests.harness.node import make_settings, open_test_node
from tests.harness.objects import names_in, out_of_reach
from tests.harness.socket_cluster import SocketCluster, in_memory, is_settled, member
from tests.support.backups import back_up, backed_up, restored_node, upload_without_threads, wait_for
from wheelsched.cluster.membership.bootstrap import BootstrapRefused
from wheelsched.core.instants import INSTANT_MS_MAX
from wheelsched.node import build, open_node
from wheelsched.services.backup.continuous import service
from wheelsched.services.blobs.names import is_blob
from wheelsched.services.blobs.storage_owner import OWNER_NAME
from wheelsched.store import DataDirectoryUnusable

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]


def sharing(tmp_path, **cluster):
    return {"blobs": {"url": (tmp_path / "blobs").as_uri()}, "cluster": {"group_count": 1, **cluster}}


async def sweep(node):
    """Sweep twice, a week apart, and return the names of the blobs that are left."""
    for days in (0, 7):
        await node.advance(s=days * 86_400)
        assert await node.while_running(node.node.blobs.sweep("default", INSTANT_MS_MAX))
    return list(filter(is_blob, names_in(node.settings.blobs.url)))


async def risks(node):
    return [risk["code"] for risk in json.loads(await node.client.request("GET", "/v1/cluster"))["risks"]]


async def wait_for_warning(node):
    async with asyncio.timeout(30):
        while "storage-foreign" not in await risks(node):  # noqa: ASYNC110
            await asyncio.sleep(0.1)


async def start_and_stop(tmp_path, setting):
    settings = make_settings({setting: {"url": (tmp_path / "location").as_uri()}, "cluster": {"group_count": 1}})
    on_disk = replace(settings, node=replace(settings.node, data_dir=str(tmp_path / "data")), store=replace(settings.store, kind="rocksdb"))
    node = await open_node(on_disk)
    node.stop()
    await node.run()


@pytest.mark.parametrize(
    ("setting", "name"),
    [("blobs", OWNER_NAME), ("blobs", "2026-01-03/acme/blob"), ("backups", OWNER_NAME), ("backups", "timeline-0a/head")],
)
async def test_a_location_in_use_stops_only_a_node_without_data(tmp_path, setting, name):
    (path := tmp_path / "location" / name).parent.mkdir(parents=True)
    path.touch()
    with pytest.raises(DataDirectoryUnusable, match=rf"no data, but {setting}\.url .* restore a backup"):
        await start_and_stop(tmp_path, setting)
    assert not (tmp_path / "data").exists()
    with out_of_reach(tmp_path / "location"), pytest.raises(DataDirectoryUnusable, match="cannot check"):
        await start_and_stop(tmp_path, setting)
    (tmp_path / "location").rename(tmp_path / "away")
    await start_and_stop(tmp_path, setting)
    (tmp_path / "away").rename(tmp_path / "location")
    await start_and_stop(tmp_path, setting)
    with out_of_reach(tmp_path / "location"):
        await start_and_stop(tmp_path, setting)


@pytest.mark.parametrize(("name", "is_restored"), [("staging", True), ("prod", False)])
async def test_only_the_same_data_under_the_same_name_deletes_blobs(tmp_path, name, is_restored):
    async with open_test_node(settings=sharing(tmp_path, name="prod")) as production:
        await back_up(production, tmp_path / "backup")
        assert await sweep(production) == []
        await production.client.put_blob(b"1")
    settings = sharing(tmp_path, name=name)
    async with restored_node(tmp_path / "backup", settings=settings) if is_restored else open_test_node(settings=settings) as other:
        await other.advance(s=10 * 86_400)
        assert len(await sweep(other)) == 1
        await wait_for_warning(other)
        (tmp_path / "blobs" / OWNER_NAME).unlink()
        assert await sweep(other) == [] and not other.node.blobs.ownership.problem


async def test_a_cluster_whose_trusted_time_lags_unmarks_its_newest_blobs(tmp_path):
    async with open_test_node(settings=sharing(tmp_path)) as node:
        await node.client.jobs.create("q", payload_ref=await node.client.put_blob(b"1"))
        (blob,) = tmp_path.glob("blobs/*/default/blob_*")
        (marker := blob.with_suffix(".unused")).write_text("1")
        assert await node.while_running(node.node.blobs.sweep("", node.now_ms - 20 * 86_400_000))
        assert blob.exists() and not marker.exists()


async def test_a_cluster_backs_up_to_anothers_location_but_prunes_nothing_there(tmp_path, monkeypatch):
    monkeypatch.setattr(service, "_INTERVAL_SHARE", 0.0005)
    upload_without_threads(monkeypatch)
    async with backed_up(tmp_path.as_uri()) as owner:
        await wait_for(owner, lambda _: (tmp_path / OWNER_NAME).exists())
    pruned = []
    monkeypatch.setattr(service.GroupBackupWriter, "prune", lambda *_, **__: pruned.append(1))
    async with backed_up(tmp_path.as_uri()) as other:
        await wait_for(other, lambda reports: all("belongs to another cluster" in report.warning for report in reports))
    assert pruned == []


@pytest.mark.virtual_time
async def test_a_location_in_use_stops_founders_but_no_late_founder_and_no_new_member(monkeypatch):
    async def find_refusal(_settings):
        return refusal

    in_memory(monkeypatch)
    monkeypatch.setattr(build, "_founding_refusal", find_refusal)
    names, refusal = ("n1", "n2", "n3"), "the location is in use"
    with pytest.raises(BootstrapRefused, match=refusal):
        await SocketCluster(["n1"]).start("n1", ["n1"])
    cluster, refusal = SocketCluster((*names, "s1")), ""
    try:
        with monkeypatch.context() as patch:
            patch.setattr("tests.harness.socket_cluster.open_node", lambda *given, **more: open_node(*given, without=["n3"], **more))
            await asyncio.gather(cluster.start("n1", names), cluster.start("n2", names))
        refusal = "the location is in use"
        await cluster.start("n3", names)
        await cluster.wait(lambda view: is_settled(view) and len(view.members) == 3)
        await cluster.add("s1", standby=True)
        await cluster.kill("n3")
        await cluster.wait(lambda view: not member(view, "n3").is_up)
        await cluster.nodes["n1"].cluster.replace("n3", "", "")
        await cluster.start("n3", names)
    finally:
        for name in list(cluster.running):
            await cluster.kill(name)
