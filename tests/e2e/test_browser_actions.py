"""How the console sends, confirms and edits, in a real browser. Set E2E_SCREENSHOTS to a folder to save every dialog.

The first test walks the console's registry of actions, so it covers a new one without being told. If it reports that no page offers an
action, add the data that makes its button appear to `shop`.
"""

import asyncio
import json
import re
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from itertools import count, product

import pytest
import pytest_asyncio
from playwright.async_api import expect

from tests.harness.browser import CHROMIUM, NINE_O_ONE, User, ask_now, axe_faults, open_browser, open_page, visit
from tests.harness.callers import ADMIN
from tests.harness.certificates import Authority
from tests.harness.console_actions import UNKNOWN, fill_in, lose_responses, offered_actions, press, registered_actions, save_screenshots
from tests.harness.console_scenes import callbacks_fail
from tests.harness.proxies import Proxy
from tests.harness.socket_cluster import cluster_of, in_memory, member
from tests.harness.virtual_loop import LoopClock
from wheelsched.api import serve
from wheelsched.client import AsyncClient
from wheelsched.core.errors import OutcomeUnknown, Unavailable
from wheelsched.testing import open_test_node
from wheelsched.worker import App

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="no chromium on PATH or in WHEELSCHED_CHROMIUM"),
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(900),
]
shared = pytest_asyncio.fixture(scope="module", loop_scope="module")
TENANT_NUMBERS = count()


@shared
async def browser():
    async with open_browser() as browser:
        yield browser


@shared
async def tab(browser):
    async with open_page(browser) as page:
        yield page


@pytest_asyncio.fixture(loop_scope="module")
async def page(tab):
    yield tab
    await tab.unroute_all(behavior="ignoreErrors")
    await tab.goto("about:blank")
    await tab.context.clear_cookies()


@shared
async def node():
    async with open_test_node(start=NINE_O_ONE, serve=True) as node:
        yield node


@asynccontextmanager
async def new_tenant(node):
    """Yield a client of a new tenant, its name, and a function that returns the address of one of the tenant's pages."""
    name = f"shop-{next(TENANT_NUMBERS)}"
    await node.client.tenants.put(name)
    async with AsyncClient(node.url, tenant=name) as client:
        yield client, name, lambda path: f"{node.url}/ui/#/{path}{'&' if '?' in path else '?'}tenant={name}"


@pytest_asyncio.fixture(loop_scope="module")
async def tenant(node, page):
    """A new tenant's client, and a function that opens one of its pages."""
    async with new_tenant(node) as (client, _, address):

        async def open_at(path):
            await page.goto(address(path))
            return User(page)

        yield client, open_at


@pytest_asyncio.fixture(loop_scope="module")
async def guarded(tmp_path):
    """A node that needs tokens and expects a proxy, with a client and a token for each of the tenants acme and beta."""
    (tmp_path / "admin").write_text(ADMIN)
    settings = {"auth": {"mode": "token", "admin_token_file": str(tmp_path / "admin")}, "http": {"behind_proxy": True}}
    async with open_test_node(serve=True, settings=settings) as node, AsyncExitStack() as stack:
        clients, tokens = {}, {}
        for name in ("acme", "beta"):
            clients[name] = client = await stack.enter_async_context(AsyncClient(node.url, token=ADMIN, tenant=name))
            await client.tenants.put(name)
            await client.jobs.create("mail")
            tokens[name] = await client.tokens.create("ada", scopes=["admin"], tenant=name)
        yield node, clients, tokens


async def finish(client, queue, outcome="succeeded"):
    for job in await client.claim(queue, jobs_max=100):
        await client.complete(job.lease_token, outcome)


async def read(client, path):
    return json.loads(await client.request("GET", f"/v1/{path}"))


async def expect_error(page, label, text):
    control = page.get_by_label(label, exact=True)
    await expect(control).to_have_accessible_description(re.compile(re.escape(text)))
    await expect(control).to_be_focused()
    await expect(control).to_be_in_viewport()


