"""What a function sees of its job, the types of its steps and children, its job keys, and how a test finds its calls."""

from __future__ import annotations

import asyncio
import pickle
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal

import pytest

from tests.integration.sdk.test_functions import statuses
from tests.support.sealed import CODEC
from wheelsched.testing import SyncTestNode, perform
from wheelsched.worker import App, Fatal, ResultUnavailable, Retry, current_job

pytestmark = pytest.mark.blocking_allowed


@dataclass
class Charge:
    ref: str
    amount: Decimal


CHARGE = Charge("ch_1", Decimal("19.90"))


@pytest.fixture
def node():
    with SyncTestNode(start="2027-02-27T12:00:00Z", settings={"cluster": {"group_count": 2}}) as node:
        yield node


@pytest.mark.parametrize("on_conflict", ["keep", "replace"])
def test_functions_that_share_a_job_key_do_not_conflict(node, on_conflict):
    for name in ("mail", "sms", "mail", "sms"):
        App().function(name=name)(lambda: None).options(job_key="user-7", on_conflict=on_conflict, delay_s=60).delay()
    assert sorted(job.labels["task"] for job in node.jobs() if job.status == "SCHEDULED") == ["mail", "sms"]


@pytest.mark.parametrize("kind", ["async", "plain"])
def test_a_step_returns_its_declared_type_in_every_attempt(node, kind):
    app, seen = App(), []

    def finish(job, *results):
        seen.append(results)
        if job.attempt == 1:
            raise Retry(after_s=1)

    async def with_await(job):
        finish(job, await job.step("typed", lambda: asyncio.sleep(0, CHARGE), Charge), await job.step("plain", lambda: CHARGE))

    def plain(job):
        finish(job, job.step_blocking("typed", lambda: CHARGE, Charge), job.step_blocking("plain", lambda: CHARGE))

    app.task("q")(with_await if kind == "async" else plain).create_blocking()
    statuses(node, app)
    assert seen == [(CHARGE, {"ref": "ch_1", "amount": "19.90"})] * 2


def test_a_step_of_the_wrong_type_is_not_run_again(node):
    app, charges = App(), []
    app.task("q")(lambda job: job.step_blocking("charge", lambda: charges.append(1), Charge)).create_blocking()
    assert type(node.work_off(app)[0].exception) is ResultUnavailable
    node.advance(s=60)
    assert "step 'charge' is saved, but its result is not a valid Charge" in node.work_off(app)[0].error["message"] and charges == [1]


@pytest.mark.parametrize("kind", ["async", "plain"])
def test_children_have_results_of_the_declared_type(node, kind):
    app, seen = App(), []

    @app.function
    def invoice(amount: Decimal) -> Decimal:
        if not amount:
            raise Fatal("nothing to pay")
        return amount

    async def with_await(job):
        seen.extend([[child async for child in job.iterate_children(*kinds)] for kinds in ([Decimal], [Decimal | None], [])])

    def plain(job):
        seen.extend([list(job.iterate_children_blocking(*kinds)) for kinds in ([Decimal], [Decimal | None], [])])

    with app.task("parents")(with_await if kind == "async" else plain).fan_out_blocking(when="ended") as parent:
        for amount in ("0.10", "0.20", "0"):
            parent.add(invoice.new(Decimal(amount)))
    node.work_off(app)
    typed, optional, untyped = ({child.payload["args"][0]: child for child in children} for children in seen)
    assert typed["0.10"].result + typed["0.20"].result == Decimal("0.30")
    assert (optional["0"].result, untyped["0.10"].result, untyped["0"].result) == (None, "0.10", None)
    with pytest.raises(ResultUnavailable, match="because it is DEAD"):
        _ = typed["0"].result


