"""Finding and repairing jobs in a real browser, whose requests are all delayed."""

import asyncio
import uuid

import pytest
import pytest_asyncio
from playwright.async_api import expect

from tests.harness.browser import CHROMIUM, NINE_O_ONE, User, ask_now, axe_faults, open_browser, open_page, visit, work
from tests.harness.celery_workers import Shop, broker_url, get, wait_for, wait_for_job
from tests.support.threaded_servers import http_server
from wheelsched.client import Client
from wheelsched.testing import open_test_node

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="no chromium on PATH or in WHEELSCHED_CHROMIUM"),
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(300),
]
PHONE = {"width": 360, "height": 740}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser():
    async with open_browser() as browser:
        yield browser


@pytest_asyncio.fixture(loop_scope="module")
async def page(browser):
    async def delay(route):
        await asyncio.sleep(0.15)
        await route.continue_()

    async with open_page(browser) as page:
        await page.route("**/v1/**", delay)
        yield page
        await page.unroute_all(behavior="ignoreErrors")


@pytest_asyncio.fixture(loop_scope="module")
async def node():
    async with open_test_node(start=NINE_O_ONE, serve=True) as node:
        yield node


async def check_accessible(page):
    size = page.viewport_size
    assert await axe_faults(page) == []
    await page.set_viewport_size(size)


async def tick(user, label):
    await user.tab_to(user.page.get_by_label(label))
    await user.page.keyboard.press("Space")


@pytest.mark.blocking_allowed  # the node, the worker and the receiver do not use this event loop
async def test_a_dead_celery_task_is_corrected_and_only_the_callbacks_that_got_401_are_redriven(page, make_node, tmp_path):
    node = make_node(settings={"executor.allow_networks": '["127.0.0.0/8"]'})
    node.start()
    statuses = {b'"current"': 401, b'"obsolete"': 410}
    receiving = http_server("127.0.0.1", lambda request: b"HTTP/1.1 %d X\r\nContent-Length: 0\r\n\r\n" % statuses[request.body])
    with Shop(broker_url(node.url), tmp_path) as shop, Client(node.url) as client, receiving as receiver:
        shop.start_worker(pool="solo")
        other, _ = [wait_for_job(client, shop.send("add", customer, "1"), "DEAD") for customer in (14711, 4711)]
        get(shop.send("flaky"))
        target = {"type": "http", "url": f"{receiver.url}/paid"}
        client.jobs.create_many([{"queue": "hooks", "payload": kind, "target": target} for kind in ["current"] * 3 + ["obsolete"] * 2])

        await visit(page, node, "tasks", "Retried by Celery")
        user = User(page, by_keyboard=True)
        await user.write("Search", "4711", enter=True)
        await user.follow("Search in payloads")
        await user.sees("1 match.", "Blobs and encoded payloads were not searched")
        await expect(page.locator("tbody .preview")).to_have_text(['4711, "1"'])
        await check_accessible(page)
        await user.follow(await page.locator("a.id").inner_text())
        await user.sees("A Celery task writes only to its worker's own log")
        await user.press("Enqueue a copy…")
        await user.sees("continues no chain")
        await user.write("Payload", (await page.get_by_label("Payload", exact=True).input_value()).replace('"1"', "1"))
        await tick(user, "Discard the dead original")
        await check_accessible(page)
        await user.press("Enqueue")
        await user.sees("add SUCCEEDED")
        assert get(shop.app.AsyncResult(str(uuid.UUID(page.url.rpartition("job_")[2])))) == 4712
        assert [job.job_id for job in client.dead_letters.list("celery")] == [other.job_id]

        wait_for(lambda: len(client.dead_letters.list("hooks")) == 5)
        statuses[b'"current"'] = 200
        await page.set_viewport_size(PHONE)
        user = await visit(page, node, "dead-letters", "returned 401", "returned 410")
        await check_accessible(page)
        await user.follow("3")
        await user.sees("one group of dead letters")
        await user.press("Redrive…")
        await user.press("Redrive 3 jobs")
        await user.sees("Redriven: 3 of 3. Done.")
        wait_for(lambda: len(client.jobs.list(queue="hooks", status="SUCCEEDED")) == 3)
        assert [request.body for request in receiver.received[5:]] == [b'"current"'] * 3

        await visit(page, node, "search?for=LAK")
        await user.follow("flaky")
        await page.get_by_role("row").filter(has_text="Celery retries it: Retry in").locator("a.id").first.click()
        await expect(page.get_by_role("heading", level=1)).to_contain_text("SUCCEEDED Celery retries it")


