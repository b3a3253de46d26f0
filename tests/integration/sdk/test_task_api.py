"""A task's keys, results, snoozes and queue settings, with a running worker and a real node."""

from __future__ import annotations

import asyncio
from collections import Counter
from datetime import date, timedelta
from decimal import Decimal

import pytest

from tests.integration.sdk.test_tasks import served, working
from tests.support import typed_tasks
from tests.support.typed_tasks import Invoice, Receipt
from wheelsched.client import JobFailed, RetryPolicy
from wheelsched.core.errors import Forbidden, Unavailable
from wheelsched.testing import open_test_node
from wheelsched.worker import App, Fatal, Job, ResultUnavailable, Snooze

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]

INVOICE = Invoice(total=Decimal("19.90"), due=date(2027, 1, 2))
RECEIPT = Receipt(paid=Decimal("19.90"), on=date(2027, 1, 2))
DAY = timedelta(days=1)


async def until(condition):
    async with asyncio.timeout(60):
        while not await condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def has_status(client, job, status):
    return (await client.jobs.get(job.job_id)).status == status


@pytest.mark.parametrize("blocking", [False, True])
async def test_a_reminder_is_created_moved_cancelled_and_created_again_by_key_and_fires_once(blocking):
    async with served() as (node, _, app):

        @app.task("reminders")
        async def remind(job: Job[int]):
            return job.job_key, job.payload

        def call(method, *args, **options):
            if blocking:
                return asyncio.to_thread(getattr(remind, f"{method}_blocking"), *args, job_key="invoice-7", **options)
            return getattr(remind, method)(*args, job_key="invoice-7", **options)

        first = await call("create", 1, delay_s=DAY, on_conflict="replace")
        moved = await call("create", 2, delay_s=2 * DAY, on_conflict="replace")
        assert [(job.job_id, job.fire_at) for job in await call("find")] == [(moved.job_id, first.fire_at + DAY)]
        assert (await call("cancel"), await call("cancel"), await call("find")) == (1, 0, [])
        await call("create", 3, delay_s=3 * DAY, on_conflict="replace")
        await node.advance(s=3 * DAY - timedelta(seconds=1))
        assert await node.work_off(app) == []
        await node.advance(s=7 * DAY)
        assert [ended.result for ended in await node.work_off(app)] == [["invoice-7", 3]]


async def test_a_task_finds_and_cancels_only_its_own_jobs():
    app = App()
    unnamed, refund, mail = (app.task(queue, name=name)(lambda job: None) for queue, name in (("a", None), ("a", "refund"), ("b", None)))
    async with open_test_node() as node:
        with app.using(node.client):
            jobs = [await task.create(job_key="order-1") for task in (unnamed, refund, mail)]
            assert await unnamed.cancel(job_key="order-1") == 1
            with pytest.raises(TypeError, match="task 'b': job_key must be a string, not NoneType"):
                await mail.cancel(job_key=None)
            found = [[job.job_id for job in await task.find(job_key="order-1")] for task in (unnamed, refund, mail)]
    assert found == [[], [jobs[1].job_id], [jobs[2].job_id]]


async def test_a_pydantic_model_makes_the_round_trip_as_payload_and_result():
    async with served() as (_, _, app):

        @app.task("charge")
        async def charge(job: Job[Invoice]) -> Receipt:
            if not job.payload.total:
                raise Fatal("nothing to charge")
            return Receipt(paid=job.payload.total, on=job.payload.due)

        job = await charge.create(INVOICE)
        with pytest.raises(TimeoutError, match="still QUEUED"):
            await charge.wait(job, timeout_s=0)
        async with working(app):
            assert await charge.wait(job, timeout_s=timedelta(minutes=1)) == RECEIPT
            assert await asyncio.to_thread(charge.wait_blocking, job.job_id, timeout_s=60) == RECEIPT
            with pytest.raises(JobFailed, match=r"is DEAD.*nothing to charge"):
                await charge.wait(await charge.create(Invoice(total=0, due=INVOICE.due)), timeout_s=60)


async def test_waiting_for_results_leaves_the_threads_free_for_other_calls():
    async with served() as (_, _, app):
        task = app.task("mail")(lambda job: None)
        job = await task.create()
        waits = [asyncio.create_task(task.wait(job)) for _ in range(40)]  # asyncio has at most 32 threads
        async with asyncio.timeout(60):
            await asyncio.create_task(task.create())
        async with working(app), asyncio.timeout(60):
            assert await asyncio.gather(*waits) == [None] * 40


async def test_a_job_with_an_oversized_result_succeeds_and_its_waiter_is_told(caplog, monkeypatch):
    monkeypatch.setattr("wheelsched.client.aio.BLOB_BYTES_MAX", 100_000)
    async with served() as (node, client, app):
        task = app.task("report")(lambda job: "x" * 100_000)
        jobs = [await task.create()]
        assert [ended.status for ended in await node.work_off(app)] == ["SUCCEEDED"]
        async with working(app):
            jobs.append(await task.create())
            for job in jobs:
                with pytest.raises(ResultUnavailable, match=r"succeeded, but its result was not stored: .*100002 bytes"):
                    await task.wait(job, timeout_s=60)
                assert [attempt.outcome for attempt in await client.jobs.attempts(job.job_id)] == ["succeeded"]
    assert f"job {jobs[1].job_id} in queue report succeeded without its result" in caplog.text


