"""Translate the cron expression of an Airflow DAG. Airflow asks croniter, so croniter's own reading of each field is translated."""

from __future__ import annotations

import re
from typing import Any, Final

from croniter import croniter

from wheelsched.cron import dialect_translation
from wheelsched.cron.importers.cron_fields import DAY, HOUR, MINUTE, MONTH, REWRITE, WEEKDAY, CronFieldKind, written, written_like
from wheelsched.cron.importers.plan import ImportEntryRejected
from wheelsched.cron.importers.typed_fields import quoted

_PRESETS: Final = {"@quarterly": "0 0 1 */3 *"}  # Airflow's other presets are also our macros
_RANDOM: Final = re.compile(r"(?<![a-z])r(?![a-z])", re.IGNORECASE)


def translate(source: str) -> str:
    """Return an expression in our syntax with the same times as `source`. Raise `ImportEntryRejected` if there is none."""
    if source.startswith("@"):
        return _PRESETS.get(source, source)
    # This rejects any seconds but 0.
    if len((dialect_translation.translate(source, seconds="last").cron or "").split()) != 5:
        raise ImportEntryRejected(f"{quoted(source)} does not have five fields, or has a year", REWRITE)
    if _RANDOM.search(source):
        raise ImportEntryRejected(f"{quoted(source)} has a random time, which Airflow chooses anew for each run", "write a fixed time")
    texts = source.split()[:5]
    try:
        reading = croniter(source)
    except (ValueError, KeyError, IndexError, TypeError) as error:
        raise ImportEntryRejected(f"Airflow does not accept {quoted(source)} ({str(error)[:200]})", REWRITE) from error
    minute, hour, month = (
        written_like(kind, texts[at], _values(kind, reading.expanded[at])) for at, kind in ((0, MINUTE), (1, HOUR), (3, MONTH))
    )
    day, weekday = _days(source, reading)
    return f"{minute} {hour} {day} {month} {weekday}"


def _values(kind: CronFieldKind, expanded: list[Any]) -> frozenset[int]:
    return kind.everything if "*" in expanded else frozenset(value for value in expanded if isinstance(value, int))


def _days(source: str, reading: croniter) -> tuple[str, str]:
    """Return the day and weekday fields.

    croniter runs on the days that match either field, unless it has reduced one to `*`. It does not always reduce `*/1` or a full range.
    Our grammar has the same rule for fields that do not begin with `*`, so only a reduced field is written with one.
    """
    days: list[Any] = reading.expanded[2]
    weekdays: list[Any] = reading.expanded[4]
    any_day, any_weekday = days[0] == "*", weekdays[0] == "*"
    nth, nearest = reading.nth_weekday_of_month, getattr(reading, "nearest_weekday", None)
    if (nth and not any_day) or (nearest and not any_weekday):
        raise ImportEntryRejected(f"{quoted(source)} combines #, L or W with the other day field, which cron reads differently", REWRITE)
    day = "*" if any_day else ",".join(filter(None, (written(DAY, _values(DAY, days)), "L" if "l" in days else "")))
    weekday = "*" if any_weekday else written(WEEKDAY, _values(WEEKDAY, weekdays))
    day_text = source.split()[2]
    if nearest:
        day = day_text.upper()
    elif not any_day and re.fullmatch(r"\*/[0-9]+", day_text):
        day = day_text if any_weekday else day_text.replace("*", "1-31")
    if nth:
        weekday = ",".join(
            WEEKDAY.text(one) + ("L" if week == "l" else f"#{week}")
            for named, weeks in nth.items()
            for one in sorted(_values(WEEKDAY, [named]))
            for week in sorted(weeks, key=str)
        )
    return day, weekday
