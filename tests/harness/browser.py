"""Drives the console in the machine's own Chromium, and creates the data of a morning on which several things have gone wrong."""

from __future__ import annotations

import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

from axe_playwright_python.base import AXE_SCRIPT
from playwright.async_api import Browser, Locator, Page, async_playwright, expect

from wheelsched.testing import TestNode

# The headless shell has the same engine, but does not draw a browser's window around each page.
_PROGRAMS: Final = ("chromium-headless-shell", "chromium", "google-chrome")
CHROMIUM: Final = os.environ.get("WHEELSCHED_CHROMIUM") or next(filter(None, map(shutil.which, _PROGRAMS)), None)
# The path of a Firefox to use instead. CI does not set it.
FIREFOX: Final = os.environ.get("WHEELSCHED_FIREFOX")
# These save processes and frames.
_FLAGS: Final = (
    "--disable-gpu",
    "--disable-software-rasterizer",
    "--in-process-gpu",
    "--disable-site-isolation-trials",
    "--disable-smooth-scrolling",
)
# Everything that a test waits for happens at once or never. The deadline is long only because the machine may be busy.
PATIENCE_MS: Final = 90_000
_TABS_MAX: Final = 300
# A text that each page shows on an empty node.
EMPTY_PAGES: Final = {
    "": "Create the first one",
    "jobs": "Jobs of all queues",
    "tasks": "No task has succeeded or failed",
    "schedules": "No schedules found",
    "queues": "No queues found",
    "workers": "No workers seen",
    "callbacks": "No sinks",
    "dead-letters": "No dead letters",
    "forecast": "Nothing is due",
}

# The scenario ends on a Wednesday morning, four days before daylight saving time starts in Berlin.
SATURDAY: Final = "2027-03-20T12:00:00Z"
NINE_O_ONE: Final = "2027-03-24T08:01:05Z"


@asynccontextmanager
async def open_browser() -> AsyncIterator[Browser]:
    expect.set_options(timeout=PATIENCE_MS)
    async with async_playwright() as playwright:
        if FIREFOX:  # This channel drives an unpatched Firefox over WebDriver BiDi.
            launch = playwright.firefox.launch(executable_path=FIREFOX, channel="moz-firefox")
        else:
            launch = playwright.chromium.launch(executable_path=CHROMIUM, args=list(_FLAGS))
        async with await launch as browser:
            yield browser


@asynccontextmanager
async def open_page(browser: Browser, **options: Any) -> AsyncIterator[Page]:
    """Open a page in Berlin's time zone. Fail on exit if a script has thrown an error or violated the content security policy."""
    async with await browser.new_context(**{"timezone_id": "Europe/Berlin", "locale": "en-GB", **options}) as context:
        context.set_default_timeout(PATIENCE_MS)
        page = await context.new_page()
        faults: list[str] = []
        page.on("pageerror", lambda error: faults.append(error.stack or error.message))
        page.on("console", lambda message: faults.append(message.text) if "Content Security Policy" in message.text else None)
        try:
            yield page
        finally:
            assert not faults, "\n".join(faults)


class User:
    """Finds elements by role and name, and uses either the mouse or only the keyboard. `clicks` counts the links and buttons used."""

    def __init__(self, page: Page, *, by_keyboard: bool = False) -> None:
        self.page = page
        self.clicks = 0
        self._by_keyboard = by_keyboard

    async def follow(self, name: str) -> None:
        await self._activate(self.page.get_by_role("link", name=name, exact=True).first)

    async def press(self, name: str) -> None:
        await self._activate(self.page.get_by_role("button", name=name, exact=True).first)

    async def write(self, label: str, text: str, *, enter: bool = False) -> None:
        field = self.page.get_by_label(label, exact=True)
        if self._by_keyboard:
            await self.tab_to(field)
        # The keystrokes that enter a date depend on the machine's locale, so dates are filled in directly.
        if self._by_keyboard and await field.get_attribute("type") != "datetime-local":
            await self.page.keyboard.press("ControlOrMeta+a")
            await self.page.keyboard.type(text)
        else:
            if FIREFOX:  # There, `fill` appends to a number field.
                await field.press("ControlOrMeta+a")
                await field.press("Delete")
            await field.fill(text)
        if enter:
            await field.press("Enter")

    async def sees(self, *texts: str) -> None:
        for text in texts:
            await expect(self.page.locator("#app")).to_contain_text(text, use_inner_text=True)

    async def tab_to(self, target: Locator) -> None:
        element = await target.element_handle()
        for _ in range(_TABS_MAX):
            if await element.evaluate("element => element === document.activeElement"):
                return
            await self.page.keyboard.press("Tab")
        raise AssertionError(f"Tab does not reach {target}")

    async def _activate(self, target: Locator) -> None:
        self.clicks += 1
        if self._by_keyboard:
            await expect(target).to_be_enabled()
            await self.tab_to(target)
            await target.press("Enter")
        else:
            await target.click()


