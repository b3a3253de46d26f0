"""A schedule's warnings: which ones a node returns, and where they are shown."""

import asyncio
import json
import sys

import pytest

from tests.integration.schedules.test_sdk import run, served
from wheelsched.services import schedules as service

pytestmark = pytest.mark.slow

WARNED_CRON, WARNED_TEXT = "5 9 1-7 * MON", "it runs when either day of month 1-7"
DAYS_TEXT = "not only when both do"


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


async def test_each_kind_of_surprise_gets_its_warning(monkeypatch):
    async with served() as (_, client):
        for text, timetables in KINDS.items():
            assert all([has((await client.schedules.preview(**times)).warnings, text) for times in timetables]), text
        monkeypatch.setattr(service, "SPIKE_JOBS_MIN", 0)
        assert has((await client.schedules.preview(cron="5 9 * * *")).warnings, "jobs are due")


async def test_a_stored_schedule_has_its_warnings_and_the_client_logs_nothing(caplog):
    async with served() as (_, client):
        await client.schedules.put("s", "q", cron=WARNED_CRON)
        for call in (client.schedules.get, client.schedules.pause, client.schedules.resume):
            assert has((await call("s")).warnings, WARNED_TEXT)
    assert WARNED_TEXT not in caplog.text


async def command(node, folder, *arguments):
    """Run the command line in a process of its own, and return its stdout and stderr."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-W", "error", "-m", "wheelsched", *arguments, "--url", node.url, cwd=folder, stdout=pipe, stderr=pipe
    )
    out, err = await process.communicate()
    assert process.returncode == 0, err
    return out.decode(), err.decode()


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


@pytest.mark.parametrize("verb", ["create", "put", "set"])
async def test_json_output_is_only_the_response(tmp_path, verb):
    async with served() as (node, client):
        if verb == "set":
            await client.schedules.put("s", "q")
        out, err = await command(node, tmp_path, "schedules", verb, "s", "--queue", "q", "--cron", WARNED_CRON, "--json")
        assert json.loads(out) == json.loads(await client.request("GET", "/v1/schedules/s"))
    assert WARNED_TEXT not in err


async def test_a_long_interval_is_printed_without_an_exponent():
    async with served() as (node, _):
        assert "s version 1: every 14 days\n" in (await run(node, "put", "s", "--queue", "q", "--every", "14d")).output
        assert "every 1209600 s" in (await run(node, "list")).output
