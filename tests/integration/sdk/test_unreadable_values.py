"""The SDK does not stay silent about a payload or a result that it cannot read."""

import msgspec
import pytest

from tests.harness.callers import ADMIN
from tests.harness.cluster import open_test_cluster
from tests.integration.diagnostics.test_all_tenants import scrape
from tests.integration.sdk.test_codec import ROTATED, WRONG, recording_proxy
from tests.integration.sdk.test_tasks import served, working
from tests.support.sealed import CODEC
from wheelsched.client import AsyncClient, NewJob
from wheelsched.core.errors import IdempotencyKeyReused
from wheelsched.testing import open_test_node
from wheelsched.worker import ResultUnavailable

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.slow]


async def test_a_producer_cannot_reuse_a_key_whose_payload_it_cannot_compare(tmp_path):
    (tmp_path / "token").write_text(ADMIN)
    settings = {"auth": {"mode": "token", "admin_token_file": str(tmp_path / "token")}}
    async with open_test_node(serve=True, settings=settings) as node, AsyncClient(node.url, token=ADMIN) as admin:

        async def create(queue, task, **restriction):
            made = await admin.tokens.create("shop", scopes=["produce"], tenant="default", **restriction)
            async with AsyncClient(node.url, token=made.token, codec=CODEC) as client:
                return await client.jobs.create(queue, 7, labels={"task": task}, idempotency_key="order-7")

        first = await create("card-charges", "charge")
        with pytest.raises(IdempotencyKeyReused, match=f"could not be compared.*a repeat of {first.job_id}"):
            await create("card-charges", "charge")
        for queue, task, restriction, expected in [
            ("refunds", "charge", {}, (False, True)),
            ("card-charges", "refund", {}, (True, False)),
            ("refunds", "charge", {"queues": ["refunds"]}, (False, None)),
        ]:
            with pytest.raises(IdempotencyKeyReused) as raised:
                await create(queue, task, **restriction)
            assert (raised.value.same_queue, raised.value.same_task) == expected
            assert "charge" not in str(vars(raised.value))


async def test_repeated_children_are_compared_in_three_requests():
    async with served() as (node, bare, _), recording_proxy(node.url) as (url, streams), AsyncClient(url, codec=CODEC) as client:
        parent = await bare.jobs.create("parents", wait_for_children=True)
        children = [NewJob("q", number, parent=parent.job_id, idempotency_key=f"k{number}") for number in range(100)]
        first = await bare._with_codec(CODEC).jobs.create_many(children)
        changed, *again = await client.jobs.create_many([children[0].replace(payload="other"), *children[1:]], return_errors=True)
        assert isinstance(changed, IdempotencyKeyReused) and [job.job_id for job in again] == [job.job_id for job in first[1:]]
        assert b"".join(streams).count(b" HTTP/1.1\r\n") == 3


async def test_setting_its_payload_moves_a_scheduled_job_to_the_new_key():
    async with served() as (_, bare, _):
        job = await bare._with_codec(CODEC).jobs.create("q", 7, delay_s=60)
        await bare._with_codec(ROTATED).jobs.set(job.job_id, payload=7)
        assert (await bare._with_codec(WRONG).jobs.get(job.job_id)).payload == 7


async def test_a_job_that_cannot_be_decoded_says_why_it_was_snoozed():
    async with served() as (_, bare, app):
        app.task("q")(lambda job: None)
        job = await bare._with_codec(CODEC).jobs.create("q", 7)
        async with working(app):
            while (await bare.jobs.get(job.job_id)).status != "RETRYING":
                pass
        assert "lacks the codec or the key" in str(await bare.jobs.logs(job.job_id))
        assert "codec or key" in str(await bare.jobs.waiting(job.job_id))
        assert (await bare.jobs.attempts(job.job_id))[-1].error["type"] == "undecodable"


@pytest.mark.virtual_time
async def test_every_node_reports_undecodable_jobs_until_their_snoozes_end(monkeypatch):
    monkeypatch.setattr("wheelsched.scheduler.ready.queue_stats.SNOOZES_WINDOW_MS", 6_000)
    async with open_test_cluster() as cluster:
        await cluster.call(1, "POST", "/v1/jobs", {"queue": "q"})
        for reason, problems in [({"reason": "undecodable"}, ["undecodable"]), ({}, [])]:
            (job,) = (await cluster.call(1, "POST", "/v1/queues/q:claim", {"wait_s": 10}))["jobs"]
            await cluster.call(2, "POST", f"/v1/attempts/{job['lease_token']}:release", {"delay_s": 7, **reason})
            for node in cluster.nodes:
                assert (await cluster.call(node, "GET", "/v1/queues/q"))["trouble"] == problems
                assert ("codec" in str(await cluster.call(node, "GET", f"/v1/jobs/{job['job_id']}/waiting"))) == bool(reason)
            if reason:
                scrapes = [await scrape(cluster.face(node)) for node in cluster.nodes]
                assert sum(each.get("queue_problem_jobs default q undecodable", 0) for each in scrapes) == 1


async def test_a_result_that_was_not_stored_raises_wherever_it_is_read():
    async with served() as (node, client, app):
        app.task("large")(lambda job: object())

        @app.task("parents")
        def report(job):
            with pytest.raises(ResultUnavailable):
                _ = next(job.iterate_children_blocking(list[int])).result
            (child,) = job.iterate_children_blocking()
            with pytest.raises(ResultUnavailable):
                _ = child.result
            return child.last_error["type"]

        flow = await client.jobs.create("flows", tasks={"large": {}})
        async with client.jobs.fan_out("parents", retry={"max_attempts": 1}) as parent:
            await parent.add(NewJob("large"))
        await node.work_off(app)
        await node.advance(s=1)
        await node.work_off(app)
        assert (await client.jobs.get(parent.job_id)).result == "ResultRefused"
        with pytest.raises(ResultUnavailable, match="not JSON"):
            await client.jobs.task_result(flow.job_id, "large")
        for job in (await client.jobs.list(queue="large")).items:
            for read in (job, await client.jobs.wait(job)):
                with pytest.raises(ResultUnavailable, match="not JSON"):
                    _ = read.result


async def test_a_parent_can_encode_a_child_whose_result_was_not_stored():
    async with served() as (node, client, app):
        app.task("large")(lambda job: object())
        app.task("parents")(lambda job: msgspec.json.encode(list(job.iterate_children_blocking())))
        async with client.jobs.fan_out("parents") as parent:
            await parent.add(NewJob("large"))
        await node.work_off(app)
        await node.advance(s=1)
        await node.work_off(app)
        assert [child["queue"] for child in (await client.jobs.get(parent.job_id)).result] == ["large"]
