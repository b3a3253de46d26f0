"""The web console in a real browser, against a node on a still clock. The wrong batch, larger:

WHEELSCHED_TEST_ALL=1 E2E_BATCH_JOBS=40000 E2E_OTHER_JOBS=60000 pytest tests/e2e/test_browser.py -k "batch and mouse"
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from datetime import timedelta
from pathlib import Path

import aiohttp
import pytest
import pytest_asyncio
from aiohttp import test_utils, web
from playwright.async_api import Browser, Page, Route, expect

from tests.harness.browser import (
    CHROMIUM,
    EMPTY_PAGES,
    FIREFOX,
    NINE_O_ONE,
    SATURDAY,
    User,
    ask_now,
    axe_faults,
    every_page,
    nights_before,
    open_browser,
    open_page,
    things_go_wrong,
    visit,
    work,
)
from tests.harness.callers import ADMIN
from tests.harness.links import free_ports
from tests.harness.process import size
from tests.harness.socket_cluster import SocketCluster, cluster_of, in_memory, member
from tests.harness.virtual_loop import LoopClock
from wheelsched.api import serve
from wheelsched.api.routes import ROUTES
from wheelsched.client import AsyncClient
from wheelsched.core.errors import InvalidRequest
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.testing import TestNode, open_test_node

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="no chromium on PATH or in WHEELSCHED_CHROMIUM"),
    pytest.mark.asyncio(loop_scope="module"),
]
fixture = pytest_asyncio.fixture(loop_scope="module")

WRITES = [(route.method, re.sub(r"{\w+}", "mail", route.path)) for route in ROUTES if route.method != "GET"]
HOSTILE = """<script>hit=1</script><img src=x onerror="hit=1">'"<a href=javascript:hit=1>"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser() -> AsyncIterator[Browser]:
    async with open_browser() as browser:
        yield browser


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def tab(browser: Browser) -> AsyncIterator[Page]:
    """Shared, for a new one costs more than most tests. Each has an origin of its own, by its node's port."""
    async with open_page(browser) as page:
        yield page


@fixture
async def page(tab: Page) -> AsyncIterator[Page]:
    yield tab
    await tab.unroute_all()
    await tab.goto("about:blank")


@fixture
async def node() -> AsyncIterator[TestNode]:
    """At 09:01, three minutes after things went wrong."""
    async with open_test_node(start=SATURDAY, serve=True) as node:
        await nights_before(node)
        await node.advance(to="2027-03-24T07:58:02Z")
        await things_go_wrong(node)
        await node.advance(to=NINE_O_ONE)
        yield node


@pytest_asyncio.fixture(loop_scope="module", params=[pytest.param("mouse", marks=pytest.mark.soak), "keyboard"])
async def user(request: pytest.FixtureRequest, node: TestNode, page: Page) -> AsyncIterator[User]:
    """Starts at /ui/, and has four clicks."""
    await page.goto(f"{node.url}/ui/")
    user = User(page, by_keyboard=request.param == "keyboard")
    await user.sees(" problems")
    yield user
    assert user.clicks <= 4


@fixture
async def cluster(page: Page, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SocketCluster]:
    """Of three; the page is at /ui/ of n1."""
    in_memory(monkeypatch)
    clock = LoopClock()  # On a real loop, separate clocks would differ by the time that each node takes to start.
    monkeypatch.setattr("wheelsched.node.build.open_real_clock", lambda _settings: clock)
    async with cluster_of("n1", "n2", "n3") as cluster, AsyncExitStack() as stack:
        server = await serve(cluster.nodes["n1"], host="127.0.0.1", port=0)
        stack.push_async_callback(server.close)
        await page.goto(f"http://127.0.0.1:{server.port}/ui/")
        yield cluster


async def count(node: TestNode, queue: str, status: str) -> int:
    return sum((await node.client.queues.get(queue)).depth.get(status, {}).values())


# --- what people come for ---------------------------------------------------------------------------------------------------------


async def test_see_what_is_late_and_since_when(user: User) -> None:
    await user.sees("4 problems", "thumbnails no worker 56 jobs queued", "since 08:58:02 (3 min ago)", "Longest wait 3 min")
    fetched = await user.page.evaluate("performance.getEntriesByType('resource').map(entry => entry.name)")
    assert 1 + len(set(fetched)) <= 19  # Six are for Settings and the login, which must open while the node is down.


