"""What the console's forms keep, what they warn of, and how they show errors. Set E2E_SCREENSHOTS to a folder to save each."""

import json
import re
import zoneinfo
from datetime import datetime, timedelta
from itertools import count

import pytest
import pytest_asyncio
from playwright.async_api import expect

from tests.harness.browser import CHROMIUM, NINE_O_ONE, User, axe_faults, open_browser, open_page, visit, work
from tests.harness.console_actions import press, registered_actions, save_screenshots
from wheelsched.testing import open_test_node

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="no chromium on PATH or in WHEELSCHED_CHROMIUM"),
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(900),
]
DAY_S = 86_400


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def tab():
    async with open_browser() as browser, open_page(browser) as page:
        yield page


@pytest_asyncio.fixture(loop_scope="module")
async def page(tab):
    yield tab
    await tab.unroute_all(behavior="ignoreErrors")
    await tab.goto("about:blank")


@pytest_asyncio.fixture(loop_scope="module")
async def node():
    async with open_test_node(start=NINE_O_ONE, serve=True) as node:
        yield node


async def call(node, method, path, body=None):
    return json.loads(await node.client.request(method, f"/v1/{path}", **({"body": json.dumps(body).encode()} if body else {})))


async def open_form(page, node, path, action):
    """Open an action's form on a page, with all its fields unfolded."""
    await page.evaluate("document.querySelector('dialog')?.close()")
    await page.goto(f"{node.url}/ui/#/{path}")
    await expect(page.locator("h1 + p, h1").filter(has_text=path.partition("/")[2]).first).to_be_visible()
    await press(page, action)
    form = page.locator(f"[data-form={action}]")
    await form.evaluate("form => form.querySelector('details')?.setAttribute('open', '')")
    return form


async def submit(page, form):
    """Submit a form, and wait until it is no longer busy."""
    await form.locator("[type=submit]").click()
    await expect(form.and_(page.locator("[aria-busy=true]"))).to_have_count(0)


def field(form, label):
    return form.get_by_label(label, exact=True)


# --- a form changes only what was edited -------------------------------------------------------------------------------------------

DELAYS = {"delays_s": [30, 90.5], "max_attempts": 10, "jitter": True}
BACKOFF = {"for_s": 7_200, "initial_backoff_s": 1.5, "max_backoff_s": 600, "factor": 1.25, "jitter": False}
QUEUE = {
    "max_concurrency": 7,
    "max_concurrency_per_key": 2,
    "rate_per_s": 1 / 60,
    "rate_per_key_per_s": 0.25,
    "rate_burst": 3,
    "lease_s": 90.5,
    "retention_s": 100_000,
    "weights": {"critical": 9, "default": 8, "bulk": 7},
    "late_after_s": 61,
    "private": True,
    "retry_on": [409],
    "count_every_response": True,
    "connect_when_due": True,
    "fair_keys": True,
    "callback_rewrites": [{"from": "https://a1.example", "to": "https://b.example"}],
}
TEMPLATE = {
    "queue": "q1",
    "timing": {"class": "flexible", "window_s": 1},
    "priority": "bulk",
    "target": {"type": "http", "url": "http://127.0.0.1:9/hook", "method": "PUT", "headers": {"X-Shop": "7"}, "retry_on": [409]},
    "payload": {"order": 1, "id": 2**53 + 1},
    "timeout_s": 7,
    "start_deadline_s": 99,
    "retention_s": 3_601,
    "dead_retention_s": 7_201,
    "labels": {"task": "task1", "team": "billing"},
}
JOB = TEMPLATE | {"run_at": "2028-01-01T10:20:30.456Z", "job_key": "key1"}
SCHEDULE = {
    "jitter_s": 9,
    "missed_runs": {"policy": "run_all", "starting_deadline_s": 60},
    "overlap": "allow",
    "start_at": "2028-01-01T00:00:00Z",
    "end_at": "2029-01-01T00:00:00Z",
    "skip_dates": ["2028-12-25"],
    "paused": True,
    "shadow": True,
}
CRON = {"cron": "15 3 * * *", "time_zone": "Etc/GMT+1"}
INTERVAL = {"every_s": 5_401, "anchor_at": "2027-01-01T00:00:07Z", "max_concurrency": 3}
# What the node derives from the other fields, or from the time.
DERIVED = re.compile(r"/(version|updated_at|fire_at|words|next_\w+|warnings)(/|$)")
PATH_BY_FIELD = {"task": "labels/task", "missed_runs": "missed_runs/policy", "payload": "payload/order"}
NAMES = count()


