"""Every code block of the README and of `docs/`, as a reader follows them; `tests/harness/pages.py` has the rules."""

from __future__ import annotations

import asyncio
import importlib
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from http_calls import wait_until

from tests.harness.browser import CHROMIUM, User, open_browser, open_page
from tests.harness.certificates import need_openssl
from tests.harness.pages import OWN_NETWORK, ROOT, Reader, blocks_of, reading
from wheelsched.client import Client

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(300)]

WITH_OWN_TEST = ("deploying", "frameworks", "security")
PAGES = [page for page in sorted((ROOT / "docs").rglob("*.md")) if page.stem not in WITH_OWN_TEST and any(blocks_of(page))]


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    """`PAGES_VENV` names another installation than the one that runs the tests (`make dist`)."""
    with reading(tmp_path, os.environ.get("PAGES_VENV")) as reader:
        yield reader


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_every_block_works_where_it_stands(reader: Reader, page: Path) -> None:
    reader.follow(page)


@pytest.mark.slow
def test_the_jobs_of_the_readme_get_done_and_are_seen_in_the_console(reader: Reader) -> None:
    """A new user's path. The timeout of this file is the five minutes that it may take."""

    async def look() -> None:
        async with open_browser() as browser, open_page(browser) as page:
            await page.goto(f"{reader.url}/ui/")
            user = User(page)
            await user.follow("Schedules")
            await user.follow("hello")
            await user.sees("Runs and skips", "SUCCEEDED")

    reader.follow(ROOT / "README.md")
    with Client(reader.url) as client:
        wanted = {"ada", "bob", "eve"}
        wait_until(lambda: {job.payload["to"] for job in client.jobs.list(queue="mail", status="SUCCEEDED")} == wanted, timeout_s=120)
    if CHROMIUM:
        asyncio.run(look())


def test_the_fastapi_and_django_recipes_enqueue_and_run_their_jobs(reader: Reader) -> None:
    reader.follow(ROOT / "docs/frameworks.md")
    web = importlib.import_module("web")

    async def sign_up_twice() -> list[dict[str, str]]:
        async with web.api.router.lifespan_context(web.api):
            return [await web.sign_up("bob"), await web.sign_up("bob")]

    first, again = asyncio.run(sign_up_twice())
    with Client(reader.url) as client:
        assert first == again and client.jobs.get(first["job_id"]).payload == {"to": "bob"}
        job = wait_until(lambda: next(iter(client.jobs.list(queue="welcome", status="SUCCEEDED")), None), timeout_s=60)
    assert job.result == "welcomed ada"


def test_the_page_on_security_shows_no_token(reader: Reader) -> None:
    reader.follow(ROOT / "docs/security.md")
    assert '"to": "ada"' in reader.shown and "deleted tenant acme" in reader.shown
    for name in ("admin-token", "shop-token"):
        token = Path(name).read_text().strip()
        assert token.startswith("wst_") and token not in reader.shown


@pytest.mark.slow
@pytest.mark.linux
def test_the_first_start_on_three_machines_ends_with_a_job_done(reader: Reader) -> None:
    """One folder stands for its three copies."""
    need_openssl()
    Path("conf/three-machines.yaml").rename("three-machines.yaml")
    reader.follow(ROOT / "docs/deploying.md")
    with Client(f"https://{OWN_NETWORK}2:8080", ca_file="ca.pem", token_file="shop-token") as shop:
        job = wait_until(lambda: next(iter(shop.jobs.list(queue="mail", status="SUCCEEDED")), None), timeout_s=60)
    assert job.result == "sent to ada"


@pytest.mark.parametrize("block", ["sh\nfalse | cat\ntrue", "python\n1 / 0", "yaml\nhttp: {prot: 1}", "json\n{", "\ntrue"])
def test_a_broken_block_is_found(reader: Reader, block: str) -> None:
    Path("page").write_text(f"Like this:\n```{block}\n```\n")
    with pytest.raises(Exception, match="page:2"):
        reader.follow(Path("page"))
