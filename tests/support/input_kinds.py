"""Every kind of file that users give us, with a clean sample and a way to read it.

`test_input_variants.py` saves each sample in the ways that people do, and `test_input_fuzz.py` damages it. Add a kind to `KINDS` to get
both tests.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import click

from tests.support.aws_samples import CLOUDFORMATION_JSON, EXPORT, SAM, SERVERLESS
from tests.support.imports_reference import NOW_MS, ZONES, the_settings
from wheelsched.cli.importing.common import read_file
from wheelsched.cli.jobs.flows import _tasks_of, _YamlValue
from wheelsched.cli.shared.batch_requests import lines_of
from wheelsched.cli.shared.errors import CommandFailed
from wheelsched.cli.shared.options import JSON
from wheelsched.cluster.transport.setup import read_secret
from wheelsched.core import exact_json
from wheelsched.core.errors import InvalidRequest
from wheelsched.core.settings import SettingsError
from wheelsched.core.tokens import tokens_of
from wheelsched.cron.importers import (
    ImportPlan,
    ImportSettings,
    read_airflow,
    read_celery_beat,
    read_crontab,
    read_eventbridge,
    read_kubernetes,
    read_log,
)
from wheelsched.runtime.config import load_settings


@dataclass(frozen=True)
class Kind:
    """`read` returns what a file means, without line numbers, and `summary` reduces that to the `expected` value for the sample.

    `comment` starts a comment, if the format has them. `errors` are what `read` may raise for a bad file, and their text must match
    `located`.
    """

    name: str
    sample: str
    read: Callable[[Path], Any]
    summary: Callable[[Any], Any]
    expected: Any
    comment: str | None = "#"
    errors: tuple[type[Exception], ...] = (InvalidRequest, CommandFailed)
    located: str = r"line \d+"


def importer(read: Callable[[str, ImportSettings], ImportPlan]) -> Callable[[Path], Any]:
    """Return a `Kind.read` for an importer. It also checks that the plan can be printed and that each problem has a place."""

    def planned(file: Path) -> Any:
        plan = read(read_file(file), the_settings())
        exact_json.read(exact_json.encode(plan.document()))
        assert all(problem.place and problem.what for problem in plan.problems)
        return [replace(schedule, place="") for schedule in plan.schedules], [problem.what for problem in plan.problems], plan.skipped

    return planned


def times(planned: Any) -> list[str]:
    """Summarise a plan as its schedules' times and zones, followed by its problems."""
    return [f"{schedule.when} {schedule.time_zone}" for schedule in planned[0]] + planned[1]


def _log(file: Path) -> Any:
    return read_log(read_file(file), zone=ZONES.zone("UTC"), until_ms=NOW_MS)


def _runs(runs: Any) -> Any:
    return [(run.name, NOW_MS - run.at_ms) for run in runs]


def _items(file: Path) -> Any:
    with file.open("rb") as source:
        return [exact_json.read(text) for _, text, _ in lines_of(source, "a queue")]


def _tasks(file: Path) -> Any:
    return _tasks_of(None, None, _YamlValue().convert(f"@{file}", None, None))  # type: ignore[arg-type]


def _same(value: Any) -> Any:
    return value


CRONTAB = """\
CRON_TZ=Europe/Berlin
GREETING="grüß dich"
5 4 * * MON-FRI /opt/shop/backup --to /srv/données
0 15 3 * * * * /opt/shop/report%stdin
TZ=Asia/Tokyo 7 22-2/2 ? * * /opt/shop/night
@every 1h30m /opt/shop/sweep
"""
CRONJOB = """\
apiVersion: batch/v1
kind: CronJob
metadata:
  name: backup
  labels: &labels {version: 1.10}
spec:
  schedule: 5 4 * * 1-5
  timeZone: Europe/Berlin
  startingDeadlineSeconds: 600
  jobTemplate:
    metadata:
      labels: *labels
    spec:
      backoffLimit: 2
      template:
        spec:
          containers:
          - image: shop:1
            args: [--at, "données", 12:30]
            env:
            - name: MODE
              value: live
---
kind: ConfigMap
"""
CRONJOB_JSON = """\
{"kind": "CronJobList", "items": [
 {"metadata": {"name": "backup"},
  "spec": {"schedule": "5 4 * * *", "startingDeadlineSeconds": 600,
   "jobTemplate": {"spec": {"template": {"spec": {"containers": [{"image": "shop:1", "args": ["données"]}]}}}}}}]}
"""
CELERY_JSON = """\
{"timezone": "Europe/Berlin", "task_time_limit": 900, "task_routes": {"shop.*": "slow"}, "beat_schedule": {
 "report": {"task": "shop.report", "schedule": {"crontab": {"minute": 5, "hour": "4"}}, "args": ["données", 1.10]},
 "sweep": {"task": "sweep", "schedule": 300, "options": {"expires": 60}}}}
"""
CELERY_DUMP = """\
[{"model": "django_celery_beat.crontabschedule", "pk": 1, "fields": {"minute": "5", "hour": "4", "timezone": "Europe/Berlin"}},
 {"model": "django_celery_beat.periodictask", "pk": 1,
  "fields": {"name": "données", "task": "t", "crontab": 1, "args": "[1.10]", "start_time": "2026-01-01T00:00:00Z", "expire_seconds": 9}}]
"""
DAG_EXPORT = """\
[2026-11-05T08:00:00.100+0000] {plugins.py:37} INFO - données
[{"dag_id": "nightly", "timetable_summary": "5 4 * * *", "dag_run_timeout": "PT2H", "next_dagrun_run_after": "2026-11-06T04:05:00Z"},
 {"dag_id": "sweep", "schedule_interval": {"__type": "TimeDelta", "days": 0, "seconds": 7200}, "is_paused": "False", "max_active_runs": 1}]
"""
SETTINGS = """\
node:
  id: n1
  data_dir: /srv/données
http: {port: 9000, drain_s: 1m}
cluster:
  replication_factor: 1
  nodes:
    - {id: n1, http: "127.0.0.1:8081", peer: "127.0.0.1:7081"}
"""
TOKEN = "an-example-and-not-a-real-token-0123456789"
RUNS = [("/opt/données", 59_000), ("b", 0)]

