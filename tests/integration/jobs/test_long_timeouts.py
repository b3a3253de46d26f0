"""A timeout above seven days needs format 8, because a leader of 0.9.0 rejects it."""

import pytest

from tests.harness.cluster import open_test_cluster
from wheelsched.core.errors import Unavailable

WEEK_S = 604_800


def requests(job_id, timeout_s):
    job = {"queue": "q", "timeout_s": timeout_s}
    flow = {"queue": "q", "tasks": {"a": {"timeout_s": timeout_s}}}
    return [
        ("POST", "/v1/jobs", job),
        ("POST", "/v1/jobs", flow),
        ("PATCH", f"/v1/jobs/{job_id}", {"timeout_s": timeout_s}),
        ("PUT", "/v1/schedules/s", {"every_s": 60, "job_template": job}),
        ("PATCH", "/v1/schedules/s", {"job_template": job}),
        ("PUT", "/v1/schedules/f", {"every_s": 60, "job_template": flow}),
    ]


@pytest.mark.virtual_time
async def test_the_node_that_receives_a_long_timeout_rejects_it_until_format_8():
    async with open_test_cluster(cluster={"group_count": 4, "format_max": 7}) as cluster:
        await cluster.wait_for_format(7)
        job_id = (await cluster.call(1, "POST", "/v1/jobs", {"queue": "q", "delay_s": 600}))["job_id"]
        for request in requests(job_id, WEEK_S):
            await cluster.call(1, *request)
        for node_id in cluster.nodes:
            with pytest.MonkeyPatch.context() as patch:
                for other in cluster.others(node_id):  # A leader of 0.9.0 does not know the rule.
                    patch.setattr(cluster.nodes[other].face.upgrade, "require", lambda *_: None)
                for request in requests(job_id, WEEK_S + 1):
                    with pytest.raises(Unavailable, match="above seven days needs data format 8"):
                        await cluster.call(node_id, *request)
