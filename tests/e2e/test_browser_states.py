"""Nothing in the console looks healthier than it is, in a real browser."""

import asyncio
import re

import pytest
import pytest_asyncio
from playwright.async_api import expect

from tests.harness.browser import CHROMIUM, NINE_O_ONE, axe_faults, open_browser, open_page, visit, work
from tests.harness.console_actions import save_screenshots
from tests.harness.console_scenes import answer_callbacks, callbacks_follow_virtual_clock
from wheelsched.scheduler.callbacks.circuit_breaker import CircuitBreakerCallOutcome
from wheelsched.testing import open_test_node
from wheelsched.worker import App

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="no chromium on PATH or in WHEELSCHED_CHROMIUM"),
    pytest.mark.asyncio(loop_scope="module"),
]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def tab():
    async with open_browser() as browser, open_page(browser) as page:
        yield page


@pytest_asyncio.fixture(loop_scope="module")
async def node():
    async with open_test_node(start=NINE_O_ONE, serve=True) as node:
        yield node


@pytest_asyncio.fixture(loop_scope="module")
async def page(tab, node):
    await tab.set_viewport_size({"width": 1280, "height": 800})
    yield tab
    await tab.goto("about:blank")


async def run_worker_until(node, job, status):
    """Run a real worker, whose only task raises a long error, until a job has this status."""
    app = App(node.url)

    @app.task("mail", name="shop.digest")
    async def send_digest(job):
        raise ValueError("SELECT " + "a_column, " * 300)

    serving = asyncio.create_task(app.serve())
    try:
        while (await node.client.jobs.get(job.job_id)).status != status:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    finally:
        app.stop()
        await serving


@pytest.mark.soak
async def test_a_nightly_callback_is_failing_23_hours_later_with_its_url(node, page, monkeypatch):
    callbacks_follow_virtual_clock(node, monkeypatch)
    url = "https://partner.example.com/exports/nightly?region=eu"
    await node.client.jobs.create_many([{"queue": "hooks", "target": {"type": "http", "url": url}}] * 3)
    await answer_callbacks(node, CircuitBreakerCallOutcome.ALIVE, "http-status: the server returned 404")
    await node.advance(s=23 * 3_600)
    node.node.dispatcher.callbacks.targets.sweep()
    await node.client.jobs.create_many([{"queue": "hooks", "target": {"type": "http", "url": "https://partner.example.com/ping"}}])
    await answer_callbacks(node, CircuitBreakerCallOutcome.SUCCESS)
    user = await visit(page, node, "callbacks?state=unhealthy", "calls fail", "returned 404", f"{url} failed 3 times, last 23 h ago")
    await save_screenshots(page, "failing-url")
    await user.press("Reset https://partner.example.com:443")
    await user.sees("No target is in this state.")


@pytest.mark.soak
async def test_a_breaker_announces_a_probe_only_while_a_job_waits(node, page, monkeypatch):
    callbacks_follow_virtual_clock(node, monkeypatch)
    job = {"queue": "hooks", "target": {"type": "http", "url": "https://partner.example.com/"}, "retry": {"max_attempts": 1}}
    await node.client.jobs.create_many([job] * 30)
    await answer_callbacks(node, CircuitBreakerCallOutcome.FAILURE, "http-status: the server returned 500")
    user = await visit(page, node, "callbacks", "Next probe")
    await node.client.jobs.change_many("cancel", queue="hooks")
    await node.advance(s=60)
    await page.reload()
    await user.sees("Only single calls go through. No job is waiting to probe it.")


async def test_a_bad_callback_rewrite_is_named_in_the_forms_words(node, page):
    await node.client.jobs.create("hooks")
    user = await visit(page, node, "queues/hooks")
    await user.write("Callback rewrites", '[{"from": 1}]')
    await user.press("Save settings")
    await user.sees("“from” in item 1 of “Callback rewrites” (1) is an integer")


async def test_a_task_that_has_only_snoozed_is_not_said_never_to_have_run(node, page):
    await node.client.jobs.create("posts", labels={"task": "shop.publish"})
    (job,) = await node.client.claim("posts")
    await node.client.release(job.lease_token, delay_s=600)
    await visit(page, node, "tasks", "No task has succeeded or failed")


@pytest.mark.soak
async def test_the_overview_names_the_queues_of_old_dead_letters_beside_new_ones(node, page):
    await node.client.jobs.create_many([{"queue": "invoices"}] * 3)
    await work(node, "invoices", "fatal_failure", most=2, error="partner answered 401")
    await work(node, "invoices", "fatal_failure", error="partner answered 503")
    await node.advance(s=3_600)
    await node.client.jobs.create("mail")
    await work(node, "mail", "fatal_failure", error="bounced")
    user = await visit(page, node, "", "4 jobs have failed for good")
    await expect(page.locator(".notice")).to_contain_text(re.compile(r"3 in (default/)?invoices, 1 in (default/)?mail\."))
    await save_screenshots(page, "dead-queues")
    assert not await axe_faults(page)
    await page.locator(".notice").get_by_role("link", name="invoices").click()
    await user.sees("3 jobs that failed permanently", "partner answered 401", "partner answered 503")
    await save_screenshots(page, "dead-groups")


