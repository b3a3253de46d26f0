"""What an import does with each part of a crontab. Any variable that is not listed here belongs to the commands."""

from __future__ import annotations

from typing import Final

from wheelsched.cron.importers.fields.table import FieldTable, ignored, problem, translated

VARIABLES: Final = FieldTable(
    "Variables that a cron reads",
    translated("CRON_TZ", "It is the time zone of the entries below it, as in cronie."),
    translated("RANDOM_DELAY", "It becomes `jitter_s` for the entries below it, so each has the same delay at every run."),
    problem("CRON_WITHIN", "it limits how late NetBSD's cron starts a command", "remove it, and set a start deadline on the schedules"),
    problem("MLS_LEVEL", "it chooses the SELinux level of cronie's commands", "remove it, and start the worker at that level"),
    ignored("TZ", "It moves no entry. Like any other variable, it belongs to the commands, and the payload's `variables` has its name."),
    ignored("MAILTO MAILFROM CONTENT_TYPE CONTENT_TRANSFER_ENCODING", "They concern cron's mail."),
)
TIMES: Final = FieldTable(
    "Times",
    translated("minute hour day month weekday", "They become `cron`. If neither day field starts with `*`, either may match."),
    translated("@hourly @daily @midnight @weekly @monthly @yearly @annually", "They become `cron`."),
    translated("@every", "It becomes `every_s`, which counts from the import."),
    problem("@reboot", "it is not a time", "start the command from the machine's init system"),
    problem("@every_minute @every_second @300", "they count from the end of the last run", "write an interval with @every"),
    problem("~", "it is a random time", "choose a value"),
)
FLAGS: Final = FieldTable(
    "Flags",
    translated("-s", "Before the command, it becomes the `overlap` policy `forbid`."),
    ignored("-n -q", "Before the command, they concern cron's mail and log."),
    ignored("-", "Before the minute, it keeps the run out of cronie's log."),
)
TABLES: Final = (TIMES, VARIABLES, FLAGS)