# --- every action happens once -----------------------------------------------------------------------------------------------------


@dataclass
class Scene:
    """The addresses of some pages, each with a text that shows that it has loaded, and a function that returns all that they can change."""

    pages: list[tuple[str, str]]
    state: object
    known: dict[str, str] = field(default_factory=dict)
    key: str = ""  # pressed on each page
    is_in_browser: bool = False  # whether a change takes effect only when its response arrives


@asynccontextmanager
async def shop(node):
    """A new tenant with one of everything. A producer keeps the queue `traffic` busy, and a worker serves it and the queue `served`."""
    async with new_tenant(node) as (client, name, address), asyncio.TaskGroup() as tasks:
        jobs = client.jobs
        flow = await jobs.create("orders", tasks={"charge": {"queue": "served"}, "ship": {"queue": "served", "after": ["charge"]}})
        dead = await jobs.create("served", payload={"order": 7})
        await finish(client, "served", "fatal_failure")
        sleeper = await jobs.create("served")
        (claimed,) = await client.claim("served")
        await client._begin_wait(claimed.lease_token, "approval", 86_400)
        await client.release(claimed.lease_token, delay_s=1)
        later = await jobs.create("served", delay_s=86_400)
        parent = await jobs.create("served", wait_for_children=True)
        await client.schedules.put("hourly", "served", cron="0 * * * *")
        await client.schedules.put("halted", "served", cron="0 * * * *")
        await client.schedules.pause("halted")
        await client.queues.pause("unused", note="maintenance")

        async def handle(job):
            pass

        async def produce():
            while True:
                await jobs.create("traffic")
                await asyncio.sleep(0.2)

        def is_unfinished(job):
            return job["queue"] in ("served", "orders") and job["status"] in ("QUEUED", "RUNNING")

        async def state():
            """Let a second pass, and the worker do what is due. The audit log has a row for each request that changed something."""
            await node.advance(s=1)
            is_served, found, previous = not (await client.queues.get("served")).paused, None, ()
            while found != previous or (is_served and any(map(is_unfinished, found))):
                queues = [queue.name for queue in await client.queues.list() if queue.name != "traffic"]
                previous, found = found, [job for queue in queues for job in (await read(client, f"jobs?queue={queue}"))["jobs"]]
            audited = [(row["action"], row["object"]) for row in (await read(client, "audit"))["entries"]]
            assert len(audited) == len(set(audited))
            return found, audited, [(each.name, each.version) for each in await client.schedules.list()]

        app = App(node.url, tenant=name, slots=4)
        for queue in ("served", "traffic"):
            app.task(queue)(handle)
        tasks.create_task(app.serve())
        producer = tasks.create_task(produce())
        pages = [(f"jobs/{job.job_id}", "What happened") for job in (flow, dead, later, parent, sleeper)]
        pages += [("queues", "unused"), ("queues/unused", "Weight of"), ("schedules", "halted"), ("schedules/hourly", "Next runs")]
        try:
            yield Scene([(address(path), text) for path, text in pages], state, {"queue": "served"})
        finally:
            producer.cancel()
            app.stop()


@asynccontextmanager
async def open_breaker():
    async with open_test_node(serve=True) as node:
        await callbacks_fail(node)

        async def state():
            return [(target["target"], target["state"] == "closed") for target in (await read(node.client, "targets"))["targets"]]

        yield Scene([(f"{node.url}/ui/#/callbacks", "billing.example.com")], state)


async def show(page, scene, index):
    address, text = scene.pages[index]
    await page.goto(address)
    # Draw the new page first, because the previous one may have had the same text.
    await page.evaluate("dispatchEvent(new Event('statechange')), new Promise((resolve) => setTimeout(resolve))")
    await expect(page.locator("main")).to_contain_text(text)
    if scene.key:
        await page.keyboard.press(scene.key)
        await expect(page.get_by_role("dialog")).to_be_visible()