async def test_a_mistyped_task_waits_for_a_handler(node, page):
    job = await node.client.jobs.create("mail", labels={"task": "shop.digets"})
    await run_worker_until(node, job, "RETRYING")
    await visit(page, node, f"jobs/{job.job_id}", "Waiting because no worker that has claimed it has a handler named 'shop.digets'")
    await save_screenshots(page, "no-handler")


async def test_a_part_of_a_tasks_name_is_found_behind_a_backlog_and_among_dead_letters(node, page):
    await node.client.jobs.create("old", labels={"task": "shop.digest_v1"})
    await work(node, "old", "fatal_failure")
    await node.advance(s=2 * 3_600)
    for _ in range(2):
        await node.client.jobs.create_many([{"queue": "mail", "labels": {"task": "shop.receipt"}}] * 550)
    await node.client.jobs.create("mail", labels={"task": "shop.digest"}, delay_s=86_400)
    await visit(page, node, "search?for=digest")
    await expect(page.get_by_role("table", name="Tasks").get_by_role("link")).to_have_text(["shop.digest", "shop.digest_v1"])
    await save_screenshots(page, "task-search")


@pytest.mark.soak
async def test_a_search_of_waiting_jobs_has_no_age_limit_unless_the_user_gives_one(node, page):
    await node.client.jobs.create("mail", {"to": "ada"})
    await node.advance(s=3 * 86_400)
    user = await visit(page, node, "jobs?status=SCHEDULED&status=QUEUED&status=RETRYING", "QUEUED")
    await user.write("Payload has", "ada", enter=True)
    await user.sees("1 match.")
    await save_screenshots(page, "waiting-search")
    await visit(page, node, "search?for=ada", "Nothing found")
    await user.follow("Search in payloads")
    await user.sees("No match.", "due since")
    await user.follow("Waiting")
    await user.sees("1 match.")
    await visit(page, node, "jobs?payload=ada&from=2027-03-26T00:00:00Z", "No match.")
    await user.follow("Waiting")
    await expect(page).to_have_url(re.compile("from=2027-03-26.*status=|status=.*from=2027-03-26"))


async def test_a_worker_that_died_during_a_job_is_not_idle(node, page):
    await node.client.jobs.create("mail")
    await node.client.claim("mail", worker="killed", slots=4, lease_s=15)
    await node.advance(s=20)
    await node.client.claim("exports", worker="alive", slots=4)
    await visit(page, node, "workers", "killed not polling", "alive idle")
    await save_screenshots(page, "killed-worker")


async def test_a_run_in_a_paused_queue_has_not_started(node, page):
    await node.client.schedules.put("digest", "mail", cron="@daily")
    await node.client.queues.pause("mail", note="the relay is down")
    user = await visit(page, node, "schedules/digest")
    await user.press("Run now")
    await user.press("Start a run")
    await user.sees("Created a run of digest, which waits because the queue is paused", "the relay is down")
    await save_screenshots(page, "paused-run")


async def test_the_forecast_says_that_it_scrolls_only_if_it_does(node, page):
    await node.client.schedules.put("digest", "mail", cron="40 * * * *")
    await visit(page, node, "forecast", "Busiest")
    hint = page.get_by_text("Scroll sideways")
    await expect(hint).to_be_hidden()
    await page.set_viewport_size({"width": 375, "height": 800})
    await expect(hint).to_be_in_viewport()
    await save_screenshots(page, "forecast")


@pytest.mark.parametrize(("typed", "shown", "kept_s"), [("1h", "1 h", 3_600), ("10s", "1 min", 60)])
async def test_a_job_from_the_console_is_kept_for_the_period_that_its_page_shows(node, page, typed, shown, kept_s):
    await node.client.queues.put("mail")
    user = await visit(page, node, "queues/mail")
    await page.locator("[data-action^=enqueue]").click()
    await page.get_by_text("Retries and retention").click()
    await user.write("Keep when finished", typed, enter=True)
    await expect(page.get_by_role("dialog")).to_have_count(0)
    (job,) = (await node.client.jobs.list(queue="mail")).items
    await work(node, "mail")
    await node.advance(s=kept_s - 1)
    await visit(page, node, f"jobs/{job.job_id}", "SUCCEEDED", f"{shown} once finished")
    await node.advance(s=120)
    assert (await page.request.get(f"{node.url}/v1/jobs/{job.job_id}")).status in (404, 410)


async def test_a_long_error_keeps_its_frames_and_marks_its_cut(node, page):
    job = await node.client.jobs.create("mail", labels={"task": "shop.digest"}, retry={"max_attempts": 1})
    await run_worker_until(node, job, "DEAD")
    await visit(page, node, f"jobs/{job.job_id}", "ValueError")
    await expect(page.get_by_role("group", name="Traceback")).to_contain_text("in send_digest")
    message = (await node.client.jobs.get(job.job_id)).last_error["message"]
    assert len(message) < 3_000 and "…" in message
    await expect(page.locator("main")).to_contain_text(message)
    await save_screenshots(page, "long-error")
