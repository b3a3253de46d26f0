"""Follows docs/switch/crontab.md as a new user would."""

import asyncio
import re
import shutil
import subprocess
import sysconfig
from functools import partial

import pytest
from http_calls import wait_until

from tests.harness.browser import CHROMIUM, User, open_browser, open_page
from tests.harness.command_workers import command_worker, lines_of, output_of, wait_finished
from tests.harness.inboxes import mail_server
from tests.harness.pages import ROOT, all_blocks_of, reading
from wheelsched.client import Client
from wheelsched.testing import open_test_node

GUIDE = ROOT / "docs/switch/crontab.md"
wait = partial(wait_until, timeout_s=60, every_s=0.2)


def arguments_of_unit(crontab):
    (line,) = re.findall(r"^ExecStart=\S+ (.*)", GUIDE.read_text(), re.MULTILINE)
    return line.replace("/etc/wheelsched/shop.cron", str(crontab)).split()


@pytest.mark.blocking_allowed
@pytest.mark.timeout(300)
@pytest.mark.skipif(not CHROMIUM, reason="needs Chromium")
def test_the_guide_leads_to_a_failed_command_s_output_in_the_console_and_in_a_mail(tmp_path, monkeypatch):
    async def look():
        async with open_browser() as browser, open_page(browser) as page:
            await page.goto(f"{reader.url}/ui/")
            user = User(page)
            await user.follow("Schedules")
            await page.get_by_role("link", name="ls-folder").first.click()
            await user.sees("Runs and skips")
            await page.get_by_role("row").filter(has_text="DEAD").get_by_role("link").first.click()
            await user.sees("No such file or directory", "exited with status 2")

    monkeypatch.setenv("LC_ALL", "C.UTF-8")
    (tmp_path / "shop.cron").write_text("# m h  dom mon dow   command\nMAILTO=ops\n30 2 * * * true\n")  # as from `crontab -l`
    with reading(tmp_path) as reader:
        reader.follow(GUIDE)
        assert "INFO     ls: cannot access" in reader.shown
        with Client(reader.url) as client:
            (job,) = client.jobs.list(queue="greetings")
            assert client.jobs.wait(job, timeout_s=120).status == "SUCCEEDED"
        assert re.search(r'attempt 1 got {"to": ?"ada"}', reader.shown)
        asyncio.run(look())
        report, test = [block.text for block in all_blocks_of(GUIDE) if "--notify-file" in block.text]
        install, *commands = report.splitlines()
        assert install.startswith("pip install apprise") and len(commands) == 2  # The tests' environment has it.
        with mail_server() as mail:
            subprocess.run(["sh", "-c", "\n".join([*commands, test]).replace("localhost", mail.address)], check=True)
        failure, greeting = mail.messages
        assert "command: ls /no/such/folder" in failure and "| ls: cannot access" in failure and "test message" in greeting
        assert "wheelsched check can mail failures" in reader.shown


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd-analyze")
def test_systemd_accepts_the_guide_s_unit(tmp_path):
    (text,) = [block.text for block in all_blocks_of(GUIDE) if block.language == "ini"]
    (unit := tmp_path / "wheelsched-crontab.service").write_text(text.replace("/usr/local/bin", sysconfig.get_path("scripts")))
    verified = subprocess.run(["systemd-analyze", "verify", "--man=no", "--recursive-errors=no", unit], capture_output=True, text=True)
    assert verified.stdout + verified.stderr == ""


