"""The hook rejects an upgrade that would cause an outage, and allows the guide's repair after one was forced."""

import json

from tests.pods.installation import VALUES, guide, wait_until
from tests.pods.ledger import under_load

BAD_SETTING = "--set backups.url=file:///tmp/backups,backups.keepSeconds=30d"


def test_a_bad_setting_is_rejected_and_repaired(pods):
    pods.install()
    (check_without_hook,) = guide("Check settings without the hook")
    assert "valid for wheelsched-0" in pods.sh(check_without_hook)
    assert "backups.keep_s" in pods.sh(check_without_hook.replace("-f values.yaml", BAD_SETTING), fails=True)
    with under_load(pods):
        assert "backups.keep_s 0 is below 60" in pods.rejection(f"-f values.yaml {BAD_SETTING}")
        pods.upgrade(f"-f values.yaml {BAD_SETTING} --no-hooks")
        wait_until(lambda: pods.container("wheelsched-2").get("restartCount"))
        pods.sh(*guide("Repair a failed rollout"))
        pods.wait_healthy()


def test_a_cluster_that_a_bad_setting_has_stopped_is_repaired(pods):
    pods.install()
    with under_load(pods, expect_outage=True):
        pods.upgrade(f"-f values.yaml {BAD_SETTING} --no-hooks")
        wait_until(lambda: pods.container("wheelsched-2").get("restartCount"))
        pods.kubectl("delete pod wheelsched-0")
        wait_until(lambda: pods.container("wheelsched-0").get("restartCount") and not pods.container("wheelsched-1")["ready"])
        pods.sh(*guide("Repair a failed rollout"))
        pods.wait_healthy()


def test_fewer_replicas_are_rejected_and_repaired(pods):
    pods.install(replicas=5)
    with under_load(pods, expect_outage=True) as ledger:
        assert "delete the members wheelsched-3, wheelsched-4; set it to 5" in pods.rejection("-f values.yaml --set replicas=3")
        assert "delete the members wheelsched-1," in pods.rejection("-f values.yaml --set replicas=1")
        assert not ledger.entries("failed")
        pods.upgrade("-f values.yaml --set replicas=3 --no-hooks")
        pods.kubectl("rollout status statefulset wheelsched --timeout 10m")
        assert len(pods.pod_ids()) == 3
        pods.sh(*guide("Repair a failed rollout"))
        pods.wait_healthy()
    assert [node["up"] for node in pods.members()] == [True] * 5


def test_adding_tls_is_rejected_and_works_with_a_restart(pods):
    pods.install()
    pods.create_tls_secret("other", "other")
    with under_load(pods), pods.client() as client:
        assert "#turn-tls-on-or-off" in pods.rejection("-f values.yaml --set tlsSecret=other")
        waiting = client.jobs.create("waiting")
    pods.issue_certificate()
    pods.sh(*guide("Turn TLS on or off"))
    pods.wait_healthy()
    with under_load(pods), pods.client() as client:
        assert client.claim("waiting", wait_s=30)[0].job_id == waiting.job_id
        assert "from 'require' to 'off'" in pods.rejection("-f values.yaml")
        assert "both CAs" in pods.rejection("-f values.yaml --set tlsSecret=other")
        assert "warning:" not in pods.upgrade("-f values.yaml --set tlsSecret=tls 2>&1")
        pods.sh("helm -n wheelsched test wheelsched")


def test_other_values_that_no_rollout_can_reach_are_rejected(pods):
    pods.kubectl("create secret generic groups --from-literal=count=8")
    variable = {"name": "WHEELSCHED_CLUSTER__GROUP_COUNT", "valueFrom": {"secretKeyRef": {"name": "groups", "key": "count"}}}
    pods.install(settings={}, env=[variable])
    pods.kubectl("create secret generic other --from-file=admin-token --from-literal=cluster-secret=$(wheelsched tokens new)")
    reasons = pods.rejection(
        "-f values.yaml --set secret=other,clusterDomain=wrong.local,settings.node.data_dir=/tmp,settings.http.port=9000"
    )
    assert all(value in reasons for value in ("cluster-secret;", "correct clusterDomain", "node.data_dir", "http.port")), reasons
    reasons = pods.rejection("-f values.yaml --set-json env=[] --set settings.cluster.name=other,settings.cluster.format_max=1")
    assert all(setting in reasons for setting in ("cluster.name", "cluster.group_count", "cluster.format_max")), reasons
    assert "warning:" not in pods.upgrade("-f values.yaml --set image.tag=previous 2>&1")


def test_a_single_node_is_checked_and_can_grow(pods):
    pods.install(replicas=1)
    with under_load(pods, expect_outage=True):
        assert "backups.keep_s" in pods.rejection(f"-f values.yaml {BAD_SETTING}")
        pods.upgrade("-f -", given=json.dumps(VALUES))
        pods.kubectl("delete pod wheelsched-0")
        wait_until(lambda: pods.container("wheelsched-0").get("ready"))
        for pod in ("wheelsched-1", "wheelsched-2"):
            host = f"{pod}.wheelsched-nodes.wheelsched.svc.cluster.local"
            pods.wheelsched(f"cluster add {pod} --http {host}:8080 --peer {host}:7080")
        pods.wait_healthy()
        wait_until(lambda: [node["holds"] for node in pods.members()] == [8, 8, 8])
