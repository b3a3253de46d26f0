"""The guide's changes of a cluster's members lose no job and fail no create."""

import json

from tests.pods.installation import guide, wait_until
from tests.pods.ledger import under_load


def test_scale_to_five_and_back(pods):
    pods.install()
    with under_load(pods):
        for script, count in zip(guide("Scale the cluster"), (5, 3), strict=True):
            pods.sh(script)
            pods.wait_healthy()
            wait_until(lambda: pods.cluster()["settled"])
            assert [(node["state"], node["holds"] > 0) for node in pods.members()] == [("active", True)] * count
    assert len(pods.get("pvc")["items"]) == 3


def test_replace_a_volume(pods):
    def evict(**options):
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "wheelsched-2"}})
        return pods.kubectl(f"create --raw /api/v1/namespaces/{pods.namespace}/pods/wheelsched-2/eviction -f -", given=eviction, **options)

    pods.install()
    (replace,) = guide("Replace a lost volume")
    volume = pods.get("pvc data-wheelsched-1")["spec"]["volumeName"]
    with under_load(pods):
        *first_steps, last_step = replace.splitlines()
        pods.sh("\n".join(first_steps))
        wait_until(lambda: "with a different data directory" in pods.kubectl("logs wheelsched-1 || true"))  # a person types slowly
        assert "disruption budget" in evict(fails=True)
        pods.sh(last_step)
        wait_until(lambda: pods.get("pdb wheelsched")["status"]["disruptionsAllowed"])
        assert [node["holds"] for node in pods.members()] == [8, 8, 8]
        before = pods.pod_ids()
        evict()
        wait_until(lambda: pods.pod_ids() - before)
        pods.wait_healthy()
    assert pods.get("pvc data-wheelsched-1")["spec"]["volumeName"] != volume
