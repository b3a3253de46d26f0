"""`@app.function`, retry policies that follow their task, hooks on new jobs, and eager mode."""

from __future__ import annotations

import asyncio
import pickle
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, date, datetime
from typing import Any

import pydantic
import pytest

from tests.integration.sdk.test_task_api import has_status, until
from tests.integration.sdk.test_tasks import served, working
from tests.support import functions
from tests.support.imports_reference import only, the_settings
from wheelsched.client import JobFailed
from wheelsched.cron.importers import read_celery_beat
from wheelsched.testing import SyncTestNode
from wheelsched.worker import App, InvalidPayload, Job, Retry, current_job

pytestmark = pytest.mark.blocking_allowed

NOON = datetime(2027, 1, 2, 12, tzinfo=UTC)


@dataclass
class Charge:
    order: int


@dataclass
class Refund:
    order: int
    reason: str


@pytest.fixture
def node():
    with SyncTestNode() as node:
        yield node


def statuses(node, app):
    """Run jobs until none will run again, and return the status after each attempt."""
    found = []
    while ended := node.work_off(app):
        found += [end.status for end in ended]
        node.advance(s=600)
    return found


def test_a_function_runs_in_place_and_its_job_gets_the_same_arguments(node):
    app, calls = App(), []

    @app.function
    def book(entry: Charge | Refund, /, *days: date, scan: bytes = b"", note=None, at: datetime | None = None, **amounts: set[int]) -> date:
        """Book an entry."""
        calls.append((entry, days, scan, note, at, amounts, current_job()))
        return days[0]

    args, kwargs = (Refund(7, "broken"), NOON.date()), {"scan": b"\xff", "note": {"a": [1]}, "at": NOON, "self": {1}, "queue": {2}}
    assert (book(*args, **kwargs), book.__doc__, book.name) == (NOON.date(), "Book an entry.", f"{__name__}.book")
    job = book.delay(*args, **kwargs)
    node.assert_created(book, count=1)
    assert (job.queue, job.payload["task"], job.payload["args"]) == ("default", book.name, [{"order": 7, "reason": "broken"}, "2027-01-02"])
    node.work_off(app)
    assert calls[0][:-1] == calls[1][:-1] and (calls[0][-1], calls[1][-1].job_id) == (None, job.job_id)
    assert book.wait_blocking(job) == NOON.date()


@pytest.mark.slow
async def test_an_async_function_is_enqueued_with_options_and_run_by_a_worker():
    async with served() as (_, client, app):

        @app.function("math", name="add", priority="bulk", other_queues=["urgent"])
        async def add(x: int, y: int = 1) -> int:
            await asyncio.sleep(0)
            return x + y + current_job().attempt

        later = await add.options(delay_s=60).options(job_key="k", queue="urgent").delay_async(1)
        assert (later.queue, later.status, later.priority, later.job_key) == ("urgent", "SCHEDULED", "bulk", "k")
        async with working(app):
            assert await add.wait(await add.options(queue="urgent").delay_async(2, y=3), timeout_s=60) == 6
        assert await add.task.cancel(job_key="k") == 1
        with pytest.raises(ValueError, match="not served on queue 'other'; add that to its other_queues"):
            add.options(queue="other").new(1)
        with app.using(client), pytest.raises(RuntimeError, match=r"^delay would deadlock.*`delay_async`"):
            add.delay(1)


@pytest.mark.slow
async def test_a_pool_process_runs_functions_with_their_hooks_queues_and_retry_on():
    app = functions.app
    async with served() as (node, client, _):
        run = asyncio.create_task(app.serve(url=node.url))
        try:
            with app.using(client):
                job = await functions.year_of.options(queue="urgent").delay_async(NOON.date())
                assert isinstance(job.payload, str)
                assert await functions.year_of.wait(job, timeout_s=60) == (2027, "urgent")
                with pytest.raises(JobFailed) as failed:
                    await functions.fail.wait(await functions.fail.options(queue="urgent").delay_async(False), timeout_s=60)
                assert (failed.value.job.attempt, failed.value.job.last_error["type"]) == (1, "KeyError")
                transient = await functions.fail.delay_async(True)
                await until(lambda: has_status(client, transient, "RETRYING"))
        finally:
            app.stop()
            await run


@pytest.mark.parametrize(
    ("args", "kwargs", "problem"),
    [
        ((), {}, "missing a required argument: 'invoice'"),
        ((1,), {"colour": 1}, "unexpected keyword argument 'colour'"),
        (("7",), {}, "argument 'invoice': Expected `int`, got `str`"),
        ((1, [{"at": NOON}]), {}, "argument 'note': a datetime would arrive as a str .*; declare its type"),
        ((1, {1: 2}), {}, "argument 'note': an int would arrive as a str"),
    ],
)
def test_wrong_arguments_are_rejected_before_anything_is_sent(args, kwargs, problem):
    @App().function
    def remind(invoice: int, note=None, extra: Any = None): ...

    with pytest.raises(InvalidPayload, match=problem):
        remind.delay(*args, **kwargs)


