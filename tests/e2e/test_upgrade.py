"""Upgrades and rollbacks, with real processes of the earlier releases."""

from __future__ import annotations

import hashlib
import itertools
import re
import subprocess
import sys
import threading
from collections import Counter
from contextlib import contextmanager, suppress

import msgspec
import pytest
from http_calls import Http, wait_until

from tests.formats.fixtures import set_clock, single_node, three_nodes, unpack, use_release
from tests.formats.story import Caller
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.process import NodeFailed
from tests.harness.releases import FORMAT_OF_RELEASE, ROLLING_RELEASES, ROOT, release_tree
from wheelsched.core.settings import StoreSettings
from wheelsched.model import keys
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.store.data_directory import IDENTITY_KEY, DirectoryIdentity
from wheelsched.store.raftlog import stored_groups
from wheelsched.store.rocks import RocksStore

# The same for both releases, so that checksums are compared many times within a short test.
WINDOW = 50
PATCH = f"""
from functools import partial
from wheelsched.node import build
name = "RaftReplicaSettings" if hasattr(build, "RaftReplicaSettings") else "ReplicaSettings"
setattr(build, name, partial(getattr(build, name), digest_window={WINDOW}))
"""
SITE = f"import sys\nif 'wheelsched.cli' in sys.orig_argv: exec({PATCH!r})"


class Load(threading.Thread):
    """Creates, fails, retries and completes jobs, and changes a queue, so that a data group and the meta group keep writing."""

    def __init__(self, cluster):
        super().__init__()
        self._apis = [Caller(node.url) for node in cluster.nodes.values()]
        self._needs_entries = cluster.needs_entries
        self.created, self.completed = [], Counter()
        self.is_over = threading.Event()

    def run(self):
        for number in itertools.count():
            if self.is_over.is_set():
                return
            self._needs_entries.wait(0.1)
            with suppress(OSError):  # that node is being replaced
                self._step(self._apis[number % len(self._apis)], number)

    def _step(self, api, number):
        status, job = api.call("POST", "/v1/jobs", {"queue": "mail", "payload": number, "retry": {"max_attempts": 100}}, f"key-{number}")
        if status in (200, 201):
            self.created.append(job["job_id"])
        api.call("PUT", "/v1/queues/other", {"max_concurrency": number + 1})
        self.work(api, fails=number % 3 == 0)

    def work(self, api, *, fails=False):
        for job in api.call("POST", "/v1/queues/mail:claim", {"max": 10, "lease_s": 5})[1].get("jobs", []):
            end = {"outcome": "retryable_failure", "error": "no", "retry_after_s": 0} if fails else {"outcome": "succeeded"}
            if api.call("POST", f"/v1/attempts/{job['lease_token']}:complete", end)[1].get("status") == "SUCCEEDED":
                self.completed[job["job_id"]] += 1


@contextmanager
def under_load(cluster):
    load = Load(cluster)
    load.start()
    try:
        yield load
    finally:
        load.is_over.set()
        load.join()
    api = Caller(cluster.nodes["n1"].url)

    def is_drained():
        load.work(api)
        return not any(api.ok("GET", f"/v1/jobs?queue=mail&status={status}")["jobs"] for status in ("QUEUED", "RUNNING", "RETRYING"))

    wait_until(is_drained, timeout_s=90)
    assert load.created and set(load.completed.values()) == {1}
    wait_until(lambda: all(api.ok("GET", f"/v1/jobs/{job_id}")["status"] == "SUCCEEDED" or load.work(api) for job_id in load.created))


# CI switches the format under load only from the last release that has an older one.
*OLDER, LATEST = (commit for commit in ROLLING_RELEASES if FORMAT_OF_RELEASE[commit] < NEWEST_FORMAT)


@pytest.fixture(params=[*(pytest.param(commit, marks=pytest.mark.soak) for commit in OLDER), LATEST])
def previous(request, tmp_path):
    with cluster_of_release(request.param, tmp_path) as cluster:
        yield cluster


