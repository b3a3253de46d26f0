"""Encoded results and checkpoints may have twice the payload limit. Every node serves and backs them up, also one of the last release."""

import base64
import os
import subprocess
import sys

import pytest
import yaml

from tests.formats.story import Caller
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.process import NodeProcess
from tests.harness.releases import BESIDE_LAST_RELEASE, RELEASES, ROOT, release_tree
from tests.harness.serving import ServedNode, serving
from wheelsched.client import Client
from wheelsched.core.limits import CLAIM_JOBS_MAX, PAYLOAD_BYTES_DEFAULT, PAYLOAD_BYTES_MAX


def envelope(size):
    """Return an envelope of this size, as `json.dumps` writes it. Like ciphertext, it does not compress well."""
    return ["wheelsched.codec", base64.b64encode(os.urandom(size)).decode()[: size - len('["wheelsched.codec", ""]')]]


@pytest.mark.parametrize(("limit", "most"), [(1_000, 2_000), (200_000, PAYLOAD_BYTES_MAX)])
async def test_only_an_envelope_gets_the_higher_limit(limit, most):
    async with serving(ServedNode(settings={"limits": {"payload_bytes": limit}})) as api:
        cases = [(envelope(most), 200), (envelope(most + 1), 413), ("x" * limit, 413), (["wheelsched.codec", {"a": "x" * limit}], 413)]
        for value, status in cases:
            await api.call("POST", "/v1/jobs:batch", {"jobs": [{"queue": "q"}] * 2})
            one, other = (job["lease_token"] for job in await api.claim("q", max=2))
            success = {"outcome": "succeeded", "result": value}
            assert (await api.call("POST", f"/v1/attempts/{one}:checkpoint", {"state": value})).status == status
            assert (await api.call("POST", f"/v1/attempts/{one}:complete", success)).status == status
            batch = await api.call("POST", "/v1/attempts:complete", {"completions": [success | {"token": other}]})
            assert batch.json["results"][0]["status"] == status


@pytest.mark.blocking_allowed
@pytest.mark.timeout(600)
def test_a_full_claim_of_the_largest_envelopes_is_served_and_restored_beside_the_last_release(tmp_path):
    old, value = release_tree(RELEASES[-1]), envelope(2 * PAYLOAD_BYTES_DEFAULT)
    settings = BESIDE_LAST_RELEASE | {"backups.url": (tmp_path / "continuous").as_uri(), "scheduler.loop_lag_max_ms": 60_000}
    cluster = ClusterProcesses(tmp_path / "cluster", 3, group_count=1, settings=settings)

    def check_results(url):
        with Client(url, retries=20) as client:
            assert [value[1].encode() in bytes(job.result_raw) for job in client.jobs.iterate(queue="q")] == [True] * CLAIM_JOBS_MAX

    try:
        cluster.start()
        new = Caller(cluster.nodes["n1"].url)
        for number in range(CLAIM_JOBS_MAX):
            new.create("q", str(number), payload=envelope(PAYLOAD_BYTES_DEFAULT))
        for job in new.claim("q", CLAIM_JOBS_MAX):
            new.ok("POST", f"/v1/attempts/{job['lease_token']}:checkpoint", {"state": value})
            new.end(job, "retryable_failure", retry_after_s=0)
        # n3 goes back to the last release, as in a rollback.
        cluster.nodes["n3"].terminate()
        cluster.nodes["n3"].release = old
        jobs = Caller(cluster.nodes["n3"].start()).claim("q", CLAIM_JOBS_MAX)
        assert all(job["checkpoint"] == value for job in jobs)
        batch = {"completions": [{"token": job["lease_token"], "outcome": "succeeded", "result": value} for job in jobs]}
        cluster.wait("the results", lambda: {each["status"] for each in new.ok("POST", "/v1/attempts:complete", batch)["results"]} == {200})
        for node in cluster.nodes.values():
            check_results(node.url)
        new.ok("POST", "/v1/backups", {"path": str(tmp_path / "backup")})
        for node in cluster.nodes.values():
            assert node.terminate()[0] == 0
            assert node.log_faults() == []
    finally:
        cluster.kill()
    for source, tree in (("backup", ROOT), ("continuous", old)):
        node, config = NodeProcess(tmp_path / f"from-{source}", settings={"cluster.group_count": 1}), tmp_path / "restored.yaml"
        config.write_text(yaml.safe_dump({"cluster": {"group_count": 1}, "node": {"data_dir": str(node.data_dir)}}))
        subprocess.run([sys.executable, "-m", "wheelsched.cli", "restore", tmp_path / source, "-c", config], cwd=tree, check=True)
        try:
            check_results(node.start())
        finally:
            node.kill()
