"""What an import does with each setting and option of Celery 5.7's beat, and each column of django-celery-beat 2.9."""

from __future__ import annotations

from typing import Final

from wheelsched.cron.importers.fields.table import FieldTable, ignored, problem, translated

_KEEP_IN_BEAT: Final = "leave this entry to celery beat"
_ONE_JOB: Final = "create a job: wheelsched jobs create QUEUE --at TIME"

SETTINGS: Final = FieldTable(
    "Settings",
    translated("beat_schedule", "A schedule for each entry. After an outage one run starts, and runs may overlap."),
    translated("timezone TIME_ZONE enable_utc", "The zone of `crontab` entries, UTC by default. The machine's zone needs `--zone`."),
    translated("beat_cron_starting_deadline", "`missed_runs.starting_deadline_s`, for `crontab` entries."),
    translated("beat_scheduler", "Any but Celery's own is a problem, because it may have entries that the import cannot see."),
    translated("task_routes task_default_queue", "The queue of an entry that names none. A router function needs `--app`."),
    translated("task_time_limit task_soft_time_limit", "`timeout_s`, if the entry has none. Without any, there is no time limit."),
    translated("task_annotations", "`--app` applies them. In JSON they are a problem."),
    ignored(
        "beat_enable_remote_control beat_max_loop_interval beat_remote_control_max_tick_age beat_schedule_filename beat_sync_every",
        "How the beat process works. Settings that do not begin with `beat_` stay with the workers.",
    ),
)
ENTRY: Final = FieldTable(
    "An entry of beat_schedule",
    translated("task args kwargs", "The payload."),
    translated("schedule", "`cron` or `every_s`. Solar schedules, custom classes and `nowfun` are problems."),
    translated("relative", "Runs start on the full minute, hour or day. Longer intervals, and fractions of those, are problems."),
    translated("options", "See the next table."),
    translated("enabled timezone", "`paused` and `time_zone`. Only the JSON form has them."),
)
OPTIONS: Final = FieldTable(
    "An entry's options",
    translated("queue", "The queue."),
    translated("exchange routing_key", "With a queue, they are left out. Without one, they are a problem until you give `--queue`."),
    translated("time_limit soft_time_limit", "`timeout_s`. A hard limit wins over a soft one."),
    translated("expires", "`start_deadline_s`, if it is a duration. A date is a problem."),
    problem("countdown eta", "a run cannot be delayed after its time", "move the entry's time instead", harmless=(0,)),
    problem("link link_error chain chord group_id", "the payload cannot name further tasks", f"call them in the task, or {_KEEP_IN_BEAT}"),
    ignored("priority headers shadow task_id ignore_result", "They are left out of the job, with a warning."),
    ignored(
        "add_to_parent argsrepr compression confirm_timeout declare delivery_mode exchange_type immediate kwargsrepr mandatory reply_to "
        "retry retry_policy serializer timeout",
        "How beat publishes the message. `retry` repeats the publishing, and not the task.",
    ),
)
PERIODIC_TASK: Final = FieldTable(
    "A PeriodicTask of django-celery-beat",
    translated("name task args kwargs", "The name and the payload."),
    translated("crontab interval", "`cron` or `every_s`, from the row that it refers to."),
    translated("queue exchange routing_key priority headers expire_seconds", "As the options above. `expire_seconds` is `expires`."),
    translated("start_time expires", "`start_at` and `end_at`."),
    translated("last_run_at", "An interval counts from here, or else from `start_time`."),
    translated("enabled", "`paused`."),
    problem("solar", "it follows the sun, which cron cannot express", _KEEP_IN_BEAT),
    problem("clocked", "it runs once", _ONE_JOB),
    problem("one_off", "it runs once", _ONE_JOB, harmless=(False,)),
    ignored("date_changed description total_run_count", "Descriptions and beat's own records."),
)
TIMES: Final = FieldTable(
    "A CrontabSchedule or IntervalSchedule",
    translated("minute hour day_of_week day_of_month month_of_year", "`cron`."),
    translated("timezone", "`time_zone`. A row without one needs `--zone`."),
    translated("every period", "`every_s`."),
)

TABLES: Final = (SETTINGS, ENTRY, OPTIONS, PERIODIC_TASK, TIMES)