@contextmanager
def cluster_of_release(commit, tmp_path, node_count=3, settings=None):
    """Start nodes of an earlier release, with two data groups."""
    tree = release_tree(commit)
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text(SITE)
    cluster = ClusterProcesses(tmp_path / "cluster", node_count, group_count=2, settings=settings)
    cluster.site, cluster.previous, cluster.previous_format = tmp_path / "site", tree, FORMAT_OF_RELEASE[commit]
    cluster.needs_entries = threading.Event()  # While this is set, the load runs without pauses.
    for name in cluster.names:
        run_as(cluster, name, tree)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.kill()


def run_as(cluster, name, tree, **settings):
    node = cluster.nodes[name]
    if tree == ROOT:
        node.release, node.environment = None, {"FORKED_NODE_PATCH": PATCH}
    else:
        node.release, node.environment = tree, {"PYTHONPATH": str(cluster.site)}
    node.settings = {key: value for key, value in node.settings.items() if key != "cluster.format_max"} | settings


def replace(cluster, name, tree, **settings):
    assert cluster.nodes[name].terminate(60)[0] == 0
    run_as(cluster, name, tree, **settings)
    cluster.nodes[name].start()
    cluster.wait_ready()


def view(cluster, name):
    return Caller(cluster.nodes[name].url).ok("GET", "/v1/cluster")


def formats(cluster, name):
    found = view(cluster, name)
    return {found["format"], *(group["format"] for group in found["groups"])}


def create_placed(cluster, name):
    """Create a job with one fixed placed key at a node. Return the status, the job's id and the place that the response offers."""
    answers = []

    def is_answered():
        with Http(cluster.nodes[name].url) as http:
            headers = {"Idempotency-Key": "wheelsched-retry:01a1aaefba800279 abc"}
            answers.append(http.call("POST", "/v1/jobs", {"queue": "placed"}, headers))
        return answers[-1].status < 500

    cluster.wait(f"{name} has answered a create", is_answered)
    return answers[-1].status, answers[-1].body.get("job_id"), answers[-1].headers.get("Wheelsched-Place")