async def new_queue(node, retry):
    path = f"queues/queue-{next(NAMES)}"
    # Strict order excludes a higher limit for each key, so only one of the two queues has a limit.
    await call(
        node, "PUT", path, QUEUE | {"retry": retry} | ({"max_concurrency_per_key": None, "ordered_keys": True} if retry is DELAYS else {})
    )
    return path


async def new_schedule(node, retry):
    path = f"schedules/schedule-{next(NAMES)}"
    await call(node, "PUT", path, SCHEDULE | (CRON if retry is DELAYS else INTERVAL) | {"job_template": TEMPLATE | {"retry": retry}})
    return path


async def new_job(node, retry):
    return f"jobs/{(await call(node, 'POST', 'jobs', JOB | {'retry': retry}))['job_id']}"


EDITED = {"edit-queue": new_queue, "edit-schedule": new_schedule, "edit-job": new_job, "reschedule-job": new_job}


def leaves(value, path=""):
    if isinstance(value, dict):
        return {inner: leaf for name, member in value.items() for inner, leaf in leaves(member, f"{path}/{name}").items()}
    return {} if DERIVED.search(path) else {path: value}


def differences(before, after):
    before, after = leaves(before), leaves(after)
    return sorted(path for path in before | after if before.get(path) != after.get(path))


async def change(control):
    """Give a field another valid value: the next choice, the next hour, or its first number plus one."""
    text = await control.input_value()
    if await control.evaluate("control => control.matches('select')"):
        await control.select_option(index=await control.evaluate("select => (select.selectedIndex + 1) % select.length"))
    elif await control.get_attribute("type") == "datetime-local":
        await control.fill(f"{datetime.fromisoformat(text) + timedelta(hours=1):%Y-%m-%dT%H:%M}")
    else:
        await control.fill(re.sub(r"\d+", lambda number: str(int(number[0]) + 1), text, count=1))


async def test_every_form_that_edits_is_covered(page, node):
    await visit(page, node, "queues")
    assert {name for name, action in (await registered_actions(page)).items() if action["isEdit"]} == EDITED.keys()


@pytest.mark.parametrize("action", EDITED)
async def test_a_form_changes_only_the_field_that_was_edited(page, node, action):
    tried, offered = set(), set()
    for retry in (DELAYS, BACKOFF):
        path = await EDITED[action](node, retry)
        before = await call(node, "GET", path)
        form = await open_form(page, node, path, action)
        texts = await form.evaluate("form => Object.fromEntries(new FormData(form))")
        await submit(page, form)
        await User(page).sees("Nothing was changed")
        assert await call(node, "GET", path) == before

        offered |= texts.keys()
        excluded = {"kind"} | ({"ordered_keys"} if texts.get("max_concurrency_per_key") else set())
        for name in [name for name, text in texts.items() if text and name not in excluded]:
            if name in tried and not name.startswith("retry/"):
                continue
            form = await open_form(page, node, path, action)
            await change(form.locator(f"[name='{name}']"))
            await submit(page, form)
            assert await form.locator("[role=alert], [aria-invalid=true]").count() == 0, await form.inner_text()
            after = await call(node, "GET", path)
            changed = differences(before, after)
            assert len(changed) == 1 and changed[0].endswith(f"/{PATH_BY_FIELD.get(name, name)}"), (name, changed)
            before = after
            tried.add(name)
    assert offered - tried <= {"kind"}, "the objects above give these fields no value"


