"""Seeded random expressions run at the same times after an import as they do by croniter and by Celery's own `crontab`."""

from __future__ import annotations

import json
import os
import random
from datetime import UTC, datetime

import pytest
from celery import Celery
from celery.schedules import crontab
from croniter import croniter

from tests.support.imports_reference import NOW_MS, ZONES, the_settings
from wheelsched.cron.importers import ImportPlan, read_airflow, read_celery_beat
from wheelsched.cron.importers.plan import timing_of

pytestmark = pytest.mark.slow

COUNT = 5_000 if os.environ.get("WHEELSCHED_TEST_ALL") else 150
RUNS = 20
NOW = datetime.fromtimestamp(NOW_MS / 1000, UTC)
WEEKDAYS = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")


def random_field(rng: random.Random, low: int, high: int, extras: tuple[str, ...] = ()) -> str:
    def item() -> str:
        first, last, step = rng.randint(low, high), rng.randint(low, high), rng.choice([1, 2, 3, 5, 7, 15, 40])
        forms = [f"{first}", f"{first}", f"{first}-{last}", f"{first}-{last}/{step}", f"*/{step}", f"{low}-{high}", f"{first}/{step}"]
        return rng.choice(extras if extras and rng.random() < 0.25 else forms)

    return "*" if rng.random() < 0.35 else ",".join(item() for _ in range(rng.choice([1, 1, 1, 2, 3])))


def random_times(rng: random.Random) -> list[str]:
    """Return the minute and hour. Most run once a day, so that twenty runs also test the days."""
    return ["5", "9"] if rng.random() < 0.6 else [random_field(rng, 0, 59), random_field(rng, 0, 23)]


def next_runs(plan: ImportPlan) -> list[int]:
    (schedule,) = plan.schedules
    return list(timing_of(schedule, ZONES).upcoming(NOW_MS, RUNS))


def test_a_dag_runs_when_croniter_says() -> None:
    rng, compared = random.Random(1), 0
    for _ in range(COUNT):
        day = random_field(rng, 1, 31, ("L", "15W", "?", "*"))
        weekday = random_field(rng, 0, 7, ("MON#2", "L5", "0#5", "1-3#1", "sat-tue", "?", "*", *WEEKDAYS))
        source = " ".join([*random_times(rng), day, random_field(rng, 1, 12, ("jan", "nov-feb")), weekday])
        plan = read_airflow(json.dumps({"dag_id": "a", "timetable_summary": source, "catchup": False}), the_settings())
        if not plan.problems:
            theirs = croniter(source, NOW)
            assert next_runs(plan) == [round(theirs.get_next(float) * 1000) for _ in range(RUNS)], (source, plan.schedules[0].cron)
            compared += 1
    print(f"compared {compared} of {COUNT}")
    assert compared > COUNT * 0.7


def test_a_beat_entry_runs_when_celery_says() -> None:
    rng, compared, app = random.Random(2), 0, Celery(set_as_current=False)
    for _ in range(COUNT):
        texts = [*random_times(rng), random_field(rng, 0, 6, WEEKDAYS), random_field(rng, 1, 31), random_field(rng, 1, 12, ("jan",))]
        fields = dict(zip(("minute", "hour", "day_of_week", "day_of_month", "month_of_year"), texts, strict=True))
        plan = read_celery_beat(json.dumps({"a": {"task": "t", "schedule": {"crontab": fields}}}), the_settings())
        if not plan.problems:
            times = [NOW]
            theirs = crontab(**fields, app=app, nowfun=lambda times=times: times[-1])
            for _ in range(RUNS):
                times.append(times[-1] + theirs.remaining_estimate(times[-1]))
            assert next_runs(plan) == [round(time.timestamp() * 1000) for time in times[1:]], (fields, plan.schedules[0].cron)
            compared += 1
    print(f"compared {compared} of {COUNT}")
    assert compared > COUNT * 0.4
