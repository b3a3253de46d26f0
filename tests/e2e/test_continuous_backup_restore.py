"""Restores of a continuous backup into real nodes: one node at a time, into more groups, and killed at every step."""

import multiprocessing
import os
import random
import shutil
import signal
import sys
import time
from itertools import count

import pytest
import yaml
from http_calls import Http, wait_until

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.machines import Machines
from tests.harness.process import NodeProcess, start_fork_server
from tests.harness.restore_crashes import restore_until
from wheelsched.client import Client
from wheelsched.core.instants import format_instant, parse_instant
from wheelsched.core.limits import REPLICATED_BLOB_BYTES_MAX
from wheelsched.core.settings import StoreSettings
from wheelsched.model import keys
from wheelsched.store import StoreError
from wheelsched.store.rocks import RocksStore

BLOB = bytes(range(256)) * 1_000


@pytest.fixture(scope="module")
def backup(tmp_path_factory):
    """A directory with the backup of a single node that was stopped right after its last write, the ids of its jobs, and its blob."""
    folder = tmp_path_factory.mktemp("continuous")
    settings = {"backups.url": (folder / "backup").as_uri(), "scheduler.loop_lag_max_ms": 60_000}
    node = NodeProcess(folder / "data", settings=settings, command=("serve", "-c", str(config(folder, 2))))
    try:
        with Http(node.start()) as http, Client(node.url) as client:
            wait_until(lambda: http.get("/v1/backups/continuous")["state"] == "current", timeout_s=90)
            job_ids = {http.create(queue="q", payload=number, delay_s=3_600)["job_id"] for number in range(40)}
            blob_job = client.jobs.create("blobs", payload_ref=client.put_blob(BLOB)).job_id
        assert node.terminate()[0] == 0
    finally:
        node.kill()
    assert node.log_faults() == []
    shutil.rmtree(folder / "data")
    return folder / "backup", job_ids, blob_job


def config(folder, group_count, **cluster):
    document = {"cluster": {"group_count": group_count, **cluster}, "node": {"data_dir": str(folder / "data")}, "http": {"port": 0}}
    (folder / "node.yaml").write_text(yaml.safe_dump(document))
    return folder / "node.yaml"


def listed(http):
    return {job["job_id"] for job in http.get("/v1/jobs?queue=q&limit=100")["jobs"]}


def test_nodes_are_restored_separately_into_more_groups_and_start_their_own_timeline(backup, tmp_path, call):
    source, job_ids, blob_job = backup
    url = shutil.copytree(source, tmp_path / "backup").as_uri()
    cluster = ClusterProcesses(tmp_path / "new", group_count=4, settings={"backups.url": url, "backups.lag_max_s": 1})
    cluster.replication_factor = 1
    cluster.write_file()
    for name in cluster.names:
        assert call("restore", url, "-c", cluster.file, "--node", name)[0] == 0
    try:
        for node in cluster.nodes.values():
            node.spawn()
        cluster.wait("all groups are led", lambda: len(cluster.leaders()) == 4)
        address = cluster.nodes["n2"].url
        assert "cluster release" in call("backups", "status", "--url", address)[1]
        assert len(list(tmp_path.glob("backup/timeline-*"))) == 1
        assert call("cluster", "release", "--url", address)[0] == 0
        cluster.wait_ready()
        with Http(address) as http, Client(address) as client:
            assert listed(http) == job_ids
            assert client.request("GET", f"/v1/jobs/{blob_job}/payload") == BLOB
        cluster.wait("the backup is current", lambda: ": current" in call("backups", "status", "--url", address)[1], pause_s=0.2)
    finally:
        cluster.kill()
    code, _, error = call("restore", url, "-c", config(tmp_path, 4))
    assert code == 1 and "--timeline" in error and error.count("can be restored from") == 2


def test_the_blobs_of_all_processes_of_a_machine_are_backed_up_and_restored(tmp_path, call):
    if sys.platform != "linux":
        pytest.skip("needs Linux")
    url = (tmp_path / "backup").as_uri()
    machine = Machines(tmp_path / "machine", 1, 2, group_count=4, settings={"backups.url": url, "backups.lag_max_s": 1})
    try:
        machine.start()
        for number in (1, 2) * 4:
            with Client(machine.own_url("n1", number)) as client:
                job = client.jobs.create("blobs", payload_ref=client.put_blob(BLOB))
        wait_until_restorable(machine, machine.ask("n1", f"/v1/jobs/{job.job_id}")["created_at"])
    finally:
        machine.kill()
    machine.folder.joinpath("n1").rename(tmp_path / "lost")
    code, _, error = call("restore", url, "-c", machine.file, "--node", "n1")
    assert code == 0, error
    assert [blob.read_bytes() for blob in machine.folder.rglob("blob_*")] == [BLOB] * 8
    assert len(list(machine.folder.glob("n1/blobs/*/*/*"))) == 8


