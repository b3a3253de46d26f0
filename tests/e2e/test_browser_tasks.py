"""The console's forms, and its views of named tasks, logs and children, in a real browser."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import Page, Route, expect

from tests.harness.browser import CHROMIUM, NINE_O_ONE, User, ask_now, axe_faults, open_browser, open_page, visit, work
from tests.harness.celery_workers import Shop, broker_url
from tests.harness.console_scenes import long_jobs, named_tasks
from wheelsched.client import LogLine
from wheelsched.testing import TestNode, open_test_node

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="no chromium on PATH or in WHEELSCHED_CHROMIUM"),
    pytest.mark.asyncio(loop_scope="module"),
]

ODD = "<img src=x onerror=hit=1>&#\u202e\x1b"
ODD_SHOWN = r"<img src=x onerror=hit=1>&#\u202e\u001b"
EXACT_PAYLOAD = '{"2": 9007199254740993,  "1": [1.0, "a\\"},:"]}'


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def tab() -> AsyncIterator[Page]:
    async with open_browser() as browser, open_page(browser) as page:
        yield page


@pytest_asyncio.fixture(loop_scope="module")
async def page(tab: Page) -> AsyncIterator[Page]:
    yield tab
    await tab.unroute_all()
    await tab.goto("about:blank")


@pytest_asyncio.fixture(loop_scope="module")
async def node() -> AsyncIterator[TestNode]:
    async with open_test_node(start=NINE_O_ONE, serve=True) as node:
        yield node


async def fill(page: Page, **fields: str) -> None:
    """Fill in the open dialog. Each keyword is a field's label, with underscores for spaces."""
    for label, text in fields.items():
        await page.get_by_role("dialog").get_by_label(label.replace("_", " "), exact=True).fill(text)


async def expect_only_text(page: Page) -> None:
    assert await page.locator("#app img").count() == 0
    assert await page.evaluate(r"document.documentElement.outerHTML.match(/(?!\n)[\p{Cc}\p{Cf}]/gu)") is None, page.url


@pytest.mark.soak
async def test_tasks_are_ranked_and_lead_to_their_jobs(node: TestNode, page: Page) -> None:
    await named_tasks(node)
    user = await visit(page, node, "tasks", "shop.render_invoice default 0 9 3 (25%) 3 2.4 s")
    await page.get_by_label("Order").select_option(label="Slowest")
    await expect(page.locator("tbody .task-name")).to_have_text(["shop.export", "shop.render_invoice", "shop.send_receipt"])
    await user.follow("3")
    await user.sees("All that match queue default, task shop.render_invoice, status DEAD", "region:eu")
    await expect(page.locator("tbody .task-name")).to_have_text(["shop.render_invoice"] * 3)
    await expect(page.locator("tbody .label")).to_have_text(["region:eu"] * 3)
    await page.locator("a.id").first.click()
    await expect(page.get_by_role("heading", level=1)).to_contain_text("shop.render_invoice DEAD")
    await expect(page).to_have_title("shop.render_invoice · wheelsched")
    await user.sees("wheelsched.app:shop")


async def test_a_list_shows_the_arguments_of_a_functions_job(node: TestNode, page: Page) -> None:
    call = {"task": "billing.tasks.invoice", "args": [], "kwargs": {}}
    shown = {
        '7, "2027-03-01"': {**call, "args": [7, "2027-03-01"]},
        '9007199254740993, [1, {"a": "],"}], locale="de"': {**call, "args": [2**53 + 1, [1, {"a": "],"}]], "kwargs": {"locale": "de"}},
        f'"{"x" * 159}…': {**call, "args": ["x" * 300]},
        '{"args":[1],"other":2}': {"args": [1], "other": 2},
        '{"task":"another","args":[1]}': {"task": "another", "args": [1]},
    }
    for delay_s, payload in enumerate(shown.values(), 1):
        await node.client.jobs.create("q", payload, labels={"task": call["task"]}, delay_s=delay_s)
    await visit(page, node, "jobs?queue=q&order=asc")
    await expect(page.locator(".preview")).to_have_text(list(shown))


async def test_a_bulk_action_keeps_to_the_task_in_the_filter(node: TestNode, page: Page) -> None:
    await node.client.jobs.create_many({"queue": "q", "labels": {"task": task}} for task in "aab")
    user = await visit(page, node, "jobs?task=a")
    await user.press("Cancel…")
    await user.press("Cancel 2 jobs")
    await user.sees("2 of 2. Done.")
    assert [job.status for job in (await node.client.jobs.list(queue="q")).items] == ["CANCELLED", "CANCELLED", "QUEUED"]


