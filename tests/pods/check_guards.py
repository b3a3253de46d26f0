"""The hook rejects values that a cluster cannot reach one pod at a time, and checks a single node's settings."""

import json

from tests.harness.releases import FORMAT_OF_RELEASE, RELEASES
from tests.pods.installation import BAD_SETTING, VALUES, guide, wait_until
from tests.pods.ledger import under_load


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
    # The last step goes back to the previous image, which must be able to read the data.
    pods.install(settings={"cluster": {"format_max": FORMAT_OF_RELEASE[RELEASES[-1]]}}, env=[variable])
    pods.kubectl("create secret generic other --from-file=admin-token --from-literal=cluster-secret=$(wheelsched tokens new)")
    reasons = pods.rejection(
        "-f values.yaml --set secret=other,clusterDomain=wrong.local,settings.node.data_dir=/tmp,settings.http.port=9000"
    )
    assert all(value in reasons for value in ("cluster-secret;", "correct clusterDomain", "node.data_dir", "http.port")), reasons
    reasons = pods.rejection("-f values.yaml --set-json env=[] --set settings.cluster.name=other")
    assert all(setting in reasons for setting in ("cluster.name", "cluster.group_count")), reasons
    assert "cluster.format_max" in pods.rejection("-f values.yaml --set settings.cluster.format_max=1")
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