def takes_job(job: Job): ...
def takes_app(app: App): ...
def needs_argument(day): ...


type Json = int | list[Json]


def takes_recursive(value: Json): ...
def takes_json_value(value: pydantic.JsonValue): ...


@pytest.mark.parametrize(
    ("function", "options", "problem"),
    [
        (takes_job, {}, "call current_job"),
        (takes_app, {}, "parameter app's type cannot be used: App has no JSON decoding"),
        (takes_recursive, {}, "annotate it as Any"),
        (takes_json_value, {}, "annotate it as Any"),
        (needs_argument, {"every_s": 60}, "give every parameter a default"),
        (needs_argument, {"max_attempts": 1}, r"use retry=RetryPolicy\(max_attempts="),
        (needs_argument, {"autoretry_for": (OSError,)}, "use retry_on"),
        (needs_argument, {"retry_on": "OSError"}, "retry_on must be an exception class"),
        (needs_argument, {"retry": {"max_attempts": 1000}}, "an integer from 1 to 100, not 1000"),
        (needs_argument, {"retry": {"max_attempts": None}}, "an integer from 1 to 100, not None"),
        (needs_argument, {"retry": {"max_backoff_s": -1}}, "retry.max_backoff_s must be from 0"),
        (needs_argument, {"other_queues": "fast"}, "other_queues must be a list"),
    ],
)
def test_a_mistake_is_reported_at_import(function, options, problem):
    app = App()
    with pytest.raises((TypeError, ValueError), match=problem):
        app.function("mail", **options)(function)
    assert not app.tasks


def test_celery_habits_name_their_replacement():
    app = App()
    task, function = app.task("a")(lambda job: job.payload), app.function(needs_argument)
    for call, hint in [
        (lambda: task.delay(1), "create_blocking"),
        (lambda: task(3), "@app.function"),
        (lambda: function.apply_async(), "delay"),
    ]:
        with pytest.raises(AttributeError, match=hint):
            call()


@pytest.mark.parametrize(
    ("name", "hint"), [("schedule", "options"), ("call_local", "a plain call"), ("send", "delay"), ("send_with_options", "options")]
)
def test_the_methods_of_huey_and_dramatiq_name_their_replacement(name, hint):
    with pytest.raises(AttributeError, match=f"; use {hint}"):
        getattr(App().function(needs_argument), name)


@pytest.mark.parametrize("style", ["function", "task", "beside an unnamed handler"])
def test_the_run_of_an_imported_schedule_reaches_its_handler(node, style):
    app = App()
    if style == "task":
        app.task("celery", name="shop.purge")(lambda job: job.payload["args"][0] + job.payload["kwargs"]["days"])
    else:
        app.function("celery", name="shop.purge")(lambda limit, days: limit + days)
    if style == "beside an unnamed handler":
        app.task("celery")(lambda job: "unnamed")
    text = '{"purge": {"task": "shop.purge", "schedule": 60, "args": [1], "kwargs": {"days": 30}}}'
    node.client.request("PUT", "/v1/schedules/purge", only(read_celery_beat(text, the_settings())).spec())
    node.advance(s=60)
    assert [end.result for end in node.work_off(app)] == [31]


def test_an_imported_beat_entry_follows_the_retry_policy_of_its_handler(node):
    app, calls = App(), []
    app.function("celery", name="shop.bill", retry={"max_attempts": 1})(lambda: calls.append(1) or 1 / 0)
    text = '{"bill": {"task": "shop.bill", "schedule": 86400}}'
    node.client.request("PUT", "/v1/schedules/bill", only(read_celery_beat(text, the_settings())).spec())
    for seconds in (86_400, 3_600):
        node.advance(s=seconds)
        node.work_off(app)
    assert calls == [1]


def test_a_periodic_function_is_called_without_arguments(node):
    app = App()
    app.function("reports", name="count", every_s=60)(lambda limit=5: limit)
    node.work_off(app, schedules=True)
    node.advance(s=60)
    assert [end.result for end in node.work_off(app)] == [5]


def fail(job):
    raise KeyError(job.max_attempts)