async def test_a_traceback_is_full_width_and_opens_at_its_last_frame(node: TestNode, page: Page) -> None:
    await visit(page, node, *(await named_tasks(node))["failed-task"])
    measure = "box => [box.scrollTop > 0, box.scrollHeight - box.scrollTop - box.clientHeight < 1, box.clientWidth > 0.85 * innerWidth]"
    assert await page.get_by_role("group", name="Traceback").evaluate(measure) == [True, True, True]


async def test_progress_is_a_bar_and_slots_read_the_same_everywhere(node: TestNode, page: Page) -> None:
    await visit(page, node, *(await named_tasks(node))["running-task"], "(24%)", "file: orders-2026.csv")
    await expect(page.get_by_role("progressbar", name="Progress")).to_have_js_property("position", 0.24)
    for address in ("workers", "queues", "queues/default"):
        await visit(page, node, address, "1 of 6")


async def test_a_failed_step_of_a_flow_has_one_problem_and_one_redrive_button(node: TestNode, page: Page) -> None:
    flow = await node.client.jobs.create("checkout", tasks={"charge": {}})
    await work(node, "charge", "fatal_failure", error="declined")
    user = await visit(page, node, "", "1 problem and 2 dead letters")
    await user.follow("Dead letters")
    await expect(page.get_by_role("button", name="Redrive…")).to_have_count(1)
    await user.press("Redrive…")
    await user.press("Redrive 1 job")
    await user.sees("Redriven: 1 job.")
    assert (await node.client.jobs.get(flow.job_id)).status == "RUNNING"


async def test_a_job_is_enqueued_once_and_with_its_payload_as_typed(node: TestNode, page: Page) -> None:
    user = await visit(page, node, "jobs?queue=mail")
    await user.press("Enqueue a job…")
    await fill(page, Task="welcome", Payload="{to: ada}", Run_after="1h30m")
    await user.press("Enqueue")
    await user.sees("This is not valid JSON")
    assert await axe_faults(page) == []
    await fill(page, Payload='{"task": "goodbye", "args": []}')
    await user.press("Enqueue")
    await user.sees("The payload names the task “goodbye”")

    async def lose_response(route: Route) -> None:
        await route.fetch()
        await route.abort()

    await page.route("**/v1/jobs", lose_response, times=1)
    await fill(page, Payload=EXACT_PAYLOAD)
    await user.press("Enqueue")
    await user.sees("The node cannot be reached.")
    await user.press("Enqueue")
    await user.sees("Enqueued the job.", "welcome SCHEDULED")
    (job,) = (await node.client.jobs.list(queue="mail")).items
    assert (job.labels, job.fire_at - node.now) == ({"task": "welcome"}, timedelta(minutes=90))
    assert await (await page.request.get(f"{node.url}/v1/jobs/{job.job_id}/payload")).text() == EXACT_PAYLOAD


@pytest.mark.blocking_allowed
@pytest.mark.soak
async def test_a_failed_celery_task_shows_its_name_arguments_and_traceback(node: TestNode, page: Page, tmp_path: Path) -> None:
    with Shop(broker_url(node.url), tmp_path) as shop:
        await asyncio.to_thread(shop.start_worker, pool="solo")
        await asyncio.to_thread(shop.send, "fail", 4711)
        user = await visit(page, node, "jobs?task=fail&status=DEAD", "ValueError: order 4711 is unknown")
        await page.locator("a.id").click()
        await expect(page.get_by_role("heading", level=1)).to_contain_text("fail DEAD")
        await user.sees('"args": [ 4711 ]')
        await expect(page.get_by_role("group", name="Traceback")).to_contain_text("raise ValueError")

        await visit(page, node, "tasks", "fail celery 0 0 1 (100%) 1")
        await user.press("Enqueue a job…")
        await fill(page, Queue="celery", Task="add", Payload='{"args": [20, 22]}')
        await user.press("Enqueue")
        await user.sees("add SUCCEEDED")


async def test_a_job_is_debounced_from_the_form(node: TestNode, page: Page) -> None:
    await node.client.jobs.create("mail", job_key="k", delay_s=60)
    user = await visit(page, node, "jobs?queue=mail")
    await user.press("Enqueue a job…")
    await fill(page, Run_after="1h", Job_key="k")
    await page.get_by_label("If an unfinished job has this key").select_option(label="Replace the existing job")
    await fill(page, Longest_total_delay="5m")
    await user.press("Enqueue")
    await user.sees("Enqueued the job in place of 1 other.", "Due in 5 min")


