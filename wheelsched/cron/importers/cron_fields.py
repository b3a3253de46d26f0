"""Helpers for all cron dialects: split fields into items, resolve names, and format sets of values in our grammar."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from wheelsched.cron import fields as grammar
from wheelsched.cron.dialect_translation import translate_field
from wheelsched.cron.importers.plan import ImportEntryRejected

_MONTHS: Final = ("JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC")
WEEKDAYS: Final = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")
_ITEM: Final = re.compile(r"(?P<base>[^/]*)(?:/(?P<step>.*))?")
_STEPPED_STAR: Final = re.compile(r"\*/[0-9]+")
REWRITE: Final = "correct it at the source, or create the schedule manually"


@dataclass(frozen=True, slots=True)
class CronFieldKind:
    """One of the five cron fields. Its values range from `low` to `high` in our numbering, in which Sunday is 0."""

    name: str
    low: int
    high: int
    names: Mapping[str, int]

    @property
    def everything(self) -> frozenset[int]:
        return frozenset(range(self.low, self.high + 1))

    def text(self, value: int) -> str:
        """Format a value. Weekdays are written by name, because dialects number them differently."""
        return WEEKDAYS[value] if self is WEEKDAY else str(value)


MINUTE: Final = CronFieldKind("minute", 0, 59, {})
HOUR: Final = CronFieldKind("hour", 0, 23, {})
DAY: Final = CronFieldKind("day of month", 1, 31, {})
MONTH: Final = CronFieldKind("month", 1, 12, {name: number for number, name in enumerate(_MONTHS, 1)})
WEEKDAY: Final = CronFieldKind("day of week", 0, 6, {name: number for number, name in enumerate(WEEKDAYS)})
FIELDS: Final = (MINUTE, HOUR, DAY, MONTH, WEEKDAY)


@dataclass(frozen=True, slots=True)
class CronFieldItem:
    """One comma-separated item of a field, as written. `first` is `*`, `?` or a value; `last` and `step` are None if absent."""

    text: str
    first: str
    last: str | None
    step: str | None


def items_of(kind: CronFieldKind, text: str, dialect: str) -> list[CronFieldItem]:
    """Split a field at its commas. Raise `ImportEntryRejected` if an item is empty or incomplete."""
    found = []
    for part in text.split(","):
        if not part:
            raise ImportEntryRejected(f"{kind.name} {text!r} has an empty item between commas", REWRITE)
        match = _ITEM.fullmatch(part)
        assert match is not None
        first, hyphen, last = match["base"].partition("-")
        if not first or (hyphen and not last) or match["step"] == "":
            raise ImportEntryRejected(
                f"{kind.name} {part!r} is incomplete: {dialect} allows *, a and a-b, each with an optional /step", REWRITE
            )
        found.append(CronFieldItem(part, first, last if hyphen else None, match["step"]))
    return found


def translated(kind: CronFieldKind, text: str, warnings: list[str]) -> str:
    """Translate one field from another cron dialect into our syntax, and return it.

    This rewrites `?`, ranges that wrap around, and `L5` (the last Friday). Notes on the changes are appended to `warnings`. Weekday numbers
    must already count from Sunday = 0.
    """
    text, changes = translate_field(grammar.FIELDS[FIELDS.index(kind)], text)
    warnings += changes
    return text


def check_plain(kind: CronFieldKind, item: CronFieldItem) -> None:
    """Raise `ImportEntryRejected` if an item of a cron field uses an extension to standard cron: ours (H, L, W, #) or another dialect's."""
    values = [item.first] if item.last is None else [item.first, item.last]
    for value in values:
        if value.isdecimal() or (value == "*" and item.last is None):
            continue
        if "~" in item.text:
            low, _, high = item.text.partition("~")
            remedy = f"write H({low or kind.low}-{high or kind.high}) for a fixed, hashed time, and create the schedule manually"
            raise ImportEntryRejected(f"{kind.name} {item.text!r} is a random time", remedy)
        if value.upper() not in kind.names:
            remedy = f"write {value[:3]}" if value.isalpha() and value[:3].upper() in kind.names else REWRITE
            raise ImportEntryRejected(f"{kind.name} {item.text!r} is not cron syntax: {value!r} is not a valid value", remedy)


def spread(kind: CronFieldKind, first: int, last: int, step: int = 1) -> list[int]:
    """Return the values from `first` to `last` by `step`, wrapping around the end of the field if `last` is below `first`."""
    if first <= last:
        return list(range(first, last + 1, step))
    return [*range(first, kind.high + 1), *range(kind.low, last + 1)][::step]


def written(kind: CronFieldKind, values: Iterable[int]) -> str:
    """Format a set of values as a field without `*`, using ranges if possible, such as `0,15,30` or `MON-FRI`."""
    parts: list[str] = []
    run: list[int] = []
    for value in [*sorted(set(values)), None]:
        if run and value != run[-1] + 1:
            parts += [f"{kind.text(run[0])}-{kind.text(run[-1])}"] if len(run) > 2 else [kind.text(one) for one in run]
            run = []
        if value is not None:
            run.append(value)
    return ",".join(parts)


def written_like(kind: CronFieldKind, source: Any, values: frozenset[int]) -> str:
    """Format a set of values as a cron field, keeping the form `*/step` if `source`, the field as the user wrote it, has that form.

    The form matters at DST changes: if the minute or hour begins with `*`, the schedule follows elapsed time. With a list of the same
    values, it would follow the local clock.
    """
    if values == kind.everything:
        return "*"
    return source if isinstance(source, str) and _STEPPED_STAR.fullmatch(source) else written(kind, values)
