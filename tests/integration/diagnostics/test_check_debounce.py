"""Replaced work stays overdue while its latest job waits out a short delay."""

import asyncio

import pytest

from tests.integration.diagnostics import check_site
from tests.integration.diagnostics.check_site import HOUR_S
from wheelsched.cli.check.tenant_api import TenantApi

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed, pytest.mark.timeout(300)]

site = check_site.site


async def debounce(site, delay_s=30):
    await site.enqueue("shop", job_key="ada", on_conflict="replace", delay_s=delay_s)


@pytest.fixture
async def stuck(site):
    """Return a site whose paused queue has debounced work that has been due for more than an hour."""
    await site.client.queues.pause("shop")
    for _ in range(7):
        await debounce(site)
        await site.node.advance(s=600)
    return site


@pytest.mark.parametrize("requests", [1, 3])
async def test_work_is_reported_during_its_delay(stuck, requests):
    for _ in range(requests):
        await debounce(stuck)
        await stuck.node.advance(s=2)
    assert await stuck.news() == ["overdue shop"]
    assert "waited for 1 h 6 min" in stuck.out and "queue-paused" in stuck.out


async def test_the_problem_clears_only_once_the_work_has_run(stuck):
    assert await stuck.news() == ["overdue shop"]
    await debounce(stuck)
    assert await stuck.news() == [] and stuck.code == 1
    await stuck.client.queues.resume("shop")
    await stuck.node.advance(s=30)
    await stuck.drain("shop")
    await debounce(stuck)
    assert await stuck.news() == ["cleared overdue shop"]


@pytest.mark.parametrize("delays_s", [[2 * HOUR_S], [1_500] * 3], ids=["at once", "in steps"])
async def test_the_problem_clears_if_the_work_is_postponed_by_the_hour(stuck, delays_s):
    assert await stuck.news() == ["overdue shop"]
    for delay_s in delays_s:
        await debounce(stuck, delay_s)
        await stuck.node.advance(s=1_200)
    assert await stuck.news() == ["cleared overdue shop"]


async def test_work_is_reported_if_it_is_replaced_during_the_check(stuck, monkeypatch):
    loop, get = asyncio.get_running_loop(), TenantApi.get

    def replace_and_get(api, path, **query):
        if path.endswith("/waiting"):
            asyncio.run_coroutine_threadsafe(debounce(stuck), loop).result()
        return get(api, path, **query)

    monkeypatch.setattr(TenantApi, "get", replace_and_get)
    assert await stuck.news() == ["overdue shop"] and "waited for 1 h 6 min; " in stuck.out