async def test_tell_no_workers_a_full_cap_and_a_pause_apart(user: User) -> None:
    for queue, words in (
        ("thumbnails", "no worker polling"),
        ("mail", "the queue is running 4 of at most 4 jobs"),
        ("exports", "the queue is paused"),
    ):
        await expect(user.page.get_by_role("listitem").filter(has_text=queue)).to_contain_text(words)
    await user.follow("Open queue →")
    await user.sees("but no worker is polling")


async def test_pause_a_queue_and_raise_a_cap(user: User, node: TestNode) -> None:
    await user.follow("Queues")
    await user.press("Pause thumbnails")
    await user.write("Note", "until the deploy", enter=True)
    await user.sees("Paused thumbnails.")
    await user.follow("mail")
    await user.write("Running at once", "20")
    await user.write("Attempts", "3")
    await user.write("Callback rewrites", '[{"from": "http://a.example", "to": "http://b.example"}]')
    async with user.page.expect_request(lambda request: request.method == "PATCH") as saving:
        await user.press("Save settings")
    if not FIREFOX:  # It does not report the bodies of requests.
        assert (await saving.value).post_data_json.keys() == {"max_concurrency", "retry", "callback_rewrites"}
    await user.sees("4 of 20")
    assert (await node.client.queues.get("thumbnails")).paused
    assert (await node.client.queues.get("mail")).settings.retry == {"max_attempts": 3}
    assert (await node.client.queues.get("mail")).settings.callback_rewrites == ({"from": "http://a.example", "to": "http://b.example"},)


async def test_run_the_dead_again_no_faster_than_the_target_stands(user: User, node: TestNode) -> None:
    await user.follow("View dead letters →")
    await user.press("Redrive…")
    await user.write("Jobs per second", "0.5")
    await user.sees("Done at 09:01:31")
    await user.press("Redrive 13 jobs")
    await user.sees("13 of 13. Done.")
    assert await count(node, "invoices", "DEAD") == 5
    jobs = (await node.client.jobs.list(queue="invoices")).items
    assert [(job.fire_at - node.now).seconds for job in jobs if job.status != "DEAD"] == list(range(0, 26, 2))


async def test_find_a_job_and_read_what_happened(user: User, node: TestNode) -> None:
    (job,) = (await node.client.jobs.list(queue="invoices", limit=1)).items
    await user.write("Search", "nightly", enter=True)
    await user.follow("View jobs →")
    await user.sees("All that match schedule nightly-rollup", "disk full")
    await user.write("Search", f"invoices:{job.labels['invoices']}", enter=True)
    await user.follow(f"…{job.job_id[-8:]}")
    await user.sees("claimed by host-9, attempt 1", "dead: failed fatally", "KeyError: 'vat_id'")


async def test_find_a_job_by_its_key(user: User, node: TestNode) -> None:
    key = "invoice:7 <b>&"
    job = await node.client.jobs.create("mail", job_key=key, delay_s=600)
    await user.write("Search", f"mail/{key}", enter=True)
    await user.sees(f"All that match queue mail, job_key {key}")
    await user.follow(f"…{job.job_id[-8:]}")
    await user.sees("Job key", key)


async def test_a_job_shows_its_handlers_key_and_offers_a_large_result(user: User, node: TestNode) -> None:
    job = await node.client.jobs.create("large-results", delay_s=600)
    await node.client.jobs.run(job.job_id)
    await node.advance(s=1)
    (claimed,) = await node.client.claim("large-results")
    await node.client.complete(claimed.lease_token, result="x" * 100_000)
    await user.write("Search", job.job_id, enter=True)
    await user.sees(claimed.idempotency_key, "100,002 bytes, which is too large to show in full.")


async def test_learn_why_a_job_still_waits(user: User, node: TestNode) -> None:
    job = (await node.client.jobs.list(queue="mail")).items[-1]
    await user.write("Search", job.job_id, enter=True)
    await user.sees("QUEUED for 3 min", "Waiting because the queue is running 4 of at most 4 jobs", "7 jobs are ahead of it")


