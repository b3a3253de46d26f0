"""Crontab workers inside the test process run real commands for a node with a virtual clock."""

import asyncio
from contextlib import AsyncExitStack

import pytest
from structlog.testing import capture_logs

from tests.harness.command_workers import is_running, lines_of
from wheelsched.commands import crontab_app, crontab_keeper, sessions
from wheelsched.commands.crontab_file import CrontabFile
from wheelsched.testing import open_test_node
from wheelsched.worker.running import attempts, runner
from wheelsched.worker.tasks.schedules import SchedulePolicy

pytestmark = [pytest.mark.slow, pytest.mark.linux, pytest.mark.blocking_allowed]

WAITING = "echo $$ >> pids; until [ -e go ]; do sleep 0.1; done; echo finished >> ends"


async def until(condition):
    """Return the first true result of a plain or async function."""
    async with asyncio.timeout(60):
        while True:
            result = condition()
            if result := await result if asyncio.iscoroutine(result) else result:
                return result
            await asyncio.sleep(0.05)


class Site:
    """A node and its workers. The commands run in `folder`."""

    def __init__(self, node, folder, stack):
        self.node, self.client, self.folder, self._stack = node, node.client, folder, stack

    def write(self, text, machine="a"):
        (path := self.folder / machine / "crontab").parent.mkdir(exist_ok=True)
        path.write_text(f"HOME={self.folder}\n{text}\n")
        return path

    async def start(self, text, machine="a", *, lease_s=45, grace_s=None, **options):
        file = CrontabFile(path=self.write(text, machine), queue="cron", zone="UTC", **options)
        self.app = crontab_app.crontab_app(file, crontab := file.parse(file.read()), lease_s=lease_s)
        self.app._configure(slots=None, grace_s=grace_s, schedules=SchedulePolicy())
        self.serving = asyncio.create_task(self.app.serve(url=self.node.url))
        self._stack.push_async_callback(self._stop, self.app, self.serving)
        ((self.name, entry),) = crontab.entries.items()
        await until(lambda: self.has_stored(entry.command))

    async def _stop(self, app, serving):
        (self.folder / "go").touch()
        app.stop()
        await serving

    async def has_stored(self, command):
        return [schedule.payload["command"] for schedule in await self.client.schedules.list()] == [command]

    async def run_until_started(self):
        job = await self.client.schedules.run(self.name)
        (pid,) = await until(lambda: self.lines("pids"))
        return job, pid

    async def wait(self, job, status, *, advance_s=0):
        async def look():
            found = await self.client.jobs.get(job.job_id)
            if advance_s and found.status not in ("RUNNING", "QUEUED", status):
                await self.node.advance(s=advance_s)
            return found.status == status and found

        return await until(look)

    def lines(self, name):
        return lines_of(self.folder / name)


@pytest.fixture
async def site(tmp_path, monkeypatch):
    monkeypatch.setattr(crontab_keeper, "POLL_S", 0.05)
    # Any other handler would now be abandoned long before these commands end.
    monkeypatch.setattr(attempts, "ABANDON_S", 0)
    monkeypatch.setattr(runner, "STOP_S", 0.01)
    monkeypatch.setattr(sessions, "TERMINATE_S", 0.5)
    async with open_test_node(serve=True, start="2026-01-01T00:00:30Z") as node, AsyncExitStack() as stack:
        yield Site(node, tmp_path, stack)


async def test_two_workers_run_each_minute_once_through_an_edit(site):
    old, new = (f"echo $WHEELSCHED_JOB_FIRE_AT {version} >> runs" for version in ("old", "new"))
    for machine in "ab":
        await site.start(f"* * * * * {old}\n@reboot true", machine)
    for minute in range(1, 7):
        await site.node.advance(to=f"2026-01-01T00:0{minute}:00Z")
        await until(lambda count=minute: len(site.lines("runs")) >= count)
        if minute == 3:
            with capture_logs() as events:
                for machine in "ab":
                    site.write(f"* * * * * {new}", machine)
                await until(lambda: sum(event["event"] == "crontab_reloaded" for event in events) == 2)
            await until(lambda: site.has_stored(new))
    assert site.lines("runs") == [f"2026-01-01T00:0{minute}:00Z {'old' if minute <= 3 else 'new'}" for minute in range(1, 7)]


@pytest.mark.parametrize("missed_runs", ["run_latest", "run_all"])
async def test_of_the_runs_that_waited_for_a_worker_only_the_latest_starts(site, missed_runs):
    await site.start(line := "* * * * * echo $WHEELSCHED_JOB_ID >> runs")
    site.app.stop()
    await site.serving
    await site.client.schedules.set(site.name, missed_runs=missed_runs)
    first_manual = await site.client.schedules.run(site.name)
    for _ in range(4):
        await site.node.advance(s=60)
    await site.client.schedules.run(site.name)
    waiting = (await site.client.jobs.list(status="QUEUED")).items
    assert [job.trigger for job in waiting] == ["manual", *["on_time"] * 4, "manual"]
    started = waiting if missed_runs == "run_all" else [first_manual, *waiting[-2:]]
    started_ids = {job.job_id for job in started}
    await site.start(line)
    ended = [await site.wait(job, "SUCCEEDED" if job.job_id in started_ids else "CANCELLED") for job in waiting]
    assert sorted(site.lines("runs")) == sorted(started_ids)
    assert all(waiting[4].job_id in job.last_error["message"] for job in ended if job.status == "CANCELLED")


