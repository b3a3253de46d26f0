"""After a downtime or a leap, a job that finishes later expires on time, unless a rewind may need it."""

import asyncio

import pytest

from tests.harness.wrong_clocks import DAY_MS, MINUTE_MS, YEAR_MS, open_site
from wheelsched.core.errors import JobFinished
from wheelsched.core.instants import parse_instant

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]
QUICK = {"scheduler": {"purge_interval_s": 0.2}}


async def stored(site):
    await asyncio.sleep(1)
    return {job["job_id"] for job in (await site.call("GET", "/v1/jobs?limit=1000"))["jobs"]}


@pytest.mark.parametrize("count", [1, pytest.param(3, marks=pytest.mark.soak)])
async def test_after_a_downtime_new_jobs_expire_and_older_ones_wait_for_a_confirmation(count):
    async with open_site(count, **QUICK) as site:
        await site.call("PUT", "/v1/queues/day", {"retention_s": 86_400})
        await site.call("PUT", "/v1/queues/q", {"retention_s": 0})
        older = {await site.create("day"), await site.create("own", retention_s=86_400)}
        await site.drain("day"), await site.drain("own")
        await site.create()  # this one finishes after the downtime
        await site.restart(down_ms=2 * DAY_MS)
        await site.create()
        own = await site.create(retention_s=60)
        assert len(await site.drain()) == 3 and await stored(site) == {*older, own}
        site.skipped_ms += 2 * MINUTE_MS
        await site.set_clocks(0)
        assert await stored(site) == older

        found = await site.call("POST", "/v1/cluster:rewind", {"dry_run": True})
        assert (found["groups"], found["deletion_delay_s"]) == (0, pytest.approx(2 * 86_400, abs=60)) and await stored(site) == older
        await site.call("POST", "/v1/cluster:rewind")
        assert await stored(site) == set()


@pytest.mark.parametrize("fields", [{}, {"retention_s": 60}], ids=["queue", "own"])
async def test_a_leap_deletes_no_earlier_key_and_no_job_that_the_rewind_brings_back(fields):
    async with open_site(**QUICK) as site:
        await site.call("PUT", "/v1/queues/q", {"retention_s": 0})
        keyed = (await site.call("POST", "/v1/jobs", {"queue": "q", **fields}, Idempotency_Key="k"))["job_id"]
        (claimed,) = await site.claim()
        skipped = await site.create(delay_s=3_600, start_deadline_s=60, **fields)
        await site.set_clocks(YEAR_MS)
        await site.complete(claimed)
        await site.set_clocks(YEAR_MS + 2 * MINUTE_MS)
        assert await stored(site) == ({skipped} if fields else {keyed, skipped}) and (await site.job(skipped))["status"] == "SKIPPED"
        await site.correct_clocks()
        assert (await site.job(skipped))["status"] == "SCHEDULED"
        if fields:  # the job's own retention has ended on the steady clock, but its key remains
            with pytest.raises(JobFinished):
                await site.call("POST", "/v1/jobs", {"queue": "q", **fields}, Idempotency_Key="k")


async def test_a_run_that_is_discarded_after_a_downtime_can_be_backfilled_again():
    async with open_site() as site:
        await site.call("PUT", "/v1/schedules/s", {"every_s": 3_600, "job_template": {"queue": "q"}})
        await site.restart(down_ms=DAY_MS + 30 * MINUTE_MS)
        (run,) = await site.drain()
        await site.call("POST", f"/v1/jobs/{run['job_id']}:discard", {"finished": True})
        body = {"from": run["scheduled_for"], "to": "2100-01-01T00:00:00Z"}
        for more, created in (({}, 0), ({"again": True, "dry_run": True}, 1), ({"again": True}, 1)):
            assert (await site.call("POST", "/v1/schedules/s:backfill", body | more))["created"] == created
        assert [parse_instant(job["scheduled_for"]) for job in await site.drain()] == [parse_instant(run["scheduled_for"])]