async def lose_and_repeat(page, scene, name, action):
    """Use an action, lose the response to each of its requests, and send it again until it is complete."""
    before, form = await scene.state(), page.locator(f"[data-form={name}]")
    lost = await lose_responses(page, most=10)
    await press(page, name)
    if not action["isImmediate"]:
        await fill_in(form, scene.known, is_edit=action["isEdit"])
        await expect(form.locator("[type=submit]")).to_be_enabled()
        await save_screenshots(page, name)
        await form.locator("[type=submit]").click()
    step_count = 0
    while step_count == 0 or step_count < len(lost):
        await expect(form, name).to_contain_text(UNKNOWN)
        await save_screenshots(page, f"{name}-unknown")
        step_count, once = len(lost), await scene.state()
        await form.locator("[type=submit]").click()
        await expect(form.and_(page.locator("[aria-busy=true]"))).to_have_count(0)
    await expect(form.locator("[role=alert], [aria-invalid=true]"), name).to_have_count(0)
    after = await scene.state()
    assert after != before, f"{name} changed nothing"
    assert once == (before if scene.is_in_browser else after), f"{name} happened twice"
    await page.unroute_all(behavior="ignoreErrors")


async def test_every_action_happens_once_if_its_response_is_lost(page, node, guarded, monkeypatch):
    await visit(page, node, "queues")
    actions, covered = await registered_actions(page), set()

    async def walk(new_scene):
        """Find the actions on a scene's pages, and try each in a new copy of that scene."""
        places = {}
        async with new_scene() as scene:
            for index in range(len(scene.pages)):
                await show(page, scene, index)
                places = dict.fromkeys(await offered_actions(page) - covered, index) | places
        for name, index in sorted(places.items()):
            await page.keyboard.press("Escape")
            async with new_scene() as scene:
                await show(page, scene, index)
                await lose_and_repeat(page, scene, name, actions[name])
            covered.add(name)

    def fixed(*arguments, **options):
        @asynccontextmanager
        async def new_scene():
            yield Scene(*arguments, **options)

        return new_scene

    await walk(lambda: shop(node))
    await walk(open_breaker)

    async def logins():
        return [cookie["value"] for cookie in await page.context.cookies()]

    address = f"{guarded[0].url}/ui/#/queues"
    await walk(fixed([(address, "Log in with")], logins, {"token": ADMIN}, is_in_browser=True))
    await walk(fixed([(address, "No queues found")], logins, key="?", is_in_browser=True))

    in_memory(monkeypatch)
    clock = LoopClock()
    monkeypatch.setattr("wheelsched.node.build.open_real_clock", lambda _settings: clock)
    async with cluster_of("n1", "n2", "n3") as cluster, AsyncExitStack() as stack:
        server = await serve(cluster.nodes["n1"], host="127.0.0.1", port=0)
        stack.push_async_callback(server.close)

        async def members():
            while True:
                with suppress(Unavailable, OutcomeUnknown):  # during an election
                    await cluster.nodes["n1"].access.catch_up()
                    break
                await asyncio.sleep(0.1)
            view = await cluster.view()
            return [member(view, name).state == "draining" for name in cluster.nodes]

        for text in ("Drain…", "Undrain"):
            await walk(fixed([(f"http://127.0.0.1:{server.port}/ui/#/cluster", text)], members))

    assert not actions.keys() - covered, "no page of these scenes offers these actions"


