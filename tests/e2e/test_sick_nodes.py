"""A real node with a frozen callback process, in a cluster that also has a node of the last release."""

import os
import signal
from contextlib import suppress

import pytest

from tests.formats.story import Caller
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.releases import BESIDE_LAST_RELEASE, RELEASES, release_tree
from wheelsched.worker.host.system import children


@pytest.fixture
def cluster(tmp_path):
    cluster = ClusterProcesses(tmp_path, group_count=1, settings=BESIDE_LAST_RELEASE)
    cluster.nodes["n1"].release = release_tree(RELEASES[-1])
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.kill()


def test_a_node_whose_callback_process_hangs_loses_its_groups_in_a_mixed_cluster(cluster):
    old, new = Caller(cluster.nodes["n1"].url), Caller(cluster.nodes["n3"].url)
    frozen = set()

    def n2_has_made_a_callback():
        old.call("POST", "/v1/cluster/groups/0:transfer", {"to": "n2"})
        old.call("POST", "/v1/jobs", {"queue": "q", "target": {"type": "http", "url": "http://127.0.0.1:9/"}})  # loopback is refused
        targets = (cluster.ask("n1", "/v1/targets") or {}).get("targets", ())
        return children(cluster.nodes["n2"].pid) and any(target["last_error"] for target in targets)

    def n2_is_degraded():
        for pid in set(children(cluster.nodes["n2"].pid)) - frozen:
            frozen.add(pid)
            os.kill(pid, signal.SIGSTOP)
        new.call("POST", "/v1/cluster/groups/meta:transfer", {"to": "n3"})
        trouble = (cluster.ask("n3", "/v1/overview") or {}).get("trouble", ())
        return (
            any("n2 is degraded: its callback process" in found["detail"] for found in trouble) and cluster.leaders().get(0, "n2") != "n2"
        )

    cluster.wait("n2 has made a callback", n2_has_made_a_callback, pause_s=0.5)
    try:
        cluster.wait("n2 is degraded, and another node leads", n2_is_degraded, pause_s=0.5)
        cluster.wait("the old node reads all reports", lambda: all(node["up"] for node in old.ok("GET", "/v1/cluster")["nodes"]))
    finally:
        for pid in frozen:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)
    assert not cluster.nodes["n1"].log_faults()