async def visit(page: Page, node: TestNode, address: str, *texts: str) -> User:
    await page.goto(f"{node.url}/ui/#/{address}")
    await User(page).sees(*texts)
    return User(page)


async def ask_now(page: Page) -> None:
    """Make the console refresh now, instead of at its next poll."""
    await page.evaluate("dispatchEvent(new Event('online'))")


async def axe_faults(page: Page) -> list[str]:
    if not await page.evaluate("'axe' in window"):
        await page.evaluate(AXE_SCRIPT)
    found = []
    for scheme, width in (("dark", 320), ("light", 1280)):
        await page.emulate_media(color_scheme=scheme)
        await page.set_viewport_size({"width": width, "height": 800})
        assert await page.evaluate("document.documentElement.scrollWidth") == width, page.url
        # Skip most rows of the forecast and of long lists. They are all alike, and axe would spend most of its time on them.
        alike = ".heat tr:nth-child(n+3), .list tr:nth-child(n+16)"
        run = f"axe.run({{exclude: '{alike}'}}, {{resultTypes: ['violations'], rules: {{'target-size': {{enabled: true}}}}}})"
        violations = await page.evaluate(f"{run}.then(result => result.violations)")
        found += [f"{page.url} {scheme} {one['id']}: {one['nodes'][0]['html']}" for one in violations]
    return found


async def work(node: TestNode, queue: str, outcome: Any = "succeeded", *, most: int = 100, **end: Any) -> None:
    """Claim up to `most` due jobs from a queue, and complete each with `outcome`."""
    for job in await node.client.claim(queue, jobs_max=most, worker="host-9"):
        await node.client.complete(job.lease_token, outcome, **end)


async def every_page(node: TestNode) -> dict[str, str]:
    """Return each page's address, with a text that shows that its data has loaded. Call `things_go_wrong` first."""
    job = (await node.client.jobs.list(queue="invoices")).items[0]
    return {
        "": " problems",
        "jobs?queue=exports": "exports:2",
        f"jobs/{job.job_id}": '"order"',
        "schedules": "digest",
        "queues": "99% start within",
        "schedules/nightly-rollup": "Next runs",
        "queues/mail": "Attempts per second",
        "forecast": "Busiest",
        "cluster": "all have a leader",
        "search?for=m": "View jobs",
        "dead-letters": "vat_id",
    }


async def nights_before(node: TestNode) -> None:
    """Advance from `SATURDAY` to an hour before `NINE_O_ONE`.

    In that time the nightly rollup succeeds twice, fails once, and is paused during the last night.
    """
    schedules = node.client.schedules
    await schedules.put("nightly-rollup", "reports", cron="30 2 * * *", time_zone="Europe/Berlin")
    for day, outcome in ((21, "succeeded"), (22, "fatal_failure"), (23, "succeeded")):
        await node.advance(to=f"2027-03-{day}T01:30:00Z")
        await work(node, "reports", outcome, error="disk full" if day == 22 else None)
    await schedules.pause("nightly-rollup")
    await node.advance(to="2027-03-24T07:01:05Z")
    await schedules.resume("nightly-rollup")


async def things_go_wrong(node: TestNode) -> None:
    """Create one problem in each of several queues.

    `thumbnails` has no worker, `mail` is at its concurrency limit, `exports` is paused, the jobs in `invoices` are dead, and those in
    `campaigns` are due at ten o'clock.
    """
    client = node.client
    await client.schedules.put("digest", "reports", cron="30 7 * * MON-FRI", time_zone="America/New_York")
    await client.queues.put("mail", max_concurrency=4)
    await client.queues.pause("exports", note="the bucket is moving")
    for queue, count in (("thumbnails", 56), ("mail", 12), ("exports", 3), ("invoices", 18)):
        await client.jobs.create_many({"queue": queue, "payload": {"order": n}, "labels": {queue: str(n)}} for n in range(count))
    await client.jobs.create_many([{"queue": "campaigns", "run_at": "2027-03-24T09:00:00Z", "labels": {"campaign": "spring"}}] * 30)
    await client.claim("mail", jobs_max=4, lease_s=3_600, worker="host-3")
    await work(node, "invoices", "fatal_failure", most=5, error={"type": "KeyError", "message": "'vat_id'"})
    await work(node, "invoices", "fatal_failure", error="Timeout: invoice service did not answer in 30 s")
