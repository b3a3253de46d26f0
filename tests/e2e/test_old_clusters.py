"""Clusters in a format that is only replayed: all their nodes stop, and start on this release."""

import pytest

from tests.e2e.test_upgrade import cluster_of_release, formats, replace, run_as, under_load
from tests.formats.story import Caller
from tests.harness.releases import FORMAT_OF_RELEASE, ROOT
from wheelsched.model.formats import NEWEST_FORMAT, OLDEST_REPLAYED, OLDEST_SERVED

RELEASE_OF_FORMAT = {version: commit for commit, version in FORMAT_OF_RELEASE.items()}
IN_CI = (OLDEST_REPLAYED, OLDEST_SERVED - 1)
FORMATS = [pytest.param(version, marks=() if version in IN_CI else pytest.mark.soak) for version in range(OLDEST_REPLAYED, NEWEST_FORMAT)]


@pytest.mark.timeout(300)
@pytest.mark.parametrize("old_format", FORMATS)
def test_a_killed_cluster_with_a_lagging_replica_starts_without_one_member(old_format, tmp_path):
    """`under_load` checks at the end that every accepted job has succeeded, and that none was completed twice."""
    with cluster_of_release(RELEASE_OF_FORMAT[old_format], tmp_path) as cluster:
        nodes = cluster.nodes
        cluster.needs_entries.set()
        with under_load(cluster) as load:

            def wait_for_more_jobs():
                count = len(load.completed) + 20
                cluster.wait("more jobs have succeeded", lambda: len(load.completed) >= count, 120)

            wait_for_more_jobs()
            nodes["n3"].kill()
            wait_for_more_jobs()
            cluster.kill()

            for name in ("n1", "n3"):
                run_as(cluster, name, ROOT)
                nodes[name].spawn()
            cluster.wait_ready(["n1", "n3"])
            Caller(nodes["n3"].url).ok("POST", "/v1/jobs", {"queue": "keyed", "job_key": "a"})
            wait_for_more_jobs()
            assert formats(cluster, "n3") == {OLDEST_SERVED}  # The absent member may not know a later one.

            run_as(cluster, "n2", ROOT)
            nodes["n2"].spawn()
            cluster.wait_ready()
            cluster.wait("the format has risen", lambda: formats(cluster, "n2") == {NEWEST_FORMAT})
            wait_for_more_jobs()
            cluster.needs_entries.clear()
        assert [fault for node in nodes.values() for fault in node.log_faults()] == []


@pytest.mark.timeout(300)
def test_a_rolling_upgrade_from_an_older_format_is_refused_with_the_remedy_and_can_be_undone(tmp_path):
    old_format = OLDEST_SERVED - 1
    with cluster_of_release(RELEASE_OF_FORMAT[old_format], tmp_path) as cluster, under_load(cluster) as load:
        cluster.wait("a job has succeeded", lambda: load.completed)
        node = cluster.nodes["n3"]
        node.terminate(60)
        run_as(cluster, "n3", ROOT)
        node.spawn()
        cluster.wait("the remedy is logged", lambda: "first upgrade all nodes to release 0.10.0" in node.log())
        assert cluster.ask("n3", "/readyz") is None
        replace(cluster, "n3", cluster.previous)
        assert formats(cluster, "n3") == {old_format}
