"""A due schedule must not wait for a crowd of other schedules that fell due just before it."""

import asyncio

import pytest

from tests.harness.calling import OK, open_calling
from tests.harness.http import call, open_api
from wheelsched.core.instants import format_instant
from wheelsched.scheduler.schedules.occurrences import SLICE

CROWD = 20 * SLICE
PRECISE, FLEXIBLE = {}, {"timing": {"class": "flexible", "window_s": 1}}


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("tenant", "crowd_options", "options"),
    [("other", PRECISE, PRECISE), ("other", FLEXIBLE, FLEXIBLE), ("other", PRECISE, FLEXIBLE), ("default", FLEXIBLE, PRECISE)],
    ids=["precise", "flexible", "flexible beside precise", "precise beside its tenant's flexible"],
)
async def test_a_schedule_runs_while_most_of_an_earlier_crowd_still_waits(monkeypatch, tenant, crowd_options, options):
    async with open_calling(lambda host, job, now: OK) as calling:
        node, due_ms = calling.node, (calling.node.clock.wall_ms() // 1_000 + 5) * 1_000
        open_api(node)
        await call(node, "PUT", "/v1/tenants/other", {})

        def schedule(name, at_ms, **template):
            return {"name": name, "every_s": 3_600, "anchor_at": format_instant(at_ms), "overlap": "forbid", "job_template": template}

        async def count_started(queue, tenant):
            page = await call(node, "GET", f"/v1/jobs?queue={queue}&status=QUEUED&limit=1000", Wheelsched_Tenant=tenant)
            return len(page["jobs"])

        crowd = [schedule(f"s{number}", due_ms, queue="crowd", **crowd_options) for number in range(CROWD)]
        for start in range(0, CROWD, 100):
            await call(node, "POST", "/v1/schedules:batch", {"schedules": crowd[start : start + 100]}, Wheelsched_Tenant=tenant)
        await call(node, "POST", "/v1/schedules", schedule("report", due_ms + 2_000, queue="reports", **options))
        occurrences = node.dispatcher.occurrences
        monkeypatch.setattr(occurrences, "_is_automatic", False)  # so that the test can look after each slice
        await asyncio.sleep((due_ms - node.clock.wall_ms()) / 1000 + 5)
        while not await count_started("reports", "default"):
            assert await occurrences.run_once()
        assert await count_started("crowd", tenant) < (SLICE if options == PRECISE else CROWD / 2)  # a precise one is in the next slice
        while await occurrences.run_once():
            pass
        assert (await count_started("crowd", tenant), len(occurrences)) == (CROWD, 0)
