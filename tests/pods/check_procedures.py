"""The guide's routine procedures lose no job, and those that promise no outage fail no create."""

import json
import time
from datetime import UTC, datetime

from tests.harness.releases import RELEASES, release_tree
from tests.harness.seaweed import run_seaweed
from tests.pods.installation import CHART, REPOSITORY, guide, wait_until
from tests.pods.ledger import under_load
from tests.pods.machine import HOST
from wheelsched import __version__


def test_install_and_roll_out(pods):
    output = pods.install(replicaCount=5)
    assert " succeeded\n" in output and "\n  replicaCount\n" in output
    before = pods.pod_ids()
    with under_load(pods):
        assert "warning:" not in pods.upgrade("--reuse-values --set settings.feed.keep_s=7200 --wait 2>&1")
        pods.wait_healthy()
    assert before.isdisjoint(pods.pod_ids())


def test_restore_from_s3(pods):
    with run_seaweed(pods.folder / "s3", s3_host=HOST) as s3:
        pods.kubectl("create secret generic bucket " + " ".join(f"--from-literal={name}={value}" for name, value in s3.environment.items()))
        pods.install(backups={"url": s3.url, "lagMaxSeconds": 5, "credentialsSecret": "bucket"})
        with under_load(pods), pods.client() as client:
            waiting = {job.job_id for job in client.jobs.create_many([{"queue": "waiting"}] * 40)}
        moment = datetime.now(UTC)
        time.sleep(1)
        with pods.client() as client:
            client.jobs.create("waiting", "created after the chosen time")
        for queue in ("python", "waiting"):
            pods.wheelsched(f"queues pause {queue}")
        paused_at = datetime.now(UTC)

        def backup_covers_the_pause():
            until = json.loads(pods.wheelsched("backups status --json || true"))["restorable_until"]
            return until and datetime.fromisoformat(until) > paused_at

        wait_until(backup_covers_the_pause)
        (script,) = guide("Restore a backup under Helm")
        pods.sh(script.replace("s3://my-bucket/wheelsched/backups", s3.url).replace("2026-11-05T09:00:00Z", f"{moment:%FT%TZ}"))
        pods.wait_healthy()
        pods.wheelsched("cluster release")
        with under_load(pods), pods.client() as client:
            ran = set()
            while claimed := client.claim("waiting", wait_s=10):
                client.complete(claimed[0].lease_token, "succeeded")
                ran.add(claimed[0].job_id)
        assert ran == waiting


def test_upgrade_from_the_previous_release_and_rollback(pods):
    def releases():
        pods.wait_healthy()
        return {node["release"] for node in pods.members()}

    pods.install(chart=release_tree(RELEASES[-1]) / CHART, image={"repository": REPOSITORY, "tag": "previous"})
    previous = releases()
    with under_load(pods):
        pods.upgrade(f"--reuse-values --set image.tag=test,settings.cluster.format_max={pods.cluster()['format']} --wait")
        assert releases() == {__version__} != previous
        pods.sh("helm -n wheelsched rollback wheelsched 1 --wait --timeout 15m")
        assert releases() == previous
