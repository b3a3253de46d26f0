"""The edges of the rule for work that keeps being replaced. `test_check_month.py` has each way and each cause."""

import pytest

from tests.integration.diagnostics import check_site
from tests.integration.diagnostics.check_site import HOUR_S

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed, pytest.mark.timeout(300)]

site = check_site.site


@pytest.mark.parametrize("on_conflict", ["replace", "replace_payload"])
@pytest.mark.parametrize("private", [False, True])
async def test_replaced_work_is_overdue_after_exactly_its_hour(site, on_conflict, private):
    await site.client.queues.set("shop", private=private)
    await site.client.queues.pause("shop")
    for seconds in (*[600] * 5, 599):
        await site.enqueue("shop", job_key="ada", on_conflict=on_conflict)
        await site.node.advance(s=seconds)
    assert await site.news() == []
    await site.node.advance(s=1)
    assert await site.news() == ["overdue shop"] and "waited for 1 h 0 min (queue-paused)" in site.out


async def test_an_inherited_time_is_enough_if_the_replaced_jobs_are_gone(site):
    await site.client.queues.set("shop", retention_s=0)
    await site.client.queues.pause("shop")
    for _ in range(6):
        await site.enqueue("shop", job_key="ada", on_conflict="replace_payload")
        await site.node.advance(s=600)
    assert list(await site.client.jobs.list(status="CANCELLED")) == []
    assert await site.news() == ["overdue shop"]


async def test_a_new_job_does_not_take_over_the_wait_of_one_that_was_cancelled_by_hand(site):
    await site.client.queues.pause("shop")
    await site.enqueue("shop", job_key="ada")
    await site.node.advance(s=HOUR_S - 60)
    await site.client.jobs.cancel_by_key("shop", "ada")
    await site.node.advance(s=1)
    await site.enqueue("shop", job_key="ada", on_conflict="replace")
    await site.node.advance(s=600)
    assert await site.news() == []


async def test_a_job_that_workers_keep_releasing_is_late_but_not_overdue(site):
    await site.enqueue("shop", job_key="ada")
    for _ in range(7):
        await site.node.advance(s=600)
        (job,) = await site.start("shop")
        await site.post(f"/v1/attempts/{job.lease_token}:release")
    assert await site.news() == []
    assert "Problem late in queue shop" in (await site.run("--overdue", 0))[1]
