"""Across a deployment, stored work reaches the handler that it names, or waits and is reported."""

import asyncio
from dataclasses import dataclass, field
from datetime import date

import pytest
from structlog.testing import capture_logs

from wheelsched.testing import open_test_node
from wheelsched.worker import App, Job, current_job
from wheelsched.worker.tasks import stray_jobs
from wheelsched.worker.tasks.schedules import SchedulePolicy, sync_schedules

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]

SHOP = SchedulePolicy(app_name="shop")
ROUND_S = 180  # longer than any backoff within six attempts


@dataclass
class Charge:
    amount: int


class Version:
    """One version of an application. Each job is labelled with the work that it is for, and each handler returns the work that it does."""

    def __init__(self, name):
        self.app, self.name, self.calls = App(), name, []

    def function(self, work, queue="billing", *, name=None, like=lambda customer=0: None, arguments=(7,), **options):
        """Register a function with the parameters of `like`. Unless `arguments` is None, the application calls it."""

        def handler(*args, **kwargs):
            return work

        handler.__wrapped__ = like
        function = self.app.function(queue, name=name or work, labels=self._labels(work), **options)(handler)
        if arguments is not None:
            self.calls.append(function.new(*arguments))
        return self

    def task(self, work, *, is_typed=False, name=None):
        """Register a handler that takes a job, and by default has no name."""

        def untyped(job):
            return work

        def typed(job: Job[Charge]):
            return work

        self.calls.append(self.app.task("billing", name=name, labels=self._labels(work))(typed if is_typed else untyped).new({"amount": 1}))
        return self

    def _labels(self, work):
        return {"work": work, "version": self.name}


def with_currency(customer=0, currency="EUR"): ...
def needs_currency(customer, currency): ...
def takes_a_date(customer: date): ...


@dataclass
class Deployment:
    """`broken` and `orphaned` are what the deploy step must report. `lost` is the work whose old jobs the new version cannot run."""

    old: object
    new: object
    broken: list = field(default_factory=list)
    orphaned: tuple = ()
    lost: str | None = None


PERIODIC = {"every_s": ROUND_S, "arguments": None}
DEPLOYMENTS = {
    "rename, keeping the old name": Deployment(
        lambda old: old.function("invoice"), lambda new: new.function("invoice", name="bill").function("invoice", arguments=None)
    ),
    "rename": Deployment(
        lambda old: old.function("invoice"), lambda new: new.function("invoice", name="bill"), [("invoice", "missing")], lost="invoice"
    ),
    "rename a periodic function beside a handler without a name": Deployment(
        lambda old: old.task("charge").function("poll", **PERIODIC),
        lambda new: new.task("charge").function("poll", name="fetch", **PERIODIC),
        orphaned=("billing.poll",),
        lost="poll",
    ),
    "move, serving the old queue too": Deployment(
        lambda old: old.function("invoice", every_s=ROUND_S),
        lambda new: new.function("invoice", "invoices", other_queues=["billing"], every_s=ROUND_S),
        orphaned=("billing.invoice",),
    ),
    "move away from another function": Deployment(
        lambda old: old.function("invoice").function("remind"),
        lambda new: new.function("invoice", "invoices").function("remind"),
        [("invoice", "missing")],
        lost="invoice",
    ),
    "move, leaving the old queue without a worker": Deployment(
        lambda old: old.function("invoice"), lambda new: new.function("invoice", "invoices"), [("invoice", "missing")], lost="invoice"
    ),
    "remove beside a function": Deployment(
        lambda old: old.function("remind").function("poll", every_s=ROUND_S),
        lambda new: new.function("remind"),
        [("poll", "missing")],
        ("billing.poll",),
        lost="poll",
    ),
    "remove a periodic function beside a handler without a name": Deployment(
        lambda old: old.task("charge").function("poll", **PERIODIC), lambda new: new.task("charge"), orphaned=("billing.poll",), lost="poll"
    ),
    "remove beside a typed handler without a name": Deployment(
        lambda old: old.task("charge", is_typed=True).function("poll"),
        lambda new: new.task("charge", is_typed=True),
        [("poll", "missing")],
        lost="poll",
    ),
    "remove the handler without a name": Deployment(
        lambda old: old.task("charge").function("poll"), lambda new: new.function("poll"), [(None, "missing")], lost="charge"
    ),
    "add beside a function": Deployment(
        lambda old: old.function("remind"), lambda new: new.function("remind").function("poll", every_s=ROUND_S)
    ),
    "add beside a named handler": Deployment(
        lambda old: old.task("charge", name="charge"), lambda new: new.task("charge", name="charge").function("poll", every_s=ROUND_S)
    ),
    "add a periodic function beside a handler without a name": Deployment(
        lambda old: old.task("charge"), lambda new: new.task("charge").function("poll", **PERIODIC)
    ),
    "add beside a typed handler without a name": Deployment(
        lambda old: old.task("charge", is_typed=True), lambda new: new.task("charge", is_typed=True).function("poll")
    ),
    "add a parameter with a default": Deployment(
        lambda old: old.function("invoice"), lambda new: new.function("invoice", like=with_currency, arguments=(7, "USD"))
    ),
    "add a required parameter": Deployment(
        lambda old: old.function("invoice"),
        lambda new: new.function("invoice", like=needs_currency, arguments=(7, "USD")),
        [("invoice", "arguments")],
        lost="invoice",
    ),
    "change a parameter's type": Deployment(
        lambda old: old.function("invoice"),
        lambda new: new.function("invoice", like=takes_a_date, arguments=(date(2027, 3, 1),)),
        [("invoice", "arguments")],
        lost="invoice",
    ),
    "change the decorator's options": Deployment(
        lambda old: old.function("invoice", retry_on=OSError, every_s=ROUND_S),
        lambda new: new.function("invoice", like=with_currency, arguments=(7, "USD"), timeout_s=60, priority="bulk", cron="*/3 * * * *"),
    ),
    "remove the decorator's timetable": Deployment(
        lambda old: old.function("invoice", every_s=ROUND_S), lambda new: new.function("invoice"), orphaned=("billing.invoice",)
    ),
    "turn a typed handler into a function": Deployment(
        lambda old: old.task("invoice", is_typed=True, name="invoice"),
        lambda new: new.function("invoice"),
        [("invoice", "arguments")],
        lost="invoice",
    ),
    "turn a function into a named handler": Deployment(
        lambda old: old.function("invoice"), lambda new: new.task("invoice", name="invoice")
    ),
}


