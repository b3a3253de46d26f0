"""Each row of the tables of fields holds for its importer, and the work of an import grows in proportion to its file."""

from __future__ import annotations

import copy
import json
import tracemalloc
from typing import Any

import pytest

from tests.harness.work import counting_lines
from tests.support.imports_reference import only, refusal, the_settings
from wheelsched.cron.importers import ImportPlan, read_airflow, read_celery_beat, read_eventbridge, read_kubernetes
from wheelsched.cron.importers.fields import TABLES_BY_SOURCE, airflow, celery_beat, eventbridge, kubernetes

POD = {"containers": [{"image": "shop:1"}]}
CRONJOB = {
    "kind": "CronJob",
    "metadata": {"name": "a"},
    "spec": {"schedule": "5 3 * * *", "jobTemplate": {"spec": {"template": {"spec": POD}}}},
}
DAG = {"dag_id": "a", "timetable_summary": "5 3 * * *", "catchup": False}
BEAT = {"beat_schedule": {"a": {"task": "t", "schedule": 60, "options": {}}}}
DUMP = [
    {"model": "django_celery_beat.intervalschedule", "pk": 1, "fields": {"every": 5, "period": "minutes"}},
    {"model": "django_celery_beat.periodictask", "pk": 1, "fields": {"name": "a", "task": "t", "interval": 1}},
]
RATE = "rate(1 hour)"
RULE = {"Name": "a", "ScheduleExpression": RATE}
SCHEDULE = RULE | {"Target": {"Arn": "arn:aws:ecs:eu-west-1:1:cluster/a", "EcsParameters": {}}}
JOB, EVENT, EVENTS = "spec jobTemplate spec", "Resources F Properties Events E Properties", "functions f events 0"


def sam(kind: str, member: str) -> dict[str, Any]:
    events = {"E": {"Type": kind, "Properties": {member: RATE}}}
    return {"Resources": {"F": {"Type": "AWS::Serverless::Function", "Properties": {"Events": events}}}}


def service(kind: str, member: str) -> dict[str, Any]:
    return {"service": "a", "functions": {"f": {"events": [{kind: {member: RATE}}]}}}


# For each table, a reader, a valid document, and the path to the object that the table describes.
PLACES = {
    kubernetes.CRONJOB: (read_kubernetes, CRONJOB, ""),
    kubernetes.SPEC: (read_kubernetes, CRONJOB, "spec"),
    kubernetes.TEMPLATE: (read_kubernetes, CRONJOB, f"{JOB} template"),
    kubernetes.JOB: (read_kubernetes, CRONJOB, JOB),
    kubernetes.POD: (read_kubernetes, CRONJOB, f"{JOB} template spec"),
    kubernetes.CONTAINER: (read_kubernetes, CRONJOB, f"{JOB} template spec containers 0"),
    airflow.DAG: (read_airflow, DAG, ""),
    celery_beat.SETTINGS: (read_celery_beat, BEAT, ""),
    celery_beat.ENTRY: (read_celery_beat, BEAT, "beat_schedule a"),
    celery_beat.OPTIONS: (read_celery_beat, BEAT, "beat_schedule a options"),
    celery_beat.TIMES: (read_celery_beat, DUMP, "0 fields"),
    celery_beat.PERIODIC_TASK: (read_celery_beat, DUMP, "1 fields"),
    eventbridge.RULE: (read_eventbridge, RULE, ""),
    eventbridge.SCHEDULE: (read_eventbridge, SCHEDULE, ""),
    eventbridge.TARGET: (read_eventbridge, SCHEDULE, "Target"),
    eventbridge.TASK: (read_eventbridge, SCHEDULE, "Target EcsParameters"),
    eventbridge.SAM_RULE: (read_eventbridge, sam("Schedule", "Schedule"), EVENT),
    eventbridge.SAM_SCHEDULE: (read_eventbridge, sam("ScheduleV2", "ScheduleExpression"), EVENT),
    eventbridge.SERVERLESS_SCHEDULE: (read_eventbridge, service("schedule", "rate"), f"{EVENTS} schedule"),
    eventbridge.SERVERLESS_RULE: (read_eventbridge, service("eventBridge", "schedule"), f"{EVENTS} eventBridge"),
}
each_table = pytest.mark.parametrize("table", PLACES, ids=lambda table: table.title)


def plan_with(table, fields: dict[str, Any]) -> ImportPlan:
    read, document, path = PLACES[table]
    place = document = copy.deepcopy(document)
    for step in path.split():
        place = place[int(step) if step.isdigit() else step]
    place.update(fields)
    return read(json.dumps(document), the_settings())


def test_every_table_is_tried_here() -> None:
    tables = {table for source, tables in TABLES_BY_SOURCE.items() if source != "crontab" for table in tables}
    assert tables - PLACES.keys() == {eventbridge.FUNCTION}


@each_table
def test_an_unknown_field_is_a_problem(table) -> None:
    (problem,) = plan_with(table, {"beat_novelty": 7}).problems
    assert "beat_novelty" in problem.what and "is not a known field" in problem.what


@each_table
def test_each_field_is_a_problem_or_ignored_as_its_row_says(table) -> None:
    clean = only(plan_with(table, {})).spec()
    for name, row in table.by_name.items():
        if row.handling == "ignored":
            assert only(plan_with(table, {name: 7})).spec() == clean, name
        elif row.handling == "problem":
            assert f"{name} cannot be imported" in refusal(plan_with(table, {name: True if row.harmless == (False,) else "7"}))
            assert all(only(plan_with(table, {name: value})).spec() == clean for value in row.harmless), name


def lines(entries: list[Any]) -> str:
    return "\n".join(map(json.dumps, entries))


FILES = {
    read_kubernetes: lambda names: lines([CRONJOB | {"metadata": {"name": name}} for name in names]),
    read_airflow: lambda names: lines([DAG | {"dag_id": name} for name in names]),
    read_celery_beat: lambda names: lines([{name: {"task": "t", "schedule": {"crontab": {"minute": 5}}}} for name in names]),
    read_eventbridge: lambda names: lines([SCHEDULE | {"Name": name} for name in names]),
}


@pytest.mark.slow
@pytest.mark.parametrize("read", FILES, ids=lambda read: read.__name__)
def test_ten_times_the_lines_take_at_most_twelve_times_the_work(read) -> None:
    def work(count: int) -> int:
        text = FILES[read]([f"job-{number}" for number in range(count)])
        with counting_lines() as counted:
            assert len(read(text, the_settings()).schedules) == count
        return counted.lines

    work(1)  # This fills the caches.
    assert work(400) <= 12 * work(40)


@pytest.mark.soak
@pytest.mark.parametrize("read", FILES, ids=lambda read: read.__name__)
def test_ten_times_the_lines_take_at_most_twelve_times_the_memory(read) -> None:
    def peak_bytes(count: int) -> int:
        text = FILES[read]([f"job-{number}" for number in range(count)])
        tracemalloc.start()
        try:
            read(text, the_settings())
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    peak_bytes(1)
    assert peak_bytes(2_000) <= 12 * peak_bytes(200)
