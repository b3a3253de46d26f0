"""The guide for APScheduler's users, with APScheduler as the oracle. The tests evaluate the cells of the guide's own tables."""

import re
import signal
import subprocess
import sys
from collections import Counter
from datetime import UTC, date, datetime, time, timedelta
from unittest.mock import patch
from zoneinfo import ZoneInfo

import pytest
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.triggers.combining import OrTrigger
from apscheduler.triggers.cron import CronTrigger

from tests.harness.pages import ROOT, blocks_of
from wheelsched.client import Client
from wheelsched.core.errors import InvalidRequest
from wheelsched.testing import open_test_node
from wheelsched.worker import App, current_job

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.slow]

GUIDE = ROOT / "docs/switch/python-queues.md"
COUNT = 20
ZONES = ("UTC", "Europe/Berlin", "America/New_York", "Asia/Kathmandu", "Australia/Sydney")
# An ordinary time, and times shortly before the clocks change in New York, Berlin, Sydney, Berlin and New York.
STORED_AT = ("2026-12-10T14:37", "2027-03-14T05:07", "2027-03-27T23:07", "2027-04-03T14:07", "2027-10-30T23:07", "2027-11-07T04:07")


def tables_under(page, heading):
    """Return the tables of a section, each as a list of rows without its header."""
    section = page.read_text(encoding="utf-8").partition(f"# {heading}\n")[2].partition("\n#")[0]
    tables = [found.splitlines()[2:] for found in re.findall(r"(?m)(?:^\|.*\n)+", section)]
    return [[[cell.strip() for cell in line.split("|")[1:-1]] for line in lines] for lines in tables]


def code_in(cell):
    return re.findall(r"`([^`]+)`", cell)


def options_in(cell, **names):
    return [eval(f"dict({code})", names) for code in code_in(cell)]


TRIGGER_ROWS, DST_ROWS = tables_under(GUIDE, "Triggers")


def names_for(zone, now):
    """Return the names that the guide's cells use. `end` is the time of a run, to show whether the bound is inclusive."""
    start = datetime.combine(now.date() + timedelta(days=3), time(9), ZoneInfo(zone))
    classes = {each.__name__: each for each in (CronTrigger, OrTrigger, ZoneInfo, date, datetime, timedelta)}
    return {"zone": zone, "start": start, "end": start + timedelta(days=10), **classes}


def apscheduler_times(cell, zone, now):
    class FrozenDatetime(datetime):
        @classmethod
        def now(cls, tz=None):
            return now.astimezone(tz)

    (code,) = code_in(cell)
    with patch("apscheduler.triggers.interval.datetime", FrozenDatetime):
        job = eval(f"scheduler.add_job(int, {code})", {"scheduler": BackgroundScheduler(timezone=zone), **names_for(zone, now)})
    times, previous = [], None
    while len(times) < COUNT and (previous := job.trigger.get_next_fire_time(previous, previous or now.astimezone(ZoneInfo(zone)))):
        times.append(previous.astimezone(UTC))
    return times


async def our_times(client, cell, zone, now):
    times = []
    for options in options_in(cell, **names_for(zone, now)):
        stored = await client.schedules.create("row", "q", **options)
        preview = await client.schedules.preview(count=COUNT, **options)
        assert stored.next_runs == preview.next_runs[:5]
        await client.schedules.delete("row")
        times += preview.next_runs
    return sorted(times)[:COUNT]


def node_at(now):
    return open_test_node(start=now, settings={"cluster": {"group_count": 1}})


@pytest.mark.parametrize("stored_at", STORED_AT)
async def test_each_trigger_has_the_same_next_times_as_in_apscheduler(stored_at):
    now = datetime.fromisoformat(f"{stored_at}:11Z")
    assert len(TRIGGER_ROWS) >= 20
    async with node_at(now) as node:
        for theirs, ours, _ in TRIGGER_ROWS:
            for zone in ZONES:
                expected = apscheduler_times(theirs, zone, now)
                assert expected and await our_times(node.client, ours, zone, now) == expected, (theirs, zone)


