"""A cluster whose disks all stall recovers under the systemd unit's restart rules."""

import pytest
from http_calls import wait_until

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.units import is_restarted
from wheelsched.client import Client


@pytest.mark.timeout(600)
def test_a_cluster_recovers_from_a_stall_of_all_its_disks(tmp_path):
    # The canaries keep every node writing.
    cluster = ClusterProcesses(tmp_path, group_count=2, settings={"scheduler.canary_interval_s": 1})
    try:
        cluster.start()
        with Client([node.url for node in cluster.nodes.values()], retries=20) as client:
            job = client.jobs.create("mail", idempotency_key="before-the-stall")
            for name in cluster.names:
                cluster.disk_file(name).write_text("35000")
            wait_until(lambda: any(node.has_ended for node in cluster.nodes.values()), timeout_s=300, every_s=0.2)
            for name in cluster.names:
                cluster.disk_file(name).unlink()

            def has_recovered():
                for node in cluster.nodes.values():
                    if node.has_ended:
                        assert is_restarted(node.exit_code()) and "an fsync has not finished" in node.log()
                        node.spawn()
                return all(cluster.ask(name, "/readyz") for name in cluster.names)

            wait_until(has_recovered, timeout_s=200, every_s=0.5)
            assert wait_until(lambda: client.claim("mail", wait_s=5), timeout_s=90)[0].job_id == job.job_id
    finally:
        cluster.kill()
