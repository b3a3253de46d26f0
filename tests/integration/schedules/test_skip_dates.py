"""Schedules with `skip_dates`."""

from __future__ import annotations

import random
from datetime import date, datetime, timedelta
from importlib.resources import files
from itertools import pairwise
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from tests.support.scheduling import scheduling
from wheelsched.cli.schedules.command import preview_here
from wheelsched.client.schedules import NewSchedule
from wheelsched.core.instants import parse_instant
from wheelsched.cron import ScheduleTiming, ZoneData, parse
from wheelsched.cron.holidays import DAY_MS, parse_day

DAILY = {"cron": "0 8 * * *", "time_zone": "Asia/Tokyo"}  # at 23:00 UTC on the day before
ZONES = ZoneData.of_package()


@pytest.mark.quick
@pytest.mark.parametrize(
    ("zone", "around"),
    [
        ("Europe/Berlin", "2026-03-29"),
        ("America/Santiago", "2026-09-06"),  # midnight is skipped
        ("America/Havana", "2023-11-05"),  # midnight is repeated
        ("America/St_Johns", "2006-10-29"),  # the clock goes back from 00:01 to the day before
        ("Pacific/Apia", "2011-12-30"),  # a whole day is skipped
        ("Europe/Berlin", "2726-10-31"),
    ],
)
@pytest.mark.parametrize("pattern", ["*/20 * * * *", "0 0 * * *", "30 2,23 * * *", 25_200_000, 3_600_000])
def test_a_timing_has_exactly_the_runs_that_are_on_other_local_dates(zone: str, around: str, pattern: str | int) -> None:
    rng, middle = random.Random(1), date.fromisoformat(around)
    first_ms = (parse_day(around) - 8) * DAY_MS
    whole = (
        ScheduleTiming.of_interval(pattern, first_ms)
        if isinstance(pattern, int)
        else ScheduleTiming.of_cron(parse(pattern), ZONES.zone(zone))
    )
    with files("tzdata").joinpath("zoneinfo", "UTC" if isinstance(pattern, int) else zone).open("rb") as file:
        local = ZoneInfo.from_file(file)  # the system's copy may be of another version
    every = whole.upcoming(first_ms - 1, whole.count(first_ms, first_ms + 16 * DAY_MS))
    for _ in range(8):
        dates = {middle + timedelta(days) for days in rng.sample(range(-2, 3), rng.randint(1, 4))}
        timing = whole.skipping(parse_day(day.isoformat()) for day in dates)
        runs = [at_ms for at_ms in every if datetime.fromtimestamp(at_ms / 1000, local).date() not in dates]
        assert timing.upcoming(first_ms - 1, len(runs)) == runs
        assert all(timing.last_before(later) == earlier == timing.stretch_from(later) for earlier, later in pairwise(runs))
        from_ms, to_ms = sorted(first_ms + rng.randrange(4 * DAY_MS, 12 * DAY_MS) for _ in range(2))
        assert timing.count(from_ms, to_ms) == sum(from_ms <= at_ms < to_ms for at_ms in runs)


@pytest.mark.parametrize(
    ("pattern", "days"), [(DAILY, ["05", "08", "09"]), ({"every_s": 86_400, "anchor_at": "2026-01-05T23:00:00Z"}, ["05", "06", "09"])]
)
async def test_runs_previews_and_the_forecast_leave_the_dates_out(pattern: dict[str, Any], days: list[str]) -> None:
    wanted, spec = [f"2026-01-{day}T23:00:00Z" for day in days], pattern | {"skip_dates": ["2026-01-08", "2026-01-07", "2026-01-08"]}
    async with scheduling() as api:
        made = await api.put("s", **spec)
        assert (made["skip_dates"], made["next_runs"][:3]) == (["2026-01-07", "2026-01-08"], wanted)
        assert (await api.put("s", **spec))["version"] == 1
        assert await api.preview(api.now, 3, **spec) == wanted == preview_here(spec, name=None, after=api.now, count=3)["next_runs"]
        for day in range(5, 10):
            minutes = (await api.good("GET", f"/v1/forecast?from=2026-01-0{day}T22:00:00Z&to=2026-01-0{day}T23:30:00Z"))["minutes"]
            assert len(minutes) == (f"0{day}" in days)
        await api.to("2026-01-10T00:00:00Z")
        assert await api.fired("s") == wanted and (await api.get("s"))["skipped"] == {}
        assert all(one["data_interval"]["to"] == other["data_interval"]["from"] for one, other in pairwise(await api.runs("s")))