@pytest.mark.parametrize(("retry", "label", "text"), [(DELAYS, "Retry delays", "1m"), (BACKOFF, "Or retry for", "3h")])
async def test_a_copy_differs_only_in_the_field_that_was_edited(page, node, retry, label, text):
    path = await new_job(node, retry)
    original = await call(node, "DELETE", path)
    kept = TEMPLATE.keys() - {"timing"} | {"retry", "job_key"}  # a copy is due now
    await node.client.queues.pause("q1")
    for expected in ([], ["/retry/delays_s" if retry is DELAYS else "/retry/for_s"]):
        form = await open_form(page, node, path, "copy-job")
        if expected:
            await field(form, label).fill(text)
        await submit(page, form)
        await expect(page).not_to_have_url(re.compile(path))
        copy = await call(node, "GET", page.url.partition("#/")[2])
        assert differences(*({name: job[name] for name in kept} for job in (original, copy))) == expected


async def test_attempts_that_follow_from_the_delays_keep_doing_so(page, node):
    await node.client.schedules.put("nightly", "q", cron="@daily", retry={"delays_s": [30]})
    form = await open_form(page, node, "schedules/nightly", "edit-schedule")
    await expect(field(form, "Attempts")).to_have_attribute("placeholder", "One more than the delays")
    await field(form, "Retry delays").fill("1m, 2m, 3m")
    await submit(page, form)
    assert (await call(node, "GET", "schedules/nightly"))["job_template"]["retry"] == {"max_attempts": 4, "delays_s": [60, 120, 180]}


@pytest.mark.parametrize("action", ["edit-queue", "edit-schedule", "edit-job"])
@pytest.mark.soak
async def test_a_form_says_that_a_period_and_a_number_of_attempts_replace_each_other(page, node, action):
    path = await EDITED[action](node, DELAYS)
    for typed, text, cleared, stored in (("Or retry for", "2h", "Attempts", [7_200]), ("Attempts", "4", "Or retry for", [])):
        form = await open_form(page, node, path, action)
        await field(form, typed).fill(text)
        await expect(field(form, cleared)).to_have_accessible_description(f"Saving clears this, because “{typed}” replaces it.")
        await save_screenshots(page, f"{action}-replaces")
        await submit(page, form)
        found = leaves(await call(node, "GET", path))
        retry = {name.rpartition("/")[2]: value for name, value in found.items() if "/retry/" in name}
        assert [value for name, value in retry.items() if name == "for_s"] == stored
    assert retry == DELAYS | {"max_attempts": 4}


# --- a change says what else it does -----------------------------------------------------------------------------------------------


async def test_a_shorter_retention_is_spelled_out_counted_and_confirmed(page, node):
    for job_count, wait_s in ((3, 2 * DAY_S), (2, 0)):
        await node.client.jobs.create_many([{"queue": "mail"}] * job_count)
        await work(node, "mail")
        await node.advance(s=wait_s)
    user, form = User(page), await open_form(page, node, "queues/mail", "edit-queue")
    retention = field(form, "Keep finished jobs for")
    await retention.fill("7d")
    await submit(page, form)
    await user.sees("kept for 7 days instead of 30 days", "5 finished jobs, of which none is that old yet")
    await retention.fill("1m")
    await expect(retention).to_have_accessible_description("That is 1 minute.")
    await expect(form.get_by_role("alert")).to_have_count(0)
    for _ in range(2):
        await submit(page, form)
        await user.sees("kept for 1 minute instead of 30 days. This deletes up to 3 of the queue's 5 finished jobs now")
    await save_screenshots(page, "retention-warning")
    assert await axe_faults(page) == []
    assert (await node.client.queues.get("mail")).settings.retention_s == 30 * DAY_S
    await user.press("Shorten the retention")
    await user.sees("Saved the settings of mail.")
    await node.advance(s=30)
    assert len(await node.client.jobs.list(queue="mail")) == 2


