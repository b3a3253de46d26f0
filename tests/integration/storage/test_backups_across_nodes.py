"""The continuous backup of a cluster with real membership: standby nodes, orderly stops and outages."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from tests.harness.backups import SimulatedBucket, rebuild_all
from tests.harness.http import call
from tests.harness.socket_cluster import SocketCluster, cluster_of, create, in_memory, is_settled, metrics_of
from wheelsched.core.settings import BackupSettings
from wheelsched.services.backup.continuous import layout, service
from wheelsched.services.backup.continuous.timelines import read_timelines

pytestmark = [pytest.mark.virtual_time, pytest.mark.blocking_allowed, pytest.mark.slow]

NAMES = ("n1", "n2", "n3")


async def wait_current(cluster, *, other_than=None):
    async with asyncio.timeout(30):
        while True:
            status = await call(cluster.nodes["n1"], "GET", "/v1/backups/continuous")
            if status["state"] == "current" and status["timeline"] != other_than:
                return status
            await asyncio.sleep(0.5)


@asynccontextmanager
async def backed_up_cluster(monkeypatch, lag_max_s):
    in_memory(monkeypatch).kept = dict.fromkeys(NAMES)
    bucket, settings, backups = SimulatedBucket(), SocketCluster.settings, BackupSettings(url="s3://bucket", lag_max_s=lag_max_s)
    bucket.delay_s = 0.1
    monkeypatch.setattr(service, "open_bucket", lambda _url: bucket)
    monkeypatch.setattr(SocketCluster, "settings", lambda *arguments: replace(settings(*arguments), backups=backups))
    async with cluster_of(*NAMES, spare=["s1"]) as cluster:
        await wait_current(cluster)
        yield cluster, bucket


@pytest.mark.parametrize("at_once", [False, True], ids=["in turn", "at once"])
async def test_an_orderly_stop_completes_the_backup_without_a_warning(monkeypatch, tmp_path, at_once):
    async with backed_up_cluster(monkeypatch, 60) as (cluster, bucket):
        job_ids = set(await create(cluster.nodes["n1"], 50))
        await asyncio.sleep(0.1)
        with capture_logs() as logs:
            for names in [NAMES] if at_once else [[name] for name in NAMES]:
                await asyncio.gather(*map(cluster.stop, names))
    reader = await bucket.frozen()
    assert (await rebuild_all(reader, tmp_path, reader.timeline.latest_ms())).job_ids == job_ids
    assert "backup_incomplete" not in {entry["event"] for entry in logs}
    assert not reader.timeline.may_be_growing(reader.timeline.latest_ms())


async def test_a_rolling_restart_is_not_taken_for_the_end_of_the_backup(monkeypatch):
    async with backed_up_cluster(monkeypatch, 60) as (cluster, bucket):
        for name in NAMES:
            await cluster.stop(name)
            assert not any(head.is_stopping for head in (await bucket.frozen()).timeline.heads.values())
            await cluster.start(name, NAMES)
            await cluster.wait(lambda view: all(member.is_up for member in view.members))


async def test_a_node_that_stops_without_a_majority_warns_of_what_the_backup_lacks(monkeypatch):
    async with backed_up_cluster(monkeypatch, 60) as (cluster, _):
        await asyncio.sleep(3)
        await create(cluster.nodes["n1"], 50)
        await asyncio.sleep(1)
        await asyncio.gather(cluster.kill("n2"), cluster.kill("n3"))
        with capture_logs() as logs:
            await cluster.stop("n1")
    assert [bool(entry["restorable_until"]) for entry in logs if entry["event"] == "backup_incomplete"] == [True]


async def test_a_standby_node_reports_no_lag_and_knows_which_entries_it_may_drop(monkeypatch):
    async with backed_up_cluster(monkeypatch, 2) as (cluster, _):
        standby = await cluster.add("s1", standby=True)
        await cluster.wait(is_settled)
        await asyncio.sleep(10)
        assert (await metrics_of(standby))["backup_lag_seconds"] == 0
        assert all(report.index for report in await standby.continuous_backups.reports())


async def test_all_nodes_move_to_one_new_timeline_if_another_cluster_writes_to_theirs(monkeypatch):
    async with backed_up_cluster(monkeypatch, 2) as (cluster, bucket):
        old = (await wait_current(cluster))["timeline"]
        bucket.files[layout.head_name(old, 0, 999, 1, "c0ffee")] = b""
        new = (await wait_current(cluster, other_than=old))["timeline"]
        assert {timeline.id for timeline in await read_timelines(bucket) if timeline.ranges} == {old, new}


async def test_the_overview_reports_an_outage_of_the_bucket(monkeypatch):
    async with backed_up_cluster(monkeypatch, 2) as (cluster, bucket):
        for bucket.is_down in (True, False):
            await asyncio.sleep(7)
            trouble = (await call(cluster.nodes["n2"], "GET", "/v1/overview"))["trouble"]
            assert [each["code"] for each in trouble] == ["backup-behind"] * bucket.is_down