KINDS = [
    Kind(
        "crontab",
        CRONTAB,
        importer(read_crontab),
        times,
        ["5 4 * * MON-FRI Europe/Berlin", "15 3 * * * Europe/Berlin", "7 22,0,2 * * * Asia/Tokyo", "every 5400 s Europe/Berlin"],
    ),
    Kind("cronjob-yaml", CRONJOB, importer(read_kubernetes), times, ["5 4 * * 1-5 Europe/Berlin"]),
    Kind("cronjob-json", CRONJOB_JSON, importer(read_kubernetes), times, ["5 4 * * * UTC"]),
    Kind("eventbridge-export", EXPORT, importer(read_eventbridge), times, ["15 0-4,22,23 * * MON-FRI Asia/Tokyo"], None),
    Kind("cloudformation-json", CLOUDFORMATION_JSON, importer(read_eventbridge), times, ["5 3 * * * UTC"], None),
    Kind(
        "sam", SAM, importer(read_eventbridge), times, ["5 3 * * MON-FRI UTC", "every 7200 s UTC", "7 9 1 * * Asia/Tokyo", "9 4 * * * UTC"]
    ),
    Kind(
        "serverless",
        SERVERLESS,
        importer(read_eventbridge),
        times,
        ["every 600 s UTC", "5 3 * * * Asia/Tokyo", "5 4 * * SUN Asia/Tokyo", "every 86400 s UTC", "7 1 * * * UTC", "9 2 * * * UTC"],
    ),
    Kind("celery-json", CELERY_JSON, importer(read_celery_beat), times, ["5 4 * * * Europe/Berlin", "every 300 s UTC"], None),
    Kind("celery-dump", CELERY_DUMP, importer(read_celery_beat), times, ["5 4 * * * Europe/Berlin"], None),
    Kind("dag-export", DAG_EXPORT, importer(partial(read_airflow, catchup=False)), times, ["5 4 * * * UTC", "every 7200 s UTC"], None),
    Kind(
        "settings",
        SETTINGS,
        lambda file: load_settings(file, environment={}),
        lambda settings: (settings.node.data_dir, settings.http.port, settings.http.drain_s),
        ("/srv/données", 9000, 60),
        errors=(SettingsError,),
        located=r"input:\d+|input: ",
    ),
    Kind(
        "tokens",
        f"{TOKEN}\n{TOKEN}x\n",
        lambda file: tokens_of(file.read_bytes()),
        _same,
        (TOKEN, f"{TOKEN}x"),
        errors=(ValueError,),
        located=r"line \d+|no token",
    ),
    Kind("secret", f"{TOKEN}\n", lambda file: read_secret(str(file)), _same, TOKEN.encode(), None, (ValueError,), "cluster.secret_file"),
    Kind(
        "tasks",
        "charge:\nship:\n  after: [charge]\n  payload: {to: Zürich, postcode: 01234, price: 1.10}\n",
        _tasks,
        _same,
        {"charge": {}, "ship": {"after": ["charge"], "payload": '{"to": "Zürich", "postcode": "01234", "price": 1.10}'.encode()}},
        errors=(click.BadParameter,),
        located=r"line \d+|expected tasks by name",
    ),
    Kind(
        "payload",
        '{"to": "Zürich",\n "price": 1.10}\n',
        lambda file: JSON.convert(f"@{file}", None, None),
        _same,
        '{"to": "Zürich", "price": 1.10}'.encode(),
        None,
        (click.BadParameter,),
    ),
    Kind(
        "jobs",
        '{"queue": "mail", "payload": "Zürich"}\n{"queue": "reports"}\n',
        _items,
        _same,
        [{"queue": "mail", "payload": "Zürich"}, {"queue": "reports"}],
        located=r"input:\d+",
    ),
    Kind(
        "schedules-array",
        '[\n {"name": "a", "cron": "5 4 * * *"},\n {"name": "b",\n  "every_s": 90}\n]\n',
        _items,
        _same,
        [{"name": "a", "cron": "5 4 * * *"}, {"name": "b", "every_s": 90}],
        located=r"input:\d+",
    ),
    Kind("log-csv", 'name,time\n"/opt/données",2026-11-05T08:59:01Z\nb,"1793869200"\n', _log, _runs, RUNS),
    Kind(
        "log-jsonl", '{"name": "/opt/données", "time": "2026-11-05T08:59:01Z"}\n{"name": "b", "time": 1793869200.000}\n', _log, _runs, RUNS
    ),
    Kind(
        "log-syslog",
        "Nov  5 08:59:01 web1 CRON[8]: (root) CMD (/opt/données)\n2026-11-05T10:00:00+0100 web1 CRON[9]: (root) CMD (b)\n",
        _log,
        _runs,
        RUNS,
    ),
]
