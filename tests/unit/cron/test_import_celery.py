"""Celery beat: JSON and dumps, its settings, and days that must match both fields."""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import date
from decimal import Decimal
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.imports_reference import NOW_MS, only, ours, refusal, sunday_0, the_settings, theirs
from wheelsched.core.errors import InvalidRequest
from wheelsched.cron.importers import ImportPlan, ScheduleToImport, read_celery_beat


def test_a_python_module_is_rejected_with_the_command_to_use() -> None:
    with pytest.raises(InvalidRequest, match="wheelsched import celery-beat --app MODULE"):
        read_celery_beat('beat_schedule = {"a": {"task": "t", "schedule": 30}}', the_settings())


@pytest.mark.parametrize(
    ("text", "what"), [('{"a": ', "line 1, column 7: not JSON"), ('{"a": {"task": "t", "schedule": NaN}}', "NaN is not a JSON value")]
)
def test_what_cannot_be_read_at_all_is_told_with_its_line(text: str, what: str) -> None:
    with pytest.raises(InvalidRequest, match=what):
        read_celery_beat(text, the_settings())


# JSON


def entry(**given: Any) -> dict[str, Any]:
    return {"task": "t", "schedule": 30, **given}


def planned(**given: Any) -> ScheduleToImport:
    return only(read_celery_beat(json.dumps({"timezone": "UTC", "beat_schedule": {"a": entry(**given)}}), the_settings()))


def refused(**given: Any) -> str:
    return refusal(read_celery_beat(json.dumps({"a": entry(**given)}), the_settings(zone="UTC")))


def test_the_json_form() -> None:
    schedule = planned(schedule={"crontab": {"minute": 0, "hour": "8-18/2"}}, args=[1], kwargs={"b": 2}, options={"queue": "q"})
    assert (schedule.cron, schedule.time_zone) == ("0 8,10,12,14,16,18 * * *", "UTC")
    assert schedule.job_template == {"queue": "q", "payload": {"task": "t", "args": [1], "kwargs": {"b": 2}}, "timeout_s": 3_153_600_000}
    assert planned(schedule={"every_s": 0.5 + 1}).every_s == 1.5
    assert planned(schedule={"timedelta": {"minutes": 2}}).every_s == 120
    assert planned(enabled=False).paused
    assert planned(options={"time_limit": 60}).job_template["timeout_s"] == 60


@pytest.mark.parametrize(
    ("given", "what"),
    [
        ({"schedule": None}, "schedule is missing"),
        ({"schedule": "0 5 * * *"}, "'0 5 * * *', which is not a schedule"),
        ({"schedule": True}, "which is not a schedule"),
        ({"schedule": 0}, "the interval of 0 s must be above 0"),
        ({"schedule": 0.2}, "every_s would be 0.2, outside 1 to"),
        ({"schedule": {"solar": ["sunset", 1, 2]}}, "follows the sun"),
        ({"schedule": {"clocked": "2026-12-01"}}, "runs once"),
        ({"schedule": {"crontab": {"minute": 60}}}, "minute 60 is out of Celery's range 0-59"),
        ({"schedule": {"crontab": {"day_of_week": "7"}}}, "day of week 7 is out of Celery's range 0-6"),
        ({"schedule": {"crontab": {"minute": "5/15"}}}, "write 5-59/15"),
        ({"schedule": {"crontab": {"minute": "*/0"}}}, "the step '0'"),
        ({"schedule": {"crontab": {"minute": "H"}}}, "minute 'H' is not a valid value"),
        ({"schedule": {"crontab": {"minute": ""}}}, "minute ''"),
        ({"schedule": {"crontab": {"minute": []}}}, "minute is empty"),
        ({"schedule": {"crontab": {"minutes": 5}}}, "crontab(...) has minutes"),
        ({"schedule": {"crontab": {"day_of_month": 31, "month_of_year": 2}}}, "never occurs"),
        ({"task": None}, "task is missing"),
        ({"args": {}}, "args is {}, not a list"),
        ({"crontab": {}}, "crontab is not a known field"),
        ({"options": {"countdown": 60}}, "options.countdown cannot be imported"),
        ({"options": {"time_limt": 60}}, "did you mean time_limit?"),
        ({"options": {"routing_key": "x"}}, "give that with --queue"),
        ({"options": {"expires": "2030-01-01T00:00:00Z"}}, "not a duration"),
        ({"schedule": 5_400, "relative": True}, "beat rounds each run"),
    ],
)
def test_what_cannot_be_taken_over_names_the_entry(given: dict[str, Any], what: str) -> None:
    description = refused(**given)
    assert description.startswith("entry a: ") and what in description, description