@pytest.mark.parametrize("make_app", [App, lambda: App(codec=CODEC)], ids=["plain", "encrypted"])
def test_assert_created_compares_bound_arguments(node, make_app):
    app = make_app()

    @app.function
    def invoice(customer: int, month: date = date(2027, 3, 1)) -> None: ...

    other = app.function(name="other")(lambda customer: None)
    job = invoice.delay(7)
    assert node.assert_created(invoice, payload={"args": [7]}).job_id == job.job_id
    for call in (invoice.new(7), invoice.new(customer=7), invoice.new(7, date(2027, 3, 1))):
        assert node.assert_created(call, count=1, status="QUEUED").job_id == job.job_id
    for call in (invoice.new(8), invoice.new(7, date(2027, 4, 1)), other.new(7)):
        node.assert_created(call, count=0)
    with pytest.raises(AssertionError, match=r"(?s)'customer': 8.*'customer': 7, 'month': '2027-03-01'"):
        node.assert_created(invoice.new(8))


@pytest.mark.parametrize("kind", ["async", "plain"])
def test_a_tasks_handler_has_a_current_job(node, kind):
    app, seen = App(), []

    async def with_await(job):
        seen.append(current_job() is job)

    task = app.task("q")(with_await if kind == "async" else lambda job: seen.append(current_job() is job))
    task.create_blocking()
    node.work_off(app)
    with app.running_eagerly():
        task.create_blocking()
        app.function(name="outer")(lambda: task.create_blocking().job_id).delay()
    assert seen == [True] * 3 and current_job() is None


async def test_a_function_with_a_step_runs_in_place_in_eager_mode():
    app = App()
    plain = app.function(name="plain")(lambda order: current_job().step_blocking("charge", lambda: order))

    @app.function
    async def with_await(order):
        return await current_job().step("charge", lambda: order)

    with app.running_eagerly():
        assert [plain(1), plain(2), await with_await(3), await with_await(4)] == [1, 2, 3, 4]


def test_a_function_can_ask_for_a_local_job_when_it_runs_in_place(node):
    app = App()
    charge = app.function(name="f")(lambda order: [current_job(or_local=True).step_blocking("charge", lambda: order), bool(current_job())])
    assert [charge(1), charge(2)] == [[1, False], [2, False]]
    charge.delay(3)
    assert [(end.result, end.job.checkpoint) for end in node.work_off(app)] == [([3, True], {"steps": {"charge": 3}})]


def test_a_run_knows_its_local_time_even_if_it_is_manual(node):
    app = App()
    app.function("billing", name="monthly", cron="0 0 1 * *", time_zone="Europe/Berlin")(lambda: current_job().scheduled_time().isoformat())
    node.work_off(app, schedules=True)
    node.client.schedules.run("billing.monthly")
    (manual,) = node.work_off(app)
    node.advance(to="2027-02-28T23:30:00Z")
    (on_time,) = node.work_off(app)
    assert (manual.result[:16], manual.job.scheduled_for) == ("2027-02-27T13:00", None)
    assert (on_time.result, on_time.job.scheduled_for.isoformat()) == ("2027-03-01T00:00:00+01:00", "2027-02-28T23:00:00+00:00")
    assert on_time.job.scheduled_time("Asia/Tokyo").hour == 8


def local_date(job):
    return job.scheduled_time().date()


async def test_a_task_takes_its_time_zone_to_a_pool_process():
    task = App(time_zone="Europe/Berlin").task("billing", cron="0 0 1 * *")(local_date)
    end = await perform(pickle.loads(pickle.dumps(task)), scheduled_for=datetime(2027, 2, 28, 23, tzinfo=UTC))
    assert end.result == "2027-03-01"


def test_null_arguments_from_another_language_count_as_omitted(node):
    app = App()

    @app.function("mail", name="greet")
    def greet(name: str = "all") -> str:
        return name

    calls = [{"args": None, "kwargs": None}, {"args": ["ada"], "kwargs": None}, {"args": None, "kwargs": {"name": "bob"}}]
    jobs = [node.client.jobs.create("mail", {"task": "greet", **call}) for call in calls]
    node.work_off(app)
    assert [node.client.jobs.get(job.job_id).result for job in jobs] == ["all", "ada", "bob"]