async def test_a_cancellation_names_the_flow_and_the_parent_that_it_fails(page, node):
    parent = await node.client.jobs.create("reports", labels={"task": "shop.summary"}, wait_for_children=True)
    tasks = {"charge": {"queue": "steps"}, "ship": {"queue": "steps", "after": ["charge"]}}
    flow = await node.client.jobs.create("orders", tasks=tasks, parent=parent.job_id)
    (task,) = await node.client.jobs.list(queue="steps")
    user = await visit(page, node, f"jobs/{task.job_id}")
    await user.press("Cancel…")
    await user.sees("2 other jobs will become DEAD", f"the flow …{flow.job_id[-8:]} in orders")
    await user.sees(f"the parent …{parent.job_id[-8:]} shop.summary in reports")
    await save_screenshots(page, "cancel-fails-owners")
    assert await axe_faults(page) == []


async def test_a_dead_parent_lists_its_dead_children_first_and_redrives_them(page, node):
    async with node.client.jobs.fan_out("reports") as fan_out:
        await fan_out.add_many([{"queue": "photos"}] * 12 + [{"queue": "videos", "delay_s": 1}] * 2)
    await work(node, "photos")
    await node.advance(s=1)
    await work(node, "videos", "fatal_failure")
    await node.advance(s=1)
    (parent,) = await node.client.jobs.list(queue="reports", status="DEAD")
    user = await visit(page, node, f"jobs/{parent.job_id}")
    await expect(page.get_by_role("table", name="Children").locator(".badge")).to_have_text(["DEAD"] * 2 + ["SUCCEEDED"] * 8)
    await save_screenshots(page, "dead-children")
    await user.press("Redrive…")
    await user.sees("This also takes 2 children and tasks.")
    await user.press("Redrive 1 job")
    await user.sees("Redriven: 1 job, with 2 children and tasks.")
    assert len(await node.client.jobs.list(queue="videos", status="DEAD")) == 0


async def test_a_parent_with_a_cancelled_child_says_how_it_can_be_redriven(page, node):
    async with node.client.jobs.fan_out("reports") as fan_out:
        await fan_out.add_many([{"queue": "photos"}])
    await node.client.jobs.change_many("cancel", queue="photos")
    await node.advance(s=1)
    (parent,) = await node.client.jobs.list(queue="reports", status="DEAD")
    await visit(page, node, f"jobs/{parent.job_id}")
    await expect(page.get_by_role("button", name="Redrive…")).to_have_attribute("title", re.compile(f"{parent.job_id} --when ended"))


# --- errors and hints --------------------------------------------------------------------------------------------------------------


async def test_an_error_outlasts_the_preview_that_saving_starts(page, node):
    await node.client.schedules.put("nightly", "q", cron="0 3 * * *")
    form = await open_form(page, node, "schedules/nightly", "edit-schedule")
    await expect(form).to_contain_text("Next runs")
    problem = {"status": 503, "title": "Unavailable", "detail": "no leader", "code": "unavailable"}

    async def reject(route):
        if route.request.method == "PATCH":
            await route.fulfill(status=503, content_type="application/problem+json", json=problem)
        else:
            await route.fallback()

    async def answer_after_the_error(route):
        await expect(form.get_by_role("alert")).to_contain_text("no leader")
        await route.fulfill(json={"next_runs": [], "warnings": ["a later preview"]})

    await page.route("**/schedules/nightly", reject)
    await page.route("**/schedules:preview", answer_after_the_error, times=1)
    await field(form, "Queue").fill("other")
    await submit(page, form)
    await expect(form).to_contain_text("a later preview")
    assert "no leader" in await form.inner_text()
    await field(form, "Cron expression").fill("0 4 * * *")
    await expect(form.get_by_role("alert")).to_have_count(0)


