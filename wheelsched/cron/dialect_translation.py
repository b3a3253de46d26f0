"""Translate the syntax of other cron dialects that has an exact equivalent in ours.

Importers apply `translate`. The parser stays strict, and uses the same translation to show what to write instead.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from wheelsched.core.durations import parse_duration
from wheelsched.core.errors import InvalidSchedule
from wheelsched.cron.fields import DAY, FIELDS, WEEKDAY, CronFieldDefinition, parse_field, quoted

SecondsField = Literal["first", "last"]

_ZONE_PREFIX: Final = re.compile(r"(?:CRON_TZ|TZ)=(?P<zone>\S*)\s+(?P<rest>\S.*)", re.DOTALL)
_EVERY: Final = re.compile(r"@every\s+(?P<duration>.*)", re.DOTALL | re.IGNORECASE)
_RANGE: Final = re.compile(r"(?P<first>[0-9]{1,3}|[A-Za-z]{3})-(?P<last>[0-9]{1,3}|[A-Za-z]{3})(?:/(?P<step>[0-9]{1,3}))?")
_LAST_WEEKDAY: Final = re.compile(r"L(?P<day>[0-7]|SUN|MON|TUE|WED|THU|FRI|SAT)", re.IGNORECASE | re.ASCII)
_ZERO: Final = re.compile(r"0{1,2}")
_YEAR: Final = re.compile(r"[*?]|(?:19|2[01])[0-9]{2}[-,/0-9]*")
_WEEKDAY_NUMBER: Final = re.compile(r"(?<![/#0-9])[0-9]+")
_WEEKDAYS: Final = tuple(WEEKDAY.names)


@dataclass(frozen=True, slots=True)
class CronTranslation:
    """A schedule in our syntax: `cron` or `every_s`, and the zone if the text names one. `changes` says what was rewritten."""

    cron: str | None = None
    every_s: float | None = None
    time_zone: str | None = None
    changes: tuple[str, ...] = ()


def translate(text: str, *, seconds: SecondsField | None = None) -> CronTranslation:
    """Translate a schedule from another cron dialect into our syntax.

    This handles a `TZ=` prefix, `@every`, a seconds field of 0, `?`, ranges that wrap around, and croniter's `L5` (the last Friday).
    Anything that has no exact equivalent is left unchanged, so that the cron parser rejects it later.

    `seconds` says whether the dialect puts its optional seconds field first or last, and is None if it has no such field. If it has one, a
    seventh field for the year is accepted too, provided that it is `*` or `?`.

    Raise `InvalidSchedule` if `@every` is invalid or the seconds field is not 0.
    """
    zone, rest = split_zone(text)
    if every := _EVERY.fullmatch(rest):
        return CronTranslation(every_s=_every_s(every["duration"]), time_zone=zone)
    parts, changes = rest.split(), []
    if seconds is not None and (len(parts) == 6 or (len(parts) == 7 and parts[6] in ("*", "?"))):
        second, parts = (parts[0], parts[1:6]) if seconds == "first" else (parts[5], parts[:5])
        if not _ZERO.fullmatch(second):
            raise InvalidSchedule(f"the seconds field (the {seconds}) is {quoted(second)}, not 0; use every_s for less than a minute")
        changes.append(f"dropped the seconds field (the {seconds}), which is 0")
    if len(parts) == len(FIELDS):
        translated = [translate_field(field, part) for field, part in zip(FIELDS, parts, strict=True)]
        changes += [change for _, found in translated for change in found]
        parts = [part for part, _ in translated]
    return CronTranslation(cron=" ".join(parts), time_zone=zone, changes=tuple(changes))


def split_zone(text: str) -> tuple[str | None, str]:
    """Return the zone of a `TZ=` or `CRON_TZ=` prefix, or None, and the rest of the text."""
    match = _ZONE_PREFIX.fullmatch(text.strip())
    return (None, text.strip()) if match is None else (match["zone"], match["rest"])


def _every_s(text: str) -> float:
    """Convert the duration of an `@every`, such as `1h30m`, to seconds.

    The rules are those of robfig/cron, where `@every` comes from: a unit is required, and the result is whole seconds, at least one.
    """
    try:
        duration_s = parse_duration(text)
        if not text[-1].isalpha():
            raise ValueError("is not a duration, because its last number has no unit; write one like 90s, 15m or 1h30m")
    except ValueError as error:
        raise InvalidSchedule(f"@every {quoted(text)} {error}".replace("such as 90,", "such as 90s,")) from None
    return float(max(1, int(duration_s)))


def translate_field(field: CronFieldDefinition, text: str) -> tuple[str, list[str]]:
    """Return one field in our syntax, and a sentence for each change that a reader might not expect."""
    items, changes = [], []
    for item in text.split(","):
        if item == "?" and field in (DAY, WEEKDAY) and text == item:
            items.append("*")
        elif field is WEEKDAY and (last := _LAST_WEEKDAY.fullmatch(item)):
            items.append(f"{_WEEKDAYS[(_number(field, last['day']) or 0) % 7]}L")
        elif (unwrapped := _unwrap(field, item)) is not None:
            items.append(unwrapped)
            whole = "week" if field is WEEKDAY else "field"
            changes.append(f"{field.name} {item} wraps around the end of the {whole}, which many crons reject; it becomes {unwrapped}")
        else:
            items.append(item)
    return ",".join(items), changes


def _number(field: CronFieldDefinition, text: str) -> int | None:
    value = int(text) if text.isdigit() else field.names.get(text.upper())
    return value if value is not None and field.low <= value <= field.high else None


def _unwrap(field: CronFieldDefinition, item: str) -> str | None:
    """Rewrite a range that wraps around, such as the hours `22-2`, as a list: `22,23,0-2`. Return None for any other item.

    A step keeps counting across the end of the field.
    """
    match = _RANGE.fullmatch(item)
    if match is None:
        return None
    first, last, step = _number(field, match["first"]), _number(field, match["last"]), int(match["step"] or 1)
    if first is None or last is None or first <= last or step < 1:
        return None
    values = [*range(first, field.star_high + 1), *range(field.low, last + 1)][::step]
    if field is WEEKDAY:
        values.sort()
    runs: list[list[int]] = []
    for value in values:
        if runs and runs[-1][-1] == value - 1:
            runs[-1].append(value)
        else:
            runs.append([value])
    named = [[_WEEKDAYS[value] if field is WEEKDAY else str(value) for value in run] for run in runs]
    return ",".join(f"{run[0]}-{run[-1]}" if len(run) > 2 else ",".join(run) for run in named)


@dataclass(frozen=True, slots=True)
class DialectInterpretation:
    """One interpretation of a cron expression that has six or seven fields, according to one dialect.

    `cron` is the result in our five fields, and `dropped` names the fields that were removed. `lost` describes what five fields cannot
    express, such as nonzero seconds, and is empty if the translation is exact.
    """

    dialect: str
    dropped: str
    cron: str
    lost: str = ""

    def __str__(self) -> str:
        return f"if it is from {self.dialect}, drop {self.dropped} and write '{self.cron}'" + (f" ({self.lost})" if self.lost else "")


def extended_readings(parts: Sequence[str]) -> list[DialectInterpretation]:
    """Return each distinct interpretation that the well-known cron dialects give to an expression of six or seven fields.

    More than one result means that the expression is ambiguous.
    """
    readings: dict[tuple[str, str], DialectInterpretation] = {}
    for dialect, dropped, fields, second, year in _layouts(list(parts)):
        translated = [translate_field(field, text)[0] for field, text in zip(FIELDS, fields, strict=True)]
        if not _YEAR.fullmatch(year) or not _are_valid([second, *translated], (FIELDS[0], *FIELDS)):
            continue
        lost = [] if _ZERO.fullmatch(second) else [f"this loses the seconds {quoted(second)}: use every_s for less than a minute"]
        lost += [] if year in ("*", "?") else [f"use start_at and end_at for the year {quoted(year)}"]
        reading = DialectInterpretation(dialect, dropped, " ".join(translated), ", and ".join(lost))
        readings.setdefault((reading.cron, reading.lost), reading)
    return list(readings.values())


def _layouts(parts: list[str]) -> Iterator[tuple[str, str, list[str], str, str]]:
    """Yield how each cron dialect with this many fields would divide `parts`.

    Each result is (dialect name, description of the extra fields, the five standard fields, seconds field, year field).
    """
    first, year = "the seconds (the first field)", "the year (the last field)"
    if len(parts) == 7:
        yield "supercronic", f"{first} and {year}", parts[1:6], parts[0], parts[6]
        if "?" in (parts[3], parts[5]):
            yield "Quartz", f"{first} and {year}", _from_sunday_1(parts[1:6]), parts[0], parts[6]
    elif len(parts) == 6:
        yield "BullMQ, NestJS, node-cron, Spring or robfig/cron", first, parts[1:], parts[0], "*"
        if "?" in (parts[3], parts[5]):
            yield "Quartz", first, _from_sunday_1(parts[1:]), parts[0], "*"
        elif "?" in (parts[2], parts[4]):
            yield "EventBridge", year, _from_sunday_1(parts[:5]), "0", parts[5]
        else:
            yield "supercronic", year, parts[:5], "0", parts[5]
            if parts[5] != "*":
                yield "croniter or Airflow", "the seconds (the last field)", parts[:5], parts[5], "*"


def _from_sunday_1(fields: list[str]) -> list[str]:
    """Return the five cron fields with weekday numbers replaced by names, for a dialect in which Sunday is 1.

    A number that is out of range becomes `!`, so that parsing fails later.
    """
    names = {str(number): name for number, name in enumerate(_WEEKDAYS, 1)}
    return [*fields[:4], _WEEKDAY_NUMBER.sub(lambda found: names.get(found[0], "!"), fields[4])]


def _are_valid(texts: Sequence[str], fields: Sequence[CronFieldDefinition]) -> bool:
    try:
        for field, text in zip(fields, texts, strict=True):
            parse_field(field, text, 1, "")
    except InvalidSchedule:
        return False
    return True


def looks_like_field(word: str) -> bool:
    """Return whether a word has only the characters and names that cron fields use. Its values may still be out of range."""
    rest = re.sub("|".join(name for field in FIELDS for name in field.names), "0", word.upper())
    return re.fullmatch(r"[0-9*?LWH][-0-9*?,/#~LWH()]*", rest) is not None and word not in ("w", "l", "h", "wl", "lh")