@pytest.mark.parametrize("first", ["old", "new"])
@pytest.mark.parametrize("name", DEPLOYMENTS)
async def test_no_job_runs_in_the_wrong_handler_and_none_dies_that_the_new_version_could_run(name, first):
    deployment = DEPLOYMENTS[name]
    old, new = deployment.old(Version("old")), deployment.new(Version("new"))
    async with open_test_node(settings={"cluster": {"group_count": 1}}) as node:
        client, ended = node.client, []

        async def store(version):
            """Enqueue each of a version's calls, and store it as a customer's schedule."""
            await client.jobs.create_many(version.calls)
            for number, call in enumerate(version.calls):
                await client.schedules.put(f"{version.name}-customer-{number}", call, every_s=ROUND_S)

        await sync_schedules(client, old.app.tasks.values(), SHOP, prune=False)
        await store(old)
        await node.advance(s=ROUND_S)
        synced = await sync_schedules(client, new.app.tasks.values(), SHOP, prune=False)
        assert ([(each.task, each.problem) for each in synced.broken], synced.orphaned) == (deployment.broken, deployment.orphaned)
        await store(new)
        # The workers take turns, so that each version gets every kind of job. Then the old one is gone.
        for turn, version in enumerate([*((old, new) if first == "old" else (new, old)) * 2, *[new] * 6]):
            if version is old:
                await client.jobs.create_many(old.calls + new.calls)
            await node.advance(s=ROUND_S)
            ended += await node.work_off(version.app)
            if turn == 4:  # The remaining turns are for retries.
                for schedule in await client.schedules.list():
                    await client.schedules.pause(schedule.name)
        jobs = [job async for job in client.jobs.iterate() if job.attempt or job.status == "QUEUED"]

    assert [each.job for each in ended if each.outcome == "succeeded" and each.result != each.job.labels["work"]] == []
    lost = [job for job in jobs if (job.labels["version"], job.labels["work"]) == ("old", deployment.lost)]
    assert {job.status for job in jobs if job not in lost} == {"SUCCEEDED"}
    assert {job.labels["version"] for job in jobs} == {"old", "new"} and any(job.schedule for job in jobs)
    errors = {job.last_error["type"] for job in lost if job.status == "DEAD"}
    assert errors <= {"wheelsched.worker.tasks.router.UnknownTask", "InvalidPayload"}
    assert all(job.attempt == 6 for job in lost if job.status == "DEAD")
    assert any(job.status != "SUCCEEDED" for job in lost) == (deployment.lost is not None)


@pytest.fixture
def stray_calls():
    """Return a function that lists the names in the warnings of stray calls."""
    stray_jobs._warn_once.cache_clear()
    with capture_logs() as logs:
        yield lambda: [line["task"] for line in logs if line["event"] == "call_sent_to_unnamed_handler"]


async def test_a_handler_without_a_name_still_runs_other_labelled_jobs_and_warns_only_of_calls(stray_calls):
    app = App()
    app.task("billing")(lambda job: None)
    async with open_test_node() as node:
        await node.client.jobs.create("billing", {"task": "own", "amount": 1}, labels={"task": "own"})
        await node.client.jobs.create("billing", {"task": "other", "args": []}, labels={"task": "own"})
        await node.client.schedules.put("billing.own", "billing", labels={"task": "own"})
        await node.client.schedules.run("billing.own")
        await node.client.jobs.create_many(Version("new").function("poll").calls * 2)
        assert [each.status for each in await node.work_off(app)] == ["SUCCEEDED"] * 5
    assert stray_calls() == ["poll"]


async def test_a_handwritten_call_of_a_missing_function_gets_a_warning_too(stray_calls):
    app = Version("new").task("charge").function("remind").app
    async with open_test_node() as node:
        for name in ("remind", "poll"):
            await node.client.jobs.create("billing", {"task": name, "args": []})
        assert [each.result for each in await node.work_off(app)] == ["remind", "charge"]
    assert stray_calls() == ["poll"]


async def test_a_real_worker_retries_a_removed_functions_run_whatever_its_only_handler_declares():
    old, app, ran = Version("old").function("poll", **PERIODIC), App(wait_s=0.1), []
    app.task("billing", retry={"max_attempts": 1}, retry_on=OSError)(lambda job: ran.append(current_job()))
    async with open_test_node(serve=True) as node, asyncio.timeout(120):
        await node.work_off(old.app, schedules=True)
        run = await node.client.schedules.run("billing.poll")
        serving = asyncio.create_task(app.serve(url=node.url))
        try:
            while (job := await node.client.jobs.get(run.job_id)).last_error is None:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        finally:
            app.stop()
            await serving
    assert (job.status, ran) == ("RETRYING", [])
    assert job.last_error["message"] == "queue 'billing' has no handler named 'poll'; it has only one without a name"
