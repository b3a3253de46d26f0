"""A node whose disk stalls reports that and exits, and recovers under the systemd unit's restart rules."""

import pytest
from http_calls import wait_until

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.process import NodeProcess
from tests.harness.units import is_restarted
from wheelsched.client import Client
from wheelsched.core.errors import WheelschedError

# The disk counts as quick however slow it is, so the event loop runs every small fsync. The limit is lowered to save time.
ALWAYS_QUICK = "from wheelsched.store import group_commit; group_commit.QUICK_MS, group_commit.BLOCKED_S_MAX = 10**6, 3"


def test_a_node_reports_an_fsync_that_hangs_on_its_event_loop(tmp_path):
    disk = tmp_path / "disk"
    node = NodeProcess(tmp_path / "data", slow_disk=disk, environment={"FORKED_NODE_PATCH": ALWAYS_QUICK})
    try:
        with Client(node.start(), retries=0) as client:
            job = client.jobs.create("mail")
            disk.write_text("600000")
            with pytest.raises(WheelschedError):
                client.jobs.create("other")
        assert is_restarted(node.exit_code())
        assert "an fsync has not finished after 3 s" in node.log()
        disk.unlink()
        with Client(node.start()) as client:
            assert client.jobs.get(job.job_id).queue == "mail"
    finally:
        node.kill()


def test_another_leader_is_elected_while_an_fsync_hangs_on_the_event_loop(tmp_path):
    cluster = ClusterProcesses(tmp_path, group_count=1)
    for node in cluster.nodes.values():
        # The hung node does not exit, so only its silence can cause the election.
        node.environment["FORKED_NODE_PATCH"] = f"{ALWAYS_QUICK}; group_commit.BLOCKED_S_MAX = 10**6"
    try:
        cluster.start()
        hung = wait_until(lambda: cluster.leaders().get(0), timeout_s=90)
        with Client([node.url for name, node in cluster.nodes.items() if name != hung], retries=20) as client:
            before = client.jobs.create("mail")
            cluster.wait_applied()
            cluster.disk_file(hung).write_text("600000")
            during = client.jobs.create("mail")
            assert [client.jobs.get(job.job_id).queue for job in (before, during)] == ["mail", "mail"]
        wait_until(lambda: cluster.ask(hung, "/status", timeout_s=1) is None, timeout_s=20)
        assert cluster.nodes[hung].is_alive
    finally:
        cluster.kill()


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
