"""Translate EventBridge's `cron(...)` and `rate(...)` expressions.

Its cron has six fields, counts weekdays from Sunday = 1, and one of the two day fields is `?`. Its years become `start_at` and `end_at`.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from wheelsched.core.instants import format_instant
from wheelsched.cron import TimeZoneOffsets
from wheelsched.cron.importers.cron_fields import (
    DAY,
    FIELDS,
    REWRITE,
    WEEKDAY,
    WEEKDAYS,
    CronFieldItem,
    CronFieldKind,
    items_of,
    spread,
    written,
)
from wheelsched.cron.importers.local_time_conversion import parse_instant, year_start_ms
from wheelsched.cron.importers.plan import ImportEntryRejected
from wheelsched.cron.importers.typed_fields import quoted

_LENGTH_MAX: Final = 256  # EventBridge's own limit
_EXPRESSION: Final = re.compile(r"\s*(?P<kind>cron|rate|at)\s*\((?P<inside>.*)\)\s*", re.DOTALL)
_RATE: Final = re.compile(r"\s*(?P<count>\d+)\s+(?P<unit>minute|hour|day)s?\s*")
_UNITS_S: Final = {"minute": 60, "hour": 3_600, "day": 86_400}
_DAY_RULE: Final = re.compile(r"LW|L(?:-\d{1,2})?|\d{1,2}W", re.IGNORECASE)
_WEEKDAY_RULE: Final = re.compile(r"(?P<day>[1-7]|[A-Za-z]{3})(?P<rule>L|#[1-5])", re.IGNORECASE)
_YEARS: Final = range(1970, 2200)
_YEAR: Final = CronFieldKind("year", _YEARS[0], _YEARS[-1], {})


@dataclass(frozen=True, slots=True)
class EventBridgeTiming:
    """An EventBridge schedule expression, translated into either `cron` or `every_s`.

    Our cron has no year field, so the expression's years become the bounds `start_ms` and `end_ms`.
    """

    cron: str | None = None
    every_s: int | None = None
    start_ms: int | None = None
    end_ms: int | None = None


def read_expression(expression: str, zone: TimeZoneOffsets, warnings: list[str]) -> EventBridgeTiming:
    """Translate an EventBridge `cron(...)` or `rate(...)` expression into our cron expression or interval.

    Raise `ImportEntryRejected` if the expression is invalid, runs only once, or has no exact equivalent.
    """
    if len(expression) > _LENGTH_MAX:
        raise ImportEntryRejected(f"the expression has {len(expression)} characters, and EventBridge allows {_LENGTH_MAX}", REWRITE)
    if foreign := re.search(r"[^\0-\x7f]", expression):
        raise ImportEntryRejected(
            f"the expression {quoted(expression)} contains the character U+{ord(foreign[0]):04X}", "retype it in ASCII"
        )
    match = _EXPRESSION.fullmatch(expression)
    if match is None:
        raise ImportEntryRejected(f"ScheduleExpression {quoted(expression)} is not valid", "use cron(...), rate(...) or at(...)")
    inside = match["inside"]
    if match["kind"] == "at":
        raise _once(inside.strip(), zone)
    if match["kind"] == "rate":
        rate = _RATE.fullmatch(inside)
        if rate is None or int(rate["count"]) < 1:
            raise ImportEntryRejected(f"rate({inside}) is not a valid rate", "write a number of at least 1 and minutes, hours or days")
        return EventBridgeTiming(every_s=int(rate["count"]) * _UNITS_S[rate["unit"]])
    cron, years = translate(inside, warnings)
    start_ms, end_ms = _bounds(years, zone)
    return EventBridgeTiming(cron=cron, start_ms=start_ms, end_ms=end_ms)


def _once(text: str, zone: TimeZoneOffsets) -> ImportEntryRejected:
    try:
        at = format_instant(parse_instant(text, zone))
    except (ValueError, OverflowError):
        return ImportEntryRejected(f"at({text}) runs once, and its time is not valid", REWRITE)
    return ImportEntryRejected(f"at({text}) runs once", f"create a job: wheelsched jobs create QUEUE --at {at}")


def translate(text: str, warnings: list[str]) -> tuple[str, str]:
    """Translate the contents of `cron(...)` into our five fields and the year field. Raise `ImportEntryRejected` if EventBridge would
    reject them.
    """
    parts = text.split()
    if len(parts) != 6:
        raise ImportEntryRejected(f"cron({text}) has {len(parts)} of six fields", "write minute, hour, day, month, weekday and year")
    *fields, year = parts
    if "?" not in (fields[2], fields[4]):
        raise ImportEntryRejected(
            f"cron({text}) has no '?' in either day field", "EventBridge allows only one of them; write ? in the other"
        )
    if fields[2] == fields[4]:
        raise ImportEntryRejected(f"cron({text}) has '?' in both day fields, which EventBridge rejects", "write * in one of them")
    return " ".join(_field(kind, field, warnings) for kind, field in zip(FIELDS, fields, strict=True)), year


def _field(kind: CronFieldKind, text: str, warnings: list[str]) -> str:
    if text in ("*", "?"):
        # `?` becomes `*`. Both of our day fields must match if one begins with `*`, so the other field decides alone.
        if text == "?" and kind not in (DAY, WEEKDAY):
            raise ImportEntryRejected(f"{kind.name} is '?', which is allowed only in the day fields", "write *")
        return "*"
    return ",".join(_item(kind, item, warnings) for item in items_of_rules(kind, text))


def items_of_rules(kind: CronFieldKind, text: str) -> list[CronFieldItem]:
    """Split an EventBridge cron field at its commas, and parse each part into a `CronFieldItem` (first value, last value and step).

    A part that picks a day relative to the month, such as `L-3` or `6#2`, is not a range. Its whole text becomes the item's first value.
    """
    found = []
    for part in text.split(","):
        rules = _DAY_RULE if kind is DAY else _WEEKDAY_RULE if kind is WEEKDAY else None
        is_rule = rules is not None and (part.upper() == "L" or rules.fullmatch(part))
        found += [CronFieldItem(part, part, None, None)] if is_rule else items_of(kind, part, "EventBridge")
    return found


def _item(kind: CronFieldKind, item: CronFieldItem, warnings: list[str]) -> str:
    text = item.text.upper()
    if kind is DAY and _DAY_RULE.fullmatch(text):
        if text.endswith("W") and text != "LW" and int(text[:-1]) > 28:
            warnings.append(f"{text} does not run in shorter months; EventBridge's behaviour is not documented")
        return text
    if kind is WEEKDAY and text == "L":
        warnings.append("day of week L is the last day of the week, Saturday")
        return WEEKDAYS[6]
    if kind is WEEKDAY and (rule := _WEEKDAY_RULE.fullmatch(text)):
        return f"{WEEKDAYS[_number(kind, rule['day'], item)]}{rule['rule']}"
    step = _step(kind, item)
    suffix = f"/{item.step}" if item.step is not None else ""
    if item.first == "*":
        if item.last is not None:
            raise ImportEntryRejected(f"{kind.name} {item.text!r} is not a range", REWRITE)
        return f"*{suffix}"
    first = _number(kind, item.first, item)
    if item.last is None:
        return f"{kind.text(first)}{suffix}"
    last = _number(kind, item.last, item)
    if first <= last:
        return f"{kind.text(first)}-{kind.text(last)}{suffix}"
    return written(kind, spread(kind, first, last, step))


def _number(kind: CronFieldKind, text: str, item: CronFieldItem) -> int:
    """Parse a number or name in an EventBridge cron field. Weekdays are converted from its numbering (Sunday = 1) to ours (Sunday = 0)."""
    if text.upper() in kind.names:
        return kind.names[text.upper()]
    shift = 1 if kind is WEEKDAY else 0
    if not text.isdecimal():
        raise ImportEntryRejected(f"{kind.name} {item.text!r}: {text!r} is not a valid value", REWRITE)
    value = int(text)
    if not kind.low + shift <= value <= kind.high + shift:
        raise ImportEntryRejected(
            f"{kind.name} {item.text!r}: {value} is out of EventBridge's range {kind.low + shift}-{kind.high + shift}", REWRITE
        )
    return value - shift


def _step(kind: CronFieldKind, item: CronFieldItem) -> int:
    if item.step is None:
        return 1
    if not item.step.isdecimal() or int(item.step) < 1:
        raise ImportEntryRejected(f"{kind.name} {item.text!r}: the step {item.step!r} is not a number of at least 1", REWRITE)
    return int(item.step)


def _bounds(text: str, zone: TimeZoneOffsets) -> tuple[int | None, int | None]:
    """Convert a cron year field to the schedule's start and exclusive end, in Unix milliseconds. An open end is None, as both are for `*`.

    Raise `ImportEntryRejected` unless the years form one contiguous range.
    """
    if text in ("*", "?"):
        return None, None
    years: set[int] = set()
    for part in text.split(","):
        match = re.fullmatch(r"(?P<first>\d{4}|\*)(?:-(?P<last>\d{4}))?(?:/(?P<step>\d+))?", part)
        if match is None or (match["step"] is not None and int(match["step"]) < 1):
            raise ImportEntryRejected(f"year {text!r} is not valid", f"years are {_YEARS[0]} to {_YEARS[-1]}; write *")
        first = _YEARS[0] if match["first"] == "*" else int(match["first"])
        last = int(match["last"]) if match["last"] else _YEARS[-1] if match["first"] == "*" or match["step"] else first
        if first not in _YEARS or last not in _YEARS:
            raise ImportEntryRejected(f"year {text!r} is not within {_YEARS[0]} to {_YEARS[-1]}", REWRITE)
        years.update(spread(_YEAR, first, last, int(match["step"] or 1)))
    if len(years) != max(years) - min(years) + 1:
        raise ImportEntryRejected(f"year {text!r} has gaps, and there is no year field", "create one schedule for each range of years")
    start_ms = None if min(years) == _YEARS[0] else year_start_ms(zone, min(years))
    return start_ms, None if max(years) == _YEARS[-1] else year_start_ms(zone, max(years) + 1)