async def test_a_change_shows_that_it_is_busy_has_a_deadline_and_keeps_its_key_when_reopened(page, tenant):
    client, open_at = tenant
    await client.schedules.put("report", "reports", cron="@daily")
    user = await open_at("schedules/report")
    await user.press("Run now")
    # The test ends the deadlines itself.
    await page.evaluate(
        """() => {
            window.deadlines = [];
            AbortSignal.timeout = (ms) => { const ends = new AbortController(); deadlines.push([ms, ends]); return ends.signal; };
        }"""
    )
    held = asyncio.Queue()
    await page.route("**/runs", lambda route: held.put_nowait(route), times=1)
    await user.press("Start a run")
    await (await held.get()).fetch()
    await expect(page.get_by_role("button", name="Start a run")).to_have_attribute("aria-busy", "true")
    await page.evaluate("deadlines.splice(0).forEach(([ms, ends]) => ms === 15_000 && ends.abort())")
    await user.sees(UNKNOWN, "did not respond within 15 seconds")
    await user.press("Close")
    await user.press("Run now")
    await user.sees(UNKNOWN)
    await user.press("Start a run")
    await user.sees("nothing was repeated")
    assert len(await client.jobs.list(queue="reports", status="QUEUED")) == 1
    await user.press("Run now")
    await user.press("Start a run")
    await expect(page.get_by_role("dialog")).to_have_count(0)
    assert len(await client.jobs.list(queue="reports", status="QUEUED")) == 2


async def test_a_form_that_is_edited_after_a_lost_response_links_to_the_first_job(page, tenant):
    client, open_at = tenant
    user = await open_at("jobs?queue=mail")
    await user.press("Enqueue a job…")
    await lose_responses(page)
    await user.press("Enqueue")
    await user.sees(UNKNOWN)
    await user.write("Payload", "2")
    await user.press("Enqueue")
    await user.sees("Your first request succeeded")
    await save_screenshots(page, "first-job-exists")
    await user.follow("Open it")
    (job,) = await client.jobs.list(queue="mail")
    await user.sees(job.job_id, "What happened")


# --- logins ------------------------------------------------------------------------------------------------------------------------


@pytest.mark.blocking_allowed  # while nginx starts
@pytest.mark.parametrize("way", [pytest.param("direct", marks=pytest.mark.soak), "nginx"])
async def test_two_tabs_with_two_logins_never_change_the_wrong_tenant(browser, guarded, tmp_path, way):
    node, clients, tokens = guarded
    async with AsyncExitStack() as stack:
        url = node.url
        if way == "nginx":
            proxy = stack.enter_context(Proxy("nginx", tmp_path, Authority(tmp_path), host="127.0.0.1"))
            proxy.route_to([node.url])
            url = proxy.url
        page = await stack.enter_async_context(open_page(browser, ignore_https_errors=True))
        first, second = User(page), User(await page.context.new_page())
        # The change below is sent before the other tab's message arrives.
        await page.add_init_script("BroadcastChannel.prototype.addEventListener = () => {}")
        await page.goto(f"{url}/ui/#/queues")
        await first.write("Token", tokens["acme"].token, enter=True)
        await first.press("Pause mail")
        await first.write("Note", "meant for acme")
        # A tab in the background does not poll, so the change is its first request after the other login.
        await page.evaluate("Object.defineProperty(document, 'hidden', { value: true, configurable: true })")

        async def log_in_elsewhere(old, new):
            await second.page.goto(f"{url}/ui/")
            await second.press(f"ada · {old}")
            await second.press("Log out")
            await second.write("Token", tokens[new].token, enter=True)
            await second.sees(f"ada · {new}")

        async with page.expect_response(lambda response: response.url.endswith(":pause")) as pausing:
            await log_in_elsewhere("acme", "beta")
            await page.locator("[data-form=pause-queue]").evaluate("form => form.requestSubmit()")
        assert (await pausing.value).status == 401
        await first.sees("The login of ada · acme has ended", "now logged in as ada · beta")
        await save_screenshots(page, "other-login")
        assert [(await client.queues.get("mail")).paused for client in clients.values()] == [False, False]

        await page.evaluate("delete document.hidden")
        await first.write("Token", tokens["acme"].token, enter=True)
        await first.press("Pause queue")
        await first.sees("Paused mail.", "meant for acme")
        assert [(await client.queues.get("mail")).paused for client in clients.values()] == [True, False]

        # The second tab shows nothing of acme under beta's name.
        await ask_now(second.page)
        await second.sees("The login of ada · beta has ended")
        await second.press("Continue as ada · acme")
        await second.sees("ada · acme", "meant for acme")


