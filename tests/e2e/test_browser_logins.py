"""What the console has read belongs to the login that read it, and what was typed belongs to the tenant."""

import re

import pytest
import pytest_asyncio
from playwright.async_api import expect

from tests.harness.browser import CHROMIUM, NINE_O_ONE, User, ask_now, open_browser, open_page, visit
from tests.harness.callers import ADMIN
from tests.harness.console_actions import save_screenshots
from tests.harness.console_routes import open_address, route_addresses, wait_loaded
from wheelsched.client import AsyncClient
from wheelsched.testing import open_test_node

pytestmark = [
    pytest.mark.skipif(not CHROMIUM, reason="no chromium on PATH or in WHEELSCHED_CHROMIUM"),
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(900),
]
fixture = pytest_asyncio.fixture(loop_scope="module")
MARKER = "hush"
OPERATOR = ["read", "operate", "produce"]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser():
    async with open_browser() as browser:
        yield browser


@fixture
async def page(browser):
    async with open_page(browser) as page:
        yield page


@fixture
async def node(tmp_path):
    (tmp_path / "admin").write_text(ADMIN)
    settings = {"auth": {"mode": "token", "admin_token_file": str(tmp_path / "admin")}, "cluster": {"name": MARKER}}
    async with open_test_node(start=NINE_O_ONE, serve=True, settings=settings) as node:
        yield node


@fixture
async def admin(node):
    async with AsyncClient(node.url, token=ADMIN) as admin:
        yield admin


async def log_in(page, token):
    await User(page).write("Token", token, enter=True)
    await expect(page.get_by_role("search")).to_be_visible()


async def log_out(page):
    await page.get_by_title("Settings and shortcuts").click()
    await User(page).press("Log out")
    await User(page).sees("Log in with an API token")


async def hide(page):
    """Put a tab in the background, where it makes no requests."""
    await page.evaluate("Object.defineProperty(document, 'hidden', { value: true, configurable: true })")


async def fail_jobs(client, queue, count, **options):
    made = await client.jobs.create_many([{"queue": queue, **options}] * count)
    for job in await client.claim(queue, jobs_max=count, worker=f"{MARKER}-host"):
        await client.complete(job.lease_token, "fatal_failure", error=f"{MARKER} failed")
    return made


async def test_no_page_shows_what_an_earlier_login_has_read(page, node, admin):
    (job,) = await fail_jobs(admin, "vault", 1, payload=MARKER, labels={"task": MARKER})
    await admin.jobs.create(f"vault-{MARKER}", delay_s=600)
    await admin.queues.pause("vault", note=MARKER)
    await admin.schedules.put("vault", f"vault-{MARKER}", cron="@daily")
    await admin.schedules.pause("vault", note=MARKER)
    await admin.sinks.put(MARKER, "https://example.com/", types=["trouble"])
    await admin.tenants.put(MARKER)
    weak = await admin.tokens.create("bob", scopes=["read"], queues=["mail"])
    other = await page.context.new_page()
    await visit(other, node, "workers")
    await log_in(other, ADMIN)
    user, unmarked = await visit(page, node, "workers", "admin-file"), []

    for address in await route_addresses(page, name="vault", job_id=job.job_id):
        if MARKER not in await open_address(page, address):
            unmarked.append(address)
        await hide(page)
        await log_out(other)
        await user.sees("has ended")
        assert MARKER not in await page.content(), address
        await page.evaluate("delete document.hidden")
        await log_in(page, weak.token)
        await wait_loaded(page)
        assert MARKER not in await page.content(), address
        await log_in(other, ADMIN)
        await user.press("Continue as admin-file · all tenants")
    assert not unmarked, "add data with the marker for these pages"


