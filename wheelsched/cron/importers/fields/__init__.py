"""For each source, tables of all its fields: which are translated, which are problems, and which do not affect a schedule.

The readers check their input against these tables, `make generate` writes them into `docs/reference/imported-fields.md`, and the tests try
each row. `table.py` has their shape.
"""

from typing import Final

from wheelsched.cron.importers.fields import airflow, celery_beat, crontab, eventbridge, kubernetes

# Keyed by `ImportPlan.source`.
TABLES_BY_SOURCE: Final = {
    "crontab": crontab.TABLES,
    "k8s-cronjob": kubernetes.TABLES,
    "celery-beat": celery_beat.TABLES,
    "airflow": airflow.TABLES,
    "eventbridge": eventbridge.TABLES,
}
