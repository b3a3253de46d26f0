"""Finds the console's actions and operates their forms, knowing only what `draft.js` and `dialogs.js` give to all of them."""

from __future__ import annotations

import os
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Final

from playwright.async_api import Locator, Page, Route, expect

from wheelsched.api import console

UNKNOWN: Final = "The outcome is unknown"


async def registered_actions(page: Page) -> dict[str, dict[str, bool]]:
    """Load every script of the console, and return the actions that they define."""
    scripts = [f".{path}" for path in console.files() if path.endswith(".js")]
    return await page.evaluate(
        """async (scripts) => {
            await Promise.all(scripts.map((path) => import(path)));
            const { ACTIONS } = await import("./draft.js");
            return Object.fromEntries([...ACTIONS].map(([name, { isEdit, isImmediate }]) => [name, { isEdit, isImmediate }]));
        }""",
        scripts,
    )


async def offered_actions(page: Page) -> set[str]:
    """Return the names of the actions whose buttons or forms can be used on this page."""
    usable = page.locator("[data-action]:not([aria-disabled]), [data-form]")
    return set(await usable.evaluate_all("all => all.map((one) => one.dataset.action ?? one.dataset.form)"))


async def press(page: Page, action: str) -> None:
    """Press the first button of an action, unless its form is on the page."""
    control = page.locator(f"[data-action={action}]:not([aria-disabled]), [data-form={action}]").first
    if await control.get_attribute("data-action"):
        await control.click()


async def fill_in(form: Locator, known: Mapping[str, str], *, is_edit: bool) -> None:
    """Give each blank required field its `known` value or its placeholder. In a form that edits, first change one choice or time."""
    await expect(form).to_be_visible()
    if is_edit and await (choice := form.locator("select").first).count():
        await choice.select_option(index=await choice.evaluate("select => (select.selectedIndex + 1) % select.length"))
    elif is_edit:
        time = form.locator("[type=datetime-local]").first
        await time.fill(f"{datetime.fromisoformat(await time.input_value()) + timedelta(hours=1):%Y-%m-%dT%H:%M}")
    for field in await form.locator("[required]").all():
        if not await field.input_value():
            await field.fill(known.get(await field.get_attribute("name") or "") or await field.get_attribute("placeholder") or "typed")


async def lose_responses(page: Page, *, most: int = 1) -> list[tuple[str, str | None]]:
    """Let the requests of changes reach the node, but drop the first response to each, for `most` different requests.

    Return a list that gains the URL and body of each such request. Only changes have a key.
    """
    lost: list[tuple[str, str | None]] = []

    async def lose(route: Route) -> None:
        request = route.request.url, route.request.post_data
        if "idempotency-key" not in route.request.headers or request in lost or len(lost) == most:
            await route.fallback()
            return
        lost.append(request)
        # A login changes nothing but the cookie in its response, which `fetch` would store.
        if not route.request.url.endswith("/v1/session"):
            while (await route.fetch()).status >= 500:  # a stalled cluster may be electing a leader
                pass
        await route.abort()

    await page.route("**/v1/**", lose)
    return lost


async def save_screenshots(page: Page, name: str) -> None:
    """Save the page at a phone's and a desktop's width, if E2E_SCREENSHOTS names a folder."""
    if folder := os.environ.get("E2E_SCREENSHOTS"):
        for width in (375, 1280):
            await page.set_viewport_size({"width": width, "height": 800})
            await page.evaluate("document.querySelector('form [aria-invalid=true], form [role=alert]')?.scrollIntoView({block: 'center'})")
            await page.screenshot(path=f"{folder}/{name}-{width}.png")
