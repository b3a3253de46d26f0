"""Takes the picture of the console's overview: `python -m docs.draw_console`. Needs Chromium."""

from __future__ import annotations

import asyncio
import math
import random
from pathlib import Path

from tests.harness.browser import SATURDAY, User, nights_before, open_browser, open_page, things_go_wrong, work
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


async def main() -> None:
    async with open_test_node(start=SATURDAY, serve=True) as node, open_browser() as browser:
        await an_hour(node)
        async with open_page(browser, viewport={"width": 1280, "height": 800}, device_scale_factor=1.5) as page:
            await page.goto(f"{node.url}/ui/")
            await User(page).sees("need a look")
            await page.screenshot(path=Path(__file__).with_name("console.png"))


if __name__ == "__main__":
    asyncio.run(main())
