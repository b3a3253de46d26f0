"""Workers and nodes of 0.8.0, which know nothing of `attempt_base`, run redriven jobs together with today's."""

import os
import subprocess
import sys

import pytest

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.releases import FORMAT_OF_RELEASE, ROOT, release_tree
from wheelsched.client import Client, NewJob

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(300)]

RELEASE = "f177655f"
SOURCE = """
from wheelsched.worker import App, Fatal
app = App()

@app.task("billing")
def charge(job):
    if job.attempt == 1:
        raise Fatal
    return getattr(job, "attempt_base", "unknown")
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = ClusterProcesses(
        tmp_path_factory.mktemp("cluster"), group_count=4, settings={"cluster.format_max": FORMAT_OF_RELEASE[RELEASE]}
    )
    cluster.nodes["n3"].release = release_tree(RELEASE)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.kill()


# A claim's response is rendered by the node that was asked, or by the leader to which that has forwarded it.
@pytest.mark.parametrize(("worker", "node", "allowed"), [(RELEASE, "n1", {"unknown"}), ("today", "n1", {0, 1}), ("today", "n3", {0, 1})])
def test_a_redriven_job_runs_again(cluster, tmp_path, worker, node, allowed):
    (tmp_path / "shop.py").write_text(SOURCE)
    url, tree = cluster.nodes[node].url, ROOT if worker == "today" else release_tree(worker)
    command = [sys.executable, "-m", "wheelsched.worker", "shop:app", "--url", url]
    with Client(url) as client, subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(tree)}) as process:
        try:
            jobs = client.jobs.create_many([NewJob("billing", idempotency_key=f"{worker}-{node}-{number}") for number in range(12)])
            for job in jobs:
                cluster.wait("the job is dead", lambda job=job: client.jobs.get(job.job_id).status == "DEAD")
                client.jobs.redrive(job.job_id)
            assert {client.jobs.wait(job, timeout_s=120).result for job in jobs} <= allowed
        finally:
            process.terminate()
