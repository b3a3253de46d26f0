"""Opens every page in the console's own list of routes, so that a test covers a new page without being told."""

from __future__ import annotations

from playwright.async_api import Page, expect


async def route_addresses(page: Page, *, name: str, job_id: str) -> list[str]:
    """Return an address for each page. A job's page has `job_id`. The page of any other object has `name`, and so has a search."""
    routes = await page.evaluate("import('./app.js').then((app) => app.ROUTES)")
    lists = {route["list"]: route["path"] for route in routes}.values()
    objects = [f"{route['path']}/{job_id if route['one'] == 'job' else name}" for route in routes if "one" in route]
    return [f"{path}?for={name}" if path == "search" else path for path in lists] + objects


async def wait_loaded(page: Page) -> None:
    """Wait until the page shows its data or an error."""
    # Draw the page first, because the previous one may still be there.
    await page.evaluate("dispatchEvent(new Event('statechange')), new Promise((resolve) => setTimeout(resolve))")
    await expect(page.locator("main:has(h1):not(:has(.skeleton))")).to_be_visible()


async def open_address(page: Page, address: str) -> str:
    """Go to an address of the console that is open, and return the text of the loaded page."""
    await page.evaluate("(address) => location.assign(`#/${address}`)", address)
    await wait_loaded(page)
    return await page.locator("main").inner_text()