@pytest.mark.soak
async def test_the_cluster_page_shows_the_state_of_backups(node: TestNode, page: Page, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("wheelsched.services.backup.continuous.service._INTERVAL_SHARE", 0.0005)
    await visit(page, node, "cluster", "Continuous backups are off")
    async with open_test_node(serve=True, settings={"backups": {"url": tmp_path.as_uri()}}) as backed_up:
        while not json.loads(await backed_up.client.request("GET", "/v1/backups/continuous"))["restorable_from"]:
            await backed_up.advance(s=1)
            await asyncio.sleep(0.05)
        await visit(page, backed_up, "cluster", "Backups current", "Can restore any time from", tmp_path.name)
        assert await axe_faults(page) == []


async def test_a_schedule_is_created_by_keyboard_with_a_preview_and_then_deleted(node: TestNode, page: Page) -> None:
    await visit(page, node, "schedules?queue=reports", "No schedules found")
    user = User(page, by_keyboard=True)
    await user.press("New schedule…")
    await user.write("Name", "digest")
    await user.write("Cron expression", "30 25 * * *")
    await expect(page.get_by_label("Cron expression")).to_have_accessible_description(re.compile("25"))
    await user.write("Cron expression", "30 7 * * MON-FRI")
    await user.write("Task", "send_digest")
    await user.sees("Next runs, in Europe/Berlin: Thu 25 Mar 07:30:00")
    assert await axe_faults(page) == []
    await user.press("Create schedule")
    await user.sees("Created digest.", "At 07:30, Monday through Friday, in Europe/Berlin", "Task send_digest Queue reports")
    await user.press("Delete…")
    await user.press("Delete schedule")
    await user.sees("Deleted digest.", "No schedules found")


async def test_editing_a_schedule_changes_only_what_was_edited(node: TestNode, page: Page) -> None:
    template = f'{{"queue": "q", "payload": {EXACT_PAYLOAD}, "timeout_s": 7, "labels": {{"task": "a", "wheelsched.definition": "1"}}}}'
    body = f'{{"cron": "0 3 * * *", "jitter_s": 9, "missed_runs": {{"starting_deadline_s": 60}}, "job_template": {template}}}'
    url = f"{node.url}/v1/schedules/nightly"
    before = await (await page.request.put(url, data=body.encode(), headers={"Content-Type": "application/json"})).json()
    user = await visit(page, node, "schedules/nightly")
    await user.press("Edit…")
    await user.sees("defined in an application's code")
    await page.get_by_label("Repeat").select_option(label="At an interval")
    await page.get_by_label("Runs missed in an outage").select_option(label="Skip them")
    await fill(page, Every="90m", Task="b")
    await user.press("Save schedule")
    await user.sees("Saved nightly.")
    response = await page.request.get(url)
    after = await response.json()
    assert EXACT_PAYLOAD in await response.text()
    assert after["job_template"] == before["job_template"] | {"labels": {"task": "b", "wheelsched.definition": "1"}}
    assert (after["every_s"], after["jitter_s"], after["missed_runs"]) == (5_400, 9, {"policy": "skip", "starting_deadline_s": 60})

    await user.press("Edit…")
    await expect(page.get_by_label("Every")).to_have_value("90m")
    await page.get_by_label("Repeat").select_option(label="Only on demand")
    await fill(page, Payload="")
    await user.press("Save schedule")
    await user.sees("No upcoming runs.")
    assert (await (await page.request.get(url)).json())["job_template"].get("payload") is None

    await user.press("Edit…")
    await fill(page, Task="c")
    await node.client.schedules.put("nightly", "q", cron="0 4 * * *", labels={"task": "d"})
    await user.press("Save schedule")
    await user.sees("Somebody else has changed this to “d”")


async def test_a_queue_takes_durations_with_units_in_its_settings_and_its_pause(node: TestNode, page: Page) -> None:
    await node.client.queues.put("mail", lease_s=90)
    user = await visit(page, node, "queues/mail")
    await expect(page.get_by_label("Keep finished jobs for")).to_have_value("30d")
    await user.write("Keep finished jobs for", "a week", enter=True)
    await user.sees("“a week” is not a duration")
    await user.write("Keep finished jobs for", "7d")
    await user.write("Longest backoff", "1h 30m")
    await user.write("Or retry for", "12h")
    await user.write("Late after", "120", enter=True)
    await user.sees("Saved the settings of mail.")
    settings = (await node.client.queues.get("mail")).settings
    assert (settings.retention_s, settings.late_after_s, settings.lease_s) == (604_800, 120, 90)
    assert settings.retry == {"max_backoff_s": 5_400, "for_s": 43_200}
    await user.press("Pause mail")
    await user.write("Resume after", "10m", enter=True)
    await user.sees("until 09:11:05")
    await node.advance(s=601)
    await expect(page.get_by_role("button", name="Pause mail")).to_be_visible()


async def test_a_job_shows_its_checkpoint_and_follows_its_log(node: TestNode, page: Page) -> None:
    user = await visit(page, node, *(await long_jobs(node))["job-log"], "2 finished steps", "download: catalogue.csv", "retried for 12 h")
    await expect(page.get_by_role("group", name="Log of attempt 2").locator("p")).to_contain_text(["continuing", "dropped", "row 812"])
    await page.get_by_text("Attempt 1 ·").click()
    await expect(page.get_by_role("group", name="Log of attempt 1")).to_contain_text("errorthe database went away")

    job = await node.client.jobs.create("q")
    (claimed,) = await node.client.claim("q")
    await visit(page, node, f"jobs/{job.job_id}", "--job-logs always")
    for count in (1, 2):
        await node.client.heartbeat(claimed.lease_token, log=[LogLine("working")] * 60 + [LogLine(f"batch {count} is done")])
        await ask_now(page)
        await user.sees(f"{61 * count} lines")
        assert await page.locator(".lines").evaluate("box => box.scrollHeight - box.scrollTop - box.clientHeight") < 1


async def test_a_parent_counts_and_lists_its_children_and_is_closed(node: TestNode, page: Page) -> None:
    address, text = (await long_jobs(node))["parent"]
    user = await visit(page, node, address, text, "4 of 14 children have finished", "Total 14 Unfinished 10 Succeeded 3 Dead 1")
    await expect(page.get_by_role("button", name="Run now…")).to_have_count(0)
    await user.follow("View all 14 →")
    await expect(page.locator(".preview")).to_have_text([f'{{"photo":{number}}}' for number in range(14)])
    await user.follow("Dead")
    await expect(page.locator("tbody tr")).to_have_count(1)
    await user.press("Redrive…")
    await user.press("Redrive 1 job")
    await user.sees("No job matches")
    await work(node, "photos")
    await visit(page, node, address, "14 of 14 children have finished. The parent is still open")
    await user.press("Close…")
    await user.press("Close parent")
    await expect(page.get_by_role("heading", level=1)).to_contain_text("shop.send_summary QUEUED")


async def test_a_sleeping_job_shows_its_wait_and_its_earned_attempts_and_can_be_signalled(node: TestNode, page: Page) -> None:
    async def wait():
        (claimed,) = await node.client.claim("q")
        return claimed.lease_token, await node.client._begin_wait(claimed.lease_token, "approval", 3_600)

    job = await node.client.jobs.create("q", retry={"max_attempts": 3})
    (claimed,) = await node.client.claim("q")
    await node.client.complete(claimed.lease_token, "retryable_failure", retry_after_s=0)
    await node.client.release((await wait())[0], delay_s=1)
    user = await visit(page, node, f"jobs/{job.job_id}", "it sleeps in 'approval' until", "with 1 earned by progress")
    await expect(page.get_by_role("button", name="Run now")).to_have_count(0)
    await user.press("Signal…")
    await page.get_by_label("Value").fill("null")
    await user.press("Send signal")
    await user.sees("needs a value other than null")
    await page.get_by_label("Value").fill("[9007199254740993]")
    await user.press("Send signal")
    await user.sees("Sent the signal.", "signalled")
    assert (await wait())[1] == {"approval": b"[9007199254740993]"}


async def test_markup_and_control_characters_in_a_task_its_log_and_its_traceback_stay_text(node: TestNode, page: Page) -> None:
    job = await node.client.jobs.create("q", labels={"task": ODD})
    await node.client.schedules.put("odd", "other", cron="@daily", labels={"task": ODD})
    (claimed,) = await node.client.claim("q")
    await node.client.checkpoint(claimed.lease_token, {ODD: ODD})
    await node.client.heartbeat(claimed.lease_token, log=[LogLine(f"logged {ODD}")])
    await node.client.complete(claimed.lease_token, "fatal_failure", error={"type": "E", "message": ODD, "traceback": ODD})
    await visit(page, node, f"jobs/{job.job_id}", f"logged {ODD_SHOWN}", "Checkpoint")
    await expect_only_text(page)
    for address in ("", "dead-letters", "schedules/odd", "tasks"):
        user = await visit(page, node, address, ODD_SHOWN)
        await expect_only_text(page)
    await user.follow(ODD_SHOWN)
    await user.sees(f"All that match queue q, task {ODD_SHOWN}", "DEAD")


@pytest.mark.soak
async def test_the_pages_pass_axe(node: TestNode, page: Page) -> None:
    found = []
    for address, text in (await named_tasks(node) | await long_jobs(node)).values():
        await visit(page, node, address, text)
        found += await axe_faults(page)
    assert found == []
