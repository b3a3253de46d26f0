"""What an import does with each field of an exported DAG, by the schemas of the REST APIs of Airflow 2.10 and 3.4."""

from __future__ import annotations

from typing import Final

from wheelsched.cron.importers.fields.table import FieldTable, ignored, problem, translated

DAG: Final = FieldTable(
    "A DAG",
    translated("dag_id", "The name, and the payload's `dag_id`. A run is one job in the queue `airflow`, with one attempt."),
    translated("timetable_summary schedule_interval", "`cron` or `every_s`. A DAG without recurring times is skipped."),
    translated("timezone", "This is the installation's default and not the DAG's, so a cron expression needs `--zone`."),
    translated("start_date end_date", "`start_at` and `end_at`. With data intervals, the first and last runs are one interval later."),
    translated("default_args", "Its `start_date` and `end_date` apply if the DAG has none. The rest belongs to the tasks."),
    translated("catchup", "`missed_runs` is `run_all`, or else `run_latest`. An export without it needs `--catchup` or `--no-catchup`."),
    translated("max_active_runs", "`max_concurrency`. Without catch-up, a limit of 1 also sets `overlap` to `buffer_one`."),
    translated("dag_run_timeout", "`timeout_s`. Without it, there is no time limit."),
    translated("is_paused scheduling_state", "`paused`, which also stands for `draining`."),
    translated("is_active is_stale is_subdag allowed_run_types", "A DAG that Airflow does not schedule is skipped."),
    translated(
        "next_dagrun_run_after next_dagrun_create_after",
        "An interval is anchored there. A cron expression that would not run then is a problem, which usually means a wrong zone.",
    ),
    translated("next_dagrun_logical_date next_dagrun", "If this is before the next run, the DAG has data intervals."),
    problem(
        "max_consecutive_failed_dag_runs",
        "a schedule does not pause itself after failures",
        "remove it, and alert on dead letters",
        harmless=(0,),
    ),
    problem("has_import_errors", "the DAG's file does not load", "correct it, and export it again", harmless=(False,)),
    problem("asset_expression dataset_expression", "the DAG also depends on assets", "create a schedule for the times manually"),
    problem("timetable_partitioned", "a run has no partition", "create the schedule manually", harmless=(False,)),
    ignored("concurrency max_active_tasks has_task_concurrency_limits params render_template_as_native_obj", "Settings of the tasks."),
    ignored(
        "active_runs_count is_backfillable is_paused_upon_creation next_dagrun_data_interval_start next_dagrun_data_interval_end "
        "rerun_with_latest_version timetable_description timetable_periodic",
        "They follow from the fields above, or concern manual runs.",
    ),
    ignored(
        "bundle_name bundle_version dag_display_name deadline default_view description doc_md file_token fileloc is_favorite "
        "last_expired last_parse_duration last_parsed last_parsed_time last_pickled latest_dag_version orientation owner_links owners "
        "pickle_id relative_fileloc root_dag_id scheduler_lock tags team_name template_search_path template_searchpath",
        "Descriptions, alerts and Airflow's own records.",
    ),
)

TABLES: Final = (DAG,)
