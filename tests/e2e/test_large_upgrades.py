"""Clusters with nine nodes or a standby region go from the last release to this version, back, and forward again, under load."""

import pytest
from test_procedures import addresses, operate

from tests.e2e.test_upgrade import cluster_of_release, formats, replace, run_as, under_load, view
from tests.harness.releases import BESIDE_LAST_RELEASE, RELEASES, ROOT
from wheelsched.model.formats import NEWEST_FORMAT

pytestmark = [pytest.mark.linux, pytest.mark.soak, pytest.mark.timeout(1_800)]


def wait_level(cluster):
    """Wait until every replica, including the learners, has been heard from and has all that is committed now."""
    wanted = {group["group"]: group["commit"] for group in view(cluster, "n1")["groups"]}

    def is_level():
        groups = (cluster.ask("n1", "/v1/cluster") or {}).get("groups", [])
        return groups and all(
            replica["lag"] is not None and group["commit"] - replica["lag"] >= wanted[group["group"]]
            for group in groups
            for replica in group["replicas"]
        )

    cluster.wait("every replica has caught up", is_level, pause_s=0.1)


def upgrade_and_roll_back(cluster, names):
    """Replace the nodes in this order. The last one holds the format, so that the others use both protocols at once."""
    *others, last = names

    def replace_each(names, tree, **settings):
        for name in names:
            replace(cluster, name, tree, **settings)
            wait_level(cluster)

    with under_load(cluster):
        replace_each(others, ROOT)
        replace_each([last], ROOT, **BESIDE_LAST_RELEASE)
        assert formats(cluster, "n1") == {cluster.previous_format}
        replace_each([last, *others], cluster.previous)
        replace_each(names, ROOT)
        cluster.wait("the format has risen", lambda: formats(cluster, "n1") == {NEWEST_FORMAT})
    for node in cluster.nodes.values():
        assert node.terminate(60)[0] == 0  # A replica whose checksum differs stops with an error.
        assert node.log_faults() == []
        assert "peer_frame_refused" not in node.log()


def test_nine_nodes_lose_nothing(tmp_path):
    with cluster_of_release(RELEASES[-1], tmp_path, 9) as cluster:
        upgrade_and_roll_back(cluster, cluster.names)


def test_a_cluster_with_a_standby_region_loses_nothing(tmp_path):
    with cluster_of_release(RELEASES[-1], tmp_path, settings={"cluster.standby_lag_max_s": 5}) as cluster:
        active, standby = cluster.names, ("s1", "s2", "s3")
        for name in standby:
            cluster.add(name)
            run_as(cluster, name, cluster.previous)
            operate(cluster, "n1", "add", name, *addresses(cluster, name), "--standby")
        for name in standby:
            cluster.nodes[name].spawn()
        cluster.wait("each group has six replicas", lambda: {len(group["replicas"]) for group in view(cluster, "n1")["groups"]} == {6})
        cluster.names = active  # only these are ever ready
        upgrade_and_roll_back(cluster, ("s1", "n1", "n2", "s2", "n3", "s3"))
