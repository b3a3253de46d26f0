"""The console's pages state only what they know, in a real browser."""

import asyncio
import re
from contextlib import AsyncExitStack

import pytest
import pytest_asyncio
from playwright.async_api import expect

from tests.harness.browser import CHROMIUM, NINE_O_ONE, User, open_browser, open_page, visit, work
from tests.harness.console_scenes import DOWN, answer_callbacks
from tests.harness.http import call
from tests.harness.socket_cluster import cluster_of, in_memory, is_settled, member
from tests.harness.virtual_loop import LoopClock
from wheelsched.api import serve
from wheelsched.scheduler.callbacks.circuit_breaker import CircuitBreakerCallOutcome
from wheelsched.testing import open_test_node

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="no chromium on PATH or in WHEELSCHED_CHROMIUM"),
    pytest.mark.asyncio(loop_scope="module"),
]
shared = pytest_asyncio.fixture(scope="module", loop_scope="module")


@shared
async def tab():
    async with open_browser() as browser, open_page(browser, has_touch=True) as page:
        yield page


@shared
async def node():
    """Each test uses queues of its own."""
    async with open_test_node(start=NINE_O_ONE, serve=True) as node:
        yield node


@pytest_asyncio.fixture(loop_scope="module")
async def page(tab):
    await tab.set_viewport_size({"width": 1280, "height": 800})
    yield tab
    await tab.goto("about:blank")


async def send(page, node, method, path, body):
    """Send JSON text as it is."""
    response = await page.request.fetch(
        f"{node.url}/v1/{path}", method=method, data=body.encode(), headers={"Content-Type": "application/json"}
    )
    assert response.ok, await response.text()


async def test_a_failing_host_is_named_and_does_not_look_healthy(node, page):
    await node.client.jobs.create_many([{"queue": "gone", "target": {"type": "http", "url": "https://gone.example.com/a"}}] * 3)
    await answer_callbacks(node, CircuitBreakerCallOutcome.ALIVE, "http-status: the server returned 404")
    await node.client.jobs.create_many([{"queue": "hooks", "target": {"type": "http", "url": f"{DOWN}/paid"}}] * 30)
    await answer_callbacks(node, CircuitBreakerCallOutcome.UNAVAILABLE, "connect: connection refused")
    await node.advance(s=61)
    user = await visit(page, node, "queues/hooks", "late", f"Callbacks to {DOWN} are failing")
    await expect(page.locator("main")).not_to_contain_text("Add more")
    await user.follow("View callback targets →")
    await expect(page.get_by_role("row", name="gone.example.com:443")).to_contain_text("calls fail")
    await expect(page.get_by_role("row", name="gone.example.com").locator("time")).to_have_count(1)


async def test_a_queue_behind_an_open_breaker_has_no_time_at_which_it_is_empty(page):
    async with open_test_node(start=NINE_O_ONE, serve=True) as node:
        await node.client.jobs.create_many([{"queue": "held", "target": {"type": "http", "url": "https://held.example.com/a"}}] * 30)
        await answer_callbacks(node, CircuitBreakerCallOutcome.UNAVAILABLE, "connect: connection refused")
        await node.advance(s=20)
        queue = await (await page.request.get(f"{node.url}/v1/queues/held")).json()
        assert queue["failing_target"] and queue["starts_per_s"] and queue["empty_in_s"] is None


async def test_the_axis_of_a_chart_of_a_few_minutes_has_seconds(page):
    async with open_test_node(start=NINE_O_ONE, serve=True) as node:
        await node.client.jobs.create_many([{"queue": "mail"}])
        await visit(page, node, "queues/mail", "Queue depth")
        await expect(page.locator(".chart .x span")).to_have_text([re.compile(r"^\d\d:\d\d:\d\d$")] * 10)
        await page.goto("about:blank")


async def test_a_queue_links_to_its_workers_and_a_stopped_one_is_shown_so(node, page):
    for worker, queue in (("left", "mail"), ("stays", "mail"), ("other", "exports")):
        await node.client.claim(queue, worker=worker)
    await send(page, node, "POST", "workers:stopped", '{"worker": "left"}')
    user = await visit(page, node, "queues/mail")
    await user.follow("View workers")
    await user.sees("left stopped", "stays polling")
    await expect(page.locator("tbody tr")).to_have_count(2)


async def test_a_worker_that_is_busy_in_another_queue_is_not_idle(node, page):
    await node.client.jobs.create("videos")
    assert await node.client.claim("videos", worker="shared")
    await node.client.claim("photos", worker="shared")
    await visit(page, node, "workers?queue=photos", "shared polling 0", "Their jobs in other queues are not counted.")
    await visit(page, node, "workers", "shared working 1")


async def test_any_text_can_be_searched_in_payloads_and_errors(node, page):
    await node.client.jobs.create("orders", {"customer": 4711, "invoice": "INV/2027/17"}, labels={"region": "eu"})
    await work(node, "orders", "fatal_failure", error="KeyError: 'x'")
    await node.client.jobs.create("orders", labels={"task": "shop.remind"}, delay_s=86_400)
    user = await visit(page, node, "workers")
    for text, part in (('"customer": 4711', "payload"), ("KeyError: 'x'", "error"), ("INV/2027/17", "payload")):
        await user.write("Search", text, enter=True)
        await user.sees(f"Results for “{text}”")
        await user.follow(f"Search in {part}s")
        await user.sees("1 match.")
    await user.write("Search", "remind", enter=True)
    await user.sees("shop.remind")
    await user.write("Search", "region:eu", enter=True)
    await user.sees("All that match label region:eu", "Search in payloads")


