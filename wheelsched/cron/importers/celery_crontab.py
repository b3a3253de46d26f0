"""Translate the fields of Celery's `crontab` into our grammar.

Celery runs on the days that match both the day of month and the day of week. Our grammar, like Vixie cron, runs on those that match either,
unless one of the fields begins with `*`. `days_of` expresses the same dates in our grammar, or rejects the entry.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from wheelsched.cron.importers.cron_fields import DAY, HOUR, MINUTE, MONTH, REWRITE, WEEKDAY, CronFieldKind, spread, written, written_like
from wheelsched.cron.importers.plan import ImportEntryRejected
from wheelsched.cron.importers.typed_fields import quoted

FIELDS: Final = {"minute": MINUTE, "hour": HOUR, "day_of_month": DAY, "month_of_year": MONTH, "day_of_week": WEEKDAY}
_RANGE: Final = re.compile(r"(?P<first>\w+)(?:-(?P<last>\w+))?(?:/(?P<step>\w+))?", re.ASCII)
_DIGITS: Final = re.compile(r"[0-9]{1,9}")
_STAR: Final = re.compile(r"\*(?:/(?P<step>\w+))?", re.ASCII)
# The days in each week of a month: `MON#2` is the Monday among days 8 to 14.
_WEEKS: Final = tuple(frozenset(range(7 * week + 1, min(7 * week + 7, 31) + 1)) for week in range(5))


def translate(fields: Mapping[str, Any]) -> str:
    """Translate the fields of a `crontab` into our grammar. Raise `ImportEntryRejected` if Celery would reject them or we cannot express
    the dates.
    """
    unknown = sorted(fields.keys() - FIELDS.keys())
    if unknown:
        raise ImportEntryRejected(f"crontab(...) has {', '.join(unknown)}", f"only {', '.join(FIELDS)} can be imported")
    values = {name: _values(kind, fields.get(name, "*")) for name, kind in FIELDS.items()}
    plain = {
        name: written_like(kind, fields.get(name, "*"), values[name])
        for name, kind in FIELDS.items()
        if name in ("minute", "hour", "month_of_year")
    }
    day, weekday = days_of(values["day_of_month"], values["day_of_week"])
    return f"{plain['minute']} {plain['hour']} {day} {plain['month_of_year']} {weekday}"


def days_of(days: frozenset[int], weekdays: frozenset[int]) -> tuple[str, str]:
    """Return the day-of-month and day-of-week cron fields that select the dates in both `days` and `weekdays`.

    Celery requires both to match, while cron normally accepts either. Raise `ImportEntryRejected` if cron cannot express the same dates.
    """
    if weekdays == WEEKDAY.everything:
        return (written(DAY, days) if days != DAY.everything else "*"), "*"
    if days == DAY.everything:
        return "*", written(WEEKDAY, weekdays)
    weeks = [number for number, week in enumerate(_WEEKS, 1) if week <= days]
    if days == frozenset().union(*(_WEEKS[number - 1] for number in weeks)):
        return "*", ",".join(f"{WEEKDAY.text(one)}#{number}" for number in weeks for one in sorted(weekdays))
    # Both fields must match if one begins with `*`. But `*` always includes the field's first value, so the set must contain it.
    if DAY.low in days:
        return _starred(DAY, days), written(WEEKDAY, weekdays)
    if WEEKDAY.low in weekdays:
        return written(DAY, days), _starred(WEEKDAY, weekdays)
    raise ImportEntryRejected(
        f"Celery runs on days {written(DAY, days)} that are also {written(WEEKDAY, weekdays)}; a cron expression runs on either",
        f"schedule {written(WEEKDAY, weekdays)} and have the handler skip the other days of the month",
    )


def _starred(kind: CronFieldKind, values: frozenset[int]) -> str:
    """Format a set of values as a cron field that begins with `*`. The set must include the field's lowest value.

    Celery runs on dates that match both the day of month and the day of week. Cron does so only if one of those fields begins with `*`, and
    otherwise accepts a match of either.
    """
    step = next(iter(sorted(values - {kind.low})), kind.high + 1) - kind.low
    if len(values) > 2 and values == frozenset(range(kind.low, kind.high + 1, step)):
        return f"*/{step}"
    # A step beyond the end of the field matches only its first value.
    return ",".join(filter(None, (f"*/{kind.high - kind.low + 1}", written(kind, values - {kind.low}))))


def _values(kind: CronFieldKind, value: Any) -> frozenset[int]:
    """Parse one field, which is a number, a string in Celery's grammar, or a list of numbers."""
    if isinstance(value, str):
        text = value.replace(" ", "")
        found = [one for part in text.split(",") for one in _part(kind, part, text)]
    elif isinstance(value, list | tuple):
        found = [_number(kind, one) for one in value]
    else:
        found = [_number(kind, value)]
    if not found:
        raise ImportEntryRejected(f"{kind.name} is empty, so it would never run", REWRITE)
    return frozenset(found)


def _part(kind: CronFieldKind, part: str, text: str) -> list[int]:
    star = _STAR.fullmatch(part)
    if star is not None:
        return list(range(kind.low, kind.high + 1))[:: _step(kind, star["step"], part)]
    match = _RANGE.fullmatch(part)
    if match is None:
        raise ImportEntryRejected(
            f"{kind.name} {text!r}: {part!r} is not Celery syntax, which allows *, a, a-b, */step and a-b/step", REWRITE
        )
    first = _number(kind, match["first"])
    if match["last"] is None:
        if match["step"] is not None:
            raise ImportEntryRejected(
                f"{kind.name} {part!r}: Celery allows a step only after * or a range", f"write {first}-{kind.high}/{match['step']}"
            )
        return [first]
    # Unlike cron, Celery lets a range wrap around the end of its field.
    return spread(kind, first, _number(kind, match["last"]), _step(kind, match["step"], part))


def _step(kind: CronFieldKind, text: str | None, part: str) -> int:
    if text is None:
        return 1
    if not _DIGITS.fullmatch(text) or int(text) < 1:
        raise ImportEntryRejected(f"{kind.name} {part!r}: the step {text!r} is not a number of at least 1", REWRITE)
    return int(text)


def _number(kind: CronFieldKind, value: Any) -> int:
    if isinstance(value, str):
        if _DIGITS.fullmatch(value):
            value = int(value)
        elif value[:3].upper() in kind.names:
            value = kind.names[value[:3].upper()]  # Celery reads only the first three letters, so `monday` is valid
    if isinstance(value, bool) or not isinstance(value, int):
        raise ImportEntryRejected(f"{kind.name} {quoted(value)} is not a valid value", REWRITE)
    if not kind.low <= value <= kind.high:
        raise ImportEntryRejected(f"{kind.name} {value} is out of Celery's range {kind.low}-{kind.high}", REWRITE)
    return value