async def test_learn_why_a_schedule_did_not_run_and_when_it_does_next(user: User) -> None:
    await user.follow("Schedules")
    await user.sees("At 07:30, Monday through Friday", "12:30:00 your time", "it runs at 03:00 instead", "● ▲ ● ○")
    await user.follow("nightly-rollup")
    await user.sees("the schedule was paused", "25 Mar 02:30:00", "28 Mar 03:00:00 +02:00")
    await user.press("Backfill")
    await user.write("From", "2027-03-22T00:00")
    await user.sees("would create 1 run, 2 exist")
    await user.press("Make 1 run")
    await user.sees("Made 1 run", "QUEUED")


@pytest.mark.parametrize("by", [pytest.param("mouse", marks=pytest.mark.soak), "keyboard"])
async def test_drain_a_node_and_see_when_it_may_be_stopped(page: Page, cluster: SocketCluster, by: str) -> None:
    user = User(page, by_keyboard=by == "keyboard")
    await user.follow("Cluster")
    await user.press("Drain n2")
    await user.press("Drain node")
    await user.sees("draining may be stopped now")
    assert member(await cluster.view(), "n2").leads == 0
    await user.press("Undrain n2")
    await cluster.wait(lambda view: member(view, "n2").state == "active")
    assert user.clicks <= 4


async def test_find_a_quiet_minute_and_whose_jobs_make_the_spike(user: User) -> None:
    await user.follow("Forecast")
    await user.sees("10:00 · 30 jobs campaigns 30", "H instead of 0", "09:02: 0 jobs")
    await user.tab_to(user.page.get_by_role("grid"))
    await user.page.keyboard.press("ArrowDown")
    await user.page.keyboard.press("ArrowRight")
    await user.sees("11:01 · 0 jobs")


