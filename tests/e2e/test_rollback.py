"""Nodes under load go from the last release to this version, back, and forward again."""

import subprocess
import sys
from contextlib import closing

import pytest
import yaml

from tests.e2e.test_upgrade import cluster_of_release, formats, open_store, pass_a_checksum_led_by, replace, run_as, under_load, view
from tests.formats.story import Caller
from tests.harness.process import NodeProcess
from tests.harness.releases import FORMAT_OF_RELEASE, RELEASES, ROOT, release_tree
from wheelsched import __version__
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.store.raftlog import stored_groups

RELEASE = RELEASES[-1]
FORMAT = FORMAT_OF_RELEASE[RELEASE]
# Nothing is prepared, unless this version opens a format.
PREPARATION = {} if FORMAT == NEWEST_FORMAT else {"cluster.format_max": FORMAT}


def restore_with_release(backup, folder, job_ids):
    """Let the release verify, restore and serve a backup, which must have these jobs."""
    folder.mkdir()
    node = NodeProcess(folder / "data", settings={"cluster.group_count": 2})
    node.release = release_tree(RELEASE)
    (folder / "node.yaml").write_text(yaml.safe_dump({"cluster": {"group_count": 2}, "node": {"data_dir": str(node.data_dir)}}))
    for arguments in (["verify", backup], ["restore", backup, "-c", folder / "node.yaml"]):
        subprocess.run([sys.executable, "-m", "wheelsched.cli", *arguments], cwd=node.release, check=True)
    try:
        api = Caller(node.start())
        assert job_ids and [api.ok("GET", f"/v1/jobs/{job_id}")["job_id"] for job_id in job_ids] == job_ids
    finally:
        node.kill()


@pytest.mark.timeout(600)
@pytest.mark.parametrize("node_count", [1, 3])
def test_a_rollback_to_the_last_release_loses_nothing(tmp_path, node_count):
    settings = {"backups.url": (tmp_path / "continuous").as_uri()}
    with cluster_of_release(RELEASE, tmp_path, node_count, settings) as cluster:
        api = Caller(cluster.nodes["n1"].url)

        def upgrade():
            for name in cluster.names:
                replace(cluster, name, ROOT, **PREPARATION)
                pass_a_checksum_led_by(cluster, name)
            cluster.wait("every node is upgraded", lambda: {node["release"] for node in view(cluster, "n1")["nodes"]} == {__version__})
            assert formats(cluster, "n1") == {FORMAT}

        with under_load(cluster) as load:
            pass_a_checksum_led_by(cluster, "n1")
            upgrade()
            waiting = api.create("later", "later", delay_s=3_600, payload="kept")
            backed_up = [waiting, *load.created]
            api.ok("POST", "/v1/backups", {"path": str(tmp_path / "backup")})
            for name, node in cluster.nodes.items():
                if name == "n1":  # The release must also recover from this version's crash.
                    node.kill()
                    run_as(cluster, name, cluster.previous)
                    node.start()
                    cluster.wait_ready()
                else:
                    replace(cluster, name, cluster.previous)
                pass_a_checksum_led_by(cluster, name)
            assert __version__ not in {node["release"] for node in view(cluster, "n1")["nodes"]}
            assert api.create("later", "later", delay_s=3_600, payload="kept") == waiting
            upgrade()

        assert api.ok("GET", f"/v1/jobs/{waiting}")["payload"] == "kept"
        # A stopping node uploads its last changes, but does not wait for a base copy, and each restart may have interrupted the first one.
        cluster.wait("the base copies are complete", lambda: api.ok("GET", "/v1/backups/continuous")["restorable_until"], pause_s=0.2)
        for node in cluster.nodes.values():
            assert node.terminate(60)[0] == 0  # A replica whose checksum differs stops with an error.
            assert node.log_faults() == []
            if node_count > 1:
                with closing(open_store(node.data_dir)) as store:
                    assert all(state.checked_index for state in stored_groups(store).values())
    restore_with_release(tmp_path / "backup", tmp_path / "from-backup", backed_up)
    restore_with_release(tmp_path / "continuous", tmp_path / "from-continuous", [waiting, *load.created])
