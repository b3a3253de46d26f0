"""Which schedules a crontab worker stores and deletes. The tests take the steps of its loop themselves."""

import pytest
from structlog.testing import capture_logs

from wheelsched.commands import crontab_keeper
from wheelsched.commands.crontab_file import CrontabFile
from wheelsched.commands.crontab_keeper import CrontabKeeper
from wheelsched.commands.crontab_schedules import CrontabSchedules
from wheelsched.core.errors import NameTaken
from wheelsched.cron import ZoneData
from wheelsched.cron.importers import ImportSettings, read_crontab
from wheelsched.testing import open_test_node

TEXT = "0 3 * * * backup\n0 4 * * * report\n"
BACKUP, REPORT = (schedule.name for schedule in read_crontab(TEXT, ImportSettings(ZoneData.of_package(), 0, zone="UTC")).schedules)


class Machine:
    def __init__(self, client, file):
        self.path = file.path
        self.keeper = CrontabKeeper(file, file.parse(file.read()))
        self.schedules = CrontabSchedules(client, file)

    async def step(self):
        await self.keeper.poll_file()
        await self.keeper.update_schedules(self.schedules)

    async def edit(self, text, polls=crontab_keeper.SETTLED_POLLS):
        self.path.unlink()
        if text is not None:
            self.path.write_text(text)
        for _ in range(polls):
            await self.step()


@pytest.fixture
async def client():
    async with open_test_node() as node:
        yield node.client


@pytest.fixture
def start(client, tmp_path_factory):
    async def start(text=TEXT, *, name="shop.cron", queue="cron", **options):
        (path := tmp_path_factory.mktemp("machine") / name).write_text(text)
        machine = Machine(client, CrontabFile(path=path, queue=queue, zone="UTC", **options))
        await machine.step()
        return machine

    return start


async def commands(client):
    return [schedule.payload["command"] for schedule in await client.schedules.list()]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "stored"),
    [
        (TEXT.replace("report", "report --all"), ["backup", "report --all"]),
        (TEXT.replace("report", "report --all") + "nonsense\n", ["backup", "report"]),
        (TEXT.replace("0 4", "#0 4"), ["backup"]),
        (TEXT.replace("0 4 * * *", "@reboot"), ["backup"]),
        (TEXT.replace("0 ", "#0 "), []),
        (TEXT.replace("0 4", "0 44"), ["backup", "report"]),
        (TEXT.replace("0 4", "4"), ["backup", "report"]),
        ("no crontab for shop\n", ["backup", "report"]),
        ("\n", ["backup", "report"]),
        (None, ["backup", "report"]),
    ],
)
async def test_an_edit_deletes_only_the_schedules_that_the_file_owns_and_has_lost(client, start, text, stored):
    await client.schedules.put("y", "cron", {"command": "by hand"})
    await start("@daily other\n", prefix="z-")
    await (await start()).edit(text)
    assert await commands(client) == [*stored, "by hand", "other"]


async def test_a_half_written_file_is_not_loaded(client, start):
    machine = await start()
    for length in (12, 14, 20, 30):
        await machine.edit(TEXT[:length], polls=crontab_keeper.SETTLED_POLLS - 1)
        assert await commands(client) == ["backup", "report"]


@pytest.mark.slow
async def test_an_edit_with_a_bad_line_is_ignored(client, start):
    machine = await start()
    with capture_logs() as events:
        await machine.edit("@daily other\nexport DIR=/srv\n@daily clean $DIR/cache\n")
    assert events[0]["problem"].startswith("line 2")
    assert await commands(client) == ["backup", "report"]


@pytest.mark.parametrize(("kept_s", "is_served"), [(600, True), (0, False)])
async def test_a_removed_line_serves_its_last_runs_for_a_limited_time(start, monkeypatch, kept_s, is_served):
    monkeypatch.setattr(crontab_keeper, "REMOVED_ENTRY_S", kept_s)
    machine = await start()
    await machine.edit("@daily other\n")
    assert (await machine.keeper.find_entry(BACKUP, {}) is not None) == is_served


@pytest.mark.slow
async def test_a_pause_and_a_manual_change_survive_a_restart_and_other_edits(client, start):
    await start()
    await client.schedules.pause(REPORT)
    await client.schedules.set(BACKUP, cron="9 9 * * *", timeout_s=5)
    await (await start(name="renamed.cron")).edit("NEW=1\n" + TEXT.replace("0 4", "0 5"))
    backup, report = await client.schedules.list()
    assert (backup.cron, backup.timeout_s, report.cron, report.paused) == ("9 9 * * *", 5, "0 5 * * *", True)


@pytest.mark.slow
async def test_a_shadow_trial_is_taken_over_and_never_changes_live_schedules(client, start):
    await client.schedules.put(BACKUP, "cron", {"command": "backup", "env": {"PASSWORD": "x"}}, cron="0 3 * * *", shadow=True)
    assert await (await start(shadow=True)).keeper.find_entry(BACKUP, {}) is None
    assert [schedule.shadow for schedule in await client.schedules.list()] == [True, True]
    await start()
    await start("0 3 * * * backup\n", shadow=True)
    assert [(each.shadow, list(each.payload)) for each in await client.schedules.list()] == [(False, ["command"])] * 2


@pytest.mark.slow
async def test_a_clash_with_another_crontab_is_an_error_and_changes_nothing(client, start):
    await start()
    with pytest.raises(NameTaken, match="--prefix"):
        await start(TEXT + "@daily other\n", queue="second")
    with pytest.raises(NameTaken, match="its own queue"):
        await start("@daily other\n", name="other.cron")
    assert await commands(client) == ["backup", "report"]


@pytest.mark.slow
async def test_a_clash_in_an_edit_leaves_out_only_that_line(client, start):
    await start()
    await (await start("@daily first\n", queue="second")).edit(TEXT + "@daily second\n")
    assert [schedule.queue for schedule in await client.schedules.list()] == ["cron", "cron", "second"]
    assert await commands(client) == ["backup", "report", "second"]


async def test_a_machine_whose_file_keeps_differing_warns_and_restores_it(client, start, monkeypatch):
    staying = await start()
    await start(TEXT.replace("report", "rolled-back"))
    monkeypatch.setattr(crontab_keeper, "CHECK_INTERVAL_S", 0)
    with capture_logs() as events:
        await staying.step()
        assert await commands(client) == ["backup", "rolled-back"]
        await staying.step()
    assert await commands(client) == ["backup", "report"]
    assert [event["event"] for event in events if event["log_level"] == "warning"] == ["crontab_differs"]