async def test_a_weaker_token_with_the_same_name_is_another_login(page, node, admin):
    await admin.jobs.create("vault", MARKER)
    strong, weak = [await admin.tokens.create("ada", scopes=["read"], queues=queues) for queues in (None, ["mail"])]
    user = await visit(page, node, "jobs")
    await log_in(page, strong.token)
    await user.sees(MARKER)
    await page.request.post(f"{node.url}/v1/session", data={"token": weak.token})
    await ask_now(page)
    await user.sees("has ended")
    await save_screenshots(page, "login-ended")
    await user.press("Continue as ada · default")
    await user.sees("Choose one in the Queue filter")
    assert MARKER not in await page.content()


async def test_a_dialog_closes_for_another_login_and_keeps_what_was_typed(page, node, admin):
    await admin.schedules.put("vault", "vault", cron="@daily", payload=MARKER)
    weak = await admin.tokens.create("bob", scopes=["read"], queues=["mail"])
    strong = await admin.tokens.create("ada", scopes=OPERATOR)
    user = await visit(page, node, "schedules/vault")
    await log_in(page, ADMIN)
    await page.locator("[data-action=edit-schedule]").click()
    await expect(page.get_by_label("Payload", exact=True)).to_have_value(re.compile(MARKER))
    await user.write("Task", "typed")
    for token in (weak.token, strong.token):
        await page.context.clear_cookies()
        await ask_now(page)
        await log_in(page, token)
        await wait_loaded(page)
        await expect(page.locator("dialog")).to_have_count(0)
    await page.locator("[data-action=edit-schedule]").click()
    await expect(page.get_by_label("Task", exact=True)).to_have_value("typed")


async def test_typed_settings_pass_from_a_tenants_token_to_a_cluster_token(page, node, admin):
    await admin.tenants.put("acme")
    made = await admin.tokens.create("ada", scopes=OPERATOR, tenant="acme")
    async with AsyncClient(node.url, token=ADMIN, tenant="acme") as acme:
        await acme.jobs.create("mail")
        user = await visit(page, node, "queues/mail")
        await log_in(page, made.token)
        await user.write("Running at once", "7")
        await hide(page)
        await acme.tokens.revoke(made.token_id)
        await user.press("Save settings")
        await user.sees("has ended")
        await page.evaluate("delete document.hidden")
        await log_in(page, ADMIN)
        await user.sees("admin-file · acme", "This form has what was typed before then.")
        await expect(page.locator("dialog")).to_have_count(0)
        await save_screenshots(page, "typed-kept")
        await user.press("Save settings")
        await user.sees("Saved the settings of mail.")
        assert (await acme.queues.get("mail")).settings.max_concurrency == 7


@pytest.mark.parametrize("queues", [None, ["mail"]])
async def test_a_tenants_token_is_offered_only_links_that_work_and_name_its_tenant(page, node, admin, queues):
    await admin.tenants.put("acme")
    made = await admin.tokens.create("ada", scopes=["read"], tenant="acme", queues=queues)
    async with AsyncClient(node.url, token=ADMIN, tenant="acme") as acme:
        await fail_jobs(acme, "mail", 1)
        await acme.schedules.put("digest", "mail", cron="@daily")
    await visit(page, node, "")
    await log_in(page, made.token)
    await wait_loaded(page)
    assert page.url.endswith("?tenant=acme")
    await save_screenshots(page, f"links-{bool(queues)}")
    waiting, visited = [page.url.partition("#/")[2]], set()
    while waiting:
        address = waiting.pop()
        assert "tenant=acme" in address
        # One address stands for those that differ only in their values.
        if (kind := re.sub(r"=[^&]*|job_\w+", "", address)) not in visited:
            visited.add(kind)
            assert "Forbidden" not in await open_address(page, address), address
            waiting += await page.locator("a[href^='#/']").evaluate_all("(links) => links.map((link) => link.hash.slice(2))")
    assert {"queues/mail?tenant", "schedules/digest?tenant", "jobs/?tenant"} <= visited


async def test_the_pages_of_another_queue_name_the_restriction_and_offer_no_links(page, node, admin):
    job = await admin.jobs.create("vault")
    weak = await admin.tokens.create("bob", scopes=OPERATOR, queues=["mail"])
    user = await visit(page, node, "queues/vault")
    await log_in(page, weak.token)
    await user.sees("it is restricted to mail")
    await expect(page.locator("main a, main button")).to_have_count(0)
    assert "or to a queue that your token cannot access" in await open_address(page, f"jobs/{job.job_id}")


