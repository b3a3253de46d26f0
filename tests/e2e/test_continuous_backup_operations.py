"""Continuous backups of real nodes that are stopped, upgraded, copied with rsync, or left idle."""

import asyncio
import io
import os
import re
import shutil
import subprocess
import sys
import time
from collections import Counter
from contextlib import closing, suppress

import pytest
import yaml
from http_calls import Http, wait_until

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.process import size
from tests.harness.releases import BESIDE_LAST_RELEASE, RELEASES, release_tree
from tests.harness.seaweed import BUCKET, run_seaweed
from wheelsched.core.ids import format_job_id
from wheelsched.core.instants import format_instant, parse_instant
from wheelsched.core.settings import StoreSettings
from wheelsched.model import keys
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.model.rows import decode_state
from wheelsched.store.object_store import ObjectStore
from wheelsched.store.rocks import RocksStore

RELEASE_0_3 = "7bbb9fb4"


@pytest.fixture
def start(tmp_path):
    clusters = []

    def start(node_count, settings=None, *, release=None, group_count=4, environment=None):
        settings = {"backups.url": (tmp_path / "backup").as_uri(), "scheduler.loop_lag_max_ms": 60_000, **(settings or {})}
        cluster = ClusterProcesses(tmp_path / f"cluster-{len(clusters)}", node_count, group_count=group_count, settings=settings)
        clusters.append(cluster)
        for node in cluster.nodes.values():
            node.release = release and release_tree(release)
            node.environment |= environment or {}
        cluster.start()
        cluster.wait("the backup is current", lambda: status(cluster).get("state") == "current", pause_s=0.2)
        return cluster

    yield start
    for cluster in clusters:
        cluster.kill()


@pytest.fixture
def restore(tmp_path, call):
    def restore(source, *options, release=None):
        file, data = tmp_path / "restored.yaml", tmp_path / "restored"
        shutil.rmtree(data, ignore_errors=True)
        file.write_text(yaml.safe_dump({"cluster": {"group_count": 4}, "node": {"data_dir": str(data)}}))
        arguments = ("restore", tmp_path / source, "-c", file, *options)
        if release:
            subprocess.run([sys.executable, "-m", "wheelsched.cli", *arguments], cwd=release_tree(release), check=True)
        else:
            code, _, error = call(*arguments)
            assert code == 0, error
        with closing(RocksStore(data, StoreSettings(), identity=None)) as store:
            return {format_job_id(decode_state(row).job_id) for _, row in store.scan(keys.STATE, b"", b"", 100_000)}

    return restore


def status(cluster):
    return cluster.ask("n1", "/v1/backups/continuous") or {}


def create(cluster, count, payload_bytes=10):
    def create_one(http):
        job, key = {"queue": "q", "payload": os.urandom(payload_bytes).hex(), "delay_s": 3_600}, os.urandom(8).hex()
        body = {"jobs": [job | {"idempotency_key": key}]}
        return wait_until(lambda: http.call("POST", "/v1/jobs:batch", body).body.get("results", [{}])[0].get("job"))["job_id"]

    with Http(cluster.nodes["n1"].url) as http:
        return {create_one(http) for _ in range(count)}


def wait_covered(cluster):
    """Wait until the backup covers the present, and return that time."""
    now_ms = time.time_ns() // 1_000_000 + 1
    cluster.wait(
        "the backup catches up", lambda: (at := status(cluster).get("restorable_until")) and parse_instant(at) > now_ms, pause_s=0.2
    )
    return format_instant(now_ms)


def test_stopping_the_nodes_in_turn_completes_the_backup(start, restore):
    cluster = start(3)
    job_ids = create(cluster, 200)
    for node in cluster.nodes.values():
        assert node.terminate()[0] == 0
    assert restore("backup") == job_ids


def test_a_slow_rsync_of_a_live_backup_is_restored_to_a_time_before_it_began(start, restore, tmp_path):
    if shutil.which("rsync") is None:
        pytest.skip("no rsync")
    cluster = start(1, {"backups.lag_max_s": 1})
    job_ids = create(cluster, 40, 10_000)
    at = wait_covered(cluster)
    # This file comes first, as large base copies would, so that the heads are read long after they were listed.
    (tmp_path / "backup/padding").write_bytes(os.urandom(size("RSYNC_S", 4) * 400_000))
    with subprocess.Popen(["rsync", "-a", "--bwlimit=400", f"{tmp_path}/backup/", f"{tmp_path}/offsite/"]) as rsync:
        while rsync.poll() is None:
            create(cluster, 1)
            time.sleep(0.1)
    assert rsync.returncode in (0, 24)  # the second means that some heads were pruned meanwhile
    assert restore("offsite", "--at", at) == job_ids if rsync.returncode == 0 else restore("offsite") <= job_ids


