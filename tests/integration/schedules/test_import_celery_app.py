"""`wheelsched import celery-beat --app` against real Celery. Each import has a process of its own, because it runs an application."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.harness.commands import Call

SHOP = """
from datetime import UTC, datetime, timedelta

from celery import Celery, chain
from celery.beat import BeatLazyFunc
from celery.schedules import crontab, schedule
from kombu.common import Broadcast

print("starting the shop")
app = Celery("shop", include=["shop.tasks"])


class LastDay(crontab):
    pass


def route(name, args, kwargs, options, task=None):
    return {"queue": f"region-{args[0]}"} if name == "shop.tasks.sync" else None


app.conf.update(
    timezone="Europe/Berlin",
    task_default_queue="shop",
    task_routes=[route, {"exchange.*": {"exchange": "media"}, "flush": {"queue": "everybody"}}],
    task_queues=[Broadcast("everybody")],
    task_time_limit=600,
    task_annotations={"shop.tasks.sync": {"time_limit": 45}},
    beat_schedule={
        **{f"sync-{region}": {"task": "shop.tasks.sync", "schedule": timedelta(minutes=5), "args": (region,)} for region in ("eu", "us")},
        "rounded": {"task": "elsewhere", "schedule": schedule(3600, relative=True), "options": {"queue": "low", "expires": 30}},
        "custom": {"task": "elsewhere", "schedule": LastDay()},
        "clock": {"task": "elsewhere", "schedule": crontab(nowfun=lambda: datetime.now(UTC))},
        "lazy": {"task": "elsewhere", "schedule": 60, "args": [BeatLazyFunc(datetime.now)]},
        "exchange": {"task": "exchange.send", "schedule": 60},
        "broadcast": {"task": "flush", "schedule": 60},
        "broken": {"schedule": 60},
    },
)


@app.task
def ping(text):
    pass


@app.on_after_configure.connect
def add_entries(sender, **_):
    sender.add_periodic_task(10.0, ping.s("hello"), name="ping", expires=5)
    sender.add_periodic_task(crontab(hour=7, minute=30, day_of_week="mon"), ping.s(text="monday"))
    sender.add_periodic_task(60, chain(ping.s("a"), ping.s()), name="chain")
"""
TASKS = """
from celery import shared_task
from celery.schedules import crontab

from shop.celery import app


@shared_task
def sync(region):
    pass


@shared_task(queue="reports", time_limit=120)
def report():
    pass


@app.on_after_finalize.connect
def add_report(sender, **_):
    sender.add_periodic_task(crontab(minute="*/15", hour=range(9, 12), day_of_month={1, 15}), report.s(), name="report")
"""
FAILING_HANDLER = """
from celery import Celery

app = Celery()


@app.on_after_configure.connect
def add_entries(sender, **_):
    raise KeyError("REPORT_HOUR")
"""


def run_import(folder, *arguments):
    command = [sys.executable, "-P", "-m", "wheelsched.cli", "import", "celery-beat", *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_the_plan_has_the_schedule_that_beat_would_run(tmp_path, no_node):
    (tmp_path / "shop").mkdir()
    for name, text in {"__init__": "", "celery": SHOP, "tasks": TASKS}.items():
        (tmp_path / "shop" / f"{name}.py").write_text(text)
    result = run_import(tmp_path, "--app", "shop", "--json")
    assert result.returncode == 1, result.stderr
    assert "starting the shop" in result.stderr
    plan = json.loads(result.stdout)
    specs = {schedule["source_name"]: schedule["spec"] for schedule in plan["schedules"]}
    found = {
        name: (spec.get("cron") or spec["every_s"], *map(spec["job_template"].get, ("queue", "timeout_s", "start_deadline_s")))
        for name, spec in specs.items()
    }
    assert found == {
        "sync-eu": (300, "region-eu", 45, None),
        "sync-us": (300, "region-us", 45, None),
        "rounded": ("0 * * * *", "low", 600, 30),
        "ping": (10, "shop", 600, 5),
        "shop.celery.ping(text='monday')": ("30 7 * * MON", "shop", 600, None),
        "report": ("*/15 9-11 1,15 * *", "reports", 120, None),
    }
    assert specs["report"]["time_zone"] == "Europe/Berlin"
    assert specs["ping"]["job_template"]["payload"] == {"task": "shop.celery.ping", "args": ["hello"], "kwargs": {}}
    assert specs["ping"]["job_template"]["labels"] == {"import": "celery-beat shop"}
    problems = {problem["place"].removeprefix("entry "): problem["what"] for problem in plan["problems"]}
    causes = {"custom": "LastDay", "clock": "nowfun", "lazy": "BeatLazyFunc", "exchange": "exchange", "broadcast": "every worker"}
    causes |= {"broken": "task is missing", "chain": "chain"}
    assert problems.keys() == causes.keys() and all(cause in problems[name] for name, cause in causes.items())


@pytest.mark.slow
@pytest.mark.parametrize(("name", "cause"), [("failing", "KeyError: 'REPORT_HOUR'"), ("missing", "No module named 'missing'")])
def test_an_application_that_does_not_load_completely_imports_nothing(tmp_path, name, cause):
    (tmp_path / "failing.py").write_text(FAILING_HANDLER)
    result = run_import(tmp_path, "--app", name, "--apply", "--prune")
    assert (result.returncode, result.stdout) == (2, "")
    assert f"cannot load {name}" in result.stderr and cause in result.stderr


def test_the_help_says_that_the_application_runs_and_one_source_is_needed(call: Call):
    assert "runs the application's code" in " ".join(call("import", "celery-beat", "--help")[1].split())
    for arguments in ((), ("schedule.json", "--app", "shop")):
        code, _, error = call("import", "celery-beat", *arguments)
        assert code == 2 and "either FILE or --app" in error