async def test_pool_processes_convert_payloads_and_results_and_use_the_workers_address():
    app = typed_tasks.app
    async with served() as (node, client, _):
        run = asyncio.create_task(app.serve(url=node.url))
        try:
            with app.using(client):
                assert await typed_tasks.charge.wait(await typed_tasks.charge.create(INVOICE), timeout_s=60) == RECEIPT
                with pytest.raises(JobFailed, match=r"InvalidPayload.*task 'billing\.charge'.*\$\.total"):
                    await client.jobs.wait(await client.jobs.create("billing", {}, labels={"task": "charge"}), timeout_s=60)
                opaque, quiet = [await client.jobs.wait(await client.jobs.create(queue), timeout_s=60) for queue in ("opaque", "quiet")]
                assert (opaque.last_error["type"], quiet.last_error) == ("ResultRefused", None)

                polling = await typed_tasks.poll.create(retry={"max_attempts": 1})
                await until(lambda: has_status(client, polling, "RETRYING"))

                options = {"queue": "billing", "retry": {"max_attempts": 1}}
                tasks = {name: {**options, "labels": {"task": name}} for name in ("charge", "thank")}
                tasks["thank"]["after"] = ["charge"]
                flow = await client.jobs.wait(await client.jobs.create("orders", INVOICE, tasks=tasks), timeout_s=60)
                assert await client.jobs.task_result(flow.job_id, "thank") == "paid in 2027"
        finally:
            app.stop()
            await run


async def test_a_snooze_that_is_not_counted_uses_no_attempt():
    async with served() as (node, client, app):

        @app.task("poll", retry=RetryPolicy(max_attempts=1))
        async def poll(job: Job):
            raise Snooze(DAY, count=False)

        job = await poll.create()
        assert [(ended.status, ended.uses_attempt) for ended in await node.work_off(app)] == [("RETRYING", False)]
        async with working(app):
            for days in (2, 3):
                await node.advance(s=DAY)

                async def is_snoozed(days=days):
                    return (await client.jobs.get(job.job_id)).next_attempt_at == job.fire_at + days * DAY

                await until(is_snoozed)
        assert await has_status(client, job, "RETRYING")


async def test_a_snooze_whose_release_fails_is_reported_as_an_ordinary_one(monkeypatch):
    async def unavailable(*args, **options):
        raise Unavailable("the cluster is being upgraded")

    monkeypatch.setattr("wheelsched.client.AsyncClient.release", unavailable)
    async with served() as (_, client, app):

        @app.task("poll")
        async def poll(job: Job):
            raise Snooze(DAY, count=False)

        job = await poll.create()
        async with working(app):
            await until(lambda: has_status(client, job, "RETRYING"))
        snoozed = await client.jobs.get(job.job_id)
        assert (snoozed.next_attempt_at, snoozed.last_error) == (job.fire_at + DAY, {"type": "Snooze"})


async def test_the_limit_per_key_holds_from_the_workers_first_claim():
    async with served() as (_, client, app):
        running, peaks, both = Counter(), Counter(), asyncio.Event()

        @app.task("sync", max_concurrency_per_key=1)
        async def sync(job: Job) -> None:
            running[job.job_key] += 1
            peaks[job.job_key] = max(peaks[job.job_key], running[job.job_key])
            if running["a"] and running["b"]:
                both.set()
            await both.wait()
            running[job.job_key] -= 1

        await client.queues.set("sync", lease_s=7)
        jobs = [await sync.create(job_key=key) for key in "aaabbb"]
        async with working(app):
            for job in jobs:
                await sync.wait(job, timeout_s=60)
        settings = (await client.queues.get("sync")).settings
        assert (peaks, settings.max_concurrency_per_key, settings.lease_s) == ({"a": 1, "b": 1}, 1, 7)


async def test_a_tasks_retry_policy_holds_for_jobs_that_name_none():
    async with served() as (_, client, app):
        app.task("mail", name="bulk", retry=RetryPolicy(max_attempts=9))(lambda job: None)
        app.task("mail", retry=RetryPolicy(max_attempts=1))(lambda job: 1 / 0)

        async with working(app):
            with pytest.raises(JobFailed, match=r"is DEAD.*ZeroDivisionError"):
                await client.jobs.wait(await client.jobs.create("mail"), timeout_s=60)


async def test_a_worker_that_may_not_store_its_limit_claims_nothing(monkeypatch):
    async def forbidden(*args, **options):
        raise Forbidden("the token lacks the scope operate")

    monkeypatch.setattr("wheelsched.client.queues.Queues.set", forbidden)
    async with served() as (_, client, app):
        job = await app.task("sync", max_concurrency_per_key=1)(lambda job: None).create()
        with pytest.raises(Forbidden, match="operate"):
            await app.serve()
        assert await has_status(client, job, "QUEUED")


def test_handlers_of_one_queue_must_agree_on_the_limit_per_key():
    app = App()
    app.task("sync", name="a", max_concurrency_per_key=1)(lambda job: None)
    with pytest.raises(ValueError, match=r"task 'sync\.b': max_concurrency_per_key is 2, but another handler of its queue has 1"):
        app.task("sync", name="b", max_concurrency_per_key=2)(lambda job: None)
