"""A schedule's warnings: which ones a node returns, and that whoever stores the schedule gets each kind once."""

import asyncio
import json
import sys
from datetime import UTC, datetime, timedelta

import pytest

from tests.harness.crontab_machines import CrontabMachine
from tests.integration.schedules.test_sdk import run, served
from wheelsched.client import Client, NewSchedule, schedule_warnings
from wheelsched.client.schedule_warnings import KINDS_MAX, kind_of, log_warnings
from wheelsched.services import schedules as service
from wheelsched.worker import App
from wheelsched.worker.tasks.schedules import SchedulePolicy, keep_schedules

pytestmark = pytest.mark.slow

WARNED_CRON, WARNED_TEXT = "5 9 1-7 * MON", "it runs when either day of month 1-7"
DAYS_TEXT = "not only when both do"
MARCH = datetime(2026, 3, 2, 9, tzinfo=UTC)


@pytest.fixture
def logged(caplog, monkeypatch):
    """Return a function that lists the warnings logged so far, as if the process had started with this test."""
    monkeypatch.setattr(schedule_warnings, "_logged_kinds", {})
    return lambda: [record.getMessage() for record in caplog.records if record.name == "wheelsched.client.schedules"]


def has(warnings, text):
    return any(text in warning for warning in warnings)


async def test_two_restricted_day_fields_get_a_warning():
    either = ["5 9 1-7 * MON", "5 9 L * 5L", "5 9 1-31 * MON", "5 9 H * H"]
    both = ["5 9 * * MON#1", "5 9 1-7 * *", "5 9 */2 * MON", "5 9 1 * */2", "@weekly", "@monthly"]
    async with served() as (_, client):
        assert [cron for cron in either + both if has((await client.schedules.preview(name="s", cron=cron)).warnings, DAYS_TEXT)] == either


# Each row has a text that marks one kind of warning, and timetables that get it with different values.
KINDS = {
    "starts over": [{"cron": "*/90 * * * *"}, {"cron": "5 */30 * * *"}, {"cron": "5 5 * * */8"}],
    DAYS_TEXT: [{"cron": "5 9 1-7 * MON"}, {"cron": "5 9 L * FRI,SAT"}],
    "fixed offset": [{"cron": "5 9 * * *", "time_zone": zone} for zone in ("EST", "MST")],
    "is reversed": [{"cron": "5 9 * * *", "time_zone": zone} for zone in ("Etc/GMT+5", "Etc/GMT-11")],
    "never runs": [{"cron": "* 2 * 3 0L", "time_zone": zone} for zone in ("CET", "Poland")],
    **{
        text: [{"cron": cron, "time_zone": zone} for cron in crons for zone in ("CET", "Poland", "Australia/Sydney")]
        for crons, texts in [(["5 2 * * *", "7,9 2 * * *"], ["instead", "first time only"]), (["5 */2 * * *"], ["skipped (", "both times"])]
        for text in texts
    },
}


async def test_each_warning_has_one_kind_of_its_own_whatever_its_values(monkeypatch):
    async with served() as (_, client):
        found = {
            text: [[each for each in (await client.schedules.preview(**times)).warnings if text in each] for times in timetables]
            for text, timetables in KINDS.items()
        }
        monkeypatch.setattr(service, "SPIKE_JOBS_MIN", 0)
        found["jobs are due"] = [(await client.schedules.preview(cron="5 9 * * *")).warnings]
    assert all(all(warnings) for warnings in found.values()), found
    kinds = [{kind_of(warning) for each in warnings for warning in each} for warnings in found.values()]
    assert [len(each) for each in kinds] == [1] * len(found)
    assert len(set().union(*kinds)) == len(found)


def test_the_number_of_remembered_kinds_is_bounded(logged):
    log_warnings("s", ["x" * length for length in range(1, 1000)])
    assert len(logged()) == len(schedule_warnings._logged_kinds) == KINDS_MAX


def spec(**more):
    return {"cron": WARNED_CRON, "job_template": {"queue": "q"}, **more}


WAYS_TO_STORE = {
    "create": lambda client, name: client.schedules.create(f"{name}-new", "q", cron=WARNED_CRON),
    "put": lambda client, name: client.schedules.put(name, "q", cron=WARNED_CRON),
    "put_many": lambda client, name: client.schedules.put_many([NewSchedule(name, "q", cron=WARNED_CRON)]),
    "set": lambda client, name: client.schedules.set(name, cron=WARNED_CRON),
    "set with a job option": lambda client, name: client.schedules.set(name, cron=WARNED_CRON, timeout_s=5),
}


@pytest.mark.parametrize("is_blocking", [False, True], ids=["async", "blocking"])
@pytest.mark.parametrize("way", WAYS_TO_STORE)
async def test_every_way_of_storing_logs_a_kind_once(logged, way, is_blocking):
    async with served() as (node, client):
        for name in ("first", "second"):
            await client.schedules.put(name, "q")
            if is_blocking:
                with Client(node.url) as blocking:
                    await asyncio.to_thread(WAYS_TO_STORE[way], blocking, name)
            else:
                await WAYS_TO_STORE[way](client, name)
    (message,) = logged()
    assert message.startswith("schedule first") and WARNED_TEXT in message


async def test_a_batch_with_a_rejected_schedule_logs_the_warnings_of_the_others(logged):
    async with served() as (_, client):
        await client.schedules.put_many(
            [NewSchedule("a", "q", cron="61 * * * *"), NewSchedule("b", "q", cron=WARNED_CRON)], return_errors=True
        )
    assert has(logged(), f"schedule b: {WARNED_TEXT}")