async def test_typed_values_survive_an_ended_token_but_not_a_change_of_tenant(page, guarded):
    node, clients, tokens = guarded
    user = await visit(page, node, "queues/mail?tenant=acme")
    await user.write("Token", tokens["acme"].token, enter=True)
    await user.write("Running at once", "7")
    await clients["acme"].tokens.revoke(tokens["acme"].token_id)
    await ask_now(page)
    await user.write("Token", ADMIN, enter=True)
    await user.sees("admin-file · acme")
    await expect(page.get_by_label("Running at once", exact=True)).to_have_value("7")
    await user.write("Running at once", "8")
    await page.context.clear_cookies()
    await ask_now(page)
    await user.write("Token", ADMIN, enter=True)
    await user.press("Save settings")
    await user.sees("Saved the settings of mail.")
    assert (await clients["acme"].queues.get("mail")).settings.max_concurrency == 8

    await user.write("Running at once", "9")
    await page.context.clear_cookies()
    await ask_now(page)
    await user.write("Token", tokens["beta"].token, enter=True)
    await user.follow("Queues")
    await user.follow("mail")
    await expect(page.get_by_label("Running at once", exact=True)).to_have_value("")
    assert page.url.endswith("?tenant=beta")


async def test_the_next_user_of_a_tab_does_not_inherit_its_tenant(page, guarded):
    node, clients, _ = guarded
    limited = await clients["beta"].tokens.create("bob", scopes=["read"], tenant="beta", queues=["mail"])
    user = await visit(page, node, "queues?tenant=acme")
    await user.write("Token", ADMIN, enter=True)
    await user.press("admin-file · acme")
    await user.press("Log out")
    await user.write("Token", limited.token, enter=True)
    await user.sees("bob · beta", "Problems first")
    await user.follow("Schedules")
    await user.sees("No schedules found")
    assert page.url.endswith("#/schedules?tenant=beta&queue=mail")


# --- confirming --------------------------------------------------------------------------------------------------------------------


async def test_run_now_says_that_it_cancels_the_active_run(page, tenant):
    client, open_at = tenant
    await client.schedules.put("sync", "syncs", cron="@daily", overlap="replace")
    active = await client.schedules.run("sync")
    user = await open_at("schedules/sync")
    await user.press("Run now")
    await user.sees("If a run is active, it is cancelled", "1 run is active now.")
    await save_screenshots(page, "run-replaces")
    await user.press("Start a run")
    await user.sees("Created a run of sync, which waits because no worker is polling queue syncs. Cancelled 1 earlier run.")
    assert (await client.jobs.get(active.job_id)).status == "SKIPPED"


async def test_a_retry_names_the_tasks_that_the_node_then_runs(page, tenant):
    client, open_at = tenant
    graph = {
        "charge": {},
        "ship": {"after": ["charge"]},
        "thank": {"after": ["ship"]},
        "refund": {"after": ["ship"], "when": "failed"},
        "report": {"after": ["thank"], "when": "ended"},
    }

    async def run_off(failing=None):
        ran = []
        while jobs := await client.claim("steps"):
            ran.append(jobs[0].payload)
            await client.complete(jobs[0].lease_token, "fatal_failure" if ran[-1] == failing else "succeeded")
        return sorted(ran)

    async def finished_flow(failing):
        flow = await client.jobs.create("orders", tasks={name: task | {"queue": "steps", "payload": name} for name, task in graph.items()})
        await run_off(failing)
        return flow.job_id

    user = await open_at(f"jobs/{await finished_flow('ship')}")
    await user.press("Retry thank")
    await page.get_by_label("Tasks to run").select_option("only")
    await user.sees("Nothing would run")
    await expect(page.get_by_role("button", name="Run again")).to_be_disabled()
    await user.press("Close")
    await user.press("Retry ship")
    await page.get_by_label("Tasks to run").select_option(label="ship and the tasks that it held back")
    await user.sees("This runs ship, thank, each")
    await user.press("Run again")
    await user.sees("Retried ship.")
    assert await run_off() == ["ship", "thank"]

    plan = "async ([tasks, ...rest]) => (await import('./flow-actions.js')).planRetry(tasks, ...rest).runs"
    for failing, task, following in product((None, "charge", "ship"), (None, *graph), (True, False)):
        job_id = await finished_flow(failing)
        promised = await page.evaluate(plan, [(await read(client, f"jobs/{job_id}"))["tasks"], task, following])
        await client.jobs.clear(job_id, **({"tasks": [task], "following": following} if task else {}))
        assert await run_off() == sorted(promised), (failing, task, following)


