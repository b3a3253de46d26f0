"""Bulk actions work in a cluster that has a node of the last release, and from that release's SDK."""

import os
import subprocess
import sys

import pytest

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.releases import FORMAT_OF_RELEASE, RELEASES, release_tree
from wheelsched.client import Client

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(300)]

# It takes a node's URL and a queue with 1,100 jobs, which need two pages.
OLD_PROGRAM = """
import sys
from wheelsched.client import Client
url, queue = sys.argv[1:]
with Client(url) as client:
    counted = client.jobs.change_many("cancel", queue=queue, dry_run=True, preview=True)
    cancelled = client.jobs.change_many("cancel", queue=queue)
    print(counted.matched, cancelled.changed, client.jobs.change_many("discard", queue=queue, finished=True).changed)
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    settings = {"cluster.format_max": FORMAT_OF_RELEASE[RELEASES[-1]]}
    cluster = ClusterProcesses(tmp_path_factory.mktemp("cluster"), group_count=4, settings=settings)
    cluster.nodes["n3"].release = release_tree(RELEASES[-1])
    try:
        cluster.start()
        cluster.wait("both releases lead a group of jobs", lambda: all(set(cluster.led_by(name)) & {0, 1, 2, 3} for name in ("n1", "n3")))
        yield cluster
    finally:
        cluster.kill()


def test_an_action_stays_within_its_dry_run(cluster):
    with Client(cluster.nodes["n1"].url) as client:
        jobs = client.jobs
        client.queues.put("ledger", ordered_keys=True)
        job_ids = [job.job_id for job in jobs.create_many({"queue": "ledger", "job_key": f"k{n % 20}", "delay_s": 600} for n in range(60))]
        counted = jobs.change_many("run", queue="ledger", dry_run=True, preview=True)
        later = jobs.create("ledger", delay_s=600)
        assert (counted.matched, counted.preview.get("linked")) == (60, None)
        assert counted.preview.get("statuses") in (None, {"SCHEDULED": 60})
        ran = jobs.change_many("run", queue="ledger", start_cursor=counted.start_cursor)
        assert (ran.changed, ran.is_exact) == (60, False)
        dead = []
        while len(dead) < 20:
            (job,) = client.claim("ledger", wait_s=30)
            client.complete(job.lease_token, "fatal_failure")
            dead.append(job.job_id)
        assert client.dead_letters.redrive("ledger", dead[:5]) + client.dead_letters.discard("ledger", "all", limit=10) == 15
        assert jobs.change_many("redrive", queue="ledger").changed == 5
        assert jobs.change_many("cancel", queue="ledger", status="QUEUED").changed == 50
        assert jobs.change_many("cancel", [*job_ids, later.job_id]).changed == 1


@pytest.mark.parametrize("node", ["n1", "n3"])
def test_the_sdk_of_the_last_release_changes_many_jobs(cluster, node, tmp_path):
    url = cluster.nodes[node].url
    with Client(cluster.nodes["n1"].url) as client:
        client.jobs.create_many([{"queue": node, "delay_s": 600}] * 1_100)
    environment = os.environ | {"PYTHONPATH": str(release_tree(RELEASES[-1]))}
    printed = subprocess.check_output([sys.executable, "-c", OLD_PROGRAM, url, node], cwd=tmp_path, env=environment, text=True)
    assert printed == "1100 1100 1100\n"