async def test_cancel_a_wrong_batch_and_nothing_else(user: User, node: TestNode) -> None:
    """Stopped while the slice in the middle is under way, and gone on with after one more job has come to match."""
    jobs, wrong = size("E2E_BATCH_JOBS", 1_100), {"queue": "campaigns", "delay_s": 7_200, "labels": {"campaign": "autumn"}}
    others = size("E2E_OTHER_JOBS", 10)
    await node.client.jobs.create_many([wrong] * jobs + [wrong | {"labels": {}, "queue": "others"}] * others)
    await user.write("Search", "campaign:autumn", enter=True)
    await user.press("Cancel…")
    await user.sees(f"Cancel {jobs:,} jobs: label campaign:autumn.")
    await expect(user.page.get_by_role("button", name=f"Cancel {jobs:,} jobs")).to_be_disabled()
    await user.write(f"Type {jobs} to confirm", str(jobs))
    held: asyncio.Queue[Route] = asyncio.Queue()
    await user.page.route("**/jobs:cancel", lambda route: held.put_nowait(route))
    await user.press(f"Cancel {jobs:,} jobs")
    slices = max(jobs // 2_000, 1)
    for _ in range(slices - 1):
        await (await held.get()).continue_()
    under_way = await held.get()
    await user.press("Stop")
    await under_way.continue_()
    await user.sees(f"{slices},000 of {jobs:,}. Stopped")
    await user.page.unroute("**/jobs:cancel")
    await node.client.jobs.create_many([wrong])
    await user.press("Continue")
    await user.sees(f"{jobs:,} of {jobs:,}. Done.")
    assert await count(node, "campaigns", "SCHEDULED") == 31
    assert await count(node, "others", "SCHEDULED") == others


# --- more of what pages do --------------------------------------------------------------------------------------------------------


async def test_a_redrive_keeps_to_five_a_second_until_it_is_stopped_or_handed_over(node: TestNode, browser: Browser) -> None:
    await node.client.jobs.create_many([{"queue": "hooks"}] * 610)
    for _ in range(7):
        await work(node, "hooks", "fatal_failure")
    began = node.now
    async with open_page(browser) as page:
        await page.clock.install(time=began)
        user = await visit(page, node, "jobs?queue=hooks&status=DEAD")
        await user.press("Redrive…")
        await user.write("Jobs per second", "5")
        await page.clock.pause_at(began + timedelta(hours=1))
        await user.press("Redrive 610 jobs")
        for seconds in (55, 5):
            await user.sees("300 of 610")
            await node.advance(s=seconds)
            await page.clock.fast_forward(seconds * 1_000)
        await user.sees("600 of 610")
        await user.press("Stop")
        await user.sees("Stopped")
        assert await count(node, "hooks", "DEAD") == 10
        due = [job.fire_at - began async for job in node.client.jobs.iterate(queue="hooks") if job.status != "DEAD"]
        assert sorted(due) == [timedelta(milliseconds=200 * number) for number in range(600)]
        await user.press("Continue")
        await user.press("Continue in the background")
        await user.sees("610 of 610. Done.")


async def test_a_list_stands_still_while_a_row_is_selected(node: TestNode, page: Page) -> None:
    user = await visit(page, node, "jobs?queue=exports", "exports:2")
    await page.keyboard.type("jjx")
    await user.sees("1 selected")
    await node.client.jobs.create("exports")
    await ask_now(page)
    await user.sees("1 new")
    await expect(page.locator("tbody tr")).to_have_count(3)
    await user.press("Cancel…")
    await user.press("Cancel 1 job")
    await expect(page.locator("tbody tr")).to_contain_text(["QUEUED", "QUEUED", "CANCELLED", "QUEUED"])
    await page.keyboard.type("gq")
    await expect(page.get_by_role("heading", name="Queues")).to_be_focused()


async def test_a_flow_shows_its_tasks_and_clears_them(node: TestNode, page: Page) -> None:
    flow = await node.client.jobs.create("orders", tasks={"charge": {}, "ship": {"after": ["charge"]}})
    await work(node, "charge", "fatal_failure", error="declined")
    user = await visit(page, node, f"jobs/{flow.job_id}", "charge DEAD", "ship UPSTREAM_FAILED")
    await user.press("Retry charge")
    await user.press("Run again")
    await user.sees("charge QUEUED", "ship BLOCKED")


async def test_a_finished_job_is_discarded_from_its_page(node: TestNode, page: Page) -> None:
    job = await node.client.jobs.create("orders")
    await work(node, "orders", "succeeded")
    user = await visit(page, node, f"jobs/{job.job_id}", "SUCCEEDED")
    await user.press("Discard…")
    await user.press("Discard 1 job")
    await user.sees("Discarded: 1 job.")
    assert await count(node, "orders", "SUCCEEDED") == 0


async def test_a_payload_is_copied_and_downloaded_byte_for_byte(node: TestNode, page: Page) -> None:
    payload = '{"id":  9007199254740993,\n"x": 1.0, "ü": [' + '{"a": [[1e2]]},' * 4_360 + "0]}"
    made = await page.request.post(
        f"{node.url}/v1/jobs", data=f'{{"queue": "q", "payload": {payload}}}'.encode(), headers={"Content-Type": "application/json"}
    )
    await page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    user = await visit(page, node, f"jobs/{(await made.json())['job_id']}", "9007199254740993")
    await user.press("Copy payload")
    await user.sees("Copied the payload.")
    assert await page.evaluate("navigator.clipboard.readText()") == payload
    async with page.expect_download() as download:
        await user.press("Download payload")
    assert (await (await download.value).path()).read_bytes() == payload.encode()


async def test_empty_pages_say_what_would_be_there(page: Page) -> None:
    async with open_test_node(serve=True) as node:
        await visit(page, node, "", "No jobs yet", f"curl -s {node.url}/v1/jobs")
        for address, text in EMPTY_PAGES.items():
            await visit(page, node, address, text)
        await visit(page, node, f"jobs/job_{'0' * 32}", "its retention has expired, or it belongs to another tenant", "req_")
        await node.client.jobs.create("mail", delay_s=60)
        await visit(page, node, "", "All on time")


async def test_every_page_passes_axe_light_and_wide_as_well_as_dark_and_narrow(node: TestNode, page: Page) -> None:
    user = await visit(page, node, "")
    found = []
    for address, text in (await every_page(node)).items():
        await visit(page, node, address, text)
        found += await axe_faults(page)
    await user.press("Redrive…")
    await user.sees("Jobs per second")
    assert found + await axe_faults(page) == []


async def test_ten_tabs_of_one_browser_all_stay_live(node: TestNode, browser: Browser) -> None:
    """They share six connections. Without a window none is hidden, so all poll."""
    async with open_page(browser) as first:
        users = [await visit(first, node, "", "4 problems")]
        for _ in range(9):
            async with first.expect_popup() as opened:  # which, unlike a new page, costs no process
                await first.evaluate("void open('.')")
            users.append(User(await opened.value))
            await users[-1].sees("4 problems")
        await work(node, "thumbnails")
        for user in users:
            await user.sees("3 problems", "live")
        assert await first.evaluate("performance.getEntriesByType('navigation')[0].nextHopProtocol") == "http/1.1"


# --- when things are against it ---------------------------------------------------------------------------------------------------


async def test_hostile_text_is_text(node: TestNode, page: Page) -> None:
    client = node.client
    dead, done, running = await client.jobs.create_many([{"queue": "evil", "payload": HOSTILE, "labels": {"x": HOSTILE}}] * 3)
    await work(
        node, "evil", "fatal_failure", most=1, error={"type": "E", "message": HOSTILE, "props": {"dangerouslySetInnerHTML": HOSTILE}}
    )
    await work(node, "evil", most=1, result=HOSTILE)
    with pytest.raises(InvalidRequest, match="worker"):
        await client.claim("evil", worker=HOSTILE)
    (claimed,) = await client.claim("evil")
    await client.heartbeat(claimed.lease_token, progress=HOSTILE)
    await client.schedules.pause("digest", note=HOSTILE)
    await client.queues.pause("evil", note=HOSTILE)
    pages = {
        "": " problems",
        f"jobs/{dead.job_id}": "Last error",
        f"jobs/{done.job_id}": "Result",
        f"jobs/{running.job_id}": "Progress",
        f"jobs?label=x:{HOSTILE}": "All that match",
        "schedules": "Last runs",
        "schedules/digest": "Next runs",
        "queues": "Problems first",
        "queues/evil": "Weight of",
        "dead-letters": "Example",
        f"search?for={HOSTILE}": "Nothing found",
        f"jobs?queue={HOSTILE}": "Invalid request",
    }
    for address, text in pages.items():
        await visit(page, node, address, text, "<script>hit=")
        assert await page.locator("#app :is(script, img, a:not([href^='#/']))").count() == 0
    await visit(page, node, f"jobs/{HOSTILE}", "Not found")
    await visit(page, node, HOSTILE, "No such page")
    assert await page.evaluate("window.hit") is None


async def test_a_login_leaves_the_token_nowhere_and_ends_with_it(page: Page, tmp_path: Path) -> None:
    (tmp_path / "admin").write_text(ADMIN)
    settings = {"auth": {"mode": "token", "admin_token_file": str(tmp_path / "admin")}}
    async with open_test_node(serve=True, settings=settings) as node, AsyncClient(node.url, token=ADMIN) as admin:
        await admin.jobs.create("mail")
        await admin.tenants.put("acme")
        made = await admin.tokens.create("ada", scopes=["read"])
        user = await visit(page, node, "queues", "Log in")
        await user.write("Token", "wrong", enter=True)
        await user.sees("unknown, expired or revoked")
        assert await axe_faults(page) == []
        await user.write("Token", made.token, enter=True)
        await page.get_by_role("button", name="Pause mail", disabled=True).press("Enter")
        await user.sees("needs a token with the operate scope")
        send = "([method, path]) => fetch(path, {method}).then(answer => answer.status)"
        let_in = {path for method, path in WRITES if path != "/v1/session" and await page.evaluate(send, [method, path]) != 403}
        assert let_in == {"/v1/schedules:preview"}
        assert await page.evaluate("[document.cookie, localStorage.length, sessionStorage.length]") == ["", 0, 0]
        assert made.token not in await page.content()
        await admin.tokens.revoke(made.token_id)
        await ask_now(page)
        await user.write("Token", ADMIN, enter=True)
        await user.press("admin-file · default")
        await user.sees("Theme", "Tenants")
        assert await axe_faults(page) == []
        await page.keyboard.press("Escape")
        for link in ("All tenants", "acme"):
            await user.follow(link)
        await user.sees("No jobs yet")
        await user.follow("Queues")
        await user.sees("No queues found")
        await user.press("admin-file · acme")
        await user.press("Log out")
        await user.sees("Log in with an API token")
        assert await page.context.cookies() == []


async def test_a_page_of_another_origin_changes_nothing(node: TestNode, page: Page) -> None:
    """POST is the one method that a browser sends without asking first; where it asks, it gets no permission."""
    await page.goto(f"{node.url.replace('127.0.0.1', 'localhost')}/livez")
    calls = [(method, node.url + path) for method, path in WRITES]
    await page.evaluate(
        """calls => Promise.allSettled(calls.flatMap(([method, url]) => [null, new Blob(['{}'])].map(
            body => fetch(url, {method, body, mode: method === 'POST' ? 'no-cors' : 'cors'}))))""",
        calls,
    )
    metrics = await (await page.request.get(f"{node.url}/metrics")).text()
    answered = re.findall(r'requests_total{(.*"(?:POST|PUT|PATCH|DELETE)".*)} ', metrics)
    assert len(answered) == sum(method == "POST" for method, _ in calls)
    assert all('"403"' in labels for labels in answered)


async def test_it_tells_of_a_leader_that_dies_and_is_replaced(page: Page, cluster: SocketCluster) -> None:
    user = User(page)
    await user.follow("Cluster")
    await user.sees("all have a leader")
    name = next(group.leader for group in (await cluster.view()).groups if group.leader != "n1")
    await cluster.kill(name)
    await cluster.wait(lambda view: all(group.leader for group in view.groups))
    await ask_now(page)
    await user.sees("changed, seen at", "all have a leader · 5 replicas down", "live")
    await user.follow("Overview")
    await user.sees(f"node down node {name} is not responding")
    await cluster.nodes["n1"].cluster.replace(name, "", "")
    await user.follow("Open cluster →")
    old = page.get_by_role("table", name="Nodes").get_by_role("row").filter(has_text=f"{name}/1")
    await expect(old).to_contain_text("lacks a copy")
    await expect(old.get_by_role("button")).to_have_count(0)


async def test_it_shows_zones_standby_nodes_and_warnings(page: Page, cluster: SocketCluster) -> None:
    (cluster.ports["s1"], cluster.ports["s2"]), cluster.places["s1"] = free_ports(2), ("west-1", "rack-7")
    await cluster.wait(lambda view: all(group.format == NEWEST_FORMAT for group in view.groups))
    await cluster.add("s1", standby=True)
    await cluster.add("s2", standby=True)
    await cluster.wait(lambda view: any(risk.code == "zone-unset" for risk in view.risks) and member(view, "s1").state == "active")
    user = User(page)
    await user.follow("Cluster")
    await user.sees("node.zone is not set on s2", "2 standby nodes")
    row = page.get_by_role("table", name="Nodes").get_by_role("row").last
    await expect(row).to_contain_text(re.compile(r"s1.*west-1rack-7standby"))


async def test_behind_a_path_of_a_proxy_it_outlives_its_node(node: TestNode, page: Page) -> None:
    url = node.url

    async def forward(request: web.Request) -> web.Response:
        target = url + request.path_qs.removeprefix("/tools/jobs")
        try:
            async with aiohttp.request(
                request.method, target, data=await request.read(), headers=request.headers, allow_redirects=False
            ) as answer:
                return web.Response(status=answer.status, body=await answer.read(), headers=answer.headers)
        except aiohttp.ClientError:
            return web.Response(status=502)

    app = web.Application()
    app.router.add_route("*", "/tools/jobs/{rest:.*}", forward)
    async with test_utils.TestServer(app) as proxy:
        await page.goto(str(proxy.make_url("/tools/jobs/ui")))
        user = User(page)
        await user.sees(" problems", "live")
        await node.crash()
        await user.sees("no response since 09:01:05", "Showing data from", "thumbnails")
        await node.open()
        await user.sees(" problems", "live")
        # The files of a page that was not open yet cannot be fetched either.
        await node.crash()
        await user.follow("Queues")
        await user.sees("No response")
        await node.open()
        await user.press("Resume exports")
        await user.sees("Resumed exports.")