async def test_changing_the_dates_moves_the_next_run_and_keeps_one_that_waits_for_its_jitter() -> None:
    async with scheduling() as api:
        await api.put("s", jitter_s=3_600, **DAILY)
        assert (await api.patch("s", skip_dates=["2026-01-06"]))["next_runs"][0] == "2026-01-06T23:00:00Z"
        assert (await api.patch("s", overlap="forbid"))["skip_dates"] == ["2026-01-06"]
        assert (await api.patch("s", skip_dates=None))["next_runs"][0] == "2026-01-05T23:00:00Z"
        await api.to("2026-01-05T23:00:01Z")
        assert (await api.patch("s", skip_dates=["2026-01-07"]))["next_runs"][:2] == ["2026-01-05T23:00:00Z", "2026-01-07T23:00:00Z"]


async def test_a_backfill_leaves_the_dates_out() -> None:
    async with scheduling() as api:
        await api.put("s", skip_dates=["2026-01-01", "2026-01-03"], **DAILY)
        for dry_run in (True, False):
            span = {"from": "2025-12-31T00:00:00Z", "to": "2026-01-04T00:00:00Z", "dry_run": dry_run}
            assert await api.good("POST", "/v1/schedules/s:backfill", span) == {"created": 2, "skipped": 0, "existing": 0}
        assert [tuple(run["data_interval"].values()) for run in (await api.runs("s"))[:2]] == [
            ("2025-12-30T23:00:00Z", "2026-01-01T23:00:00Z"),
            ("2026-01-01T23:00:00Z", "2026-01-03T23:00:00Z"),
        ]


@pytest.mark.parametrize(
    ("policy", "days", "skipped"), [("run_all", [5, 7], {}), ("run_latest", [7], {"superseded": 1}), ("skip", [], {"missed": 2})]
)
async def test_catch_up_after_downtime_leaves_the_dates_out(policy: str, days: list[int], skipped: dict[str, int]) -> None:
    async with scheduling() as api:
        await api.put("s", skip_dates=["2026-01-07", "2026-01-09"], missed_runs={"policy": policy}, **DAILY)
        api.node.clock.advance(ms=parse_instant("2026-01-09T12:00:00Z") - api.node.now_ms)
        await api.node.advance(s=1)
        assert [job["scheduled_for"] for job in await api.work()] == [f"2026-01-0{day}T23:00:00Z" for day in days]
        assert (await api.get("s"))["skipped"] == skipped


async def test_dates_are_validated_and_a_thousand_are_accepted() -> None:
    dates = [(date(2026, 1, 5) + timedelta(days)).isoformat() for days in range(1_001)]
    async with scheduling() as api:
        for wrong in ("2027-02-29", "20271225", "2027-12-25T00:00:00Z", "2027-12-25\n", 5):
            body = DAILY | {"skip_dates": ["2027-12-24", wrong]}
            assert await api.refused("POST", "/v1/schedules:preview", body) == (400, "invalid-request", ["/skip_dates/1"])
        assert await api.refused("POST", "/v1/schedules:preview", {"skip_dates": dates}) == (400, "invalid-request", ["/skip_dates"])
        assert (await api.put("s", every_s=1, skip_dates=dates[:-1]))["next_runs"][0] == f"{dates[-1]}T00:00:00Z"


def test_the_sdk_takes_dates_and_strings() -> None:
    assert NewSchedule("s", "q", skip_dates=(date(2027, 12, 25), "2027-12-26")).body()["skip_dates"] == ["2027-12-25", "2027-12-26"]
    with pytest.raises(TypeError, match="list of dates"):
        NewSchedule("s", "q", skip_dates="2027-12-25").body()


@pytest.mark.parametrize("end_day", [-1, 900])
def test_a_long_series_of_skipped_days_is_walked_only_once(end_day: int, monkeypatch: pytest.MonkeyPatch) -> None:
    day_ms, days = 86_400_000, {3, *range(10, 1_000), 1_005}
    timing = ScheduleTiming.of_interval(day_ms, 0, -1, max(end_day * day_ms, -1)).skipping(days)
    for day in (0, 2, 9, 500, 2, 999, 1_004, 8, 1_100):
        wanted = next(later for later in range(day + 1, 2_000) if later not in days)
        assert timing.next_after(day * day_ms) == (-1 if 0 <= end_day <= wanted else wanted * day_ms)
    monkeypatch.setattr(ScheduleTiming, "_skipped_span", lambda *_: pytest.fail("the skipped days were walked again"))
    assert timing.next_after(9 * day_ms) == (1_000 * day_ms if end_day < 0 else -1)
