"""The check and the purger after a clock has been a year ahead."""

import pytest

from tests.integration.diagnostics import check_site
from tests.integration.diagnostics.check_site import HOUR_S

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed, pytest.mark.timeout(300)]

site = check_site.site
YEAR_MS = 365 * 86_400_000


def step_clock(node, by_ms):
    """Move the wall time, but not the monotonic time."""
    node.clock._now_ms += by_ms
    node.clock._start_ms += by_ms


async def date_the_data_ahead(site):
    step_clock(site.node, YEAR_MS)
    for number in range(200):  # These reach every group.
        await site.client.jobs.create("other", idempotency_key=str(number), delay_s=24 * HOUR_S)
    step_clock(site.node, -YEAR_MS)
    await site.client.jobs.create("other", delay_s=24 * HOUR_S)  # The rewind begins with the next write.


async def test_waiting_and_failing_work_is_still_reported_after_its_hour(site):
    await date_the_data_ahead(site)
    await site.client.queues.pause("paused")
    await site.enqueue("paused")
    await site.enqueue("failing", retry={"for_s": 72 * HOUR_S})
    reports = []
    for _ in range(3):
        await site.finish("retryable_failure", "failing", retry_after_s=1_800)
        reports.append(await site.news())
        await site.node.advance(s=1_800)
    assert reports == [[], [], ["overdue paused", "retrying failing"]]


async def test_work_that_was_replaced_long_ago_is_not_overdue(site):
    await date_the_data_ahead(site)
    for _ in range(2):
        await site.enqueue("shop", job_key="ada", on_conflict="replace")
    await site.drain("shop")
    await site.node.advance(s=2 * HOUR_S)
    await site.enqueue("shop", job_key="ada", on_conflict="replace")
    assert await site.news() == []


async def test_old_jobs_expire_on_time_after_a_leap_that_lasted_has_been_undone(site):
    await site.client.queues.set("shop", retention_s=366 * 24 * HOUR_S)
    await site.enqueue("shop")
    await site.drain("shop")
    step_clock(site.node, YEAR_MS)
    for _ in range(2):
        await site.node.advance(s=HOUR_S)
    step_clock(site.node, -YEAR_MS)
    assert len(await site.client.jobs.list(queue="shop")) == 1
    await site.client.queues.set("shop", retention_s=HOUR_S)
    await site.node.advance(s=60)
    assert len(await site.client.jobs.list(queue="shop")) == 0