async def test_clearing_a_queue_shows_its_jobs_and_spares_the_schedules(page, node):
    await node.client.schedules.create("monthly", queue="bill", cron="0 0 1 * *", payload={"command": "bill --all"})
    await node.client.jobs.create_many([{"queue": "bill", "payload": {"args": [n]}, "labels": {"task": "remind"}} for n in range(7)])
    await visit(page, node, "jobs?queue=bill", "schedule monthly")
    user = User(page, by_keyboard=True)
    await user.press("Cancel…")
    await user.sees("Cancel 7 jobs", "7 of task remind", "wheelsched jobs copy")
    await page.keyboard.press("Enter")  # the checkbox has the focus, and this must not confirm
    await tick(user, "Include the upcoming runs")
    await user.sees("Cancel 8 jobs", "This includes 1 upcoming run of monthly")
    await check_accessible(page)
    await tick(user, "Include the upcoming runs")
    await user.press("Cancel 7 jobs")
    await user.sees("Cancelled: 7 of 7")
    assert not await node.client.jobs.list(schedule="monthly", status="CANCELLED")
    await visit(page, node, "schedules/monthly", "bill --all")


async def test_a_cancellation_takes_what_it_showed_and_counts_it_after_a_lost_response(page, node):
    client = node.client
    await client.jobs.create_many([{"queue": "mail"}] * 5)
    async with client.jobs.fan_out("mail") as parent:
        await parent.add_many([{"queue": "children"}] * 25)
    assert await client.claim("mail") and await client.claim("mail")
    user = await visit(page, node, "jobs?queue=mail", "Waiting 4")
    await user.press("Cancel…")
    await user.sees("Cancel 6 jobs", "1 scheduled, 3 queued, 2 running", "This also takes 25 children and tasks")
    later = await client.jobs.create("mail")

    async def lose_response(route):
        await route.fetch()
        await route.abort()

    await page.route("**/jobs:cancel", lose_response, times=1)
    await user.press("Cancel 6 jobs")
    await user.sees("Cancelled: at least 0 of 6.", "The outcome is unknown")
    await user.press("Continue")
    await user.sees("Cancelled: 4 of 6. Done.", "Asked to stop: 2.", "With them: 25 children and tasks.")
    assert (await client.jobs.get(later.job_id)).status == "QUEUED"


async def test_the_rows_of_the_previous_filter_cannot_be_selected(page, node):
    await node.client.jobs.create_many([{"queue": "mail", "labels": {"task": task}} for task in ["newsletter"] * 2 + ["reminder"] * 3])
    user = await visit(page, node, "jobs?queue=mail", "reminder")
    await page.get_by_label("Select this page").check()
    released = asyncio.Event()

    async def hold(route):
        await released.wait()
        await route.continue_()

    await page.route("**/v1/jobs?*", hold)
    await user.write("Task", "newsletter", enter=True)
    await expect(page.locator(".skeleton")).to_be_visible()
    await expect(page.get_by_role("checkbox")).to_have_count(0)
    released.set()
    await page.get_by_label("Select this page").check()
    await user.press("Cancel…")
    await user.sees("Cancel 2 jobs", "2 of task newsletter")


@pytest.mark.soak
async def test_a_search_runs_once_starts_with_two_days_and_offers_to_go_on(page, node):
    await node.client.jobs.create("mail", {"to": "ada"})
    await work(node, "mail")
    await node.advance(s=3 * 86_400)
    user = await visit(page, node, "jobs?queue=mail", "SUCCEEDED")
    await user.write("Payload has", "ada", enter=True)
    await user.sees("No match.", "due since Thu 25 Mar", "Blobs and encoded")
    requests = []
    page.on("request", lambda request: requests.append(request.url))
    await ask_now(page)
    await user.follow("Search older jobs too")
    await user.sees("1 match.")
    assert sum("payload=ada" in url and "order=desc" in url for url in requests) == 1  # each search begins with this request


async def test_a_slow_list_suggests_a_narrower_filter(page, node):
    user = await visit(page, node, "jobs", "No jobs yet")
    await page.evaluate(
        "() => { const real = AbortSignal.timeout; AbortSignal.timeout = (ms) => real.call(AbortSignal, ms > 9000 ? 1 : 60000); }"
    )
    await ask_now(page)
    await user.sees("That took too long", "narrower filter")


async def test_maintenance_resumes_only_the_queues_that_it_paused(page, node):
    await node.client.jobs.create_many([{"queue": "mail"}, {"queue": "bill"}])
    await node.client.queues.pause("broken", note="bad deploy")
    await visit(page, node, "queues", "bad deploy")
    user = User(page, by_keyboard=True)
    await user.press("Pause all…")
    await user.write("Note", "upgrade")
    await user.sees("Pause 2 queues")
    await check_accessible(page)
    await user.press("Pause 2 queues")
    await user.sees("Paused 2 queues.")
    assert all(queue.paused for queue in await node.client.queues.list())
    await user.press("Resume all…")
    await user.sees("upgrade (2 queues)")
    await check_accessible(page)
    await user.press("Resume queues")
    await user.sees("Resumed 2 queues.")
    assert [queue.name for queue in await node.client.queues.list() if queue.paused] == ["broken"]