def test_options_without_a_counterpart_are_told() -> None:
    schedule = planned(options={"queue": {"name": "low prio"}, "priority": 9, "routing_key": "x", "time_limit": 900000})
    assert schedule.job_template["queue"].startswith("low-prio-") and schedule.job_template["timeout_s"] == 900_000
    assert all(text in " ".join(schedule.warnings) for text in ("'low prio' is not a valid queue name", "routing_key, priority"))


@pytest.mark.parametrize(("every_s", "when"), [(300, "every 300 s"), (3_600, "0 * * * *"), (86_400, "0 0 * * *")])
def test_a_relative_interval_runs_on_its_full_unit(every_s: int, when: str) -> None:
    text = json.dumps({"a": entry(schedule=every_s, relative=True)})
    schedule = only(read_celery_beat(text, replace(the_settings(), now_ms=NOW_MS + 17_000)))
    assert (schedule.when, schedule.next_runs_ms[0] % 60_000) == (when, 0)


# Settings

REPORT = {"report": entry(task="shop.report", schedule={"crontab": {"hour": 7, "minute": 30}})}


def configured(zone: str | None = None, **settings: Any) -> ImportPlan:
    return read_celery_beat(json.dumps({"beat_schedule": REPORT} | settings), the_settings(zone=zone))


@pytest.mark.parametrize(
    "settings", [{"timezone": "Asia/Tokyo"}, {"TIME_ZONE": "Asia/Tokyo"}, {"TIME_ZONE": "UTC", "CELERY_TIMEZONE": "Asia/Tokyo"}]
)
def test_the_zone_is_found_under_each_of_its_names(settings: dict[str, str]) -> None:
    schedule = only(configured(**settings))
    assert (schedule.cron, schedule.time_zone) == ("30 7 * * *", "Asia/Tokyo")


def test_a_zone_that_the_file_does_not_settle_must_be_given() -> None:
    assert only(configured()).time_zone == "UTC"
    assert "--zone" in refusal(configured(enable_utc=False))
    assert only(configured("Asia/Tokyo", enable_utc=False)).time_zone == "Asia/Tokyo"
    assert "--zone" in refusal(read_celery_beat(json.dumps(REPORT), the_settings(zone=None)))


@pytest.mark.parametrize("routes", [{"shop.report": {"queue": "slow"}}, {"shop.r*": "slow"}, [[["x.*", "x"], ["*.report", "slow"]]]])
def test_routes_limits_and_the_starting_deadline_are_applied(routes: Any) -> None:
    schedule = only(configured(task_routes=routes, CELERYD_TASK_TIME_LIMIT=900, beat_cron_starting_deadline=120, broker_url="redis://"))
    assert (schedule.job_template["queue"], schedule.job_template["timeout_s"]) == ("slow", 900)
    assert schedule.missed_runs == {"policy": "run_latest", "starting_deadline_s": 120}


@pytest.mark.parametrize(
    ("settings", "what"),
    [
        ({"task_routes": ["shop.route"]}, "which only Celery can apply"),
        ({"task_annotations": {"*": {"time_limit": 5}}}, "task_annotations can change"),
        ({"beat_scheduler": "django_celery_beat.schedulers:DatabaseScheduler"}, "manage.py dumpdata"),
        ({"beat_novelty": 1}, "beat_novelty is not a known field"),
        ({"timezon": "Asia/Tokyo"}, "did you mean timezone?"),
    ],
)
def test_a_setting_that_cannot_be_applied_is_a_problem(settings: dict[str, Any], what: str) -> None:
    (problem,) = configured(**settings).problems
    assert what in str(problem)


# dumpdata


def row(model: str, pk: int, **fields: Any) -> dict[str, Any]:
    return {"model": f"django_celery_beat.{model}", "pk": pk, "fields": fields}


def task(pk: int, name: str, **fields: Any) -> dict[str, Any]:
    empty = {"interval": None, "crontab": None, "solar": None, "clocked": None, "args": "[]", "kwargs": "{}", "headers": "{}"}
    return row("periodictask", pk, **{**empty, "name": name, "task": "shop.t", "enabled": True, "one_off": False, **fields})


