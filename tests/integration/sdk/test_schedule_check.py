"""The deploy step and a starting worker report the stored schedules that the code no longer declares or could not run."""

import json
import os
import subprocess
import sys
from datetime import timedelta

import pytest
from structlog.testing import capture_logs

from tests.harness.releases import ROOT
from wheelsched.client import Codec, NewSchedule
from wheelsched.testing import SyncTestNode, open_test_node
from wheelsched.worker import App
from wheelsched.worker.tasks.schedules import APP_LABEL, DEFINITION_LABEL, SchedulePolicy, keep_schedules, sync_schedules

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]

SHOP = SchedulePolicy(app_name="shop")
REVERSING = Codec(lambda data: data[::-1], lambda data: data[::-1])
SOURCE = """
from wheelsched.worker import App
app = App()
app.function("billing", name="invoice")(lambda customer, currency: None)
"""
DJANGO_PROGRAM = """
from importlib import import_module
import django
from django.conf import settings

settings.configure(INSTALLED_APPS=["wheelsched.django"], TASKS={"default": {"BACKEND": "wheelsched.django.Backend"}})
django.setup()
from wheelsched.testing import SyncTestNode
from wheelsched.worker.command import WorkerOptions, run_worker

@import_module("django.tasks" if django.VERSION >= (6,) else "django_tasks").task
def invoice(customer):
    pass

with SyncTestNode() as node:
    for name, path, args in (("right", "__main__.invoice", [7]), ("short", "__main__.invoice", []), ("gone", "__main__.bill", [7])):
        node.client.schedules.put(name, "default", {"task": path, "args": args, "kwargs": {}}, labels={"task": path}, every_s=60)
    run_worker("wheelsched.django.worker:app", WorkerOptions(schedules="sync"))
    for mistake in ((invoice,), ("default", invoice)):
        try:
            node.client.schedules.put("direct", *mistake, every_s=60)
        except TypeError as error:
            print(error)
"""


def invoices(**options):
    """Return an app whose only function, `invoice`, takes a customer's number."""

    def invoice(customer: int): ...

    (app := App(**options)).function("billing", name="invoice")(invoice)
    return app


def call(name, *args, queue="billing"):
    return {"queue": queue, "payload": {"task": name, "args": args}, "labels": {"task": name}}


async def broken_in(client, app, policy=SHOP):
    synced = await sync_schedules(client, app.tasks.values(), policy, prune=True)
    return {(each.task, each.problem): each.examples for each in synced.broken}


async def test_each_kind_of_schedule_is_judged_as_a_worker_would_judge_its_runs():
    callback = {"type": "http", "url": "https://example.com/paid"}
    async with open_test_node() as node:
        client = node.client
        blob = await client.put_blob(b'{"args": [7]}')
        schedules = {
            "right": call("invoice", 7),
            "unlabelled": call("invoice", 7) | {"labels": None},
            "blob": call("invoice") | {"payload": None, "payload_ref": blob},
            "unlabelled-blob": {"queue": "billing", "payload_ref": blob},
            "callback": call("gone") | {"target": callback},
            "foreign": call("gone", queue="blog"),
            "ended": call("gone") | {"end_at": node.now + timedelta(seconds=1)},
            "right-flow": {"queue": "billing", "payload": call("invoice", 7)["payload"], "tasks": {"a": {"queue": "billing"}}},
            "gone": call("gone"),
            "gone-blob": call("gone") | {"payload": None, "payload_ref": blob},
            "gone-paused": call("gone") | {"paused": True},
            "handwritten": call("lost") | {"labels": None},
            "moved": call("invoice", 7, queue="old"),
            "wrong-type": call("invoice", "seven"),
            "wrong-flow": {
                "queue": "flows",
                "tasks": {"a": call("invoice"), "b": call("invoice"), "c": call("lost") | {"target": callback}},
            },
        }
        await client.schedules.put_many(NewSchedule(name, every_s=60, **fields) for name, fields in schedules.items())
        await node.advance(s=2)
        assert await broken_in(client, invoices()) == {
            ("gone", "missing"): ("gone", "gone-blob", "gone-paused"),
            ("lost", "missing"): ("handwritten",),
            ("invoice", "missing"): ("moved",),
            ("invoice", "arguments"): ("wrong-flow", "wrong-type"),
        }
        assert len((await client.schedules.list()).items) == len(schedules)


async def test_arguments_are_checked_only_if_they_can_be_read():
    hooked = invoices()

    @hooked.around(replaces_payload=True)
    def decrypt(job):
        job.replace_payload({"args": [7]})
        yield

    async with open_test_node() as node:
        encoding = node.client._with_codec(REVERSING)
        await encoding.schedules.put("encoded", **call("invoice"))
        assert await broken_in(node.client, invoices()) == {}
        assert await broken_in(encoding, invoices(codec=REVERSING)) == {("invoice", "arguments"): ("encoded",)}
        await node.client.schedules.put("encoded", **call("invoice"))
        assert await broken_in(node.client, hooked) == {}
        assert await broken_in(node.client, invoices(), SchedulePolicy(other_queues=frozenset({"billing"}))) == {}