# --- forms -------------------------------------------------------------------------------------------------------------------------


async def test_a_schedule_stores_what_its_preview_shows_and_merges_with_other_changes(page, tenant):
    client, open_at = tenant
    await client.schedules.put("nightly", "reports", cron="0 3 * * *")
    user = await open_at("schedules/nightly")
    await user.press("Edit…")
    await user.write("Cron expression", "15 4 * * *")
    await user.write("Time zone", "Europe/Berlin")
    for kind in ("interval", "cron"):
        await page.get_by_label("Repeat").select_option(kind)
    await user.sees("04:15:00")
    await page.get_by_text("Retries and retention").click()
    await user.write("Retry delays", "1m 10m")
    await user.write("Keep when finished", "2 hours", enter=True)
    await expect_error(page, "Retry delays", "Put a comma")
    await save_screenshots(page, "schedule-options")
    assert await axe_faults(page) == []
    await user.write("Retry delays", "1,5m", enter=True)
    await expect_error(page, "Retry delays", "Give each delay a unit")
    await user.write("Retry delays", "1m, 10m")
    await client.schedules.put("nightly", "other", cron="0 3 * * *")
    await client.schedules.pause("nightly")
    await user.press("Save schedule")
    await user.sees("Saved nightly.")
    stored = await read(client, "schedules/nightly")
    job = stored["job_template"]
    assert (stored["cron"], stored["time_zone"], stored["paused"]) == ("15 4 * * *", "Europe/Berlin", True)
    assert (job["queue"], job["retry"]["delays_s"], job["retention_s"]) == ("other", [60, 600], 7_200)

    await user.follow("Schedules")
    await user.press("New schedule…")
    await fill_in(page.get_by_role("dialog"), {"name": "nightly"}, is_edit=False)
    await user.press("Create schedule")
    await expect_error(page, "Name", "A schedule named nightly exists.")


@pytest.mark.soak
async def test_a_queues_form_shows_errors_and_conflicts_beside_their_fields(page, tenant):
    client, open_at = tenant
    await client.queues.put("mail", retention_s=60, retry={"max_attempts": 5, "initial_backoff_s": 3})
    user = await open_at("queues/mail")
    await user.write("Running at once", "0", enter=True)
    await expect_error(page, "Running at once", "1")
    await save_screenshots(page, "queue-error")
    await user.write("Running at once", "5")
    await user.write("Keep finished jobs for", "30 days")
    await user.write("Starts per second", "No limit")
    await user.write("Retry delays", "1m, 1h")
    await client.queues.set("mail", max_concurrency=9, lease_s=120)
    await ask_now(page)
    await expect(page.get_by_label("Lease", exact=True)).to_have_value("2m")
    await user.press("Save settings")
    await expect_error(page, "Running at once", "Somebody else has changed this to “9”")
    await save_screenshots(page, "queue-conflict")
    assert (await client.queues.get("mail")).settings.max_concurrency == 9
    await user.press("Save settings")
    await user.sees("Saved the settings of mail.")
    stored = (await read(client, "queues/mail"))["settings"]
    assert (stored["max_concurrency"], stored["lease_s"], stored["retention_s"]) == (5, 120, 30 * 86_400)
    assert stored["retry"] == {"max_attempts": 5, "delays_s": [60, 3_600]}
    await user.write("Retry delays", "")
    await user.write("Backoff factor", "3")
    await page.get_by_label("Jitter").select_option("false")
    async with page.expect_response(lambda response: response.request.method == "PATCH"):
        await user.press("Save settings")
    assert (await read(client, "queues/mail"))["settings"]["retry"] == {"max_attempts": 5, "factor": 3, "jitter": False}