async def test_ten_thousand_schedules_log_their_warning_once(logged):
    async with served() as (_, client):
        wanted = (NewSchedule(f"customer-{number}", "q", cron=f"{number % 60} 9 1-{1 + number % 28} * MON") for number in range(10_000))
        stored = await client.schedules.put_many(wanted)
    assert sum(has(schedule.warnings, DAYS_TEXT) for schedule in stored) == 10_000
    (message,) = logged()
    assert DAYS_TEXT in message


async def test_ordinary_schedules_log_nothing(logged):
    crons = ["0 9 * * MON-FRI", "@hourly", "@daily", "*/5 * * * *", "0 8 1 * *", "0 */6 * * *", "H 6 * * MON#1"]
    async with served() as (_, client):
        await client.schedules.put_many(NewSchedule(f"s{n}", "q", cron=cron, time_zone="Europe/Berlin") for n, cron in enumerate(crons))
        await client.schedules.put("poll", "q", every_s=60)
        await client.schedules.put("trial", "q", every_s=3600, anchor_at="2020-01-01T00:00:00Z", start_at=MARCH + timedelta(seconds=7))
    assert logged() == []


async def test_reading_or_pausing_a_schedule_logs_nothing(logged):
    async with served() as (_, client):
        await client.request("PUT", "/v1/schedules/s", json.dumps(spec()).encode())
        for call in (client.schedules.get, client.schedules.pause, client.schedules.resume):
            assert has((await call("s")).warnings, WARNED_TEXT)
        await client.schedules.list()
        await client.schedules.preview(cron=WARNED_CRON)
    assert logged() == []


async def test_a_worker_logs_at_each_start_even_if_its_schedules_are_unchanged(logged):
    app = App()
    for queue in ("a", "b"):
        app.task(queue, cron=WARNED_CRON)(lambda job: None)
    async with served() as (_, client):
        for starts in (1, 2):
            schedule_warnings._logged_kinds.clear()
            keeping = asyncio.create_task(keep_schedules(client, app.tasks.values(), SchedulePolicy()))
            async with asyncio.timeout(30):
                while len(logged()) < starts:
                    await client.schedules.list()
            keeping.cancel()
            await asyncio.wait([keeping])
            assert [WARNED_TEXT in message for message in logged()] == [True] * starts


@pytest.mark.linux
@pytest.mark.blocking_allowed
async def test_a_crontab_gets_advice_that_it_can_follow(logged, tmp_path):
    async with served() as (node, _):
        await CrontabMachine(node, tmp_path / "machine", None).start("5 9 1-7 * MON echo b\n")
    (days,) = logged()
    assert "let the command check" in days and "#" not in days


async def command(node, folder, *arguments):
    """Run the command line in a process of its own, and return its stdout and stderr."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-W", "error", "-m", "wheelsched", *arguments, "--url", node.url, cwd=folder, stdout=pipe, stderr=pipe
    )
    out, err = await process.communicate()
    assert process.returncode == 0, err
    return out.decode(), err.decode()


@pytest.mark.parametrize(
    "arguments",
    [["schedules", "put", "--from", "many.jsonl"], ["worker", "periodic:app", "--schedules", "sync"]],
    ids=["put --from", "sync"],
)
async def test_a_command_prints_a_kind_once_on_stderr(tmp_path, arguments):
    (tmp_path / "many.jsonl").write_text("".join(json.dumps(spec(name=f"s{number}")) + "\n" for number in range(3)))
    (tmp_path / "periodic.py").write_text(
        f"from wheelsched.worker import App\napp = App()\nfor queue in 'ab':\n    app.task(queue, cron={WARNED_CRON!r})(lambda job: None)\n"
    )
    async with served() as (node, _):
        out, err = await command(node, tmp_path, *arguments)
    assert (out.count(WARNED_TEXT), err.count(WARNED_TEXT), err.count("minute 0")) == (0, 1, 0)


@pytest.mark.parametrize("verb", ["create", "put", "set"])
async def test_a_command_prints_every_warning_as_a_note_on_stdout_only(tmp_path, verb):
    async with served() as (node, client):
        if verb == "set":
            await client.schedules.put("s", "q")
        out, err = await command(node, tmp_path, "schedules", verb, "s", "--queue", "q", "--cron", "0 9 1 * MON")
        warnings = (await client.schedules.get("s")).warnings
    assert len(warnings) == 2  # minute 0, and the day fields
    assert out.splitlines()[2:] == [f"  note: {warning}" for warning in warnings]
    assert [warning for warning in warnings if warning in err] == []


async def test_a_printed_note_does_not_stop_a_later_warning_from_being_logged(logged):
    async with served() as (node, client):
        await run(node, "put", "printed", "--queue", "q", "--cron", WARNED_CRON)
        await client.schedules.put("logged", "q", cron=WARNED_CRON)
    (message,) = logged()
    assert message.startswith("schedule logged")


@pytest.mark.parametrize("verb", ["create", "put", "set"])
async def test_json_output_is_only_the_response(tmp_path, verb):
    async with served() as (node, client):
        if verb == "set":
            await client.schedules.put("s", "q")
        out, err = await command(node, tmp_path, "schedules", verb, "s", "--queue", "q", "--cron", WARNED_CRON, "--json")
        assert json.loads(out) == json.loads(await client.request("GET", "/v1/schedules/s"))
    assert err.count(WARNED_TEXT) == 1


async def test_a_long_interval_is_printed_without_an_exponent():
    async with served() as (node, _):
        assert "s version 1: every 14 days\n" in (await run(node, "put", "s", "--queue", "q", "--every", "14d")).output
        assert "every 1209600 s" in (await run(node, "list")).output