TABLES = [
    row(
        "crontabschedule",
        1,
        minute="*/15",
        hour="8-18",
        day_of_week="mon-fri",
        day_of_month="*",
        month_of_year="*",
        timezone="Europe/Berlin",
    ),
    row("intervalschedule", 7, every=10, period="minutes"),
    row("solarschedule", 1, event="sunset", latitude="1.0", longitude="2.0"),
    row("clockedschedule", 1, clocked_time="2026-12-01T00:00:00Z"),
    row("periodictasks", 1, last_update="2026-01-01T00:00:00Z"),
    {"model": "auth.user", "pk": 1, "fields": {}},
]


def test_a_dump_of_django_is_joined() -> None:
    rows = [
        *TABLES,
        task(1, "office", crontab=1, args='[1, "a"]', kwargs='{"b": 2}', queue="q", expire_seconds=30),
        task(
            2,
            "sync",
            interval=7,
            enabled=False,
            start_time="2026-11-01T00:00:00Z",
            expires="2027-01-01T00:00:00",
            priority=3,
            headers='{"a": 1}',
        ),
        task(3, "celery.backend_cleanup", task="celery.backend_cleanup", crontab=1),
    ]
    plan = read_celery_beat(json.dumps(rows), the_settings())
    assert not plan.problems
    office, sync = plan.schedules
    assert (office.cron, office.time_zone, office.place) == ("*/15 8-18 * * MON-FRI", "Europe/Berlin", "row 7 (office)")
    assert office.job_template["payload"] == {"task": "shop.t", "args": [1, "a"], "kwargs": {"b": 2}}
    assert (office.job_template["queue"], office.job_template["start_deadline_s"]) == ("q", 30)
    spec = sync.spec()
    assert (spec["every_s"], spec["anchor_at"], spec["start_at"], spec["end_at"], spec["paused"]) == (
        600,
        "2026-11-01T00:00:00Z",
        "2026-11-01T00:00:00Z",
        "2027-01-01T00:00:00Z",
        True,
    )
    assert any("headers, priority" in text or "priority" in text for text in sync.warnings)
    assert any("skipped celery.backend_cleanup" in note.what for note in plan.notes)


def test_an_interval_counts_from_its_last_run_and_numbers_pass_exactly() -> None:
    rows = [*TABLES, task(1, "x", interval=7, last_run_at="2026-11-05T08:53:00Z", args="[0.10000000000000000001]")]
    schedule = only(read_celery_beat(json.dumps(rows), the_settings()))
    assert schedule.next_runs_ms[0] == NOW_MS + 180_000
    assert schedule.job_template["payload"]["args"] == [Decimal("0.10000000000000000001")]


@pytest.mark.parametrize(
    ("fields", "what"),
    [
        ({"solar": 1}, "follows the sun"),
        ({"clocked": 1, "one_off": True}, "runs once; create a job"),
        ({"crontab": 1, "one_off": True}, "one_off cannot be imported: it runs once"),
        ({}, "neither crontab nor interval is set"),
        ({"crontab": 1, "interval": 7}, "are all set"),
        ({"crontab": 99}, "crontab 99 is not in the dump"),
        ({"crontab": 1, "args": "[1"}, "args is '[1', not JSON"),
        ({"crontab": 1, "kwargs": "[]"}, "kwargs is '[]', not an object"),
        ({"crontab": 1, "start_time": "soon"}, "start_time is 'soon', not a timestamp"),
        ({"crontab": 1, "expires": "2026-01-01T00:00:00Z"}, "it ended at 2026-01-01T00:00:00Z"),
    ],
)
def test_rows_that_cannot_be_taken_over_are_named(fields: dict[str, Any], what: str) -> None:
    description = refusal(read_celery_beat(json.dumps([*TABLES, task(1, "x", **fields)]), the_settings()))
    assert description.startswith("row 7 (x): ") and what in description, description


# Days


