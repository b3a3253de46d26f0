"""Across a deployment, stored work reaches the handler that it names, or waits and is reported."""

import asyncio
from dataclasses import dataclass, field
from datetime import date

import pytest

from wheelsched.commands.exec_app import exec_app
from wheelsched.testing import open_test_node
from wheelsched.worker import App, Job, current_job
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
            if version is old:
                ended_with_old = len(ended)
            if turn == 4:  # The remaining turns are for retries.
                for schedule in await client.schedules.list():
                    await client.schedules.pause(schedule.name)
        jobs = [job async for job in client.jobs.iterate() if job.attempt or job.status == "QUEUED"]

    assert [each.job for each in ended if each.outcome == "succeeded" and each.result != each.job.labels["work"]] == []
    lost = [job for job in jobs if (job.labels["version"], job.labels["work"]) == ("old", deployment.lost)]
    orphans = [job for job in jobs if job.schedule in deployment.orphaned]
    assert {job.status for job in jobs if job not in lost + orphans} == {"SUCCEEDED"}
    assert not any(each.job.schedule in deployment.orphaned for each in ended[ended_with_old:] if each.outcome == "succeeded")
    assert any(job.status == "DEAD" for job in orphans) == bool(deployment.orphaned)
    assert {job.labels["version"] for job in jobs} == {"old", "new"} and any(job.schedule for job in jobs)
    errors = {job.last_error["type"] for job in lost if job not in orphans and job.status == "DEAD"}
    assert errors <= {"wheelsched.worker.tasks.router.UnknownTask", "InvalidPayload"}
    assert all(job.attempt == 6 for job in lost if job not in orphans and job.status == "DEAD")
    assert any(job.status != "SUCCEEDED" for job in lost) == (deployment.lost is not None)


async def work_for(node, app, seconds):
    """Let a worker take whatever becomes due in this time, and return the outcomes of the attempts that count."""
    ended = await node.work_off(app)
    for _ in range(seconds // 30):
        await node.advance(s=30)
        ended += await node.work_off(app)
    return [each for each in ended if each.uses_attempt]


OLD_WORKERS = {
    "a handler without a name": lambda old: old.task("charge"),
    "another function": lambda old: old.function("remind"),
    "both": lambda old: old.task("charge").function("remind"),
}


@pytest.mark.parametrize("kind", ["function", "named handler"])
@pytest.mark.parametrize("has", OLD_WORKERS)
async def test_a_job_with_one_attempt_waits_five_minutes_for_its_handler(has, kind):
    old, new = OLD_WORKERS[has](Version("old")), Version("new")
    (call,) = (new.function("poll") if kind == "function" else new.task("poll", name="poll")).calls
    async with open_test_node(settings={"cluster": {"group_count": 1}}) as node:
        for waits_s, expected in ((270, ["poll"]), (330, [])):
            (job,) = await node.client.jobs.create_many([call.replace(retry={"max_attempts": 1})])
            on_old = await work_for(node, old.app, waits_s)
            assert [each.result for each in await work_for(node, new.app, 30)] == expected
        assert [(each.status, each.error["type"]) for each in on_old] == [("DEAD", "wheelsched.worker.tasks.router.UnknownTask")]
        await node.client.dead_letters.redrive("billing", [job.job_id])
        assert await work_for(node, old.app, 270) == []


async def test_a_handwritten_call_of_a_missing_function_does_not_reach_the_handler_without_a_name():
    app = Version("new").task("charge").function("remind").app
    async with open_test_node() as node:
        for payload in ({"task": "remind", "args": []}, {"task": "poll", "args": []}, {"task": "poll", "amount": 1}):
            await node.client.jobs.create("billing", payload)
        assert [(each.result, each.uses_attempt) for each in await node.work_off(app)] == [
            ("remind", True),
            (None, False),
            ("charge", True),
        ]


async def test_exec_runs_its_program_for_a_job_with_a_name():
    app = exec_app("billing", ["true"], fatal_exits=(), lease_s=None)
    async with open_test_node(serve=True) as node, asyncio.timeout(120):
        job = await node.client.jobs.create("billing", labels={"task": "poll"})
        serving = asyncio.create_task(app.serve(url=node.url))
        try:
            while (job := await node.client.jobs.get(job.job_id)).status in ("QUEUED", "RUNNING"):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        finally:
            app.stop()
            await serving
    assert job.status == "SUCCEEDED"


@pytest.mark.parametrize("name", ["poll", None])
async def test_an_undeclared_run_becomes_a_dead_letter_unless_a_person_asks_for_it_or_it_has_begun(name):
    old, new, schedule = App(), App(), "billing.poll" if name else "billing"
    old.task("billing", name=name, every_s=3600)(lambda job: 1 / 0)
    new.task("billing", name=name)(lambda job: job.trigger)
    async with open_test_node(settings={"cluster": {"group_count": 1}}) as node:
        await node.work_off(old, schedules=True)
        await node.advance(s=3600)
        assert [each.status for each in await node.work_off(old)] == ["RETRYING"]
        await node.client.schedules.run(schedule)
        assert [each.result for each in await work_for(node, new, 30)] == ["manual", "on_time"]
        await node.advance(s=3570)
        (dead,) = await work_for(node, new, 330)
        assert (dead.status, dead.error["type"].rpartition(".")[2]) == ("DEAD", "UndeclaredSchedule")
        assert dead.error["message"].endswith(f"--schedules prune, or run: wheelsched schedules delete {schedule}")
        await node.client.dead_letters.redrive("billing", [dead.job.job_id])
        assert [each.result for each in await work_for(node, new, 30)] == ["on_time"]
        assert (await node.client.schedules.get(schedule)).version == 1


async def test_a_real_worker_hands_back_a_removed_functions_run_whatever_its_only_handler_declares():
    old, app, ran = Version("old").function("poll", **PERIODIC), App(wait_s=0.1, lease_s=3000), []
    app.task("billing", retry={"max_attempts": 1}, retry_on=OSError)(lambda job: ran.append(current_job()))
    async with open_test_node(serve=True) as node, asyncio.timeout(120):
        await node.work_off(old.app, schedules=True)
        await node.advance(s=ROUND_S)
        (run,) = await node.client.jobs.list(status="QUEUED")
        await node.client.schedules.pause("billing.poll")
        serving = asyncio.create_task(app.serve(url=node.url))
        try:
            while (job := await node.client.jobs.get(run.job_id)).status != "DEAD":
                await (node.advance(s=100) if job.status == "RETRYING" else asyncio.sleep(0.01))
        finally:
            app.stop()
            await serving
    assert (job.attempt, ran) == (1, []) and app.statistics().released
    assert job.last_error["message"].startswith("the code no longer declares the schedule billing.poll")
