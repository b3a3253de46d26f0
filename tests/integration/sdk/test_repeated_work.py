"""What handlers see when an attempt is interrupted, a step cannot be saved, or two versions of an application run side by side."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import Literal

import pytest

from tests.integration.sdk.test_functions import statuses
from tests.integration.sdk.test_tasks import served, working
from tests.support import unsaved_work
from wheelsched.client import JobFailed
from wheelsched.core.errors import PayloadTooLarge
from wheelsched.testing import SyncTestNode
from wheelsched.worker import App, Fatal, Retry, Snooze, SoftTimeout, current_job

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]


@pytest.fixture
def node():
    with SyncTestNode(settings={"cluster": {"group_count": 2}}) as node:
        yield node


def billing(app):
    """Register a child and a parent, and return them with the list of their runs."""
    ran = []
    invoice = app.function("invoices", name="invoice")(lambda customer: ran.append(customer))
    return invoice, app.function("summaries", name="summary")(lambda: ran.append(("summary", current_job().children.total))), ran


@pytest.mark.parametrize("kind", ["async", "plain"])
def test_a_retry_continues_a_fan_out_whose_parent_has_a_key(node, kind):
    app = App()
    invoice, summary, ran = billing(app)

    def children(job):
        for customer in range(4):
            if (customer, job.attempt) == (2, 1):
                raise ConnectionError
            yield invoice.options(idempotency_key=str(customer)).new(customer)

    async def with_await(job):
        async with summary.options(idempotency_key=job.idempotency_key).fan_out() as parent:
            for child in children(job):
                await parent.add(child)

    def plain(job):
        with summary.options(idempotency_key=job.idempotency_key).fan_out_blocking() as parent:
            for child in children(job):
                parent.add_many([child])

    app.task("monthly")(with_await if kind == "async" else plain).create_blocking()
    statuses(node, app)
    assert (sorted(ran[:-1]), ran[-1:]) == ([0, 1, 2, 3], [("summary", 4)])


async def test_the_next_worker_continues_a_fan_out_that_a_shutdown_has_interrupted():
    async with served() as (server, client, _):
        app, half_done = App(server.url, wait_s=0.1, grace_s=0), asyncio.Event()
        invoice, summary, ran = billing(app)

        @app.task("monthly")
        async def monthly(job):
            async with summary.options(idempotency_key=job.idempotency_key).fan_out() as parent:
                for customer in range(4):
                    await parent.add(invoice.options(idempotency_key=str(customer), delay_s=1).new(customer))
                    if customer == 1 and not job.redelivered:
                        half_done.set()
                        await asyncio.Event().wait()

        await client.jobs.create("monthly")
        async with working(app):
            await half_done.wait()
        for _ in range(2):
            await server.work_off(app)
            await server.advance(s=10)
        assert (sorted(ran[:-1]), ran[-1:]) == ([0, 1, 2, 3], [("summary", 4)])


@pytest.fixture
def small_blobs(monkeypatch):
    monkeypatch.setattr("wheelsched.client.blobs.BLOB_BYTES_MAX", 65_536)


@pytest.mark.parametrize("kind", ["async", "plain", "wrapped"])
def test_a_step_whose_result_cannot_be_saved_runs_once(node, kind, small_blobs):
    app, charges = App(), []

    def charge():
        charges.append(1)
        return "x" * 70_000

    async def with_await(job):
        await job.step("charge", charge)

    def wrapped(job):
        try:
            job.step_blocking("charge", charge)
        except Exception as error:
            raise Retry(after_s=1) from error

    handlers = {"async": with_await, "plain": lambda job: job.step_blocking("charge", charge), "wrapped": wrapped}
    job = app.task("q")(handlers[kind]).create_blocking()
    assert (statuses(node, app), charges) == (["DEAD"], [1])
    error = node.client.jobs.get(job.job_id).last_error
    assert error["type"] == "CheckpointNotSaved" and "step 'charge' could not be saved" in error["message"]


@pytest.mark.parametrize("count", [True, False])
async def test_a_snooze_does_not_repeat_a_step_whose_result_cannot_be_saved(count, small_blobs):
    async with served() as (server, client, _):
        app, charges = App(server.url, wait_s=0.1), []

        @app.task("q")
        async def handle(job):
            try:
                await job.step("charge", lambda: "x" * 70_000 if charges.append(1) or len(charges) == 1 else "charged again")
            except PayloadTooLarge:
                raise Snooze(0, count=count) from None

        job = await client.jobs.create("q")
        async with working(app):
            with pytest.raises(JobFailed, match="CheckpointNotSaved"):
                await client.jobs.wait(job, timeout_s=60)
        assert charges == [1]


async def test_a_shutdown_does_not_repeat_a_step_whose_result_cannot_be_saved(small_blobs):
    async with served() as (server, client, _):
        app, has_charged = App(server.url, wait_s=0.1, grace_s=0), asyncio.Event()

        @app.task("q")
        async def handle(job):
            with suppress(PayloadTooLarge):
                await job.step("charge", lambda: "x" * 70_000)
            has_charged.set()
            await asyncio.Event().wait()

        job = await client.jobs.create("q")
        async with working(app):
            await has_charged.wait()
        job = await client.jobs.get(job.job_id)
        assert job.status == "DEAD" and job.last_error["type"] == "CheckpointNotSaved"


def test_a_step_that_raises_or_is_saved_on_a_second_try_is_still_retried(node, small_blobs):
    app, calls = App(), []

    @app.task("q")
    def handle(job):
        if job.attempt == 1:
            job.step_blocking("charge", lambda: calls.append("raises") or 1 / 0)
        with suppress(PayloadTooLarge):
            job.step_blocking("charge", lambda: calls.append("large") or "x" * 70_000)
        if job.attempt == 2:
            job.step_blocking("charge", lambda: calls.append("small"))
            raise ConnectionError

    handle.create_blocking()
    assert (statuses(node, app), calls) == (["RETRYING", "RETRYING", "SUCCEEDED"], ["raises", "large", "small"])


@pytest.mark.parametrize(("acknowledges", "runs"), [(True, 1), (False, 6)])
def test_a_checkpoint_that_cannot_be_saved_does_not_repeat_acknowledged_work(node, acknowledges, runs):
    app, charges = App(), []

    @app.task("q")
    async def handle(job):
        if acknowledges:
            await job.acknowledge()
        charges.append(1)
        await job.save_checkpoint("x" * 70_000)

    handle.create_blocking()
    statuses(node, app)
    assert len(charges) == runs


@pytest.mark.parametrize("kind", ["async", "plain", "wrapped", "raises later", "never notices"])
def test_a_soft_timeout_does_not_repeat_acknowledged_work(node, kind):
    app, charges = App(), []

    def plain(job):
        job.acknowledge_blocking()
        charges.append(1)
        while True:
            job.raise_if_stopped()
            time.sleep(0.005)

    def wrapped(job):
        try:
            plain(job)
        except SoftTimeout as error:
            raise OSError("the provider is slow") from error

    def raises_later(job):
        with suppress(SoftTimeout):
            plain(job)
        raise OSError("the provider is slow")

    def never_notices(job):
        job.acknowledge_blocking()
        charges.append(1)
        time.sleep(0.05)
        raise TimeoutError("the provider is slow")

    async def with_await(job):
        acknowledging = asyncio.ensure_future(job.acknowledge())
        try:
            await asyncio.Event().wait()
        finally:
            await acknowledging  # On a busy machine, the deadline may come before the node's response.
            charges.append(1)

    handlers = {"async": with_await, "plain": plain, "wrapped": wrapped, "raises later": raises_later, "never notices": never_notices}
    job = app.task("q", soft_timeout_s=0.01)(handlers[kind]).create_blocking()
    assert (statuses(node, app), charges) == (["DEAD"], [1])
    assert node.client.jobs.get(job.job_id).last_error["type"] == "worker_lost"


@pytest.mark.parametrize(("retry_on", "status"), [(Exception, "RETRYING"), (SoftTimeout, "RETRYING"), (OSError, "DEAD"), ((), "DEAD")])
def test_a_soft_timeout_is_retried_if_retry_on_names_it_or_exception(node, retry_on, status):
    app = App()

    @app.task("q", soft_timeout_s=0.01, retry_on=retry_on)
    async def handle(job):
        await asyncio.Event().wait()

    handle.create_blocking()
    assert node.work_off(app)[0].status == status


def test_a_timeout_of_the_handlers_own_is_retried_after_an_acknowledgement(node):
    app = App()

    @app.task("q")
    async def handle(job):
        await job.acknowledge()
        async with asyncio.timeout(0 if job.attempt == 1 else None):
            await asyncio.sleep(0.001)

    handle.create_blocking()
    assert statuses(node, app) == ["RETRYING", "SUCCEEDED"]


@pytest.mark.parametrize(
    ("queue", "error_type"), [("unsaved", "CheckpointNotSaved"), ("killed", "CheckpointNotSaved"), ("slow", "worker_lost")]
)
async def test_a_pool_process_does_not_repeat_such_work_either(tmp_path, queue, error_type, small_blobs):
    app, charges = unsaved_work.app, tmp_path / "charges"
    async with served() as (server, client, _):
        job = await client.jobs.create(queue, str(charges), retry={"max_attempts": 2, "max_backoff_s": 0, "initial_backoff_s": 0})
        run = asyncio.create_task(app.serve(url=server.url))
        try:
            with pytest.raises(JobFailed) as failed:
                await client.jobs.wait(job, timeout_s=120)
        finally:
            app.stop()
            await run
    assert (charges.read_text(), failed.value.job.last_error["type"]) == ("charged\n", error_type)


@pytest.mark.parametrize("queue", ["refused", "recovered"], ids=["failed before its soft timeout", "saved its step on a second try"])
async def test_a_pool_process_retries_an_attempt_that_repeats_no_such_work(queue, small_blobs):
    app = unsaved_work.app
    async with served() as (server, client, _):
        job = await client.jobs.create(queue, retry={"max_attempts": 2, "max_backoff_s": 0, "initial_backoff_s": 0})
        run = asyncio.create_task(app.serve(url=server.url))
        try:
            assert (await client.jobs.wait(job, timeout_s=120)).result == 2
        finally:
            app.stop()
            await run


@pytest.mark.parametrize(
    ("old", "args", "kwargs"),
    [(lambda order: "old", [1], {"locale": "de"}), (lambda order: "old", [1, "de"], {}), (lambda order, locale: "old", [1], {})],
    ids=["surplus keyword", "surplus position", "newly optional"],
)
def test_a_call_that_only_the_new_version_takes_waits_for_a_new_worker(node, old, args, kwargs):
    old_app, new_app = App(), App()
    old_app.function(name="mail", retry_on=OSError)(old)
    new_app.function(name="mail")(lambda order, locale="en": locale).delay(*args, **kwargs)
    (first,) = node.work_off(old_app)
    node.advance(s=60)
    assert (first.error["type"], [end.result for end in node.work_off(new_app)]) == (
        "InvalidPayload",
        ["de" if args[1:] or kwargs else "en"],
    )


def test_a_value_that_only_the_new_version_takes_waits_for_a_new_worker(node):
    old_app, new_app = App(), App()

    def old(method: Literal["card"]):
        return method

    def new(method: Literal["card", "sepa"]):
        return method

    old_app.function(name="pay")(old)
    new_app.function(name="pay")(new).delay("sepa")
    (first,) = node.work_off(old_app)
    node.advance(s=60)
    assert (first.error["type"], [end.result for end in node.work_off(new_app)]) == ("InvalidPayload", ["sepa"])


@pytest.mark.parametrize(
    ("errors", "retry_on", "status", "retry_after_s"),
    [
        ([Fatal("declined")], None, "DEAD", None),
        ([OSError(), ExceptionGroup("inner", [Fatal("declined")])], None, "DEAD", None),
        ([Retry(after_s=600)], OSError, "RETRYING", 600),
        ([Snooze(600), Snooze(600)], None, "RETRYING", 600),
        ([Snooze(600), OSError()], None, "RETRYING", None),
        ([OSError()], OSError, "RETRYING", None),
        ([OSError(), KeyError()], OSError, "DEAD", None),
        ([KeyError()], ExceptionGroup, "RETRYING", None),
    ],
)
def test_the_exceptions_in_a_task_group_decide_about_a_retry(node, errors, retry_on, status, retry_after_s):
    app = App()

    async def fail(error):
        raise error

    @app.task("q", retry_on=retry_on)
    async def handle(job):
        async with asyncio.TaskGroup() as group:
            for error in errors:
                group.create_task(fail(error))

    handle.create_blocking()
    end = node.work_off(app)[0]
    assert (end.status, end.retry_after_s) == (status, retry_after_s)


async def test_a_shutdown_that_stops_a_task_group_uses_no_attempt():
    async with served() as (server, client, _):
        app, started, loop = App(server.url, wait_s=0.1, grace_s=0), asyncio.Event(), asyncio.get_running_loop()

        async def work(job):
            loop.call_soon_threadsafe(started.set)
            while True:
                job.raise_if_stopped()
                await asyncio.sleep(0.005)

        async def work_twice(job):
            async with asyncio.TaskGroup() as group:
                group.create_task(work(job))
                group.create_task(work(job))

        app.task("q")(lambda job: asyncio.run(work_twice(job)))
        job = await client.jobs.create("q", retry={"max_attempts": 1})
        async with working(app):
            await started.wait()
        assert (await client.jobs.get(job.job_id)).status == "QUEUED"


@pytest.mark.parametrize("kind", ["async", "plain"])
def test_a_step_of_the_type_bytes_is_saved_and_resumed(node, kind):
    app, seen = App(retry={"max_attempts": 2}), []

    async def with_await(job):
        seen.append(await job.step("render", lambda: b"\xffPDF%d" % job.attempt, bytes))
        raise ConnectionError

    def plain(job):
        seen.append(job.step_blocking("render", lambda: b"\xffPDF%d" % job.attempt, bytes))
        raise ConnectionError

    app.task("q")(with_await if kind == "async" else plain).create_blocking()
    statuses(node, app)
    assert seen == [b"\xffPDF1"] * 2