async def test_a_line_cannot_be_forged_by_a_payload():
    async with open_test_node() as node:
        await node.client.schedules.put("a", "billing", {"task": "x\ny", "args": []})
        await node.client.schedules.put("b", "billing", {"task": "invoice", "x\n\x1b": 1})
        synced = await sync_schedules(node.client, invoices().tasks.values(), SHOP, prune=False)
    assert [each.describe().isprintable() for each in synced.broken] == [True, True]


async def test_a_starting_worker_reads_a_bounded_number_of_pages_and_the_deploy_step_reads_all(monkeypatch):
    monkeypatch.setattr("wheelsched.worker.tasks.schedules._PAGE_SIZE", 2)
    async with open_test_node() as node:
        await node.client.schedules.put_many(NewSchedule(f"customer-{number:02}", **call("bill", number)) for number in range(20))
        with capture_logs() as logs:
            await keep_schedules(node.client, invoices().tasks.values(), SHOP)
        assert [(line["event"], line.get("count")) for line in logs] == [("schedules_broken", 8), ("schedules_partly_checked", None)]
        (broken,) = (await sync_schedules(node.client, invoices().tasks.values(), SHOP, prune=False)).broken
        assert (broken.task, broken.count) == ("bill", 20)


async def test_prune_reports_a_schedule_that_it_does_not_own_and_keeps_it():
    old = App()
    old.function("billing", name="invoice", every_s=60)(lambda: None)
    old.function("blog", name="digest", every_s=60)(lambda: None)
    definition = {DEFINITION_LABEL: "0"}
    async with open_test_node() as node:
        await sync_schedules(node.client, old.tasks.values(), SchedulePolicy(), prune=False)
        await node.client.schedules.put("billing.poll", "billing", labels=definition | {"task": "poll", APP_LABEL: "renamed:app"})
        await node.client.schedules.put("billing", "billing", labels=definition)
        await node.client.schedules.put("line-of-a-crontab", "billing", call("invoice", 7)["payload"], labels=definition)
        synced = await sync_schedules(node.client, invoices().tasks.values(), SHOP, prune=True)
        assert (synced.deleted, synced.unowned, synced.broken) == ((), ("billing", "billing.invoice", "billing.poll"), ())
        kept = [schedule.name for schedule in await node.client.schedules.list()]
        assert kept == ["billing", "billing.invoice", "billing.poll", "blog.digest", "line-of-a-crontab"]


def test_the_deploy_step_prints_one_line_for_each_function_and_exits_with_1(tmp_path):
    (tmp_path / "shop.py").write_text(SOURCE)
    with SyncTestNode() as node:
        schedules = [NewSchedule(f"{name}-{number}", **call(name, number)) for name in ("bill", "invoice") for number in range(5)]
        node.client.schedules.put_many([*schedules, NewSchedule("billing.poll", "billing", labels={DEFINITION_LABEL: "0", "task": "poll"})])
        command = [sys.executable, "-m", "wheelsched.cli", "worker", "shop:app", "--url", node.url, "--schedules", "prune"]
        as_text, as_json = (
            subprocess.run([*command, *more], cwd=tmp_path, capture_output=True, text=True, check=False) for more in ((), ("--json",))
        )
    assert (as_text.returncode, as_json.returncode) == (1, 1)
    printed, found = as_text.stdout + as_text.stderr, json.loads(as_json.stdout)["schedules"]
    assert printed.splitlines() == [
        "the schedule billing.poll is no longer in the code; unless it belongs to another application, run: "
        "wheelsched schedules delete billing.poll",
        "the schedules bill-0, bill-1, bill-2 and 2 more cannot run 'bill' on the queue billing: the application has no such handler",
        "the schedules invoice-0, invoice-1, invoice-2 and 2 more cannot run 'invoice' on the queue billing: the payload is not a valid "
        "call with the parameters (customer, currency): missing a required argument: 'currency'",
    ]
    assert (found["orphaned"], found["unowned"], found["deleted"]) == ([], ["billing.poll"], [])
    assert [(each["task"], each["problem"], each["count"]) for each in found["broken"]] == [
        ("bill", "missing", 5),
        ("invoice", "arguments", 5),
    ]


def test_schedules_of_django_tasks_are_checked_and_a_task_in_place_of_a_call_is_explained():
    printed = subprocess.check_output([sys.executable, "-c", DJANGO_PROGRAM], env=os.environ | {"PYTHONPATH": str(ROOT)}, text=True)
    gone, short, *errors = printed.splitlines()
    assert gone.startswith("the schedule gone cannot run '__main__.bill'")
    assert short.startswith("the schedule short cannot run '__main__.invoice'") and "'customer'" in short
    assert ["register it with @app.function" in error for error in errors] == [True, True]
