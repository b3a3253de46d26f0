"""Copies of groups between real processes: through kills at each stage, and to and from the previous release."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import zlib
from contextlib import closing

import pytest

from tests.formats.story import Caller
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.releases import BESIDE_LAST_RELEASE, RELEASES, release_tree
from wheelsched.core.settings import StoreSettings
from wheelsched.model import keys
from wheelsched.store.rocks import RocksStore
from wheelsched.store.sorted_loader import SortedLoader

# Short logs and small files. `KILL_AT=method:n` kills the node just before the nth call of that method.
PATCH = """
import functools, itertools, os
from wheelsched.node import build
wanted = dict(compact_entries=8, keep_entries=8, file_snapshot_bytes_min=0, file_row_bytes=30_000)
build.RaftReplicaSettings = functools.partial(build.RaftReplicaSettings, **wanted)
if point := os.environ.get("KILL_AT"):
    from wheelsched.store.raftlog import RaftLog
    from wheelsched.store.rocks_files import RocksFileArea
    from wheelsched.store.rocks_views import RocksView
    name, number = point.split(":")
    owner = next(each for each in (RaftLog, RocksFileArea, RocksView) if hasattr(each, name))
    method, calls = getattr(owner, name), itertools.count(1)
    def killing(*args):
        if next(calls) == int(number):
            os.kill(os.getpid(), 9)
        return method(*args)
    setattr(owner, name, killing)
"""
SITE = f"import sys\nif 'wheelsched.cli' in sys.orig_argv: exec({PATCH!r})"


@pytest.fixture
def cluster(tmp_path):
    cluster = ClusterProcesses(tmp_path / "cluster", group_count=1)
    for node in cluster.nodes.values():
        node.environment = {"FORKED_NODE_PATCH": PATCH}
    yield cluster
    cluster.kill()


def create_jobs(cluster, name, numbers):
    """Create a job for each number, in 40 requests."""
    api = Caller(cluster.nodes[name].url)
    for first in range(40):
        jobs = [{"queue": "q", "delay_s": 86_400, "idempotency_key": f"k{n}", "payload": f"{n:0500}"} for n in numbers[first::40]]

        def is_created(jobs=jobs):
            status, body = api.call("POST", "/v1/jobs:batch", {"jobs": jobs})
            return status == 200 and all(item["status"] < 300 for item in body["results"])

        cluster.wait("the jobs are created", is_created)


def view(cluster, name):
    return cluster.ask(name, "/v1/cluster") or {"groups": []}


def wait_caught_up(cluster, name):
    def is_caught_up():
        replicas = [replica for group in view(cluster, name)["groups"] for replica in group["replicas"]]
        return replicas and all(replica["up"] and replica["lag"] == 0 for replica in replicas)

    cluster.wait("all replicas have caught up", is_caught_up, pause_s=0.2)


def assert_same_jobs(cluster, count):
    cluster.wait_applied()
    for node in cluster.nodes.values():
        assert node.terminate(60)[0] == 0
        assert not list(node.data_dir.glob("db/incoming/*/*")) and not list(node.data_dir.glob("db/scratch/*"))
    found = []
    for node in cluster.nodes.values():
        with closing(RocksStore(node.data_dir, StoreSettings(), identity=None)) as store:
            found.append([store.scan(family, b"", keys.group_prefix(1), 1 << 30) for family in (keys.JOBS, keys.STATE, keys.INDEX)])
    assert len(found[0][0]) == count and found[0] == found[1] == found[2]


def run_until_killed(node, point):
    node.environment["KILL_AT"] = point
    node.spawn()
    assert node.exit_code(120) == -signal.SIGKILL, node.log_tail()
    del node.environment["KILL_AT"]


def test_a_copy_survives_kills_of_the_receiver_and_the_sender_at_each_stage(cluster):
    cluster.start()
    create_jobs(cluster, "n1", range(200))
    wait_caught_up(cluster, "n1")
    receiver = cluster.nodes["n3"]
    receiver.kill()
    create_jobs(cluster, "n1", range(200, 1_200))

    run_until_killed(receiver, "receive:20")
    run_until_killed(receiver, "receive:12")
    sender = cluster.nodes[cluster.leaders()[0]]
    assert "snapshot_resumed" in sender.log()
    assert list(sender.data_dir.glob("db/scratch/*")), "the view is kept for the next attempt"
    sender.kill()
    sender.start()
    run_until_killed(receiver, "_try_ingest:1")
    run_until_killed(receiver, "_try_ingest:10")  # this and the next kill interrupt the recovery at start-up
    run_until_killed(receiver, "install:1")
    receiver.start()

    wait_caught_up(cluster, "n1")
    assert receiver.log().count('"snapshot_installed_again"') == 3
    assert_same_jobs(cluster, 1_200)


@pytest.mark.parametrize("old_nodes", [("n3",), ("n1", "n2")], ids=["to the old release", "from the old release"])
def test_groups_are_copied_between_releases(cluster, old_nodes, tmp_path):
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text(SITE)
    for node in cluster.nodes.values():
        node.settings |= BESIDE_LAST_RELEASE
    for name in old_nodes:
        cluster.nodes[name].release = release_tree(RELEASES[-1])
        cluster.nodes[name].environment = {"PYTHONPATH": str(tmp_path / "site")}
    cluster.start()
    cluster.nodes["n3"].kill()
    create_jobs(cluster, "n1", range(1_200))
    cluster.nodes["n3"].start()

    wait_caught_up(cluster, "n1")
    assert "snapshot_installed" in cluster.nodes["n3"].log()
    assert_same_jobs(cluster, 1_200)


READ_ALL = """
import sys, zlib
from wheelsched.core.settings import StoreSettings
from wheelsched.store.rocks import RocksStore
store = RocksStore(sys.argv[1], StoreSettings())
store._columns["raft_log"].compact_range(None, None)
print(zlib.crc32(repr([store.scan(family, b"", b"", 1 << 30) for family in ("raft_log", "jobs", "state", "index")]).encode()))
store.close()
"""


def test_the_previous_release_reads_blob_files_and_ingested_tables(tmp_path):
    rows = {keys.log_key(0, number): b"%d" % number * 400 for number in range(1_000)}
    with closing(RocksStore(tmp_path, StoreSettings())) as store:
        loader = SortedLoader(store)
        loader.add(keys.JOBS, rows.items())
        loader.add(keys.STATE, rows.items())
        loader.finish()
        store.write({keys.RAFT_LOG: rows, keys.INDEX: rows})
        store._flush_memtables()
        store.write({}, [(keys.RAFT_LOG, b"", keys.log_key(0, 500))])
    assert list(tmp_path.glob("db/*.blob"))

    environment = os.environ | {"PYTHONPATH": str(release_tree(RELEASES[-1]))}
    printed = subprocess.check_output([sys.executable, "-P", "-c", READ_ALL, tmp_path], env=environment)
    expected = list(rows.items())
    assert int(printed) == zlib.crc32(repr([expected[500:], expected, expected, expected]).encode())