async def test_a_job_shows_its_policies_its_exact_numbers_and_its_end(node, page):
    number = "1234567890.123456789012"
    await send(page, node, "POST", "jobs", '{"queue": "pay", "retry": {"delays_s": [5, 5400]}, "retention_s": 3600}')
    (first,) = await node.client.claim("pay")
    await send(page, node, "POST", f"attempts/{first.lease_token}:checkpoint", f'{{"state": {{"total": {number}}}}}')
    await node.client.complete(first.lease_token, "fatal_failure")
    await node.client.jobs.redrive(first.job_id)
    await node.advance(s=1)
    (second,) = await node.client.claim("pay")
    await send(
        page, node, "POST", f"attempts/{second.lease_token}:complete", f'{{"outcome": "fatal_failure", "error": {{"owed": {number}}}}}'
    )
    await visit(page, node, "jobs?queue=pay", "1 of 3 and 1 before a redrive")
    user = await visit(page, node, f"jobs/{first.job_id}", f"total: {number}", f"owed: {number}")
    await user.sees("3 attempts, waiting exactly 5 s, 90 min", "1 h once finished", "90 days as a dead letter (the default)")
    await user.press("Discard…")
    await user.press("Discard 1 job")
    await user.sees("This job was discarded")
    await expect(page.get_by_role("alert")).to_have_count(0)
    await expect(page.get_by_role("button", name="Redrive…")).to_have_count(0)


async def test_a_job_shows_the_shortest_retention_if_its_own_is_below_that(node, page):
    job = await node.client.jobs.create("brief", retention_s=10)
    await visit(page, node, f"jobs/{job.job_id}", "1 min once finished")


async def test_a_schedule_shows_its_target_and_the_policy_that_applies(node, page):
    template = '"queue": "sync", "target": {"type": "http", "url": "https://crm.example.com/sync"}'
    await send(page, node, "PUT", "schedules/sync", f'{{"cron": "@yearly", "job_template": {{{template}}}}}')
    user = await visit(page, node, "schedules/sync", "POST https://crm.example.com/sync")
    await user.sees("6 attempts, waiting a random time of up to 10 s, growing ×2 each time to 10 min The default policy.")  # noqa: RUF001
    await send(page, node, "PATCH", "queues/sync", '{"retry": {"delays_s": [30], "max_attempts": 4}}')
    await page.reload()
    await user.sees("4 attempts, waiting exactly 30 s each time The queue's policy.")
    await send(
        page, node, "PUT", "schedules/sync", f'{{"cron": "@yearly", "job_template": {{{template}, "retry": {{"max_attempts": 1}}}}}}'
    )
    await page.reload()
    await user.sees("1 attempt, without a retry Set on the schedule.")


async def test_a_long_name_leaves_room_for_the_other_columns(node, page):
    name = "w" * 128
    await node.client.jobs.create(name, labels={"task": name}, delay_s=86_400)
    await node.client.schedules.put(name, name, cron="@yearly")
    for address in (f"jobs?queue={name}", "schedules?prefix=w", "queues?prefix=w"):
        await visit(page, node, address)
        await expect(page.locator("tbody tr")).to_have_count(2 if address.startswith("jobs") else 1)
        assert await page.locator(".scroll").evaluate("box => box.scrollWidth <= box.clientWidth"), address


async def test_a_tap_straight_after_typing_a_filter_acts_on_the_filtered_jobs(node, page):
    await node.client.jobs.create_many({"queue": "taps", "labels": {"task": task}, "delay_s": 86_400} for task in "aab")
    await page.set_viewport_size({"width": 375, "height": 800})
    user = await visit(page, node, "jobs?queue=taps", "SCHEDULED")
    await user.press("More filters")
    await page.get_by_label("Task", exact=True).tap()
    await page.keyboard.type("a")
    await page.get_by_role("button", name="Cancel…").tap()
    await expect(page.get_by_role("dialog").get_by_role("button", name="Cancel 2 jobs")).to_be_visible()


async def test_dead_letters_are_on_the_overview_a_day_after_a_restart_and_a_failover(page, monkeypatch):
    names = ("n1", "n2", "n3")
    in_memory(monkeypatch).kept.update(dict.fromkeys(names))
    clock = LoopClock()
    monkeypatch.setattr("wheelsched.node.build.open_real_clock", lambda _settings: clock)
    async with cluster_of(*names) as cluster, AsyncExitStack() as stack:
        await call(cluster.nodes["n1"], "POST", "/v1/jobs:batch", {"jobs": [{"queue": "mail", "labels": {"task": "welcome"}}] * 12})
        for _ in range(12):
            (job,) = (await call(cluster.nodes["n1"], "POST", "/v1/queues/mail:claim", {"wait_s": 60, "lease_s": 3_600}))["jobs"]
            await call(cluster.nodes["n1"], "POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "fatal_failure"})
        for name in names:
            await cluster.kill(name)
        clock.stepped_ms += 86_400_000
        await asyncio.gather(*(cluster.start(name, names) for name in names))
        members = (await cluster.wait(lambda view: is_settled(view) and len(view.members) == 3)).members
        survivor, _, failed = (each.name for each in sorted(members, key=lambda each: each.leads))
        await cluster.kill(failed)
        await cluster.wait(lambda view: is_settled(view) and not member(view, failed).leads, survivor)
        await cluster.start(failed, names)
        server = await serve(cluster.nodes[survivor], host="127.0.0.1", port=0)
        stack.push_async_callback(server.close)
        await page.goto(f"http://127.0.0.1:{server.port}/ui/")
        user = User(page)
        await user.sees("12 dead letters", "12 jobs have failed for good", "since a node started at")
        await user.follow("Tasks")
        await user.sees("No task has succeeded or failed since a node started at")