@pytest.mark.parametrize("source", ["task", "client", "flow", "queue default"])
def test_a_named_tasks_policy_holds_however_its_job_was_created(node, source):
    app = App(retry={"max_attempts": 2, "max_backoff_s": 1})
    charge, labels = app.task("money", name="charge")(fail), {"task": "charge"}
    if source == "queue default":
        app.task("money", retry={"max_attempts": 20})(fail)
        node.work_off(app, schedules=True)
    if source == "task":
        charge.create_blocking()
    elif source == "flow":
        node.client.jobs.create("orders", tasks={"charge": {"queue": "money", "labels": labels}})
    else:
        node.client.jobs.create("money", labels=labels)
    (first,) = node.work_off(app)[:1]
    node.advance(s=1)
    node.work_off(app)
    (job,) = node.jobs(charge)
    assert (first.job.max_attempts, job.status, job.attempt, job.last_error["type"]) == (2, "DEAD", 2, "KeyError")
    node.client.jobs.redrive(job.job_id)
    assert node.work_off(app)


@pytest.mark.parametrize(("own", "attempts"), [({"max_attempts": 3}, 3), ({"max_attempts": 6}, 6), ({"max_backoff_s": 5}, 6)])
def test_a_jobs_own_policy_comes_before_its_tasks(node, own, attempts):
    app = App()
    app.task("money", name="charge", retry={"max_attempts": 1})(fail).create_blocking(retry=own)
    assert len(statuses(node, app)) == attempts


async def test_a_running_worker_applies_the_tasks_policy():
    async with served() as (_, client, app):
        app.task("a", name="once", retry={"max_attempts": 1})(fail)
        app.task("a", name="picky", retry_on=OSError)(fail)
        async with working(app):
            for name in ("once", "picky"):
                with pytest.raises(JobFailed) as failed:
                    await client.jobs.wait(await client.jobs.create("a", labels={"task": name}), timeout_s=60)
                assert failed.value.job.attempt == 1


def test_only_the_named_exceptions_and_explicit_requests_are_retried(node):
    app, errors = App(), [ConnectionError(), Retry(after_s=1), KeyError()]

    @app.function(retry_on=(OSError,))
    def call():
        raise errors.pop(0)

    call.delay()
    assert statuses(node, app) == ["RETRYING", "RETRYING", "DEAD"]


def test_a_hook_carries_the_callers_context_into_each_new_job(node):
    app, tenant = App(), ContextVar("tenant", default=None)

    @app.on_enqueue
    def add_tenant(job):
        return job.replace(labels={"tenant": tenant.get()}) if tenant.get() else None

    @app.around
    def restore_tenant(job):
        tenant.set(job.labels.get("tenant"))
        yield

    function, task = app.function("a", name="f")(lambda: tenant.get()), app.task("b")(lambda job: tenant.get())
    token = tenant.set("acme")
    function.delay()
    node.client.jobs.create_many([task.new()])
    tenant.reset(token)
    task.create_blocking()
    assert sorted(str(end.result) for end in node.work_off(app)) == ["None", "acme", "acme"]
    app.on_enqueue(lambda job: job.labels or 7)
    with pytest.raises(TypeError, match=r"on_enqueue hook .* returned a"):
        task.new()
    with pytest.raises(TypeError, match="must be a plain function"):
        app.on_enqueue(asyncio.sleep)


@pytest.mark.parametrize("caller", ["sync", "async", "sync on a loop"])
def test_eager_mode_runs_jobs_in_place_without_a_node(caller):
    app, seen = App("http://127.0.0.1:1"), []

    @app.around
    async def note(job):
        seen.append(job.payload["args"])
        yield

    @app.function
    def year(day: date) -> int:
        return 1 // (day.year - 2000) + day.year

    @app.function
    async def first_day(text: str) -> date:
        return date(await year.wait(await year.delay_async(text)), 1, 1)

    async def enqueue(function, value):
        function = function.options(delay_s=3600)
        return await function.delay_async(value) if caller == "async" else function.delay(value)

    def call(function, value):
        return function.wait_blocking((function.delay(value) if caller == "sync" else asyncio.run(enqueue(function, value))).job_id)

    with app.running_eagerly():
        assert (call(year, date(2027, 5, 6)), call(first_day, "2028-05-06")) == (2027, date(2028, 1, 1))
        assert seen == [["2027-05-06"], ["2028-05-06"], ["2028-05-06"]]
        with pytest.raises(ZeroDivisionError):
            call(year, date(2000, 1, 1))
        assert year.task.cancel_blocking(job_key="k") == 0
    assert app._producer.eager is None


@App().function
def double(number: int) -> int:
    return 2 * number


def test_a_function_is_pickled_by_its_name_and_its_options_stay_apart():
    assert pickle.loads(pickle.dumps(double)) is double
    assert (double.options(delay_s=5).new(1).delay_s, double.new(1).delay_s) == (5, None)