@pytest.mark.parametrize(
    ("days", "weekdays", "expected"),
    [
        ("1-7", "mon", "0 0 * * MON#1"),
        ("8-14,22-28", "mon,tue", "0 0 * * MON#2,TUE#2,MON#4,TUE#4"),
        ("29-31", "fri", "0 0 * * FRI#5"),
        ("*/2", "mon", "0 0 */2 * MON"),
        ("1,15", "mon-fri", "0 0 */31,15 * MON-FRI"),
        ("1", "mon", "0 0 */31 * MON"),
        ("13", "sun,fri", "0 0 13 * */7,FRI"),
        ("13", "0,3,6", "0 0 13 * */3"),
        ("13", "0-6", "0 0 13 * *"),
        ("1-31", "fri", "0 0 * * FRI"),
        ("25-5", "sun", "0 0 */31,2-5,25-31 * SUN"),
    ],
)
def test_days_of_both_fields_are_said_exactly(days: str, weekdays: str, expected: str) -> None:
    fields = {"minute": 0, "hour": 0, "day_of_month": days, "day_of_week": weekdays}
    assert planned(schedule={"crontab": fields}).cron == expected


def test_days_that_cron_cannot_say_are_refused() -> None:
    description = refused(schedule={"crontab": {"minute": 0, "hour": 0, "day_of_month": "13", "day_of_week": "fri"}})
    assert "Celery runs on days 13 that are also FRI" in description and "have the handler skip" in description


NAMES = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")


def celery_field(text: str, low: int, high: int) -> set[int]:
    """The values of a field by Celery's documentation: ranges pass the end of the field, a step counts what comes before it."""

    def number(word: str) -> int:
        return int(word) if word.isdigit() else NAMES.index(word[:3])

    found = set()
    for part in text.split(","):
        base, _, step = part.partition("/")
        if base == "*":
            values = list(range(low, high + 1))
        else:
            first, _, last = base.partition("-")
            values = [number(first)]
            while last and values[-1] != number(last):
                values.append(values[-1] + 1 if values[-1] < high else low)
        found.update(values[:: int(step or 1)])
    return found


def items(low: int, high: int, words: tuple[str, ...] = ()) -> st.SearchStrategy[str]:
    value = st.integers(low, high).map(str) | (st.sampled_from(words) if words else st.nothing())
    ranges = st.builds("{}-{}".format, value, value)
    return st.one_of(value, ranges, st.just("*"), st.builds("{}/{}".format, ranges | st.just("*"), st.integers(1, 40)))


def fields(low: int, high: int, words: tuple[str, ...] = ()) -> st.SearchStrategy[str]:
    return st.lists(items(low, high, words), min_size=1, max_size=3).map(",".join)


def read_crontab_call(**names: Any) -> ImportPlan:
    return read_celery_beat(json.dumps({"a": entry(schedule={"crontab": names})}), the_settings(zone="UTC"))


@pytest.mark.slow
@given(minute=fields(0, 59), hour=fields(0, 23))
def test_the_times_are_celerys(minute: str, hour: str) -> None:
    day = date(2028, 3, 31)
    found = ours(only(read_crontab_call(minute=minute, hour=hour)), day)
    assert found == theirs(celery_field(minute, 0, 59), celery_field(hour, 0, 23), lambda one: True, day)


@pytest.mark.slow
@given(
    day=fields(1, 31), month=st.just("*") | fields(1, 12), weekday=fields(0, 6, ("sun", "monday", "tue", "wednesday", "thu", "fri", "sat"))
)
def test_the_days_are_celerys_or_there_are_none(day: str, month: str, weekday: str) -> None:
    """Every translation is exact. What is refused has days that no star can be put before, or no date at all."""
    plan = read_crontab_call(minute="*/20", hour=9, day_of_month=day, month_of_year=month, day_of_week=weekday)
    days, months, weekdays = celery_field(day, 1, 31), celery_field(month, 1, 12), celery_field(weekday, 0, 6)
    if plan.problems:
        if "never occurs" not in plan.problems[0].what:
            assert 1 not in days and 0 not in weekdays, plan.problems[0]
        return

    def matches(one: date) -> bool:
        return one.day in days and one.month in months and sunday_0(one) in weekdays

    assert ours(only(plan)) == theirs({0, 20, 40}, {9}, matches), plan.schedules[0].cron


@pytest.mark.slow
@given(st.sets(st.integers(1, 31), min_size=1), st.sets(st.integers(0, 6), min_size=1))
def test_any_sets_of_days_are_said_exactly_or_refused(days: set[int], weekdays: set[int]) -> None:
    plan = read_crontab_call(minute=0, hour=12, day_of_month=sorted(days), day_of_week=sorted(weekdays))
    if plan.schedules:
        assert ours(only(plan)) == theirs({0}, {12}, lambda one: one.day in days and sunday_0(one) in weekdays)
    else:
        assert 1 not in days and 0 not in weekdays
