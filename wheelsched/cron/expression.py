"""Parse a cron expression strictly into a `CronExpression`. The grammar is in `tests/vectors/README.md`."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from enum import Enum
from functools import lru_cache
from typing import Final, NoReturn

from wheelsched.core.errors import InvalidSchedule
from wheelsched.cron.calendar import LENGTHS, mask_index
from wheelsched.cron.dialect_translation import extended_readings, looks_like_field, translate
from wheelsched.cron.fields import DAY, FIELDS, MONTH, CronFieldValues, day_masks, fault, parse_field, quoted

EXPRESSION_LENGTH_MAX: Final = 1_000
MACROS: Final = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
_TOKEN: Final = re.compile(r"[^ \t]+")
# The possible lengths of each month. Within 400 years, each length occurs with all seven starting weekdays.
_LENGTHS_OF: Final = {month: (28, 29) if month == 2 else (30,) if month in (4, 6, 9, 11) else (31,) for month in range(1, 13)}


class DstPolicy(Enum):
    """How a cron expression behaves when DST skips or repeats a local time.

    `INTERVAL` follows elapsed time: a skipped time does not run, and a repeated time runs twice. It applies if the minute or hour field
    begins with `*`. Any other expression is `FIXED_TIME`: a skipped time runs right after the jump, and a repeated time runs once.
    """

    INTERVAL = "interval"
    FIXED_TIME = "fixed-time"


@dataclass(frozen=True, slots=True)
class CronExpression:
    """A parsed cron expression, created by `parse`.

    `minutes` and `hours` are bit masks, with bit n set if the value n matches.
    `days` has one mask for each combination of a month's length and first weekday, indexed by `mask_index`. Bit n is set if the schedule
    runs on day n of such a month, taking both the day of month and the day of week into account.
    `resolved` is the five fields for display, with macros expanded and each `H` replaced by the value hashed from the schedule's name.
    """

    text: str
    resolved: str
    kind: DstPolicy
    minutes: int = field(repr=False)
    hours: int = field(repr=False)
    months: tuple[int, ...] = field(repr=False)
    days: tuple[int, ...] = field(repr=False)
    first_time: int = field(repr=False)  # the first matching minute of a day
    last_time: int = field(repr=False)  # the last matching minute of a day
    day_readings: int = field(repr=False)  # the number of matching minutes in a day
    hashed_minute: bool = field(repr=False)


def parse(text: str, *, name: str | None = None) -> CronExpression:
    """Parse a cron expression, in linear time.

    `name` is the schedule's name. It is needed only for an `H` field, whose value is hashed from the name to spread the load. Raise
    `InvalidSchedule` with the field, value, allowed range and column, and what to write instead.
    """
    if len(text) > EXPRESSION_LENGTH_MAX:
        fault(f"the expression has {len(text)} characters, the maximum is {EXPRESSION_LENGTH_MAX}", EXPRESSION_LENGTH_MAX + 1)
    _check_characters(text)
    try:
        return _parse(text, name)
    except InvalidSchedule as error:
        replacement = _replacement(text, name)
        if replacement is None:
            raise
        problem, _, column = error.detail.rpartition(", column ")
    fault(f"{problem}; the exact equivalent is {replacement}", int(column))


def _replacement(text: str, name: str | None) -> str | None:
    """Translate an expression from another cron dialect, to suggest in an error message. Return None if it has no exact equivalent."""
    try:
        found = translate(text)
        if found.cron is None:
            return f"every_s {found.every_s:.0f}"
        _parse(found.cron, name)
    except InvalidSchedule:
        return None
    return f"'{found.cron}'" + (f" with time_zone {quoted(found.time_zone)}" if found.time_zone else "")


def _parse(text: str, name: str | None) -> CronExpression:
    tokens = [(found.group(), found.start() + 1) for found in _TOKEN.finditer(text)]
    if not tokens:
        fault("the expression is empty; write five fields: minute hour day-of-month month day-of-week", 1)
    if tokens[0][0].startswith("@"):
        tokens = [(token, tokens[0][1]) for token in _expand_macro(tokens).split()]
    _check_count(tokens)
    sets = [parse_field(kind, token, at, name) for kind, (token, at) in zip(FIELDS, tokens, strict=True)]
    return _build(text, sets)


def _build(text: str, sets: list[CronFieldValues]) -> CronExpression:
    minutes, hours, days, months, weekdays = sets
    allowed = _months(months.mask)
    masks = day_masks(days, weekdays)
    if not any(masks[mask_index(length, first)] for month in allowed for length in _LENGTHS_OF[month] for first in range(7)):
        _impossible(days, months, weekdays)
    interval = minutes.begins_with_star or hours.begins_with_star
    return CronExpression(
        text=text,
        resolved=" ".join(part.resolved for part in sets),
        kind=DstPolicy.INTERVAL if interval else DstPolicy.FIXED_TIME,
        minutes=minutes.mask,
        hours=hours.mask,
        months=allowed,
        days=masks,
        first_time=_lowest(hours.mask) * 60 + _lowest(minutes.mask),
        last_time=(hours.mask.bit_length() - 1) * 60 + minutes.mask.bit_length() - 1,
        day_readings=hours.mask.bit_count() * minutes.mask.bit_count(),
        hashed_minute=minutes.written.startswith("H"),
    )


@lru_cache(maxsize=4_096)  # covers every possible mask, so that expressions share their tuples
def _months(mask: int) -> tuple[int, ...]:
    return tuple(month for month in range(1, 13) if mask >> month & 1)


def _lowest(mask: int) -> int:
    return (mask & -mask).bit_length() - 1


def _check_characters(text: str) -> None:
    for column, character in enumerate(text, 1):
        if not (" " <= character <= "~" or character == "\t"):
            fault(f"character U+{ord(character):04X} is not allowed; use ASCII, with spaces or tabs between fields", column)


def _expand_macro(tokens: list[tuple[str, int]]) -> str:
    macro, column = tokens[0]
    if macro.lower() == "@every":
        fault("@every is not supported; use every_s for the interval in seconds, and anchor_at for its start", column)
    if macro.lower() == "@reboot":
        fault("@reboot is not a time; run the job manually or through the API", column)
    expansion = MACROS.get(macro.lower())
    if expansion is None:
        fault(f"macro {quoted(macro)} is unknown; use one of {', '.join(MACROS)}", column)
    if len(tokens) > 1:
        fault(f"{quoted(tokens[1][0])} follows {macro}; a macro must stand alone, and this one means {expansion}", tokens[1][1])
    return expansion


def _check_count(tokens: list[tuple[str, int]]) -> None:
    """Raise `InvalidSchedule` unless the expression's `tokens`, given as (text, column), are exactly five fields.

    Quotes, a variable assignment or a comment copied from a crontab each get a specific message that says what to do.
    """
    first, column = tokens[0]
    if first[0] in "'\"`":
        fault("the expression begins with a quote; remove the quotes", column)
    if "=" in first:
        fault(f"{quoted(first)} is not a field; write the zone in time_zone", column)
    for token, at in tokens:
        if token.startswith("#") and (len(tokens) > 5 or at == column):
            fault("comments are not allowed; remove the comment", at)
    if len(tokens) == 5:
        return
    if len(tokens) < 5:
        if len(tokens) == 1 and f"@{first.lower()}" in MACROS:
            fault(f"{quoted(first)} is not an expression; write @{first.lower()}", column)
        fault(
            f"the expression has {len(tokens)} of five fields (minute hour day-of-month month day-of-week)",
            tokens[-1][1] + len(tokens[-1][0]),
        )
    words = [token for token, _ in tokens]
    fault(_too_many(words), tokens[5][1])


def _too_many(words: list[str]) -> str:
    """Return the error message for an expression of more than five words.

    The message names the likely cause: spaces in a list, a command after the fields, or a cron dialect with seconds or years.
    """
    joined = re.sub(r" ?, ?", ",", " ".join(words))
    if len(joined.split()) == 5:
        return f"a list must not contain spaces; write '{joined}'"
    count = next((number for number, word in enumerate(words) if not looks_like_field(word)), len(words))
    if 5 <= count < len(words):
        remedy = f"write '{' '.join(words[:5])}' and put" if count == 5 else "put"
        return f"{quoted(' '.join(words[count:]))} looks like a command, not a field; {remedy} the command in the payload"
    if readings := extended_readings(words):
        return f"this has {'six' if len(words) == 6 else 'seven'} fields; {'; '.join(map(str, readings))}"
    return f"the expression has {len(words)} fields; expected five: minute hour day-of-month month day-of-week"


def _impossible(days: CronFieldValues, months: CronFieldValues, weekdays: CronFieldValues) -> NoReturn:
    when = f"{DAY.name} {quoted(days.written)} in {MONTH.name} {quoted(months.written)}"
    if weekdays.written != "*":
        when += f" on day of week {quoted(weekdays.written)}"
    longest = max(max(_LENGTHS_OF[month]) for month in _months(months.mask))
    fault(f"{when} never occurs (days 1-{longest}); change the day or the month, or the schedule would never run", days.column)


assert set(LENGTHS) == {length for lengths in _LENGTHS_OF.values() for length in lengths}