def test_a_clusters_replicated_blobs_are_restored_from_base_copies_and_from_the_log(tmp_path, call):
    url, payloads = (tmp_path / "backup").as_uri(), {}
    cluster = ClusterProcesses(tmp_path / "cluster", 1, group_count=2, settings={"scheduler.loop_lag_max_ms": 60_000})

    def create(size):
        payload = random.Random(size).randbytes(size)
        with Client(cluster.nodes["n1"].url) as client:
            payloads[client.jobs.create("q", payload_ref=client.put_blob(payload)).job_id] = payload

    try:
        cluster.start()
        cluster.wait(
            "blobs can be stored",
            lambda: min(group["format"] or 0 for group in (cluster.ask("n1", "/v1/cluster") or {}).get("groups", [{"format": 0}])) >= 4,
        )
        create(300_000)
        cluster.kill()
        cluster.write_file({"backups": {"url": url, "lag_max_s": 1}})
        cluster.start()
        cluster.wait("the base copies are complete", lambda: (cluster.ask("n1", "/v1/backups/continuous") or {}).get("restorable_until"))
        create(REPLICATED_BLOB_BYTES_MAX)
        wait_until_restorable(cluster, format_instant(time.time_ns() // 1_000_000))
        cluster.kill()
        assert not list(tmp_path.rglob("blob_*")) and call("verify", url)[0] == 0
        for cluster.group_count in (2, 4):
            shutil.rmtree(cluster.folder / "n1")
            cluster.write_file()
            code, _, error = call("restore", url, "-c", cluster.file, "--node", "n1", "--no-hold")
            assert code == 0, error
            cluster.start()
            with Client(cluster.nodes["n1"].url) as client:
                assert all(client.request("GET", f"/v1/jobs/{job_id}/payload") == payload for job_id, payload in payloads.items())
            cluster.kill()
    finally:
        cluster.kill()


def wait_until_restorable(cluster, at):
    def is_covered():
        until = (cluster.ask("n1", "/v1/backups/continuous") or {}).get("restorable_until")
        return bool(until) and parse_instant(until) > parse_instant(at) + 1_000

    cluster.wait(f"the backup covers {at}", is_covered, pause_s=0.2)


def stored_jobs(data_dir):
    store = RocksStore(data_dir, StoreSettings(), identity=None)
    try:
        return store.scan(keys.STATE, b"", b"", 1_000)
    finally:
        store.close()


@pytest.mark.parametrize(("processes", "group_count", "has_blobs", "steps"), [(1, 2, True, 7), (2, 4, True, 7), (1, 2, False, 6)])
def test_a_restore_that_is_killed_at_any_step_installs_all_or_nothing_and_can_be_run_again(
    backup, tmp_path, call, processes, group_count, has_blobs, steps
):
    if processes > 1 and sys.platform != "linux":
        pytest.skip("needs Linux")
    file = config(tmp_path, group_count, processes=processes)
    file.write_text(file.read_text().replace("port: 0", "port: 8080"))
    data_dir = tmp_path / "data"
    arguments = ["restore", str(backup[0]), "-c", str(file), *([] if has_blobs else ["--without-blobs"])]
    code, _, error = call(*arguments)
    assert code == 0, error
    expected = {db.parent: stored_jobs(db.parent) for db in data_dir.rglob("db")}
    blobs = sorted(data_dir.glob("blobs/*/*/*"))
    assert len(expected) == processes and len(blobs) == has_blobs
    start_fork_server()
    for step in count():
        shutil.rmtree(data_dir)
        process = multiprocessing.get_context("forkserver").Process(target=restore_until, args=(arguments, step, str(tmp_path)))
        process.start()
        process.join()
        if process.exitcode == 0:
            break
        assert process.exitcode == -signal.SIGKILL
        is_installed = {path: (path / "db").exists() for path in expected}
        for path, rows in expected.items():
            if is_installed[path]:
                assert stored_jobs(path) == rows and all(blob.read_bytes() == BLOB for blob in blobs)
            elif any(is_installed.values()) or (path.exists() and {"restoring", "blobs"} & set(os.listdir(path))):
                with pytest.raises(StoreError, match="no wheelsched database"):
                    stored_jobs(path)
        if not all(is_installed.values()):
            code, _, error = call(*arguments)
            assert code == 0, error
            assert {path: stored_jobs(path) for path in expected} == expected and sorted(data_dir.glob("blobs/*/*/*")) == blobs
    assert step >= steps
    print(f"\nkilled at {step} steps")