@pytest.mark.parametrize(
    ("action", "typed", "message"),
    [
        ("enqueue-job", {"Run after": "4000d"}, "“Run after” must be at most 366 days."),
        ("enqueue-job", {"Retry delays": "1m, 400d"}, "“Retry delays” must be at most 366 days."),
        ("enqueue-job", {"Task": "x" * 300}, "“Task” has 300 characters, but can have at most 255."),
        ("enqueue-job", {"Attempts": "2", "Or retry for": "1h"}, "“Or retry for” and “Attempts” cannot be combined"),
        ("edit-queue", {"Starts per second": "0"}, "“Starts per second” must be at least 0.0000115."),
        ("edit-queue", {"First backoff": "1h", "Longest backoff": "2m"}, "(2 minutes) limits every delay, but is below “First backoff”"),
    ],
)
@pytest.mark.soak
async def test_an_error_uses_the_label_and_the_units_of_its_field(page, node, action, typed, message):
    await node.client.queues.put("mail")
    form = await open_form(page, node, "queues/mail", action)
    for label, text in typed.items():
        await field(form, label).fill(text)
    await submit(page, form)
    assert message in await form.inner_text()
    await expect(field(form, label)).to_have_accessible_description(re.compile(re.escape(message)))


async def test_exact_delays_show_that_they_have_no_longest_backoff(page, node):
    await node.client.queues.put("mail")
    form = await open_form(page, node, "queues/mail", "edit-queue")
    await expect(field(form, "Longest backoff")).to_have_attribute("placeholder", "10m")
    await field(form, "Jitter").select_option(label="Wait the exact delay")
    await expect(field(form, "Longest backoff")).to_have_attribute("placeholder", "No limit")


@pytest.mark.parametrize("history", ["new", "retried", "snoozed", "released", "redriven"])
@pytest.mark.soak
async def test_a_queued_job_offers_changes_only_if_the_node_accepts_them(page, node, history):
    job = await node.client.jobs.create("q")
    if history != "new":
        (claimed,) = await node.client.claim("q")
        if history == "released":
            await node.client.release(claimed.lease_token)
        elif history == "snoozed":
            await node.client.release(claimed.lease_token, delay_s=1)
        else:
            await node.client.complete(claimed.lease_token, "retryable_failure" if history == "retried" else "fatal_failure")
    if history == "redriven":
        await node.client.jobs.redrive(job.job_id)
    await node.advance(s=60)
    await visit(page, node, f"jobs/{job.job_id}", "QUEUED", "Edit…")
    reasons = [await page.get_by_role("button", name=name).get_attribute("title") for name in ("Edit…", "Reschedule…")]
    response = await page.request.patch(f"{node.url}/v1/jobs/{job.job_id}", data={"priority": "bulk"})
    assert reasons == [None if response.ok else "This job has started and waits for its next attempt, so it cannot be changed."] * 2


async def test_a_large_result_shows_its_beginning(page, node):
    job = await node.client.jobs.create("q")
    await work(node, "q", result={"summary": "all is well", "rows": "é" * 100_000, "end": "the last member"})
    await visit(page, node, f"jobs/{job.job_id}", "all is well", "ééé…", "too large to show in full")
    assert "the last member" not in await page.locator("main").inner_text()
    await page.get_by_role("heading", name="Result").scroll_into_view_if_needed()
    await save_screenshots(page, "large-result")


async def test_the_suggested_time_zones_have_their_current_names(page, node):
    await visit(page, node, "schedules")
    await press(page, "create-schedule")
    await expect(page.locator("#zones option").first).to_have_attribute("value", "UTC")
    zones = set(await page.locator("#zones option").evaluate_all("all => all.map((one) => one.value)"))
    assert {"Asia/Kolkata", "Europe/Kyiv"} <= zones <= zoneinfo.available_timezones() - {"Asia/Calcutta", "Europe/Kiev"}
