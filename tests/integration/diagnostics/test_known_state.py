"""The responses behind the console and `top` say what is known about dead letters, callback hosts and workers."""

import asyncio
from datetime import timedelta

import pytest

from tests.harness.cluster import open_test_cluster
from tests.harness.console_scenes import DOWN, answer_callbacks
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.scheduler.callbacks.circuit_breaker import CircuitBreakerCallOutcome
from wheelsched.services.diagnostics import dead_letters
from wheelsched.testing import open_test_node
from wheelsched.worker import App

pytestmark = pytest.mark.slow


def callback(path="/paid"):
    return {"queue": "hooks", "target": {"type": "http", "url": DOWN + path}}


async def assert_groups_select_their_jobs(cluster, expected):
    groups = (await cluster.call(1, "GET", "/v1/dead-letters"))["groups"]
    assert [(group["error"], group["jobs"]) for group in groups] == expected
    for group in reversed(groups):
        result = await cluster.call(1, "POST", "/v1/jobs:discard", {"filter": {"error_group": group["error_group"]}})
        assert result["changed"] == group["jobs"]


@pytest.mark.virtual_time
@pytest.mark.parametrize(("node_count", "groups_max"), [(1, 5_000), (3, 5_000), (1, 10)])
async def test_a_frequent_message_keeps_its_own_group(node_count, groups_max, monkeypatch):
    monkeypatch.setattr(dead_letters, "GROUPS_MAX", groups_max)
    messages = ["declined"] * 40 + ["x" * length for length in range(1, 24)]
    async with open_test_cluster(node_count) as cluster:
        await cluster.wait_for_format(NEWEST_FORMAT)
        for number, message in enumerate(messages):
            await cluster.call(1, "POST", "/v1/jobs", {"queue": "q", "job_key": str(number)})
            (job,) = (await cluster.call(1, "POST", "/v1/queues/q:claim", {"wait_s": 5}))["jobs"]
            end = {"outcome": "fatal_failure", "error": {"type": "Refused", "message": message}}
            await cluster.call(1, "POST", f"/v1/attempts/{job['lease_token']}:complete", end)
        await assert_groups_select_their_jobs(cluster, [("Refused: declined", 40), ("Refused: …", 23)])


async def test_a_frequent_path_keeps_its_own_group():
    async with open_test_node() as node:
        await node.client.jobs.create_many([callback()] * 30 + [callback("/" + "x" * length) for length in range(1, 24)])
        await answer_callbacks(node, CircuitBreakerCallOutcome.ALIVE, "http-status: the server returned 404")
        groups = (await node.client.dead_letters.errors()).groups
        assert [(group.source.rpartition("/")[2], group.jobs) for group in groups] == [("paid", 30), ("…", 23)]
        assert [len((await node.client.jobs.list(error_group=group.error_group)).items) for group in groups] == [30, 23]


async def test_a_host_that_rejects_callbacks_is_failing_until_a_call_succeeds():
    async with open_test_node() as node:
        await node.client.jobs.create_many([callback()] * 3)
        await answer_callbacks(node, CircuitBreakerCallOutcome.ALIVE, "http-status: the server returned 404")
        (target,) = await node.client.targets.list(failing=True)
        assert (target.state, target.failures) == ("closed", 3)
        assert node.now - timedelta(minutes=10) < target.last_error_at <= node.now
        await node.client.jobs.create_many([callback()])
        await answer_callbacks(node, CircuitBreakerCallOutcome.SUCCESS)
        assert not (await node.client.targets.list(failing=True)).items


async def test_late_callbacks_blame_their_host_and_not_the_workers():
    async with open_test_node() as node:
        await node.client.jobs.create_many([callback()] * 30)
        await answer_callbacks(node, CircuitBreakerCallOutcome.UNAVAILABLE, "connect: connection refused")
        await node.advance(s=61)
        await node.client.jobs.create("hooks")  # This job for a worker is not late.
        await answer_callbacks(node, CircuitBreakerCallOutcome.UNAVAILABLE, "connect: connection refused")
        (problem,) = (await node.client.overview()).trouble
        assert (problem.code, problem.detail.partition("; ")[2]) == ("late", f"callbacks to {DOWN} are failing")


@pytest.mark.virtual_time
async def test_a_worker_is_stopped_on_every_node_until_it_claims_again():
    async with open_test_cluster() as cluster:

        async def stopped(query=""):
            return {each["worker"]: "is_stopped" in each for each in (await cluster.call(3, "GET", f"/v1/workers{query}"))["workers"]}

        for node, worker, queue in ((1, "a", "mail"), (2, "a", "exports"), (2, "b", "mail")):
            await cluster.call(node, "POST", f"/v1/queues/{queue}:claim", {"worker": worker})
        await cluster.call(3, "POST", "/v1/workers:stopped", {"worker": "a"})
        assert await stopped() == {"a": True, "b": False}
        await cluster.call(1, "POST", "/v1/queues/mail:claim", {"worker": "a"})
        assert await stopped() == {"a": False, "b": False}
        assert await stopped("?queue=exports") == {"a": True}


async def test_a_worker_reports_its_stop(monkeypatch):
    monkeypatch.setattr("wheelsched.client.transport.ABANDON_S_MAX", 60)
    async with open_test_node(serve=True) as node:
        app, has_run = App(node.url), asyncio.Event()

        @app.task("mail")
        async def send(job):
            has_run.set()

        await node.client.jobs.create("mail")
        serving = asyncio.create_task(app.serve())
        await has_run.wait()
        app.stop()
        await serving
        assert [worker.is_stopped for worker in await node.client.workers.list()] == [True]
