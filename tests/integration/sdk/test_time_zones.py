"""A run knows its schedule's time zone, a schedule takes its application's, and no such default moves a stored schedule."""

import os
import subprocess
import sys

import pytest

from tests.harness.releases import ROOT
from wheelsched.client import NewSchedule
from wheelsched.core.errors import InvalidRequest
from wheelsched.testing import SyncTestNode, open_test_node
from wheelsched.worker import App, current_job

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]

BERLIN, TOKYO, DAILY = "Europe/Berlin", "Asia/Tokyo", "0 8 * * *"
DJANGO_PROGRAM = """
import sys, django
from django.conf import settings
from wheelsched.worker import App
from wheelsched.worker.command import main

early = App()
early.function("q", name="early", cron="0 8 * * *")(lambda: None)
settings.configure(INSTALLED_APPS=["wheelsched.django"], TIME_ZONE="Europe/Berlin")
django.setup()
from wheelsched.django import app
app.function("q", name="report", cron="0 8 * * *")(lambda: None)
app.function("q", name="own", cron="0 8 * * *", time_zone="UTC")(lambda: None)
app.function("q", name="interval", every_s=600)(lambda: None)
sys.exit(main(["__main__:app", *sys.argv[1:]]) or main(["__main__:early", "--schedules", "sync"]))
"""


def local_time(app, **options):
    return app.function("q", name="local_time", **options)(lambda: current_job().scheduled_time().isoformat())


async def test_a_run_and_a_flows_task_know_the_zone_of_their_schedule():
    call = local_time(app := App(), cron="0 0 1 7 *", time_zone=BERLIN).new()
    async with open_test_node() as node:
        monthly = {"cron": "0 8 1 * *", "time_zone": TOKYO}
        await node.client.schedules.put("tokyo", call, **monthly)
        await node.client.schedules.put("flow", "flows", tasks={"a": {"queue": "q", "payload": call.payload}}, **monthly)
        await node.client.schedules.put("utc", call, cron="0 23 28 2 *", time_zone="UTC")
        await node.advance(to="2027-02-28T23:30:00Z")
        found = {end.job.schedule: end.result for end in await node.work_off(app)}
    assert found == {"tokyo": "2027-03-01T08:00:00+09:00", "flow": "2027-03-01T08:00:00+09:00", "utc": "2027-02-28T23:00:00+00:00"}


@pytest.mark.parametrize(
    ("of_app", "of_function", "of_put", "expected"),
    [(None, None, None, "UTC"), (BERLIN, None, None, BERLIN), (BERLIN, TOKYO, None, TOKYO), (BERLIN, TOKYO, "UTC", "UTC")],
)
async def test_a_call_brings_the_zone_of_its_function_or_app(of_app, of_function, of_put, expected):
    call = local_time(App(time_zone=of_app), **({"cron": DAILY, "time_zone": of_function} if of_function else {})).new()
    async with open_test_node() as node:
        schedules, times = node.client.schedules, {"cron": DAILY, "time_zone": of_put}
        stored = [await schedules.create("a", call, **times), await schedules.put("a", call, **times)]
        stored += await schedules.put_many([NewSchedule("b", call.replace(priority="bulk"), **times)])
        assert [(each.time_zone, each.version) for each in stored] == [(expected, 1)] * 3
        assert (await schedules.put("interval", call, every_s=60)).every_s == 60


@pytest.mark.parametrize(
    ("zone", "cron", "moves"),
    [
        (BERLIN, DAILY, True),
        ("Europe/London", DAILY, True),
        ("Asia/Kolkata", "0 * * * *", True),
        (BERLIN, "* * * * MON", True),
        (BERLIN, "*/5 * * * *", False),
        ("Etc/UTC", DAILY, False),
    ],
)
async def test_a_calls_zone_does_not_move_a_schedule_that_is_stored_in_utc(zone, cron, moves):
    call = local_time(App(time_zone=zone)).new()
    async with open_test_node() as node:
        schedules = node.client.schedules
        before = await schedules.put("a", call, cron=cron, time_zone="UTC")
        (after,) = await schedules.put_many([NewSchedule("a", call, cron=cron)], return_errors=True)
        assert isinstance(after, InvalidRequest) == moves
        assert (await schedules.get("a")).next_runs == before.next_runs
        if moves:
            assert f'pass time_zone="UTC" to keep its times, or time_zone="{zone}" to move it' in after.detail
        await schedules.put("a", call, cron=cron, time_zone=zone)
        assert (await schedules.put("a", call, cron=cron)).time_zone == zone


def test_django_s_zone_is_the_default_and_a_worker_does_not_start_if_that_would_move_a_schedule():
    def run(*arguments):
        variables = os.environ | {"PYTHONPATH": str(ROOT), "WHEELSCHED_URL": node.url}
        command = [sys.executable, "-c", DJANGO_PROGRAM, *arguments]
        return subprocess.run(command, env=variables, capture_output=True, text=True, timeout=120, check=False)

    with SyncTestNode() as node:
        node.client.schedules.put("q.report", "q", cron=DAILY)
        refused = run()
        assert refused.returncode == 2 and f'time_zone="UTC" to keep its times, or time_zone="{BERLIN}"' in refused.stderr
        assert node.client.schedules.get("q.report").time_zone == "UTC"
        node.client.schedules.delete("q.report")
        assert run("--schedules", "sync").returncode == 0
        zones = {each.name: each.time_zone for each in node.client.schedules.list() if each.cron}
    assert zones == {"q.early": BERLIN, "q.own": "UTC", "q.report": BERLIN}
