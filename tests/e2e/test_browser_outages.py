"""The console during a restore's hold, without a quorum, and during a failover."""

import re
from contextlib import AsyncExitStack

import pytest
import pytest_asyncio
from playwright.async_api import expect

from tests.harness.browser import CHROMIUM, NINE_O_ONE, User, ask_now, axe_faults, open_browser, open_page, visit
from tests.harness.callers import ADMIN
from tests.harness.console_actions import save_screenshots
from tests.harness.console_routes import open_address, route_addresses, wait_loaded
from tests.harness.http import call
from tests.harness.socket_cluster import cluster_of, in_memory
from tests.harness.virtual_loop import LoopClock
from wheelsched.api import serve
from wheelsched.client import AsyncClient
from wheelsched.model import keys
from wheelsched.testing import open_test_node

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="no chromium on PATH or in WHEELSCHED_CHROMIUM"),
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(900),
]
fixture = pytest_asyncio.fixture(loop_scope="module")
WRONG_REMEDY = re.compile(r"cannot keep up|Add more|start one|no worker|All on time|Create the first", re.IGNORECASE)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser():
    async with open_browser() as browser:
        yield browser


@fixture
async def page(browser):
    async with open_page(browser) as page:
        yield page


@fixture
async def cluster(page, monkeypatch):
    """Three nodes with 20 dead jobs in the queue `mail`. The page is the overview on n1."""
    in_memory(monkeypatch)
    clock = LoopClock()
    monkeypatch.setattr("wheelsched.node.build.open_real_clock", lambda _settings: clock)
    async with cluster_of("n1", "n2", "n3") as cluster, AsyncExitStack() as stack:
        server = await serve(cluster.nodes["n1"], host="127.0.0.1", port=0)
        stack.push_async_callback(server.close)
        url = f"http://127.0.0.1:{server.port}"
        async with AsyncClient(url) as client:
            await client.jobs.create_many([{"queue": "mail", "labels": {"task": "welcome"}}] * 20)
            for _ in range(20):
                (job,) = await client.claim("mail", jobs_max=1, wait_s=60, lease_s=3_600, worker="host-9")
                await client.complete(job.lease_token, "fatal_failure")
        await page.goto(f"{url}/ui/")
        yield cluster


@pytest.mark.soak
async def test_every_page_names_a_hold_and_none_blames_the_workers(page, tmp_path):
    (tmp_path / "admin").write_text(ADMIN)
    settings = {"auth": {"mode": "token", "admin_token_file": str(tmp_path / "admin")}}
    async with open_test_node(start=NINE_O_ONE, serve=True, settings=settings) as node, AsyncClient(node.url, token=ADMIN) as admin:
        job = await admin.jobs.create("mail")
        await admin.jobs.create("unserved")
        await admin.schedules.put("mail", "mail", cron="@daily")
        limited = await admin.tokens.create("bob", scopes=["read", "produce"], queues=["mail"])
        await node.advance(s=1)
        node.node.store.write({keys.META: {keys.HOLD_KEY: b"\x01"}})
        node.node.on_replaced(keys.META_GROUP)
        await node.advance(s=120)
        assert not await admin.claim("mail", wait_s=0, worker="host-9")

        user = await visit(page, node, "queues")
        for token in (ADMIN, limited.token):
            await page.context.clear_cookies()
            await ask_now(page)
            await user.write("Token", token, enter=True)
            await user.sees("Logged in as", "The cluster is on hold")
            for address in await route_addresses(page, name="mail", job_id=job.job_id):
                text = await open_address(page, address)
                assert "The cluster is on hold" in text and not WRONG_REMEDY.search(text), (address, text)
        await open_address(page, "queues/mail")
        await user.sees("mail held", "Queued 1")
        await save_screenshots(page, "hold")
        assert await axe_faults(page) == []
        await open_address(page, "schedules/mail")
        await user.press("Run now")
        await user.press("Start a run")
        await user.sees("Created a run of mail, which waits because the restored cluster is held")

        await admin.request("POST", "/v1/hold:release")
        await ask_now(page)
        await expect(page.locator("main")).not_to_contain_text("on hold")


async def test_without_a_quorum_no_page_shows_a_zero_or_an_empty_list(page, cluster, monkeypatch):
    node, user = cluster.nodes["n1"], User(page)
    await call(node, "PUT", "/v1/schedules/mail", {"cron": "@daily", "job_template": {"queue": "mail"}})
    (job,) = (await call(node, "GET", "/v1/jobs?status=DEAD&limit=1"))["jobs"]
    for name in ("n2", "n3"):
        await cluster.kill(name)
    monkeypatch.setattr("wheelsched.cluster.routing.router.PATIENCE_S", 0.1)
    await user.sees("Some groups have no leader", "4 of 4 groups have no leader")

    for address in await route_addresses(page, name="mail", job_id=job["job_id"]):
        text = await open_address(page, address)
        await save_screenshots(page, f"no-quorum-{re.sub(r'\W', '-', address)}")
        assert "Some groups have no leader" in text and "65535" not in text and not WRONG_REMEDY.search(text), (address, text)
        assert not re.search(r"^(No|Nothing) (?!leader)", text, re.MULTILINE), (address, text)
        if address != "cluster":  # There, it is true that a node leads 0 groups.
            await expect(page.locator("main :is(dd, td, b)").filter(has_text=re.compile(r"^0\b")), address).to_have_count(0)
    async with page.expect_response(re.compile("/v1/overview")) as counting:
        await open_address(page, "jobs")
    await (await counting.value).finished()
    await wait_loaded(page)
    await expect(page.get_by_role("navigation", name="Statuses")).not_to_contain_text(re.compile(r"\d"))


async def test_a_bulk_action_finishes_across_a_failover(page, cluster):
    user = User(page)
    await user.follow("Dead letters")
    await user.press("Redrive…")
    await user.write("Jobs per second", "0.1")
    await user.press("Redrive 20 jobs")
    await user.sees("Redriven: 6 of 20.")
    await cluster.kill(max(("n2", "n3"), key=lambda name: len(cluster.nodes[name].dispatcher.led)))
    onward = page.get_by_role("dialog").get_by_role("button", name="Continue")
    done = page.get_by_role("dialog").get_by_text("Done.")
    while not await done.count():
        # Either button may vanish at any moment, so it is pressed in the same step as it is found.
        await onward.evaluate_all("(buttons) => buttons[0]?.click()")
        await expect(done.or_(onward).first).to_be_visible()
    await expect(done).to_have_text(re.compile(r"Redriven: (20|at least \d+) of 20"))
    node = cluster.nodes["n1"]
    for job in (jobs := (await call(node, "GET", "/v1/jobs?queue=mail"))["jobs"]):
        events = (await call(node, "GET", f"/v1/jobs/{job['job_id']}/events"))["events"]
        assert [event["detail"] for event in events].count("redrive") == 1
    assert len(jobs) == 20
