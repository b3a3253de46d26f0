"""Every code block of the README and of `docs/`, as a reader follows them; `tests/harness/pages.py` has the rules."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from http_calls import wait_until
from page_effects import EFFECTS, WITH_RECIPE_TESTS

from tests.harness.browser import CHROMIUM, User, open_browser, open_page
from tests.harness.pages import ROOT, Reader, blocks_of, reading
from wheelsched.client import Client

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(300)]

WITH_OWN_TEST = ("switch/bullmq", "switch/crontab", "guides/frameworks", "operate/security", "guides/typescript")
# Each page that has blocks to run, by its path below docs/ without the suffix.
WITH_BLOCKS = {
    page.relative_to(ROOT / "docs").with_suffix("").as_posix(): page
    for page in sorted((ROOT / "docs").rglob("*.md"))
    if any(blocks_of(page))
}

# In a process of its own, because Sentry patches many libraries. Its transport prints events instead of sending them.
SENTRY_PROGRAM = """
import sentry_sdk, tracked
from wheelsched.testing import SyncTestNode

class Printing(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            print(event["exception"]["values"][-1]["type"], event["tags"]["queue"], event["tags"]["attempt"])

sentry_sdk.init("http://key@127.0.0.1/1", transport=Printing, auto_enabling_integrations=False)
with SyncTestNode() as node:
    tracked.invert.delay(0)
    tracked.invert.delay(2)
    node.work_off(tracked.app)
"""


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    """`PAGES_VENV` names another installation than the one that runs the tests (`make dist`)."""
    with reading(tmp_path, os.environ.get("PAGES_VENV")) as reader:
        yield reader


@pytest.mark.parametrize("name", [name for name in WITH_BLOCKS if name not in WITH_OWN_TEST], ids=lambda name: Path(name).name)
def test_every_block_works_where_it_stands(reader: Reader, name: str) -> None:
    reader.follow(page := WITH_BLOCKS[name])
    if name not in WITH_RECIPE_TESTS and any(block.language in ("sh", "python") for block in blocks_of(page)):
        assert name in EFFECTS, "add a check of this page's examples to tests/e2e/page_effects.py"
        with Client(reader.url) as client:
            EFFECTS[name](reader, client)


def test_every_check_and_exception_names_a_page_with_examples() -> None:
    """Otherwise a page could move or lose its examples, and its check would silently stop running."""
    assert not {*EFFECTS, *WITH_RECIPE_TESTS, *WITH_OWN_TEST} - WITH_BLOCKS.keys()


def test_a_block_is_not_run_if_it_is_marked(tmp_path: Path) -> None:
    (page := tmp_path / "page").write_text("1. A step.\n\n   <!-- not run: a reason -->\n   ```sh\n   true\n   ```\n")
    assert list(blocks_of(page)) == []


@pytest.mark.quick
def test_the_jobs_of_the_readme_get_done_and_are_seen_in_the_console(reader: Reader) -> None:
    """A new user's path. The timeout of this file is the five minutes that it may take."""

    async def look(url: str, token: str) -> None:
        async with open_browser() as browser, open_page(browser) as page:
            await page.goto(url)
            user = User(page)
            await page.locator("input[type=password]").fill(token)
            await page.keyboard.press("Enter")
            await user.follow("Schedules")
            await user.follow("default.tasks.hello")
            await user.sees("Runs and skips", "SUCCEEDED")

    reader.follow(ROOT / "README.md")
    with Client(data_dir="jobs") as client:
        wait_until(lambda: [schedule.cron for schedule in client.schedules.list()] == ["* * * * *"], timeout_s=60)
        client.schedules.run("default.tasks.hello")  # The README offers "Run now" instead of waiting for the next minute.
        wanted = {"ada", "bob"}
        wait_until(lambda: {job.payload["args"][0] for job in client.jobs.list(queue="mail", status="SUCCEEDED")} == wanted, timeout_s=120)
    if CHROMIUM:
        url, file = re.findall(r"console: (\S+); log in .*`cat (.*)`", reader.shown)[0]
        asyncio.run(look(url, Path(file).read_text().strip()))


def test_the_sentry_recipe_reports_a_failed_attempt_with_its_tags(reader: Reader) -> None:
    reader.follow(ROOT / "docs/guides/frameworks.md")
    Path("run.py").write_text(SENTRY_PROGRAM)
    done = subprocess.run([sys.executable, "run.py"], capture_output=True, text=True, check=False)
    assert done.stdout.splitlines() == ["ZeroDivisionError ratios 1"], done.stderr


def test_the_page_on_security_shows_no_token(reader: Reader) -> None:
    reader.follow(ROOT / "docs/operate/security.md")
    assert '"to": "ada"' in reader.shown and "deleted tenant acme" in reader.shown
    with Client(reader.url, token=Path("admin-token").read_text().strip()) as client:
        scopes = {token.name: set(token.scopes) for token in client.tokens.list()}
    assert re.search(r"grace +tokens_create +.*tok_\w+", reader.shown), "the audit log names the tokens that a person has created"
    assert scopes["sso-viewers"] == {"read"} and scopes["ada"] == scopes["sso-operators"] == {"read", "operate", "produce"}
    for name in ("admin-token", "shop-token"):
        token = Path(name).read_text().strip()
        assert token.startswith("wst_") and token not in reader.shown


@pytest.mark.parametrize(
    "block",
    [
        "python\nimport asyncio\nasyncio.sleep(0)",
        "python\nimport asyncio\nkept = asyncio.sleep(0)",
        "python\n# forgetful.py\nimport asyncio\nkept = [asyncio.sleep(0)]",
        "sh\npython -c 'import asyncio; asyncio.sleep(0)'",
    ],
    ids=["dropped", "kept", "in a module", "in another process"],
)
def test_a_coroutine_that_is_never_awaited_fails_its_page(tmp_path, block):
    (page := tmp_path / "page").write_text(f"```{block}\n```\n")
    with pytest.raises(AssertionError, match=r"sleep'? was never awaited"), reading(tmp_path) as reader:
        reader.follow(page)


@pytest.mark.parametrize("block", ["sh\nfalse | cat\ntrue", "python\n1 / 0", "yaml\nhttp: {prot: 1}", "json\n{", "\ntrue"])
def test_a_broken_block_is_found(reader: Reader, block: str) -> None:
    Path("page").write_text(f"Like this:\n```{block}\n```\n")
    with pytest.raises(Exception, match="page:2"):
        reader.follow(Path("page"))
