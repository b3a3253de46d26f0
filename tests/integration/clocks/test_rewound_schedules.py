"""Which runs of a schedule a rewind repeats, and where the schedule continues."""

import asyncio

import pytest

from tests.harness.wrong_clocks import DAY_MS, HOUR_MS, MINUTE_MS, YEAR_MS, open_site
from wheelsched.core.instants import format_instant, parse_instant

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]


async def put(site, name="s", **fields):
    template = {"queue": fields.pop("queue", "q"), **fields.pop("template", {})}
    return await site.call("PUT", f"/v1/schedules/{name}", {"job_template": template, **fields})


async def upcoming(site, name="s"):
    (run,) = (await site.call("GET", f"/v1/jobs?schedule={name}&status=SCHEDULED"))["jobs"]
    return run


async def put_hourly(site, **fields):
    first_ms = site.now_ms + 30 * MINUTE_MS
    await put(site, every_s=3_600, anchor_at=format_instant(first_ms), **fields)
    return first_ms


POLICIES = [
    pytest.param(overlap, missed_runs, marks=() if missed_runs == "run_all" else pytest.mark.soak)
    for overlap in ("allow", "forbid", "replace", "buffer_one")
    for missed_runs in ("run_latest", "run_all", "skip")
]


@pytest.mark.parametrize(("overlap", "missed_runs"), POLICIES)
async def test_the_next_run_returns_with_its_id_and_no_waiting_run_starts_early(overlap, missed_runs):
    async with open_site() as site:
        first_ms = await put_hourly(site, overlap=overlap, missed_runs={"policy": missed_runs})
        before = await upcoming(site)
        await site.set_clocks(DAY_MS)
        assert (await site.job(before["job_id"]))["status"] != "SCHEDULED"
        await site.correct_clocks()
        (run,) = (await site.call("GET", "/v1/jobs?schedule=s"))["jobs"]
        assert (run["job_id"], run["status"], parse_instant(run["fire_at"])) == (before["job_id"], "SCHEDULED", first_ms)
        assert (await site.call("GET", "/v1/schedules/s/runs"))["skipped"] == []
        await site.restart(down_ms=first_ms - site.now_ms - 2_000)
        assert [job["job_id"] for job in await site.claim(wait_s=5)] == [before["job_id"]]


@pytest.mark.parametrize(
    ("error_ms", "acknowledges", "is_flow", "runs_again"),
    [
        (DAY_MS, False, False, False),
        (YEAR_MS, False, False, True),
        (YEAR_MS, True, False, False),
        (YEAR_MS, False, True, True),
        (YEAR_MS, True, True, False),
    ],
)
async def test_a_run_is_repeated_only_if_it_was_a_day_early_and_not_acknowledged(error_ms, acknowledges, is_flow, runs_again):
    async with open_site() as site:
        await site.call("PUT", "/v1/queues/q", {"retention_s": 0})
        await put_hourly(site, template={"tasks": {"a": {"queue": "q"}}} if is_flow else {})
        await site.set_clocks(error_ms)
        (early,) = await site.claim()
        if acknowledges:
            await site.call("POST", f"/v1/attempts/{early['lease_token']}:acknowledge")
        await site.complete(early)
        await site.correct_clocks()
        await asyncio.sleep(3)
        await site.restart(down_ms=parse_instant(early["scheduled_for"]) - site.now_ms - 4_000)
        await asyncio.sleep(6)
        keys = [job["idempotency_key"] for job in await site.drain()]
        assert keys.count(early["idempotency_key"]) == runs_again


async def test_the_time_under_the_wrong_clock_counts_as_an_outage_and_the_intervals_have_no_gap():
    async with open_site() as site:
        await put(site, every_s=1, missed_runs={"policy": "run_all"})
        await asyncio.sleep(2)
        runs = await site.drain()
        await site.set_clocks(YEAR_MS)
        await site.correct_clocks()
        runs = sorted(runs + await site.drain(), key=lambda run: run["scheduled_for"])
        times_ms = [parse_instant(run["scheduled_for"]) for run in runs]
        assert times_ms == list(range(times_ms[0], site.now_ms - 1, 1_000))[: len(times_ms)] and site.now_ms - times_ms[-1] < 2_000
        assert [run["data_interval"]["from"] for run in runs[1:]] == [run["data_interval"]["to"] for run in runs[:-1]]


async def test_what_users_did_to_schedules_survives():
    async with open_site() as site:
        first_ms = await put_hourly(site)
        cancelled = await upcoming(site)
        await site.call("DELETE", f"/v1/jobs/{cancelled['job_id']}")
        await put(site, "manual", queue="manual")
        manual = await site.call("POST", "/v1/schedules/manual/runs", {"delay_s": 7_200})
        await put(site, "paused", cron="0 3 * * *", time_zone="Europe/Berlin", queue="paused")
        paused = await upcoming(site, "paused")
        await site.set_clocks(YEAR_MS)
        await put(site, "new", every_s=600, queue="new")
        await site.call("POST", "/v1/schedules/paused:pause")
        await site.correct_clocks()
        assert parse_instant((await upcoming(site))["fire_at"]) == first_ms + HOUR_MS
        assert (await upcoming(site, "manual"))["fire_at"] == manual["fire_at"]
        assert site.seconds_until((await upcoming(site, "new"))["fire_at"]) == pytest.approx(600, abs=10)
        await site.call("POST", "/v1/schedules/paused:resume")
        assert (await upcoming(site, "paused"))["job_id"] == paused["job_id"]