async def test_a_token_for_one_queue_is_not_told_that_a_busy_worker_has_free_slots(page, node, admin):
    await admin.jobs.create("vault")
    for queue in ("vault", "mail"):
        await admin.request("POST", f"/v1/queues/{queue}:claim", {"worker": "shared"}, headers={"Wheelsched-Worker-Slots": "1"})
    weak = await admin.tokens.create("bob", scopes=["read"], queues=["mail"])
    user = await visit(page, node, "workers")
    await log_in(page, weak.token)
    await user.sees("shared polling 0", "Their jobs in other queues are not counted.")
    await expect(page.locator("main")).not_to_contain_text("0 of 1")
    assert "slots in use" not in await open_address(page, "queues/mail")


async def test_a_private_queue_shows_its_contents_only_to_an_operator(page, node, admin):
    (job,) = await admin.jobs.create_many([{"queue": "vault", "payload": MARKER}])
    (claimed,) = await admin.claim("vault")
    await admin.complete(claimed.lease_token, "fatal_failure", error=MARKER)
    await admin.schedules.put("vault", "vault", cron="@daily", payload={"command": MARKER})
    reader = await admin.tokens.create("bob", scopes=["read"])
    user = await visit(page, node, f"jobs/{job.job_id}")
    await log_in(page, reader.token)
    await user.sees(MARKER)
    await admin.queues.put("vault", private=True)
    await ask_now(page)
    await user.sees("The queue is private")
    assert MARKER not in await page.content()
    for address in await route_addresses(page, name="vault", job_id=job.job_id):
        await open_address(page, address)
        assert MARKER not in await page.content(), address
    await log_out(page)
    await log_in(page, ADMIN)
    for address in ("jobs", "dead-letters", "schedules/vault", f"jobs/{job.job_id}"):
        assert MARKER in await open_address(page, address), address


async def test_a_bulk_action_stops_with_its_login_and_continues_only_under_the_same_one(page, node, admin):
    await fail_jobs(admin, "mail", 20)
    first, second = [await admin.tokens.create(name, scopes=OPERATOR) for name in ("ada", "bob")]
    other = await page.context.new_page()
    await visit(other, node, "workers", "Log in")
    user = await visit(page, node, "dead-letters")
    await log_in(page, first.token)

    async def redrive_six(total):
        await user.press("Redrive…")
        await user.write("Jobs per second", "0.1")
        await user.press(f"Redrive {total} jobs")
        await user.sees(f"Redriven: 6 of {total}.")

    async def count_dead():
        return len(await admin.jobs.list(queue="mail", status="DEAD"))

    await redrive_six(20)
    await log_in(other, second.token)
    await user.press("Continue as bob · default")
    await wait_loaded(page)
    await expect(page.locator("dialog")).to_have_count(0)
    assert await count_dead() == 14

    await redrive_six(14)
    await page.context.clear_cookies()
    await ask_now(page)
    await log_in(page, second.token)
    await user.sees("Redriven: 6 of 14. Stopped.")
    assert await count_dead() == 8
    await user.press("Continue")
    await user.press("Continue in the background")
    await user.sees("Redriven: 14 of 14. Done.")
    assert await count_dead() == 0


async def test_settings_open_while_the_node_is_down_and_log_out_works_once_it_is_back(page, node):
    user = await visit(page, node, "workers")
    await log_in(page, ADMIN)
    await page.reload()
    await user.sees("No workers seen")
    await page.route("**/*", lambda route: route.abort())
    await user.press("admin-file · default")
    await user.press("Log out")
    await user.sees("The node cannot be reached.", "this browser stays logged in")
    await save_screenshots(page, "log-out-down")
    await page.unroute_all()
    await user.press("Log out")
    await user.sees("Log in with an API token")
    assert await page.context.cookies() == []
