"""Takes the picture of the console's overview: `python -m docs.draw_console`. Needs Chromium.

With a folder as its argument it writes every page there instead: empty and full, light and dark, wide and narrow.
"""

from __future__ import annotations

import asyncio
import math
import random
import re
import sys
from itertools import product
from pathlib import Path

from playwright.async_api import Browser

from tests.harness.browser import EMPTY_PAGES, SATURDAY, User, every_page, nights_before, open_browser, open_page, things_go_wrong, work
from tests.harness.console_scenes import developer_pages, long_jobs, named_tasks
from wheelsched.testing import TestNode, open_test_node

STEP_S = 10


async def an_hour(node: TestNode) -> None:
    """Steady work, a burst at half past, and trouble in the last minutes."""
    rng = random.Random(1)
    await nights_before(node)
    for step in range(3_600 // STEP_S):
        count = round(14 + 4 * math.sin(step / 30) + rng.gauss(0, 1)) + (30 if 174 <= step < 177 else 0)
        await node.client.jobs.create_many([{"queue": "orders"}] * count)
        await node.advance(s=0.004)
        await work(node, "orders", most=26)
        if step == 325:
            await things_go_wrong(node)
        if step > 325:
            await node.client.jobs.create_many([{"queue": "thumbnails"}] * rng.randint(1, 5))
        await node.advance(s=STEP_S - 0.004)


async def draw_pages(browser: Browser, node: TestNode, pages: dict[str, tuple[str, str]], folder: Path) -> None:
    async with open_page(browser) as page:
        for name, (address, text) in pages.items():
            await page.goto(f"{node.url}/ui/#/{address}")
            await User(page).sees(text)
            for is_dark, width in product((False, True), (320, 1280)):
                await page.emulate_media(color_scheme="dark" if is_dark else "light")
                await page.set_viewport_size({"width": width, "height": 800})
                await page.screenshot(path=folder / f"{name}-{'dark' if is_dark else 'light'}-{width}.png", full_page=True)


def by_name(pages: dict[str, str]) -> dict[str, tuple[str, str]]:
    return {re.sub(r"(s/|\?).*", "", address) or "overview": (address, text) for address, text in pages.items()}


async def draw_all(folder: Path) -> None:
    async with open_test_node(start=SATURDAY, serve=True) as node, open_browser() as browser:
        await draw_pages(browser, node, by_name(EMPTY_PAGES), folder / "empty")
        await an_hour(node)
        await draw_pages(browser, node, by_name(await every_page(node)), folder / "full")
        pages = (
            await developer_pages(node)
            | await named_tasks(node)
            | await long_jobs(node)
            | {"busy-queue": ("queues/orders", "Attempts per second")}
        )
        await draw_pages(browser, node, pages, folder / "full")


async def draw_overview() -> None:
    async with open_test_node(start=SATURDAY, serve=True) as node, open_browser() as browser:
        await an_hour(node)
        async with open_page(browser, viewport={"width": 1280, "height": 850}, device_scale_factor=1.5) as page:
            await page.goto(f"{node.url}/ui/")
            await User(page).sees(" problems")
            await page.screenshot(path=Path(__file__).with_name("console.png"))


if __name__ == "__main__":
    asyncio.run(draw_all(Path(sys.argv[1])) if sys.argv[1:] else draw_overview())
