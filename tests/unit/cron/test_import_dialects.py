"""Where another scheduler would run otherwise in the coming year; and Airflow's DAGs."""

from __future__ import annotations

import json
from datetime import datetime
from itertools import takewhile
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from croniter import croniter

from tests.harness.commands import Call
from tests.support.imports_reference import NOW_MS, ZONES, only, the_settings
from wheelsched.cron.importers import ScheduleToImport, read_airflow, read_crontab
from wheelsched.cron.importers.dst_differences import DIALECTS, YEAR_MS, divergence
from wheelsched.cron.importers.plan import timing_of

pytestmark = pytest.mark.slow

BERLIN = "Europe/Berlin"


def of_crontab(cron: str, zone: str = BERLIN) -> ScheduleToImport:
    return only(read_crontab(f"{cron} true\n", the_settings(zone=zone)))


def of_dag(**members: Any) -> ScheduleToImport:
    return only(read_airflow(json.dumps({"dag_id": "nightly", "catchup": False, **members}), the_settings(zone=BERLIN)))


@pytest.mark.parametrize(
    ("source", "cron", "there", "here"),
    [
        ("k8s-cronjob", "30 2 * * *", "10-31T02:30+01", "03-28T03:00+02"),
        ("k8s-cronjob", "30 * * * *", "", ""),
        ("eventbridge", "30 2 * * *", "", "03-28T03:00+02"),
        # As Celery 5.7 and Airflow 3.4 themselves compute them.
        ("celery-beat", "30 2 * * *", "03-28T03:30+02", "03-28T03:00+02"),
        ("celery-beat", "*/30 * * * *", "", "10-31T02:00+01 10-31T02:30+01"),
        ("celery-beat", "0,30 2 * * *", "", ""),
        ("airflow", "30 2 * * *", "03-28T03:30+02 10-31T02:30+01", "03-28T03:00+02 10-31T02:30+02"),
        ("airflow", "* * * * *", "", ""),
        ("airflow", "30 2 * * MON", "", ""),
    ],
)
def test_each_scheduler_has_its_own_rules_for_clock_changes(source: str, cron: str, there: str, here: str) -> None:
    found = divergence(DIALECTS[source], cron, timing_of(of_crontab(cron), ZONES), ZONES, NOW_MS)
    sides = (found.only_there_ms, found.only_here_ms) if found else ((), ())
    assert [" ".join(text[5:16] + text[19:22] for text in map(ZONES.zone(BERLIN).local_text, side)) for side in sides] == [there, here]


@pytest.mark.parametrize("zone", ["UTC", BERLIN, "America/New_York"])
@pytest.mark.parametrize("cron", ["30 1,2 * * SUN", "*/20 2 * * SUN", "30 * * 3,10,11 SUN", "0 9 */2 * MON", "0 5-5 1 * *", "@weekly"])
def test_the_second_opinion_is_what_croniter_says_run_by_run(cron: str, zone: str) -> None:
    planned = of_crontab(cron, zone)
    runs = (round(at_s * 1000) for at_s in croniter(cron, datetime.fromtimestamp(NOW_MS / 1000, ZoneInfo(zone))).all_next(float))
    there = set(takewhile(lambda at_ms: at_ms < NOW_MS + YEAR_MS, runs))
    here = {at_ms for at_ms in timing_of(planned, ZONES).upcoming(NOW_MS, 400) if at_ms < NOW_MS + YEAR_MS}
    found = planned.divergence
    assert ((set(found.only_there_ms), set(found.only_here_ms)) if found else (set(), set())) == (there - here, here - there)


@pytest.mark.parametrize(
    ("members", "when"),
    [
        ({"timetable_summary": "0 9 */2 * MON"}, "0 9 1-31/2 * MON"),
        ({"timetable_summary": "1 day, 0:30:00"}, "every 88200 s"),
        ({"schedule_interval": {"__type": "CronExpression", "value": "@quarterly"}}, "0 0 1 */3 *"),
        ({"schedule_interval": {"__type": "TimeDelta", "days": 0, "seconds": 3_690}}, "every 3690 s"),
    ],
)
def test_a_dag_keeps_its_times(members: dict[str, Any], when: str) -> None:
    planned = of_dag(**members, timezone=f"Timezone('{BERLIN}')", catchup=True, is_paused="False", max_active_runs="1")
    assert (planned.when, planned.time_zone, planned.divergence) == (when, BERLIN if planned.cron else "UTC", None)
    assert (planned.missed_runs, planned.paused, planned.max_concurrency) == ({"policy": "run_all"}, False, 1)


def test_the_command_tells_the_difference_and_drops_no_dag(call_import: Call, tmp_path: Path) -> None:
    timetables = {"a": "30 2 * * *", "b": None, "c": "after each workday", "d": "0:00:00", "e": [1]}
    dags = [{"dag_id": name, "timetable_summary": summary, "timezone": BERLIN} for name, summary in timetables.items()]
    (file := tmp_path / "dags.json").write_text(json.dumps({"dags": [*dags, {"dag_id": "f"}, 7]}))
    _, out, _ = call_import("airflow", file, "--zone", BERLIN, "--no-catchup")
    assert "a: in the coming year only Airflow would run at 2027-03-28T03:30:00+02:00" in out
    assert "note: DAG b" in out and "1 schedule, 5 problems" in out
    (planned,) = json.loads(call_import("airflow", file, "--zone", BERLIN, "--no-catchup", "--json")[1])["schedules"]
    assert planned["differences"]["only_here"] == {"count": 2, "runs": ["2027-03-28T01:00:00Z", "2027-10-31T00:30:00Z"]}
