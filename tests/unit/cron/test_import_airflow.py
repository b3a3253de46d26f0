"""Airflow's exports."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.harness.node import open_test_node
from tests.support.imports_reference import NOW_MS, only, put, refusal, the_settings
from wheelsched.client import AsyncClient
from wheelsched.core.errors import InvalidRequest
from wheelsched.core.limits import TIMEOUT_S_LONG
from wheelsched.cron.importers import ImportPlan, read_airflow


def read(text: str, **settings: Any) -> ImportPlan:
    return read_airflow(text, the_settings(**settings))


def exported(timetable: str, **members: Any) -> str:
    return json.dumps({"dag_id": "nightly", "timetable_summary": timetable, "catchup": False, **members})


@pytest.mark.parametrize("member", ["next_dagrun_run_after", "next_dagrun_create_after"])
def test_the_next_run_of_an_export_shows_that_its_zone_is_wrong(member: str) -> None:
    text = exported("20 1 * * *", timezone="UTC", **{member: "2026-12-24T16:20:00Z"})
    plan = read(text)
    assert "next run is at 2026-12-24T16:20:00Z" in refusal(plan) and "--zone" in refusal(plan)
    assert plan.problems[0].names == ("nightly",)
    assert only(read(text, zone="Asia/Tokyo")).time_zone == "Asia/Tokyo"


def test_a_cron_expression_needs_a_zone_even_if_the_next_run_agrees() -> None:
    """In winter, a DAG in London runs at the same times as one in UTC."""
    assert "--zone" in refusal(read(exported("20 1 * * *", timezone="UTC", next_dagrun_run_after="2026-12-24T01:20:00Z"), zone=None))
    assert only(read(exported("2:00:00"), zone=None)).every_s == 7_200


@pytest.mark.parametrize(("catchup", "day", "is_behind"), [(True, "10-06", True), (True, "11-06", False), (False, "10-06", False)])
def test_the_runs_that_a_dag_has_yet_to_catch_up_are_reported(catchup: bool, day: str, is_behind: bool) -> None:
    schedule = only(read(exported("5 6 * * *", catchup=catchup, next_dagrun_run_after=f"2026-{day}T06:05:00Z")))
    assert any(f"schedules backfill nightly --from 2026-{day}T06:05:00Z" in text for text in schedule.warnings) == is_behind


def test_an_interval_is_anchored_at_the_next_run() -> None:
    text = exported("2:00:00", start_date="2026-01-01T00:00:00Z", next_dagrun_run_after="2026-11-05T09:17:00Z")
    assert only(read(text)).spec()["anchor_at"] == "2026-11-05T09:17:00Z"


@pytest.mark.parametrize(
    ("timetable", "cron"),
    [
        ("5 9 * * SAT-SUN", "5 9 * * SUN,SAT"),
        ("5 22-2 * * *", "5 0-2,22,23 * * *"),
        ("5 9 * * L5", "5 9 * * FRIL"),
        ("5 9 * * * 0", "5 9 * * *"),
        ("0 9 1 * */1", "0 9 1 * SUN-SAT"),
        ("0 9 1,L * *", "0 9 1,L * *"),
        ("@quarterly", "0 0 1 */3 *"),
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
        ("5 R * * *", "a random time"),
        ("0 9 1-7 * MON#2", "combines #"),
        ("0 9 * * * 30", "the seconds field (the last) is '30'"),
    ],
)
def test_other_timetables_are_named_for_what_they_are(timetable: str, what: str) -> None:
    assert what in refusal(read(exported(timetable)))


def test_a_missing_page_stops_pruning() -> None:
    plan = read(f'{{"dags": [{exported("@daily")}], "total_entries": 2}}')
    assert len(plan.schedules) == 1 and "1 of 2 DAGs" in plan.unidentified[0].what


def test_a_dag_file_is_rejected_with_the_export_to_use() -> None:
    with pytest.raises(InvalidRequest, match=r"/api/v2/dags/DAG/details.*airflow dags details DAG -o json"):
        read('from airflow import DAG\nDAG("nightly", schedule="5 3 * * *")')


@pytest.mark.parametrize(
    ("catchup", "active_max", "overlap"), [(True, 1, None), (True, 3, None), (False, 1, "buffer_one"), (False, 16, None)]
)
def test_max_active_runs_is_the_concurrency(catchup: bool, active_max: int, overlap: str | None) -> None:
    spec = only(read(exported("@hourly", catchup=catchup, max_active_runs=active_max))).spec()
    assert (spec["max_concurrency"], spec.get("overlap")) == (active_max, overlap)


async def test_a_dag_that_catches_up_skips_no_run_behind_a_long_one() -> None:
    async with open_test_node(serve=True, start_ms=NOW_MS - 1_000) as node:
        await put(node, only(read(exported("@hourly", catchup=True, max_active_runs=1))))
        await node.advance(s=1)
        async with AsyncClient(node.url) as client:
            for _ in range(5):
                await node.advance(s=3_600)
            runs = json.loads(await client.request("GET", "/v1/schedules/nightly/runs"))
    assert [job["status"] for job in runs["jobs"]].count("QUEUED") == 6 and not runs["skipped"]


def test_an_export_of_the_command_line_needs_to_be_told_about_catchup() -> None:
    text = json.dumps([{"dag_id": "0", "timetable_summary": "@daily", "max_consecutive_failed_dag_runs": "0", "is_stale": "False"}])
    assert "--no-catchup" in refusal(read(text))
    schedule = only(read_airflow(text, the_settings(), catchup=True))
    assert (schedule.name, schedule.missed_runs) == ("0", {"policy": "run_all"})


@pytest.mark.parametrize(
    ("timeout", "seconds"), [("PT1H30M", 5_400), ({"__type": "TimeDelta", "days": 1, "seconds": 5}, 86_405), (None, TIMEOUT_S_LONG)]
)
def test_the_run_timeout_is_imported(timeout: Any, seconds: int) -> None:
    assert only(read(exported("@daily", dag_run_timeout=timeout))).job_template["timeout_s"] == seconds


@pytest.mark.parametrize(
    ("logical_date", "bounds"),
    [
        ("2027-01-02T00:00:00Z", ("2027-01-01T00:00:00Z", "2027-02-01T00:00:00.001Z")),
        ("2027-01-01T00:00:00Z", ("2027-01-02T00:00:00Z", "2027-02-02T00:00:00.001Z")),
    ],
)
def test_with_data_intervals_the_first_and_last_runs_are_an_interval_later(logical_date: str, bounds: tuple[str, str]) -> None:
    dates = {"start_date": "2027-01-01T00:00:00Z", "default_args": {"end_date": "2027-02-01T00:00:00Z"}}
    text = exported("@daily", next_dagrun_logical_date=logical_date, next_dagrun_run_after="2027-01-02T00:00:00Z", **dates)
    spec = only(read(text)).spec()
    assert (spec["start_at"], spec["end_at"]) == bounds


@pytest.mark.parametrize(
    "members",
    [
        {"timetable_summary": None},
        {"timetable_summary": "@once"},
        {"timetable_summary": "Asset"},
        {"is_stale": True},
        {"is_active": "False"},
        {"is_subdag": True},
        {"allowed_run_types": ["manual"]},
    ],
)
def test_a_dag_that_airflow_does_not_schedule_is_skipped(members: dict[str, Any]) -> None:
    plan = read(exported("@daily", **members))
    assert (plan.schedules, plan.problems, plan.skipped) == ((), (), 1)


@pytest.mark.parametrize("members", [{"is_paused": "True"}, {"scheduling_state": "draining"}])
def test_a_dag_that_starts_no_runs_is_paused(members: dict[str, Any]) -> None:
    assert only(read(exported("@daily", **members))).paused
