"""A crontab worker says when a line or one of its runs will not start."""

import asyncio
import sys
from datetime import UTC, datetime, timedelta

import pytest
from structlog.testing import capture_logs

from tests.harness.links import free_ports
from tests.integration.commands.test_crontab_edits import BACKUP, REPORT, TEXT, Machine
from wheelsched.commands.crontab_file import CrontabFile
from wheelsched.testing import open_test_node

pytestmark = pytest.mark.slow


async def start(node, path, text):
    path.write_text(text)
    machine = Machine(node.client, CrontabFile(path=path, queue="cron", zone="UTC"))
    await machine.step()
    return machine


async def warnings_of_edit(machine, text, event):
    with capture_logs() as events:
        await machine.edit(text)
    return [each for each in events if (each["event"], each["log_level"]) == (event, "warning")]


async def table_at_startup(path, url):
    """Return what a worker prints before a bad line ends it."""
    path.write_text(TEXT + "nonsense\n")
    command = ("-m", "wheelsched.cli", "crontab", "cron", path, "--zone", "UTC", "--url", url)
    worker = await asyncio.create_subprocess_exec(sys.executable, *command, stdout=asyncio.subprocess.PIPE)
    printed, _ = await worker.communicate()
    assert worker.returncode == 1
    return {line.split()[0]: line for line in printed.decode().splitlines()}


@pytest.mark.parametrize("restored", [TEXT, TEXT.replace("0 4", "30 5")], ids=["unchanged", "other times"])
async def test_a_line_that_comes_back_paused_is_reported_until_it_is_resumed(tmp_path, restored):
    async with open_test_node() as node:
        machine = await start(node, tmp_path / "shop.cron", TEXT)
        await node.client.schedules.pause(REPORT)
        assert await warnings_of_edit(machine, TEXT.replace("0 4", "#0 4"), "crontab_line_paused") == []
        (warning,) = await warnings_of_edit(machine, restored, "crontab_line_paused")
        assert warning["line"] == "line 2" and warning["remedy"].endswith(f"wheelsched schedules resume {REPORT}")
        assert (await node.client.schedules.get(REPORT)).paused
        await node.client.schedules.resume(REPORT)
        assert await warnings_of_edit(machine, restored + "\n", "crontab_line_paused") == []


async def test_the_table_shows_a_pause_instead_of_runs(tmp_path):
    async with open_test_node(serve=True) as node:
        machine = await start(node, tmp_path / "shop.cron", TEXT)
        await node.client.schedules.pause(REPORT)
        table = await table_at_startup(machine.path, node.url)
    assert "(paused)" in table[REPORT] and "04:00" not in table[REPORT]
    assert "(paused)" not in table[BACKUP] and "03:00" in table[BACKUP]


async def test_without_a_node_the_table_says_that_it_lacks_the_pauses(tmp_path):
    table = await table_at_startup(tmp_path / "shop.cron", f"http://127.0.0.1:{free_ports(1)[0]}")
    assert "04:00" in table[REPORT] and "which lines are paused" in table["note:"]


@pytest.mark.parametrize("delay", ["RANDOM_DELAY", "window", None])
async def test_a_delayed_run_of_an_edited_command_is_either_kept_or_reported(tmp_path, delay):
    due = datetime.now(UTC).replace(second=0, microsecond=0) - timedelta(minutes=2)
    text = "RANDOM_DELAY=4\n" if delay == "RANDOM_DELAY" else ""
    text += "".join(f"{due.minute} {due.hour} * * * report {number}\n" for number in range(12))
    async with open_test_node(start=due - timedelta(seconds=30)) as node:
        machine = await start(node, tmp_path / "shop.cron", text)
        names = [schedule.name for schedule in await node.client.schedules.list()]
        for name in names if delay == "window" else ():
            await node.client.schedules.set(name, window_s=600)
        await node.client.advance_clock(by_s=150)
        lost = [each["schedule"] for each in await warnings_of_edit(machine, text.replace("report", "sum"), "crontab_run_lost")]
        kept = [job.schedule async for job in node.client.jobs.iterate(queue="cron") if job.schedule in names]
    assert sorted(lost + kept) == sorted(names)
    assert bool(lost) == bool(delay)