async def test_a_retention_without_a_unit_is_not_saved(page, tenant):
    client, open_at = tenant
    job = await client.jobs.create("mail")
    user = await open_at("queues/mail")
    await user.write("Keep finished jobs for", "7", enter=True)
    await expect_error(page, "Keep finished jobs for", "Add a unit, as in 7d or 7s.")
    assert (await read(client, "queues/mail"))["settings"]["retention_s"] == 30 * 86_400
    user = await open_at(f"jobs/{job.job_id}")
    await user.press("Edit…")
    for label in ("Keep as a dead letter", "Keep when finished"):  # The first invalid field gets the focus.
        await user.write(label, "90", enter=True)
        await expect_error(page, label, "Add a unit, as in 90d or 90s.")


async def test_a_due_job_is_edited_and_its_copy_keeps_its_options(page, tenant):
    client, open_at = tenant
    job = await client.jobs.create("mail")
    user = await open_at(f"jobs/{job.job_id}")
    await user.press("Edit…")
    await page.get_by_label("Priority").select_option("critical")
    await user.write("Retry delays", "5s, 1h30m")
    await user.write("Keep as a dead letter", "7d", enter=True)
    await user.sees("Saved the job.")
    await finish(client, "mail")
    await ask_now(page)
    await user.press("Enqueue a copy…")
    await user.press("Enqueue")
    await user.sees("Enqueued the copy.")
    jobs = (await read(client, "jobs?queue=mail"))["jobs"]
    assert [(each["priority"], each["retry"]["delays_s"], each["dead_retention_s"]) for each in jobs] == [
        ("critical", [5, 5_400], 604_800)
    ] * 2


async def test_a_copy_leaves_to_its_function_and_its_queue_what_the_original_did(page, tenant):
    client, open_at = tenant
    await client.queues.put("mail", retry={"delays_s": [5]})
    job = await client.jobs.create("mail")
    await finish(client, "mail")
    user = await open_at(f"jobs/{job.job_id}")
    await user.press("Enqueue a copy…")
    await user.press("Enqueue")
    await user.sees("Enqueued the copy.")
    assert (await client.claim("mail", wait_s=30))[0].defaulted == ("retry", "timeout_s")


async def test_a_copy_keeps_the_start_deadline_of_a_job_that_never_started(page, tenant):
    client, open_at = tenant
    job = await client.jobs.create("mail", start_deadline_s=600)
    await client.jobs.cancel(job.job_id)
    user = await open_at(f"jobs/{job.job_id}")
    await user.press("Enqueue a copy…")
    await user.press("Enqueue")
    await user.sees("Enqueued the copy.")
    assert [each["start_deadline_s"] for each in (await read(client, "jobs?queue=mail"))["jobs"]] == [600, 600]


async def test_a_backfill_repeats_deleted_runs_only_if_asked(page, tenant):
    client, open_at = tenant
    await client.schedules.put("daily", "reports", cron="0 3 * * *")
    user = await open_at("schedules/daily")
    await user.press("Backfill")
    await user.press("Make 1 run")
    await user.sees("Made 1 run")
    await finish(client, "reports")
    await client.jobs.change_many("discard", queue="reports", finished=True)
    await user.press("Backfill")
    await user.sees("would create 0 runs, 1 exists")
    await page.get_by_label("Also repeat the runs that have been deleted").check()
    await user.press("Make 1 run")
    await expect(page.get_by_role("dialog")).to_have_count(0)
    assert len(await client.jobs.list(queue="reports", status="QUEUED")) == 1