def pass_a_checksum_led_by(cluster, name):
    """Let a node lead a data group and the meta group until each has ended a whole window, and all replicas have compared it."""
    api = Caller(cluster.nodes[name].url)
    led_from = {}

    def is_past():
        for group in view(cluster, name)["groups"]:
            if group["group"] == "1" or led_from.get(group["group"]) == -1:
                continue
            if group["leader"] != name:
                led_from.pop(group["group"], None)
                api.call("POST", f"/v1/cluster/groups/{group['group']}:transfer", {"to": name})
            elif group["commit"] > (led_from.setdefault(group["group"], group["commit"]) // WINDOW + 1) * WINDOW + 5:
                led_from[group["group"]] = -1
        return list(led_from.values()) == [-1, -1]

    cluster.needs_entries.set()
    cluster.wait(f"{name} has led past a checksum", is_past, pause_s=0.1)
    cluster.needs_entries.clear()


def open_store(data_dir, cluster="processes", group_count=2):
    return RocksStore(data_dir, StoreSettings(), identity=DirectoryIdentity(1, cluster, group_count, data_dir.name))


def rows_of(data_dir, **identity):
    store = open_store(data_dir, **identity)
    try:
        rows = [store.scan(family, b"", b"", 1_000_000) for family in keys.FAMILIES]
        return hashlib.sha256(msgspec.msgpack.encode(rows)).hexdigest()
    finally:
        store.close()


def refusal(node):
    with pytest.raises(NodeFailed) as failed:
        node.start()
    assert "Traceback" not in str(failed.value)
    return str(failed.value)


@pytest.mark.timeout(600)
def test_a_rolling_upgrade_a_rollback_and_the_switch(previous, tmp_path):
    cluster, old, old_format = previous, previous.previous, previous.previous_format
    held = {"cluster.format_max": old_format}
    with under_load(cluster):
        # With format_max, the old and new release run side by side, and each node can go back.
        replace(cluster, "n1", ROOT, **held)
        pass_a_checksum_led_by(cluster, "n1")
        pass_a_checksum_led_by(cluster, "n2")
        for name in ("n2", "n3"):
            replace(cluster, name, ROOT, **held)
        pass_a_checksum_led_by(cluster, "n2")
        assert formats(cluster, "n1") == {old_format}
        Caller(cluster.nodes["n1"].url).ok("POST", "/v1/backups", {"path": str(tmp_path / "before")})
        for name in cluster.names:
            replace(cluster, name, old)
        pass_a_checksum_led_by(cluster, "n3")

        # Without it, the last old node holds the format, and then it rises by itself.
        for name in ("n1", "n2"):
            replace(cluster, name, ROOT)
        pass_a_checksum_led_by(cluster, "n1")
        assert view(cluster, "n1")["format"] == old_format
        assert [node["format_max"] for node in view(cluster, "n1")["nodes"]] == [NEWEST_FORMAT, NEWEST_FORMAT, old_format]
        placed_id = create_placed(cluster, "n1")[1]
        assert [create_placed(cluster, name)[:2] for name in cluster.names] == [(200, placed_id)] * 3
        # Python only prints an error in the patch, and the old release would then have compared no checksums.
        assert "Error in sitecustomize" not in (tmp_path / "cluster/n3.log").read_text()
        replace(cluster, "n3", ROOT)
        cluster.wait("the format has risen", lambda: formats(cluster, "n3") == {NEWEST_FORMAT})
        pass_a_checksum_led_by(cluster, "n3")
        status, job_id, place = create_placed(cluster, "n3")
        assert (status, job_id) == (200, placed_id) and place
    assert [fault for node in cluster.nodes.values() for fault in node.log_faults()] == []

    # The previous release now refuses new backups, the directory and its peers.
    Caller(cluster.nodes["n1"].url).ok("POST", "/v1/backups", {"path": str(tmp_path / "after")})
    for backup, is_readable in (("before", True), ("after", False)):
        command = [sys.executable, "-P", "-m", "wheelsched.cli", "verify", str(tmp_path / backup)]
        done = subprocess.run(command, env={"PYTHONPATH": str(old)}, capture_output=True, text=True, check=False)
        assert (done.returncode == 0, f"has format {NEWEST_FORMAT}" in done.stdout) == (is_readable, not is_readable), done
    last = cluster.nodes["n3"]
    last.terminate(60)
    store = open_store(last.data_dir)
    assert all(state.checked_index for state in stored_groups(store).values() if state.applied_index > 3 * WINDOW)
    store.close()
    before = rows_of(last.data_dir)
    run_as(cluster, "n3", old)
    assert re.search(rf"has format {NEWEST_FORMAT}, (but )?this release reads formats? (up to )?{old_format}", refusal(last))
    run_as(cluster, "n3", ROOT, **held)
    assert f"but cluster.format_max is {old_format}" in refusal(last)
    assert rows_of(last.data_dir) == before
    last.data_dir.rename(tmp_path / "n3-away")
    run_as(cluster, "n3", old)
    last.spawn()
    wait_until(lambda: f"{NEWEST_FORMAT} to {NEWEST_FORMAT}" in last.log(), timeout_s=60)


@pytest.mark.timeout(300)
def test_a_node_of_the_first_release_that_was_stopped_is_converted(tmp_path):
    node = single_node(tmp_path)
    settings = dict(node.settings)
    use_release(node, release_tree("84557fa"), 0)
    try:
        job_id = Caller(node.start()).create("mail", "key", delay_s=600, payload="kept")
        assert node.terminate()[0] == 0
        node.release, node.settings = None, settings
        api = Caller(node.start())
        assert api.ok("POST", "/v1/jobs", {"queue": "mail", "delay_s": 600, "payload": "kept"}, "key")["job_id"] == job_id
        node.terminate()

        # The first release refuses the converted database, and starts again on the one that was kept for it.
        use_release(node, release_tree("84557fa"), 0)
        assert f"has format {NEWEST_FORMAT}" in refusal(node)
        (node.data_dir / "db").rename(tmp_path / "converted")
        (node.data_dir / "db.format-0").rename(node.data_dir / "db")
        assert Caller(node.start()).ok("GET", f"/v1/jobs/{job_id}")["payload"] == "kept"
    finally:
        node.kill()


@pytest.mark.timeout(300)
def test_a_converted_cluster_waits_for_all_members_and_ends_with_equal_replicas(tmp_path):
    story = unpack(0, "cluster", tmp_path)
    cluster = three_nodes(tmp_path)
    set_clock([cluster.clock_file(name) for name in cluster.names], story["ended_ms"])
    first, *others = cluster.nodes.values()
    try:
        for node in others:
            node.spawn()
        cluster.wait("n1 is missed", lambda: all('"nodes":["n1"]' in node.log().replace(" ", "") for node in others))
        others[0].kill()
        others[0].spawn()
        first.spawn()
        # n1 has told its positions by now, and is killed before or while it receives its snapshots.
        cluster.wait("the sources are chosen", lambda: any("conversion_settled" in node.log() for node in others))
        first.kill()
        cluster.wait_ready(["n2", "n3"])
        api = Caller(others[0].url)
        assert [api.ok("GET", f"/v1/jobs/{job_id}")["payload"] for job_id in story["last"]] == list(range(20))
        first.start()

        def is_level():
            found = api.ok("GET", "/v1/cluster")
            return {(group["format"], replica["lag"]) for group in found["groups"] for replica in group["replicas"]} == {(NEWEST_FORMAT, 0)}

        cluster.wait("all replicas are level", is_level)
        cluster.wait_applied()
        for node in cluster.nodes.values():
            node.terminate(60)
    finally:
        cluster.kill()
    replicas = []
    for node in cluster.nodes.values():
        store = open_store(node.data_dir, group_count=cluster.group_count)
        replicas.append([store.scan(family, b"", b"", 100_000) for family in (keys.STATE, keys.JOBS, keys.DONE, keys.SCHEDULES)])
        store.close()
    assert replicas[0][0] and replicas[0] == replicas[1] == replicas[2]
    assert [fault for node in cluster.nodes.values() for fault in node.log_faults()] == []


def change_row(data_dir, family, change):
    store = open_store(data_dir, "wheelsched", 8)
    store.write({family: dict(map(change, store.scan(family, b"", b"", 1_000)))})
    store.close()


@pytest.mark.parametrize(("format_version", "told"), [(0, "has format 0 and cannot be converted"), (1, "is damaged and cannot be read")])
def test_damaged_rows_are_refused_and_left_as_they_are(format_version, told, tmp_path):
    unpack(format_version, "single", tmp_path)
    node = single_node(tmp_path)
    change_row(node.data_dir, keys.META, lambda row: (row[0], b"\x01\x91\xc0") if row[0].startswith(b"\xff\xffq") else row)
    before = rows_of(node.data_dir, cluster="wheelsched", group_count=8)
    assert told in refusal(node)
    assert rows_of(node.data_dir, cluster="wheelsched", group_count=8) == before


def test_a_directory_of_a_later_format_is_refused_and_left_as_it_is(tmp_path, monkeypatch):
    unpack(1, "single", tmp_path)
    node = single_node(tmp_path)
    change_row(node.data_dir, keys.RAFT_META, lambda row: (row[0], row[1][:1] + b"\x63" + row[1][2:]) if row[0] == IDENTITY_KEY else row)
    monkeypatch.setattr("wheelsched.store.data_directory.NEWEST_FORMAT", 99)
    before = rows_of(node.data_dir, cluster="wheelsched", group_count=8)
    assert f"has format 99, but this release reads formats up to {NEWEST_FORMAT}; start the release that wrote it" in refusal(node)
    assert rows_of(node.data_dir, cluster="wheelsched", group_count=8) == before
