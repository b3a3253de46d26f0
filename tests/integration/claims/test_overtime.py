"""A worker that enforces timeouts keeps its lease after one, whichever node leads. The node times the others' attempts out."""

import asyncio
import json

import pytest

from tests.harness.cluster import open_test_cluster
from tests.harness.serving import serving
from wheelsched.core.errors import InvalidRequest
from wheelsched.testing import open_test_node

TIMED_OUT = {"type": "TimedOut", "code": "timed_out", "message": "the handler was stopped"}


async def start(node, *, timeout_s, enforces_timeouts=True):
    await node.client.jobs.create("q", timeout_s=timeout_s, retry={"max_attempts": 1})
    (job,) = await node.client.claim("q", lease_s=3_600, worker="host-7", enforces_timeouts=enforces_timeouts)
    return job


async def outcomes(node, job):
    return [(attempt.worker, attempt.outcome) for attempt in await node.client.jobs.attempts(job.job_id)]


@pytest.mark.parametrize(("timeout_s", "enforces_timeouts", "limit_s"), [(2, False, 2), (2, True, 62), (100, True, 200)])
async def test_the_node_ends_an_attempt_at_its_limit(timeout_s, enforces_timeouts, limit_s):
    async with open_test_node() as node:
        job = await start(node, timeout_s=timeout_s, enforces_timeouts=enforces_timeouts)
        await node.advance(s=limit_s - 1)
        assert await outcomes(node, job) == [("host-7", "running")]
        await node.advance(s=2)
        assert await outcomes(node, job) == [("host-7", "timed_out")]


async def test_the_overtime_follows_the_timeout_that_a_function_gives_its_job():
    async with open_test_node() as node:
        await node.client.jobs.create("q", retry={"max_attempts": 1})
        (job,) = await node.client.claim("q", lease_s=3_600, enforces_timeouts=True)
        await node.client.set_defaults(job.lease_token, timeout_s=5)
        await node.advance(s=64)
        assert await outcomes(node, job) == [(None, "running")]
        await node.advance(s=2)
        assert await outcomes(node, job) == [(None, "timed_out")]


async def test_a_timeout_that_the_worker_reports_is_recorded_as_one_and_can_be_resent():
    async with open_test_node() as node:
        job = await start(node, timeout_s=2)
        for _ in range(2):
            assert (await node.client.complete(job.lease_token, "retryable_failure", error=TIMED_OUT)).status == "DEAD"
        assert await outcomes(node, job) == [("host-7", "timed_out")]


async def test_only_the_name_of_the_worker_is_shown():
    async with serving() as api:
        await api.create()
        wire = await api.wire()
        for header, status in (("yes", InvalidRequest.status), ("true", 200)):
            wire.request("POST", "/v1/queues/mail:claim", b'{"worker":"host-7","wait_s":5}', Wheelsched_Enforces_Timeouts=header)
            claimed = await wire.answer()
            assert claimed.status == status
        (job,) = claimed.json["jobs"]
        paths = ["/v1/workers", *(f"/v1/jobs/{job['job_id']}/{part}" for part in ("attempts", "events"))]
        shown = [(await api.call("GET", path)).json for path in paths]
        await api.call("POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "succeeded"})
        shown += [(await api.call("GET", path)).json for path in paths]
        assert all('"host-7"' in text and "!" not in text for text in map(json.dumps, shown))


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_late_success_counts_under_a_new_leader():
    async with open_test_cluster(cluster={"group_count": 4}) as cluster:
        await cluster.wait_for_format()
        jobs = []
        for node_id in [*cluster.nodes] * 3:
            await cluster.call(1, "POST", "/v1/jobs", {"queue": "q", "timeout_s": 1, "retry": {"max_attempts": 1}})
            claim = {"wait_s": 5, "worker": "host-7"}
            jobs += (await cluster.call(node_id, "POST", "/v1/queues/q:claim", claim, Wheelsched_Enforces_Timeouts="true"))["jobs"]
        await asyncio.sleep(2)
        cluster.isolate(old_leader := cluster.leader_of(0))
        await asyncio.sleep(3)
        assert len(jobs) == 9 and cluster.leader_of(0) != old_leader
        node_id = cluster.others(old_leader)[0]
        for job in jobs:
            completing = cluster.call(node_id, "POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "succeeded"})
            assert (await completing)["status"] == "SUCCEEDED"