def test_the_last_release_restores_a_backup_that_is_held_at_its_format(start, restore):
    cluster = start(1, {"backups.lag_max_s": 1} | BESIDE_LAST_RELEASE)
    job_ids = create(cluster, 20)
    assert cluster.nodes["n1"].terminate()[0] == 0
    assert restore("backup", release=RELEASES[-1]) == job_ids


@pytest.mark.parametrize("node_count", [1, pytest.param(3, marks=pytest.mark.soak)])
def test_an_upgraded_cluster_continues_the_backup_of_release_0_3(start, restore, call, tmp_path, node_count):
    cluster = start(node_count, {"backups.lag_max_s": 1}, release=RELEASE_0_3)
    early = create(cluster, 20)
    at, job_ids = wait_covered(cluster), set(early)
    assert restore("backup") == early
    for node in cluster.nodes.values():
        node.terminate()
        node.release = None
    cluster.start()

    def formats():
        return {group["format"] for group in (cluster.ask("n1", "/v1/cluster") or {"groups": []})["groups"]}

    cluster.wait("the format has switched", lambda: formats() == {NEWEST_FORMAT}, pause_s=0.2)
    job_ids |= create(cluster, 20)
    wait_covered(cluster)
    cluster.kill()
    assert call("verify", tmp_path / "backup")[0] == 0
    assert len(list(tmp_path.glob("backup/*/bases/000/*"))) == 1
    assert (restore("backup", "--at", at), restore("backup")) == (early, job_ids)


@pytest.mark.soak
@pytest.mark.timeout(4_000)
@pytest.mark.blocking_allowed
async def test_an_idle_node_makes_at_most_a_third_of_the_requests_of_release_0_3(start, tmp_path, monkeypatch):
    """Count 50 minutes of the default settings, with the uploads and the canaries sped up alike."""
    speedup, counts = size("IDLE_SPEEDUP", 15), {"old": Counter(), "new": Counter()}

    async def forward(reader, writer):
        with suppress(OSError), closing(writer):
            while data := await reader.read(1 << 20):
                if found := re.match(rb"([A-Z]+) /\S* HTTP/1.1\r\n", data):
                    name = next(name for name in counts if f"/{BUCKET}-{name}".encode() in found[0])
                    counts[name][found[1].decode()] += 1
                writer.write(data)

    with run_seaweed(tmp_path / "seaweed") as seaweed:

        async def connect(reader, writer):
            upstream = await asyncio.open_connection("127.0.0.1", int(seaweed.environment["AWS_ENDPOINT_URL"].rpartition(":")[2]))
            await asyncio.gather(forward(reader, upstream[1]), forward(upstream[0], writer))

        with closing(await asyncio.start_server(connect, "127.0.0.1", 0)) as proxy:
            for name in [name for name in os.environ if name.startswith("AWS_")]:
                monkeypatch.delenv(name)
            for name, value in seaweed.environment.items():
                monkeypatch.setenv(name, value)
            for name in counts:
                await ObjectStore(f"s3://{BUCKET}-{name}", "").put("ready", io.BytesIO(b"1"))  # creates the bucket
            environment = seaweed.environment | {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}"}
            for name, release in (("old", RELEASE_0_3), ("new", None)):
                settings = {"backups.lag_max_s": 60 // speedup, "scheduler.canary_interval_s": 60 // speedup}
                await asyncio.to_thread(
                    start,
                    1,
                    settings | {"backups.url": f"s3://{BUCKET}-{name}/b"},
                    release=release,
                    group_count=32,
                    environment=environment,
                )
            await asyncio.sleep(120 / speedup)
            for counter in counts.values():
                counter.clear()
            await asyncio.sleep(3_000 / speedup)
            counts["new"]["GET"] += 2 * 33 * (speedup > 1)  # the check for missing files is not sped up
            old, new = counts["old"].total(), counts["new"].total()
            print(f"\nrequests: {counts}; {new} against {old} ({new / old:.1%})")
            assert 0 < 3 * new <= old
