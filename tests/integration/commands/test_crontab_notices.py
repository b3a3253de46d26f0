"""A crontab worker says when a line or one of its runs will not start."""

import asyncio
import sys
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta

import pytest
from structlog.testing import capture_logs

from tests.harness.links import free_ports
from tests.integration.commands.test_crontab_edits import BACKUP, REPORT, TEXT, Machine
from wheelsched.commands import crontab_keeper
from wheelsched.commands.crontab_file import CrontabFile
from wheelsched.core.errors import Unavailable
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


@asynccontextmanager
async def during_delay(path, count):
    """Yield a node and a machine whose `count` lines came due two minutes ago. Of twelve lines, some have not started, and some have."""
    due = datetime.now(UTC).replace(second=0, microsecond=0) - timedelta(minutes=2)
    text = f"RANDOM_DELAY={4 if count == 12 else 600}\n"
    text += "".join(f"{due.minute} {due.hour} * * * report {number}\n" for number in range(count))
    async with open_test_node(start=due - timedelta(seconds=30)) as node:
        machine = await start(node, path, text)
        await node.client.advance_clock(by_s=150)
        yield node, machine


async def commands_due_today(node):
    """Return the command of each job that stands for an occurrence in the past."""
    return sorted([job.payload["command"] async for job in node.client.jobs.iterate(queue="cron") if job.scheduled_for < datetime.now(UTC)])


@pytest.mark.parametrize("count", [1, 2])
async def test_an_edited_command_takes_over_the_run_that_was_waiting_for_its_delay(tmp_path, count):
    async with during_delay(tmp_path / "shop.cron", count) as (node, machine):
        assert await warnings_of_edit(machine, machine.path.read_text().replace("report", "sum"), "crontab_run_lost") == []
        assert await commands_due_today(node) == [f"sum {number}" for number in range(count)]


async def test_a_run_that_comes_due_during_the_edit_is_not_repeated(tmp_path, monkeypatch):
    async with during_delay(tmp_path / "shop.cron", 1) as (node, machine):
        delete = node.client.schedules.delete

        async def delete_late(name):
            await node.client.advance_clock(by_s=36_000)
            await delete(name)

        monkeypatch.setattr(node.client.schedules, "delete", delete_late)
        await machine.edit(machine.path.read_text().replace("report", "sum"))
        assert await commands_due_today(node) == ["report 0"]


async def test_a_removed_line_takes_its_waiting_run_with_it(tmp_path):
    async with during_delay(tmp_path / "shop.cron", 1) as (node, machine):
        assert await warnings_of_edit(machine, "@yearly other\n", "crontab_run_lost") == []
        assert await commands_due_today(node) == []


async def test_waiting_runs_are_reported_if_it_is_unclear_which_edited_lines_have_run(tmp_path):
    async with during_delay(tmp_path / "shop.cron", 12) as (node, machine):
        lost = await warnings_of_edit(machine, machine.path.read_text().replace("report", "sum"), "crontab_run_lost")
        kept = await commands_due_today(node)
    assert lost and len(lost) + len(kept) == 12 and all(command.startswith("report") for command in kept)


async def test_a_failed_comparison_is_not_reported_as_a_failure_to_store(tmp_path, monkeypatch):
    async def refuse(**_):
        raise Unavailable("no leader")

    async with open_test_node() as node:
        machine = await start(node, tmp_path / "shop.cron", TEXT)
        monkeypatch.setattr(node.client.schedules, "list", refuse)
        monkeypatch.setattr(crontab_keeper, "CHECK_INTERVAL_S", 0)
        with capture_logs() as events:
            await machine.step()
        assert [each["event"] for each in events] == ["crontab_not_checked"]
        assert await warnings_of_edit(machine, TEXT + "@daily sweep\n", "crontab_not_stored")