def stated_difference(sentence):
    """Return the local times that only APScheduler has, and those that only wheelsched has, according to a sentence of the guide."""
    if found := re.fullmatch(r"It runs at (\S+) there, and (?:at (\S+)|is skipped) here\.", sentence):
        return [found[1]], [found[2]] if found[2] else []
    return {"It runs twice there, and once here.": (["02:30"], []), "It runs twice in both.": ([], [])}[sentence]


@pytest.mark.parametrize("row", DST_ROWS, ids=lambda row: row[1])
@pytest.mark.parametrize(("stored_at", "column"), [("2027-03-27T20:07Z", 2), ("2027-10-30T20:07Z", 3)], ids=["forward", "back"])
async def test_the_times_differ_at_a_dst_change_as_the_guide_says(row, stored_at, column):
    now, zone = datetime.fromisoformat(stored_at), "Europe/Berlin"
    async with node_at(now) as node:
        theirs, ours = apscheduler_times(row[0], zone, now), await our_times(node.client, row[1], zone, now)

    def only_in(times, others):
        return [f"{at.astimezone(ZoneInfo(zone)):%H:%M}" for at in times if at not in others and at <= others[-1]]

    assert (only_in(theirs, ours), only_in(ours, theirs)) == stated_difference(row[column])
    if "twice" in row[column]:
        assert max(Counter(at.astimezone(ZoneInfo(zone)).replace(tzinfo=None) for at in theirs).values()) == 2


def statement_for(theirs):
    """Return the first call that the table "Manage schedules" gives for APScheduler's call `theirs`."""
    (rows,) = tables_under(GUIDE, "Manage schedules")
    (cell,) = (ours for their_cell, ours, _ in rows if theirs in code_in(their_cell))
    return code_in(cell)[0]


@pytest.mark.parametrize("hours", [0, 5, 15], ids=["now", "within the interval", "beyond the interval"])
async def test_moving_the_next_run_of_an_interval_gives_the_same_times_as_in_apscheduler(hours):
    now = datetime(2027, 1, 4, 10, 7, tzinfo=UTC)
    later, start = now + timedelta(hours=hours), now - timedelta(hours=2)
    job = BackgroundScheduler(timezone=UTC).add_job(int, "interval", hours=6, start_date=start).modify(next_run_time=later)
    expected = [job.next_run_time]
    while len(expected) < 6:
        expected.append(job.trigger.get_next_fire_time(expected[-1], expected[-1]))
    async with node_at(now) as node:
        names = {"client": node.client, "name": "s", "later": later}
        stored = await node.client.schedules.put("s", "q", every_s=6 * 3600, anchor_at=start)
        if later == now:
            run = await eval(statement_for("modify_job(name, next_run_time=now)"), names)
            assert (run.fire_at, (await node.client.schedules.get("s")).next_runs) == (expected.pop(0), stored.next_runs)
        moved = await eval(statement_for("modify_job(name, next_run_time=later)"), names)
    assert list(moved.next_runs) == expected[:5]


async def test_the_guides_notes_on_zones_pauses_and_manual_schedules_are_right():
    async with node_at("2027-01-04T10:07:00Z") as node:
        schedules = node.client.schedules
        with pytest.raises(InvalidRequest, match="time_zone and every_s"):
            await schedules.put("s", "q", every_s=60, time_zone="Asia/Tokyo")
        await schedules.put("s", "q", cron="5 9 * * *", time_zone="Asia/Tokyo")
        await schedules.set("s", every_s=60)
        assert (await schedules.set("s", cron="5 9 * * *")).time_zone == "UTC"
        await schedules.pause("s")
        await schedules.run("s")
        assert [(await schedules.put("s", "q", every_s=60, **more)).paused for more in ({}, {"paused": False})] == [True, False]
        assert (await schedules.set("s", every_s=None)).next_runs == ()
        assert (await schedules.run("s")).status == "QUEUED"


async def runs_after_an_outage(options, *, of_node=False):
    """Return the scheduled times of the runs that start when a five-minute schedule resumes at 13:02, after three hours."""
    app = App()
    report = app.task("q")(lambda job: f"{current_job().scheduled_time():%H:%M}")
    async with node_at("2027-01-04T10:00:01Z") as node:
        await node.client.schedules.put("s", report.new(), cron="*/5 * * * *", **options)
        await (node.step_wall_clock if of_node else node.advance)(s=3 * 3600 + 119)
        await node.advance(s=3)
        return [end.result for end in await node.work_off(app)]