def test_every_command_works_with_the_guide_s_tokens_and_lines_do_not_get_them(make_node, call, tmp_path):
    def use(words, job=None):
        """Run the guide's commands that start with `words`."""
        commands = {command for command in unused if command.startswith(words)}
        assert commands
        unused.difference_update(commands)
        for command in commands:
            command = re.sub(r"\$?JOB_ID", job.job_id if job else "", command).replace("NAME", schedule.name)
            code, _, error = call(*command.split(), *as_operator)
            assert code == 0, f"{command}: {error}"

    about_crontabs, _ = GUIDE.read_text().split("## Run a program for each job")
    unused = set(re.findall(r"wheelsched ((?:schedules|jobs|dead-letters) [^`|\n]+)", about_crontabs))
    (admin := tmp_path / "admin-token").write_text(call("tokens", "new")[1])
    url = make_node(settings={"auth.mode": "token", "auth.admin_token_file": admin}).start()
    call("tenants", "put", "acme", "--url", url, "--token-file", admin)
    for command, file in re.findall(r"^wheelsched (tokens create .*) > (.*)", GUIDE.read_text(), re.MULTILINE):
        (tmp_path / file).write_text(call(*command.split(), "--url", url, "--token-file", admin)[1])
    as_operator = ["--url", url, "--token-file", tmp_path / "operator-token"]
    (crontab := tmp_path / "shop.cron").write_text("@yearly env; test $WHEELSCHED_JOB_ATTEMPT = 2 && sleep 100\n")
    arguments, log = [*arguments_of_unit(crontab), "--token-file", tmp_path / "cron-token"], tmp_path / "log"
    with command_worker(url, log, *arguments), Client(url, token_file=admin, tenant="acme") as client:
        (schedule,) = wait(lambda: client.schedules.list().items)
        use("schedules run")
        (job,) = wait(lambda: client.jobs.list(status="DEAD").items)
        output = output_of(client, wait_finished(client, job))
        for words in ("jobs list", "jobs logs", "dead-letters list", "dead-letters redrive", "jobs cancel", "schedules"):
            use(words, job)
        assert not unused
        assert "--queue" in call("schedules", "list", *as_operator)[2]
        client.schedules.set(schedule.name, queue="hidden")
    assert f"WHEELSCHED_URL={url}" in output and not any("cron-token" in line or "wst_" in line for line in output)

    with command_worker(url, log, *arguments) as worker:
        assert worker.wait(60) == 1
    assert re.search("line 1: .*--prefix", lines_of(log)[-1])
    with command_worker(url, tmp_path / "prefixed", *arguments, "--prefix", "shop-"):
        wait(lambda: "crontab_stored" in (tmp_path / "prefixed").read_text())


LOCKED = "flock -n $MACHINE.$LINE.lock sh -c 'echo start >> $LINE; until [ -e go ]; do sleep 0.1; done; echo end >> $LINE'"


@pytest.mark.linux
@pytest.mark.blocking_allowed
@pytest.mark.timeout(300)
async def test_the_guide_s_unit_runs_a_line_once_at_a_time_on_two_machines_even_after_a_week(tmp_path):
    def start(machine):
        return command_worker(node.url, tmp_path / f"{machine}.log", *arguments_of_unit(crontab), MACHINE=machine, TZ="UTC")

    async def wait_started(*machines):
        await asyncio.to_thread(wait, lambda: all("crontab_stored" in (tmp_path / f"{name}.log").read_text() for name in machines))

    async def wait_events(*events):
        await asyncio.to_thread(wait, lambda: lines_of(tmp_path / "hourly") == lines_of(tmp_path / "daily") == list(events))

    async def unfinished():
        return (await node.client.jobs.list(queue="shop", status=("QUEUED", "RUNNING", "RETRYING"))).items

    (crontab := tmp_path / "shop.cron").write_text(f"HOME={tmp_path}\nLINE=hourly\n@hourly {LOCKED}\nLINE=daily\n@daily {LOCKED}\n")
    async with open_test_node(serve=True, start="2026-01-01T00:00:30Z") as node:
        with start("first"):
            await wait_started("first")
        await node.advance(to="2026-01-08T23:59:55Z")
        assert len(await unfinished()) == 2
        with start("a"), start("b"):
            await wait_started("a", "b")
            await wait_events("start")
            await node.advance(s=10)  # Both lines are due again while they run.
            assert len(await unfinished()) == 2
            (tmp_path / "go").touch()
            for job in await unfinished():
                await node.client.jobs.wait(job, timeout_s=60)
            await wait_events("start", "end")
            for schedule in await node.client.schedules.list():
                await node.client.schedules.run(schedule.name)
            await wait_events("start", "end", "start", "end")
