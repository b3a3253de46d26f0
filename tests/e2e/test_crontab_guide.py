"""Follows docs/crontab.md as a new user would."""

import asyncio
import shutil
import subprocess
import sysconfig

import pytest
from http_calls import wait_until

from tests.harness.browser import CHROMIUM, User, open_browser, open_page
from tests.harness.command_workers import command_worker, output_of
from tests.harness.pages import ROOT, all_blocks_of, reading
from wheelsched.client import Client

GUIDE = ROOT / "docs/crontab.md"


@pytest.mark.blocking_allowed
@pytest.mark.timeout(300)
@pytest.mark.skipif(not CHROMIUM, reason="needs Chromium")
def test_the_guide_leads_to_a_failed_command_s_output_in_the_console(tmp_path, monkeypatch):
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
        asyncio.run(look())


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd-analyze")
def test_systemd_accepts_the_guide_s_unit(tmp_path):
    (text,) = [block.text for block in all_blocks_of(GUIDE) if block.language == "ini"]
    (unit := tmp_path / "wheelsched-crontab.service").write_text(text.replace("/usr/local/bin", sysconfig.get_path("scripts")))
    verified = subprocess.run(["systemd-analyze", "verify", "--man=no", "--recursive-errors=no", unit], capture_output=True, text=True)
    assert verified.stdout + verified.stderr == ""


def test_the_guide_s_token_is_enough_and_commands_do_not_get_it(make_node, call, tmp_path):
    (admin := tmp_path / "admin-token").write_text(call("tokens", "new")[1])
    url = make_node(settings={"auth.mode": "token", "auth.admin_token_file": admin}).start()
    (line,) = [block.text for block in all_blocks_of(GUIDE) if "tokens create" in block.text]
    call("tenants", "put", "acme", "--url", url, "--token-file", admin)
    (token := tmp_path / "cron-token").write_text(call(*line.split()[1:-2], "--url", url, "--token-file", admin)[1])
    (crontab := tmp_path / "shop.cron").write_text("@yearly env\n")
    arguments = ["crontab", "cron", crontab, "--token-file", token]
    with command_worker(url, tmp_path / "log", *arguments), Client(url, token_file=admin, tenant="acme") as client:
        (schedule,) = wait_until(lambda: client.schedules.list(queue="cron").items, timeout_s=60, every_s=0.3)
        output = output_of(client, client.jobs.wait(client.schedules.run(schedule.name), timeout_s=60))
    assert f"WHEELSCHED_URL={url}" in output and not any("cron-token" in line or "wst_" in line for line in output)