async def test_the_table_of_runs_after_the_workers_were_down_is_right():
    (rows,) = tables_under(ROOT / "docs/start/schedules.md", "While the workers are down")
    for cell, count, which in rows:
        runs = await runs_after_an_outage(*options_in(cell))
        assert len(runs) == int(count), cell
        if len(runs) == 1:
            assert runs == [{"The oldest": "10:05", "The latest": "13:00"}[which.partition(",")[0]]]
    assert len(await runs_after_an_outage({"missed_runs": "skip", "starting_deadline_s": 15})) == 36


@pytest.mark.parametrize("of_node", [False, True], ids=["workers", "node"])
async def test_the_options_for_late_runs_work_in_both_kinds_of_outage(of_node):
    (rows,) = tables_under(GUIDE, "Late and overlapping runs")
    runs = [await runs_after_an_outage(*options_in(ours), of_node=of_node) for theirs, ours, _ in rows if "misfire" in theirs]
    too_late, coalesced, all_runs = runs
    assert (too_late, coalesced, len(all_runs)) == ([], ["13:00"], 36)


# The handler sends a signal to its own process, and finishes only once the shutdown has begun.
APPLICATION = """
import os, time
from wheelsched.worker import App

app = App()
stop, stopping = app.stop, []
app.stop = lambda: (stop(), stopping.append(True))

@app.function("bot")
def interrupt(number):
    os.kill(os.getpid(), number)
    while not stopping:
        time.sleep(0.01)
    return "finished"
"""
MAIN = {"running_worker": "asyncio.run(main())", "worker_thread": "main()"}
LEAVE_AT_ONCE = {
    "running_worker": "async def leave():\n    async with running_worker(): pass\nasyncio.run(leave())",
    "worker_thread": "with worker_thread(): pass",
}


def run_embedded_worker(node, folder, recipe, code):
    """Run a program that consists of one of the guide's recipes, followed by `code`."""
    (block,) = (block for block in blocks_of(GUIDE) if f"def {recipe}(" in block.text)
    # A shell starts a background program, which pytest may be, with SIGINT ignored.
    program = "\n".join([block.text, "signal.signal(signal.SIGINT, signal.default_int_handler)", code])
    (folder / "bot.py").write_text(APPLICATION.replace("App()", f"App({node.url!r})"))
    return subprocess.run([sys.executable, "-c", program], cwd=folder, capture_output=True, text=True, timeout=100, check=False)


@pytest.mark.parametrize(("number", "status"), [(signal.SIGTERM, 0), (signal.SIGINT, -signal.SIGINT)], ids=["SIGTERM", "Ctrl-C"])
@pytest.mark.parametrize("recipe", MAIN)
def test_a_worker_inside_an_application_finishes_its_job_after_a_signal(node, tmp_path, recipe, number, status):
    with Client() as client:
        job = client.jobs.create("bot", {"task": "bot.interrupt", "args": [int(number)]})
        done = run_embedded_worker(node, tmp_path, recipe, MAIN[recipe])
        assert done.returncode == status, done.stderr
        assert (client.jobs.get(job.job_id).result, len(client.jobs.attempts(job.job_id))) == ("finished", 1)


def test_the_guides_line_keeps_a_workers_events_off_stdout(node, tmp_path):
    (line,) = re.findall(r"`(structlog\.configure[^`]+)`", GUIDE.read_text(encoding="utf-8"))
    with Client() as client:
        job = client.jobs.create("bot", {"task": "bot.interrupt", "args": [int(signal.SIGTERM)]})
        done = run_embedded_worker(node, tmp_path, "worker_thread", f"import logging, structlog\n{line}\nmain()")
        assert (done.stdout, client.jobs.get(job.job_id).result) == ("", "finished")


@pytest.mark.parametrize("recipe", LEAVE_AT_ONCE)
def test_a_worker_inside_an_application_stops_even_if_it_has_only_just_started(node, tmp_path, recipe):
    done = run_embedded_worker(node, tmp_path, recipe, LEAVE_AT_ONCE[recipe])
    assert (done.returncode, done.stderr) == (0, "")
