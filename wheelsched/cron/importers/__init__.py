"""Convert the schedules of other schedulers into an `ImportPlan` of wheelsched schedules.

There are five readers: crontab, Kubernetes, Celery beat, Airflow and EventBridge. Each turns an export into `ScheduleToImport`s, and
reports whatever it cannot import as an `ImportProblem` with a location and a remedy. `compare` checks the runs that a plan would have fired
against a log of the old scheduler. The functions are pure: the text, zone data and current time are arguments, and nothing is executed,
opened or fetched. JSON and YAML are read with the parsers in `core`.

Guarantees:
- `same_instants`: a planned schedule without a warning about its times runs at the same minutes as in its source. Whatever our grammar
cannot express exactly is reported as a problem and never approximated.
- `same_names`: the same input gives the same names, so importing twice changes nothing.
- `none_dropped`: every entry of the source appears in the plan's schedules, problems or notes. `ImportPlanBuilder.entry` enforces this.

A plan preserves its source's behaviour. For example, cron neither retries nor catches up, so imported crontab entries do not either,
although our defaults do. Each reader's docstring says what it sets and why, and `docs/switch/importing.md` tells the user.

Read `plan.py` first, then `crontab.py`, the simplest reader. `fields/` accounts for every field of each source,
`cron_fields.py` has what the cron dialects share, and `kubernetes_manifest_reader.py` finds Kubernetes objects. `run_logs.py` and
`run_comparison.py` compare a plan with past runs, and `dst_differences.py` with the old scheduler's behaviour in the coming year.
"""

from wheelsched.cron.importers.airflow import read_airflow
from wheelsched.cron.importers.celery_beat import read_celery_beat
from wheelsched.cron.importers.crontab import first_of, read_crontab
from wheelsched.cron.importers.eventbridge import read_eventbridge
from wheelsched.cron.importers.kubernetes import read_kubernetes
from wheelsched.cron.importers.plan import MARK, ImportPlan, ImportProblem, ImportSettings, ScheduleToImport, read_plan
from wheelsched.cron.importers.run_comparison import (
    ImportedScheduleFireTimes,
    RecordedScheduleRunRange,
    RunLogComparison,
    ScheduleRunLogComparison,
    compare,
    planned_runs,
    recorded_runs,
)
from wheelsched.cron.importers.run_logs import LogFormat, OldSchedulerLoggedRun, read_log

__all__ = [
    "MARK",
    "ImportPlan",
    "ImportProblem",
    "ImportSettings",
    "ImportedScheduleFireTimes",
    "LogFormat",
    "OldSchedulerLoggedRun",
    "RecordedScheduleRunRange",
    "RunLogComparison",
    "ScheduleRunLogComparison",
    "ScheduleToImport",
    "compare",
    "first_of",
    "planned_runs",
    "read_airflow",
    "read_celery_beat",
    "read_crontab",
    "read_eventbridge",
    "read_kubernetes",
    "read_log",
    "read_plan",
    "recorded_runs",
]
