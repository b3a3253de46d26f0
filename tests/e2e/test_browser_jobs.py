"""The console's answers to "what happened to my job?", in a real browser. The operator's pages are in `test_browser.py`."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from datetime import timedelta

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Page, expect

from tests.harness.browser import CHROMIUM, NINE_O_ONE, ask_now, axe_faults, open_browser, open_page, visit, work
from tests.harness.console_scenes import DOWN, callbacks_fail, developer_pages, order_flow, reminder, wide_flow
from wheelsched.testing import TestNode, open_test_node

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="no chromium on PATH or in WHEELSCHED_CHROMIUM"),
    pytest.mark.asyncio(loop_scope="module"),
]

TRICKY = "pay\u202ecba\u2066\u200f\x9b\x1b\x07\u2028\U000e0041"
ESCAPED = r"pay\u202ecba\u2066\u200f\u009b\u001b\u0007"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser() -> AsyncIterator[Browser]:
    async with open_browser() as browser:
        yield browser


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def tab(browser: Browser) -> AsyncIterator[Page]:
    async with open_page(browser) as page:
        yield page


@pytest_asyncio.fixture(loop_scope="module")
async def page(tab: Page) -> AsyncIterator[Page]:
    yield tab
    await tab.goto("about:blank")


@pytest_asyncio.fixture(loop_scope="module")
async def node() -> AsyncIterator[TestNode]:
    async with open_test_node(start=NINE_O_ONE, serve=True) as node:
        yield node


async def expect_previews(page: Page, *payloads: object) -> None:
    await expect(page.locator(".preview")).to_have_text([str(payload) for payload in payloads])


@pytest.mark.soak
async def test_the_overview_leads_to_the_job_that_blocks_a_key(node: TestNode, page: Page) -> None:
    await node.client.queues.set("ledger", ordered_keys=True)
    holder, _ = [await node.client.jobs.create("ledger", number, job_key="ada") for number in range(2)]
    await work(node, "ledger", "retryable_failure", error="the bank is down", retry_after_s=3_600)
    for _ in range(3):
        assert not await node.client.claim("ledger")
        await node.advance(s=30)
    user = await visit(page, node, "", "ledger")
    await user.follow("Open blocking job →")
    await user.sees("the bank is down")
    assert holder.job_id in page.url


async def test_jobs_open_on_recent_activity_with_a_counted_tab_for_each_status(node: TestNode, page: Page) -> None:
    for number, delay_s in enumerate((0, 86_400, 600, 0)):
        await node.client.jobs.create("mail", payload=number, delay_s=delay_s)
        await node.advance(s=1)
    await node.client.jobs.create("other", payload=4)
    await node.advance(s=1)
    await work(node, "mail", most=1)
    user = await visit(page, node, "jobs", "All 5 Waiting 4 Scheduled 2 Queued 2 Running 0 Retrying 0 Succeeded 1 Dead 0")
    await expect_previews(page, 0, 4, 3, 2, 1)
    await user.write("Queue", "mail", enter=True)
    await user.sees("All 4 Waiting 3 Scheduled 2 Queued 1")
    await expect_previews(page, 3, 0, 2, 1)
    await user.follow("Scheduled 2")
    await expect_previews(page, 2, 1)
    await expect(page.get_by_role("link", name="Scheduled 2")).to_have_attribute("aria-current", "true")
    await user.follow("Waiting 3")
    await expect(page.get_by_role("navigation", name="Statuses").locator("[aria-current]")).to_have_text("Waiting 3")


async def test_pages_continue_from_the_jobs_that_are_due_to_the_upcoming_ones(node: TestNode, page: Page) -> None:
    await node.client.jobs.create_many({"queue": "mail", "payload": n, "delay_s": n - 50 if n >= 60 else 0} for n in range(120))
    user = await visit(page, node, "jobs?queue=mail")
    await expect_previews(page, *range(59, 9, -1))
    await user.follow("Next page")
    await expect_previews(page, *range(9, -1, -1), *range(60, 100))
    await user.follow("Next page")
    await expect_previews(page, *range(100, 120))
    await expect(page.get_by_role("link", name="Next page")).to_have_count(0)


async def test_search_finds_the_id_that_a_list_shows_and_any_job_key(node: TestNode, page: Page) -> None:
    job = await reminder(node)
    await node.client.jobs.create("mail", job_key="user:7/a", payload=7)
    user = await visit(page, node, "jobs?status=SCHEDULED")
    await user.write("Search", await page.locator("a.id").inner_text(), enter=True)
    await user.sees(f"Results for “…{job.job_id[-8:]}”", "reminders SCHEDULED")
    await user.write("Search", "invoice-7", enter=True)
    await user.sees("Results for “invoice-7”")
    await expect(page.locator("tbody tr")).to_contain_text(["SCHEDULED", "SUCCEEDED"])
    await user.write("Search", "user:7/a", enter=True)
    await expect_previews(page, 7)


async def test_a_job_is_rescheduled_unless_somebody_else_has_changed_it(node: TestNode, page: Page) -> None:
    job = await reminder(node)
    user = await visit(page, node, f"jobs/{job.job_id}")
    await user.press("Reschedule…")
    await user.write("Run at", "2027-03-24T12:01")
    await user.sees("That is in 3 h.")
    assert await axe_faults(page) == []
    await user.press("Reschedule")
    await user.sees("Rescheduled for 12:01:00.", "changed")
    assert (await node.client.jobs.get(job.job_id)).fire_at == node.now + timedelta(hours=3, seconds=-5)
    await user.press("Reschedule…")
    await expect(page.get_by_label("Run at")).to_have_value("2027-03-24T12:01")
    await node.client.jobs.set(job.job_id, delay_s=60)
    await user.write("Run at", "2027-03-24T15:00", enter=True)
    await user.sees("Somebody else has changed this to “2027-03-24T09:02”")


async def test_a_payload_is_indented_without_changing_a_number_or_a_string(node: TestNode, page: Page) -> None:
    payload = r'{"id":9007199254740993,"x":[1.10,1e400 ,-0],"s":"a\\\"{,}: \u00e9","none":{ },"id":[]}'
    headers = {"Content-Type": "application/json"}
    made = await page.request.post(f"{node.url}/v1/jobs", data=f'{{"queue": "q", "payload": {payload}}}'.encode(), headers=headers)
    await visit(page, node, f"jobs/{(await made.json())['job_id']}", "1e400")
    lines = [
        '"id": 9007199254740993,',
        '"x": [',
        "  1.10,",
        "  1e400,",
        "  -0",
        "],",
        r'"s": "a\\\"{,}: \u00e9",',
        '"none": {},',
        '"id": []',
    ]
    assert await page.locator("pre").inner_text() == "\n  ".join(["{", *lines]) + "\n}"


async def test_a_flow_is_a_graph_whose_statuses_can_be_read_without_colour(node: TestNode, page: Page) -> None:
    user = await visit(page, node, f"jobs/{(await order_flow(node)).job_id}", "✕ 1 dead", "✓ 2 succeeded")
    graph = page.get_by_role("group", name="Flow graph")
    stages = ["✓ validate succeeded", "✕ charge dead", "● refund queued, on failure", "notify"]
    await expect(graph.get_by_role("listitem")).to_contain_text(stages)
    await expect(graph.locator("svg > path")).to_have_count(9)
    await expect(graph.locator("svg > path.conditional")).to_have_count(3)
    await user.follow("charge dead")
    await user.sees("task charge", "insufficient funds")

    await visit(page, node, f"jobs/{(await wide_flow(node)).job_id}", "197 tasks in parallel", "✕ 2 dead")
    await expect(graph.locator("svg > path")).to_have_count(3)
    await expect(graph.locator(".dense .task").first).to_contain_text("dead")
    await user.press("Show all 197")
    await expect(graph.locator(".dense .task")).to_have_count(197)


async def test_workers_are_working_idle_or_not_polling(node: TestNode, page: Page) -> None:
    await node.client.jobs.create("mail")
    await node.client.claim("mail", worker="a", lease_s=3_600)
    await node.client.claim("exports", worker="b")
    await node.advance(s=300)
    await node.client.claim("mail", worker="c")
    user = await visit(page, node, "workers", "a working 1", "b not polling 0 09:01:05 (5 min ago) exports", "c idle 0")
    await user.follow("View running jobs")
    await user.sees("mail RUNNING")


async def test_a_queue_has_charts_and_is_deleted_once_it_is_empty(node: TestNode, page: Page) -> None:
    await node.client.jobs.create_many([{"queue": "old"}] * 3 + [{"queue": "mail"}] * 9)
    await node.advance(s=30)
    user = await visit(page, node, "queues/old")
    await expect(page.get_by_role("img", name="Queue depth in the last hour: at most 3")).to_be_visible()
    await page.get_by_role("button", name="Delete…", disabled=True).press("Enter")
    await user.sees("This one has 3 jobs")
    await node.client.jobs.change_many("cancel", queue="old")
    await node.client.jobs.change_many("discard", queue="old", finished=True)
    await ask_now(page)
    await user.press("Delete…")
    await user.press("Delete queue")
    await user.sees("Deleted old.", "Problems first")
    await expect(page.locator("tbody tr")).to_contain_text(["mail"])
    await expect(page.locator("tbody tr")).to_have_count(1)


async def test_breakers_and_sinks_show_their_state_and_a_breaker_is_reset(node: TestNode, page: Page) -> None:
    await callbacks_fail(node)
    user = await visit(page, node, "callbacks", "crm.example.com:443 closed", "up to date")
    await expect(page.get_by_role("row", name="oncall")).to_contain_text(re.compile("retrying.*answered 503"))
    await expect(page.get_by_role("row", name=DOWN)).to_contain_text(re.compile("(open|probing).*answered 503"))  # probes use real time
    await user.press(f"Reset {DOWN}")
    await user.sees(f"{DOWN} closed")


@pytest.mark.soak
async def test_the_pages_pass_axe(node: TestNode, page: Page) -> None:
    found = []
    for address, text in (await developer_pages(node)).values():
        await visit(page, node, address, text)
        found += await axe_faults(page)
    assert found == []


async def test_control_and_bidirectional_characters_are_escaped_on_every_page(node: TestNode, page: Page) -> None:
    client = node.client
    dead = await client.jobs.create("evil", payload=[TRICKY, "👩\u200d🔧"], labels={"x": TRICKY}, job_key="k\u202e")
    await work(node, "evil", "fatal_failure", error=TRICKY)
    await client.queues.pause("evil", note=TRICKY)
    await callbacks_fail(node, TRICKY)
    unescaped = r"document.documentElement.outerHTML.match(/(?![\n\u200d])[\p{Cc}\p{Cf}\p{Zl}]/gu)"
    for address in (
        "",
        "jobs?queue=evil",
        "queues",
        "queues/evil",
        "dead-letters",
        "callbacks",
        "search?for=k\u202e",
        f"jobs/{dead.job_id}",
    ):
        await visit(page, node, address, ESCAPED)
        assert await page.evaluate(unescaped) is None, address
    await expect(page.locator("#app")).to_contain_text("👩\u200d🔧")


async def test_the_direction_marks_of_a_right_to_left_locale_are_not_shown_as_escapes(node: TestNode, browser: Browser) -> None:
    job = await reminder(node)
    async with open_page(browser, locale="ar-EG") as page:
        await node.client.jobs.set(job.job_id, delay_s=300 * 86_400)
        await visit(page, node, f"jobs/{job.job_id}", "reminder-de")
        assert "\\u" not in await page.locator("#app").inner_text()
