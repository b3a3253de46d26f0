"""The hook rejects an upgrade that would stop pods, and allows the guide's repair after one was forced."""

from tests.pods.installation import BAD_SETTING, guide, wait_until
from tests.pods.ledger import under_load


def test_a_bad_setting_is_rejected_and_repaired(pods):
    pods.install()
    (check_without_hook,) = guide("Check settings without the hook")
    assert "valid for wheelsched-0" in pods.sh(check_without_hook)
    assert "backups.keep_s" in pods.sh(check_without_hook.replace("-f values.yaml", f"-f values.yaml {BAD_SETTING}"), fails=True)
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
        wait_until(lambda: pods.container("wheelsched-0")["state"].get("waiting", {}).get("reason") == "CrashLoopBackOff")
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
