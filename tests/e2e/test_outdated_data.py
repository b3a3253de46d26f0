"""A node whose data directory was put back from an older copy."""

import shutil

from tests.harness.cluster_process import ClusterProcesses
from wheelsched.client import Client


def test_a_node_with_outdated_data_names_the_remedy_and_is_not_restarted(tmp_path):
    cluster = ClusterProcesses(tmp_path)
    node = cluster.nodes["n3"]
    try:
        cluster.start()
        node.terminate()
        shutil.copytree(node.data_dir, tmp_path / "copy", ignore=shutil.ignore_patterns("ballast*"))
        node.start()
        with Client(cluster.nodes["n1"].url) as client:
            for _ in range(20):
                client.jobs.create("q")
        cluster.wait_applied()
        node.kill()
        shutil.rmtree(node.data_dir)
        (tmp_path / "copy").rename(node.data_dir)
        node.spawn()
        assert node.exit_code(60) == 70
        assert "older copy" in node.log_tail(1) and "wheelsched cluster replace n3" in node.log_tail(1)
        assert "Traceback" not in node.log()
    finally:
        cluster.kill()
