"""An operator finds six faults among 3,000 tenants on three real nodes. Set E2E_SCREENSHOTS to a folder to save the pages."""

import asyncio
import os

import pytest
from playwright.async_api import expect

from tests.harness.browser import CHROMIUM, User, axe_faults, open_browser, open_page
from tests.harness.callers import ADMIN
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.links import free_ports
from wheelsched.client import AsyncClient

pytestmark = pytest.mark.skipif(not CHROMIUM, reason="no chromium on PATH or in WHEELSCHED_CHROMIUM")

NAMED = ("wren-stuck", "xeno-flood", "yarrow-full", "zephyr-hooks")


@pytest.fixture
def cluster(tmp_path):
    (tmp_path / "admin").write_text(ADMIN)
    (tmp_path / "disk").mkdir()
    (tmp_path / "bucket").symlink_to(tmp_path / "disk")
    settings = {"auth.mode": "token", "auth.admin_token_file": str(tmp_path / "admin"), "executor.allow_networks": ["127.0.0.0/8"]}
    settings |= {"backups.url": (tmp_path / "bucket").as_uri(), "backups.lag_max_s": 1}
    cluster = ClusterProcesses(tmp_path, group_count=4, settings=settings)
    try:
        cluster.start()
        (tmp_path / "file").touch()
        (tmp_path / "file").replace(tmp_path / "bucket")  # no backup can be written below a file
        yield cluster
    finally:
        cluster.kill()


async def add_tenants(url, count, host):
    """Create the tenants, of which 41 have no worker. Return the id of a job in the one that has waited longest."""

    async def add(name, jobs, **limits):
        async with AsyncClient(url, token=ADMIN, tenant=name) as client:
            await client.tenants.put(name, **limits)
            if jobs[0]["queue"] == "mail":
                await client.queues.put("mail", late_after_s=1)
            return (await client.jobs.create_many(jobs))[0].job_id

    async def add_others(numbers):
        for number in numbers:
            await add(f"shop-{number:04}", [{"queue": "mail"}] * 3 if number < 40 else [later], max_pending=10_000)

    later, numbers = {"queue": "reports", "delay_s": 7_200}, iter(range(count - len(NAMED) - 1))
    job_id = await add("wren-stuck", [{"queue": "mail"}] * 25)
    await asyncio.gather(*(add_others(numbers) for _ in range(100)))
    await add("xeno-flood", [later] * 2_000)
    await add("yarrow-full", [later] * 50, max_pending=50, max_stored_bytes=10**9, max_concurrency=5)
    await add("zephyr-hooks", [{"queue": "hooks", "target": {"type": "http", "url": f"{host}/paid"}}] * 60)
    return job_id


async def flood(url):
    async with AsyncClient(url, token=ADMIN, tenant="xeno-flood") as client:
        while True:
            await client.jobs.create_many([{"queue": "imports", "delay_s": 3_600}] * 100)
            await asyncio.sleep(0.3)


async def save(page, name):
    if folder := os.environ.get("E2E_SCREENSHOTS"):
        await page.screenshot(path=f"{folder}/{name}.png", full_page=name == "overview")


async def look_as_operator(page, count, host, job_id):
    user = User(page)
    await user.write("Token", ADMIN, enter=True)
    await user.sees(
        f"{count:,} tenants", "wren-stuck/mail no worker", "yarrow-full at quota", f"zephyr-hooks callback failing callbacks to {host}"
    )
    await user.sees("n3 is degraded", "backup behind")
    await expect(page.get_by_role("table", name="Busiest tenants").get_by_role("link").first).to_have_text("xeno-flood")
    await save(page, "overview")

    await user.follow("Tenants")
    first = page.get_by_role("table", name="Tenants", exact=True).get_by_role("link").first
    await expect(first).to_have_text("wren-stuck")
    await save(page, "tenants")
    await page.get_by_label("Order").select_option("load")
    await expect(first).to_have_text("xeno-flood")
    await save(page, "tenants-by-load")
    await user.write("Name contains", "full", enter=True)
    await expect(first).to_have_text("yarrow-full")
    await user.sees("50 of 50", "of 1 GB")
    assert await axe_faults(page) == []

    await user.follow("Forecast")
    await user.sees("xeno-flood/reports")
    await user.write("Search", job_id[-12:], enter=True)
    await user.sees("Jobs of other tenants", "wren-stuck/mail")
    await user.write("Search", job_id, enter=True)
    await user.sees("All tenants / wren-stuck", "mail QUEUED")
    await save(page, "job-by-id")
    await user.press("admin-file · wren-stuck")
    await user.press("Log out")


async def look_as_tenant(page, url, job_id):
    async with AsyncClient(url, token=ADMIN) as admin:
        made = await admin.tokens.create("ada", scopes=["admin"], tenant="shop-0050")
    await page.goto(f"{url}/ui/#/")
    await User(page).write("Token", made.token, enter=True)
    pages = {"": "Longest wait", "tenants": "cluster token", "forecast": "Busiest minutes", "search?for=wren": "Nothing found"}
    for address, text in (pages | {f"jobs/{job_id}": "it never existed", f"search?for={job_id[-12:]}": "Nothing found"}).items():
        await page.goto(f"{url}/ui/#/{address}")
        await User(page).sees(text)
        content = await page.content()
        assert not [name for name in (*NAMED, "#/tenants") if name in content], address


@pytest.mark.parametrize("count", [100, pytest.param(3_000, marks=pytest.mark.soak)])
async def test_the_first_page_names_every_fault_and_a_tenant_sees_no_other_tenant(cluster, count):
    url, host = cluster.nodes["n1"].url, f"http://127.0.0.1:{free_ports(1)[0]}"
    job_id = await add_tenants(url, count, host)
    cluster.disk_file("n3").write_text("300")
    async with open_browser() as browser, open_page(browser) as page, asyncio.TaskGroup() as tasks:
        flooding = tasks.create_task(flood(url))
        await page.goto(f"{url}/ui/")
        await look_as_operator(page, count, host, job_id)
        flooding.cancel()
        await look_as_tenant(page, url, job_id)


@pytest.mark.soak
async def test_without_a_majority_the_tenants_figures_are_unknown_and_the_page_says_why(cluster):
    async with open_browser() as browser, open_page(browser) as page:
        await page.goto(f"{cluster.nodes['n1'].url}/ui/#/tenants")
        await User(page).write("Token", ADMIN, enter=True)
        await User(page).sees("Longest wait")
        for name in ("n2", "n3"):
            await asyncio.to_thread(cluster.nodes[name].kill)
        await User(page).sees("because some groups have no leader")
        await expect(page.get_by_role("cell", name="unknown")).to_have_count(10)
