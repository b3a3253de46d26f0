"""Schedules of other schedulers as schedules of ours: text in, a `Plan` out.

Five readers (of crontabs, Kubernetes, Celery beat, Airflow and EventBridge) turn what another scheduler exports into
`PlannedSchedule`s and, for each thing that cannot be taken over, an `ImportProblem` that names its place and the way out. `compare` then
holds what a plan would have fired against a log of what the old scheduler ran. Pure functions: the texts, the zone data and the
instant of "now" come in as arguments; nothing is executed, opened or asked over a network. Python is read with `ast`, and JSON and
YAML with the readers in `core`.

Promises. `same_instants`: a schedule that is in the plan without a warning about its times runs when the source's own rules say, to
the minute; what cannot be said exactly in our grammar is a Problem, never an approximation. `same_names`: the same text gives the
same names, so that importing twice changes nothing. `none_dropped`: every entry of the source is in the plan, in its problems or in
its notes; `Collector.entry` enforces it.

Decided: a plan keeps what its source did. Cron does not retry and does not catch up, so neither does what came from it, although our
own defaults do; each reader's docstring says what it sets and why, and `docs/migrating.md` tells the user.

Read `plan.py` first (what a reader hands over, and how everything is checked), then `crontab.py`, the plainest reader. `fields.py` has
what the cron dialects share; `manifests.py` finds Kubernetes objects; `python_reader.py` reads Python files without running them;
`logs.py` and `shadow.py` are the comparison with the past, `dialects.py` that with the coming year.
"""

from wheelsched.cron.importers.airflow import read_airflow
from wheelsched.cron.importers.celery_beat import read_celery_beat
from wheelsched.cron.importers.crontab import first_of, read_crontab
from wheelsched.cron.importers.eventbridge import read_eventbridge
from wheelsched.cron.importers.kubernetes import read_kubernetes
from wheelsched.cron.importers.logs import LogFormat, LoggedRun, read_log
from wheelsched.cron.importers.plan import MARK, ImportProblem, ImportSettings, Plan, PlannedSchedule, read_plan
from wheelsched.cron.importers.shadow import Comparison, Difference, PlannedRuns, Stretch, compare, planned_runs, recorded_runs

__all__ = [
    "MARK",
    "Comparison",
    "Difference",
    "ImportProblem",
    "ImportSettings",
    "LogFormat",
    "LoggedRun",
    "Plan",
    "PlannedRuns",
    "PlannedSchedule",
    "Stretch",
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