async def test_an_imported_run_fails_if_the_worker_lacks_one_of_its_variables(site):
    await site.start("SHOP=1\n@yearly echo run >> runs")
    labels = (await site.client.schedules.get(site.name)).labels
    await site.client.schedules.set(site.name, labels={**labels, "import": "crontab"})
    dead = await site.wait(await site.client.schedules.run(site.name, payload={"variables": ["SHOP", "SHOP_DIR"]}), "DEAD")
    assert "it needs SHOP_DIR;" in dead.last_error["message"] and not site.lines("runs")
    await site.wait(await site.client.schedules.run(site.name, payload={"variables": ["SHOP"]}), "SUCCEEDED")


async def test_a_job_cannot_choose_what_runs(site):
    await site.start('@yearly echo "mine$EXTRA$(cat)" >> runs')
    payload = {"command": f"echo theirs >> {site.folder}/runs", "env": {"EXTRA": "x"}, "stdin": "x", "user": "nobody"}
    made_up = await site.wait(await site.client.jobs.create("cron", payload, labels={"schedule": site.name}), "DEAD")
    assert (made_up.attempt, made_up.last_error["type"]) == (1, "NotInCrontab")
    await site.wait(await site.client.schedules.run(site.name, payload=payload), "SUCCEEDED")
    assert site.lines("runs") == ["mine"]


async def test_a_failed_command_is_retried_only_if_its_schedule_was_changed_for_that(site):
    await site.start("@yearly echo run >> runs; echo broken >&2; exit 3")
    dead = await site.wait(await site.client.schedules.run(site.name), "DEAD")
    (log,) = await site.client.jobs.logs(dead.job_id)
    assert (dead.last_error["exit_code"], [line.message for line in log.lines], site.lines("runs")) == (3, ["broken"], ["run"])
    await site.client.schedules.set(site.name, retry={"max_attempts": 2})
    await site.wait(await site.client.schedules.run(site.name), "DEAD", advance_s=10)
    assert len(site.lines("runs")) == 3


async def test_a_run_whose_claim_was_lost_still_starts(site):
    await site.start(line := "@yearly echo run >> runs")
    site.app.stop()
    await site.serving
    job = await site.client.schedules.run(site.name)
    await until(lambda: site.client.claim("cron"))
    await site.node.advance(s=120)
    await site.start(line)
    await site.wait(job, "SUCCEEDED")
    assert site.lines("runs") == ["run"]


async def test_a_job_of_an_unknown_schedule_finds_the_newer_worker_or_fails_in_the_end(site, monkeypatch):
    await site.start("@yearly echo old >> runs")
    older = site.app
    await site.start("@yearly echo new >> runs", "b")
    while not older.statistics().released:
        assert (await site.wait(await site.client.schedules.run(site.name), "SUCCEEDED", advance_s=1)).attempt == 1
    site.app.stop()
    await site.serving
    monkeypatch.setattr(crontab_app, "HAND_BACK_S", 0.2)
    assert (await site.wait(await site.client.schedules.run(site.name), "DEAD", advance_s=1)).last_error["type"] == "NotInCrontab"
    assert set(site.lines("runs")) == {"new"}


async def test_a_shutdown_waits_for_a_running_command(site):
    await site.start(f"@yearly {WAITING}")
    job, _ = await site.run_until_started()
    site.app.stop()
    assert not (await asyncio.wait([site.serving], timeout=0.5))[0]
    (site.folder / "go").touch()
    await site.wait(job, "SUCCEEDED")


@pytest.mark.parametrize("trap", ["exit 0", ""], ids=["exits with 0", "ignores SIGTERM"])
async def test_a_command_that_outlasts_the_grace_period_is_stopped_and_not_repeated(site, trap):
    await site.start(f"@yearly trap '{trap}' TERM; {WAITING}", grace_s=0)
    job, pid = await site.run_until_started()
    site.app.stop()
    assert (await site.wait(job, "DEAD")).last_error["type"] == "worker_lost"
    assert not is_running(pid)


@pytest.mark.parametrize("ending", ["finishes", "timeout", "grace", "--overlap", "schedules set"])
async def test_a_command_continues_without_its_lease_unless_overlap_is_forbidden(site, ending):
    await site.start(f"@yearly {WAITING}", lease_s=6, grace_s=0, overlap="forbid" if ending == "--overlap" else None)
    if changes := {"timeout": {"timeout_s": 4}, "schedules set": {"overlap": "forbid"}}.get(ending):
        await site.client.schedules.set(site.name, **changes)
    job, pid = await site.run_until_started()
    while (await site.client.jobs.get(job.job_id)).status == "RUNNING":
        await site.node.advance(s=60)
    if ending in ("finishes", "grace"):
        await until(lambda: site.app.statistics().lost)
        await asyncio.sleep(0.3)
        assert is_running(pid)
        end = (site.folder / "go").touch if ending == "finishes" else site.app.stop
        end()
    await until(lambda: not is_running(pid))
    assert site.lines("ends") == ["finished"] * (ending == "finishes")
    assert (await site.wait(job, "DEAD")).last_error["type"] == "worker_lost"
