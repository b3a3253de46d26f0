"""Airflow's exports, and DAG files that are read without running them."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.support.imports_reference import only, refusal, the_settings
from wheelsched.core.errors import InvalidRequest
from wheelsched.cron.importers import ImportPlan, read_airflow

TOKYO = 'pendulum.datetime(2026, 1, 1, tz="Asia/Tokyo")'


def read(text: str, **settings: Any) -> ImportPlan:
    return read_airflow(text, the_settings(**settings))


def exported(timetable: str, **members: Any) -> str:
    return json.dumps({"dag_id": "nightly", "timetable_summary": timetable, **members})


@pytest.mark.parametrize("member", ["next_dagrun_run_after", "next_dagrun_create_after"])
def test_the_next_run_of_an_export_shows_that_its_zone_is_wrong(member: str) -> None:
    text = exported("20 1 * * *", timezone="UTC", **{member: "2026-12-24T16:20:00Z"})
    plan = read(text)
    assert "next run is at 2026-12-24T16:20:00Z" in refusal(plan) and "--zone" in refusal(plan)
    assert plan.problems[0].names == ("nightly",)
    assert only(read(text, zone="Asia/Tokyo")).time_zone == "Asia/Tokyo"


def test_a_zone_that_cannot_be_checked_is_noted() -> None:
    assert any("installation's default" in note.what for note in read(exported("20 1 * * *", timezone="UTC")).notes)


def test_an_interval_is_anchored_at_the_next_run() -> None:
    text = exported("2:00:00", start_date="2026-01-01T00:00:00Z", next_dagrun_run_after="2026-11-05T09:17:00Z")
    assert only(read(text)).spec()["anchor_at"] == "2026-11-05T09:17:00Z"


@pytest.mark.parametrize(
    ("timetable", "cron"),
    [
        ("5 9 * * SAT-SUN", "5 9 * * SUN,SAT"),
        ("5 22-2 * * *", "5 22,23,0-2 * * *"),
        ("5 9 * * L5", "5 9 * * FRIL"),
        ("5 9 * * * 0", "5 9 * * *"),
    ],
)
def test_the_syntax_of_croniter_is_translated(timetable: str, cron: str) -> None:
    schedule = only(read(exported(timetable)))
    assert (schedule.cron, schedule.divergence) == (cron, None)


@pytest.mark.parametrize(
    "log",
    [
        "[2026-12-25T10:00:00.100+0000] {plugins.py:37} INFO - setup plugin example",
        "\x1b[2m2026-12-25T10:00:00.100Z\x1b[0m [info] loaded",
        "/opt/airflow/settings.py:9 DeprecationWarning: old\n  warn(message)",
    ],
)
def test_log_lines_around_the_json_are_ignored(log: str) -> None:
    plan = read("".join(f"{log}\n[{exported('5 3 * * *', dag_id=name, end_date='None')}]\n" for name in "ab"))
    assert ([schedule.name for schedule in plan.schedules], plan.problems) == (["a", "b"], ())


@pytest.mark.parametrize(
    ("timetable", "what"),
    [
        ("Asset or 5 * * * *", "runs on asset updates or at 5 * * * *"),
        ("10 1 * * *, 40 2 * * *", "several cron expressions"),
        ("relativedelta(months=+1)", "a calendar interval"),
        ("AfterWorkdayTimetable", "neither a cron expression nor a timedelta"),
        ("0 9 * * * 30", "the seconds field (the last) is '30'"),
    ],
)
def test_other_timetables_are_named_for_what_they_are(timetable: str, what: str) -> None:
    assert what in refusal(read(exported(timetable)))


def test_a_missing_page_stops_pruning() -> None:
    plan = read(f'{{"dags": [{exported("@daily")}], "total_entries": 2}}')
    assert len(plan.schedules) == 1 and "1 of 2 DAGs" in plan.unidentified[0].what


@pytest.mark.parametrize(
    ("text", "when", "zone"),
    [
        ('from airflow import DAG\nwith DAG("nightly", schedule="5 3 * * *"):\n    pass', "5 3 * * *", "UTC"),
        (f'dag = DAG(dag_id="nightly", schedule_interval="@daily", start_date={TOKYO})', "@daily", "Asia/Tokyo"),
        (f'args = {{"start_date": {TOKYO}}}\nDAG("nightly", schedule="@quarterly", default_args=args)', "0 0 1 */3 *", "Asia/Tokyo"),
        ('DAG("nightly", schedule="@daily", start_date=datetime(2026, 1, 1, tzinfo=ZoneInfo("Asia/Tokyo")))', "@daily", "Asia/Tokyo"),
        ('DAG("nightly", schedule="@daily", start_date=pendulum.today("Asia/Tokyo").add(days=-1))', "@daily", "Asia/Tokyo"),
        (
            f'DAG("nightly", timetable=CronTriggerTimetable("5 3 * * *", timezone="Asia/Seoul"), start_date={TOKYO})',
            "5 3 * * *",
            "Asia/Seoul",
        ),
        ("import datetime as dt\n@dag(schedule=dt.timedelta(hours=2))\ndef nightly(): pass\nnightly()", "every 7200 s", "UTC"),
        (
            'def make(name, when):\n    return DAG(name, schedule=when)\nfor n in ["nightly"]: globals()[n] = make(n, "@daily")',
            "@daily",
            "UTC",
        ),
        (
            'try: from airflow.sdk import DAG\nexcept ImportError: from airflow import DAG\nDAG("nightly", schedule="@daily")',
            "@daily",
            "UTC",
        ),
    ],
)
def test_a_dag_file_gives_the_times_and_the_zone(text: str, when: str, zone: str) -> None:
    schedule = only(read(text))
    assert (schedule.name, schedule.when, schedule.time_zone) == ("nightly", when, zone)


def test_a_dag_file_gives_the_bounds_and_policies() -> None:
    text = f'DAG("a", schedule="@daily", start_date={TOKYO}, end_date=datetime(2030, 1, 1), catchup=True, max_active_runs=1)'
    spec = only(read(text, zone="Europe/Berlin")).spec()
    assert (spec["time_zone"], spec["start_at"], spec["end_at"]) == ("Asia/Tokyo", "2025-12-31T15:00:00Z", "2029-12-31T23:00:00.001Z")
    assert (spec["missed_runs"], spec["overlap"]) == ({"policy": "run_all"}, "buffer_one")


@pytest.mark.parametrize(
    ("text", "what", "names"),
    [
        ('DAG("a", schedule=Variable.get("when"))', "Variable.get('when') is only known at run time", ("a",)),
        ('DAG("a", schedule="@daily" if live else None)', "only known at run time", ("a",)),
        ('from common import args\nDAG("a", schedule="@daily", default_args=args)', "args is imported from common", ("a",)),
        ('if live: DAG("a", schedule="@daily")', "under the condition on line 1", ("a",)),
        ('DAG("a", schedule="@daily", **more)', "more is only known", ("a",)),
        ('dag = DAG("a", schedule="@daily")\ndag.catchup = True', "line 2 changes its catchup", ("a",)),
        ('DAG("a")', "daily in Airflow 2 and never in Airflow 3", ("a",)),
        ('@dag(schedule="@daily")\ndef a(): pass\nregister(a)', "cannot be followed", ("a",)),
        ('DAG(f"a-{stage}", schedule="@daily")', "dag_id is unknown", ()),
        ('dags = [DAG(name, schedule="@daily") for name in names]', "cannot be followed", ()),
        ('class Mine(DAG): pass\nMine("a", schedule="@daily")', "Mine(...) may create a DAG", ()),
    ],
)
def test_what_only_airflow_knows_is_a_problem_that_names_the_export(text: str, what: str, names: tuple[str, ...]) -> None:
    plan = read(text)
    assert what in refusal(plan) and "airflow dags details" in refusal(plan)
    assert plan.problems[0].names == names


@pytest.mark.parametrize(
    "text",
    [
        'DAG("a", schedule=None)',
        'DAG("a", schedule="@once")',
        'DAG("a", schedule=[orders])',
        'DAG("a", schedule=Asset("x") | Asset("y"))',
        'from airflow.sdk import DAG\nDAG("a")',
        '@dag(schedule="@daily")\ndef a(): pass',
    ],
)
def test_a_dag_without_recurring_runs_is_skipped(text: str) -> None:
    plan = read(text)
    assert (plan.schedules, plan.problems, plan.skipped) == ((), (), 1)


def test_a_module_without_a_dag_is_rejected() -> None:
    with pytest.raises(InvalidRequest, match="has no DAG"):
        read("x = 1")
