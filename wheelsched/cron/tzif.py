"""Parse a TZif time zone file (RFC 9636), including the rule in its footer, into a sorted list of offset changes.

The standard library reads the same files but does not expose the next transition, so a search would have to probe for it. Offsets are
seconds east of UTC, and instants are Unix seconds.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from wheelsched.cron.calendar import days_before_month, days_before_year, month_length, weekday

_HEADER: Final = struct.Struct(">4sc15x6I")
_DAY_S: Final = 86_400

Change = tuple[int, int]  # (instant, offset from then on)


@dataclass(frozen=True, slots=True)
class ParsedTzifFile:
    """A parsed TZif time zone file.

    `changes` lists the changes of UTC offset. `first_offset_s` is the offset before the first change. `rule` gives the yearly DST changes
    after the last one, and is None if the offset stays fixed.
    """

    first_offset_s: int
    changes: tuple[Change, ...]
    rule: YearlyDstRule | None


@dataclass(frozen=True, slots=True)
class DstTransitionDate:
    """The yearly date and local time of a DST transition.

    `form` is M (a weekday in a week of a month), J (day 1-365, not counting February 29) or N (day 0-365).
    """

    form: str
    month: int
    week: int
    day: int
    time_s: int

    def local_s(self, year: int) -> int:
        """Return the transition's local time in `year`, as seconds since 1970-01-01 00:00 local time."""
        return (days_before_year(year) + self._day_of_year(year)) * _DAY_S + self.time_s

    def _day_of_year(self, year: int) -> int:
        leap = month_length(year, 2) == 29
        if self.form == "N":
            return self.day
        if self.form == "J":
            return self.day if leap and self.day >= 60 else self.day - 1
        before = days_before_month(year, self.month)
        first = (self.day - weekday(days_before_year(year) + before)) % 7
        last = month_length(year, self.month) - 1
        return before + min(first + (self.week - 1) * 7, first + (last - first) // 7 * 7)


@dataclass(frozen=True, slots=True)
class YearlyDstRule:
    """The yearly rule for when DST starts and ends, from the footer of a TZif file. It applies after the file's last listed transition.

    A zone without DST has no such rule.
    """

    standard_s: int
    daylight_s: int
    starts: DstTransitionDate
    ends: DstTransitionDate

    def changes(self, year: int) -> tuple[Change, Change]:
        """Return the year's two transitions in time order. In the southern hemisphere, the end of DST comes first."""
        start = (self.starts.local_s(year) - self.standard_s, self.daylight_s)
        end = (self.ends.local_s(year) - self.daylight_s, self.standard_s)
        return (start, end) if start < end else (end, start)


def read_tzif(data: bytes) -> ParsedTzifFile:
    """Parse a TZif file. Raise `ValueError` unless it has version 2 or later."""
    if data[:4] != b"TZif" or data[4:5] < b"2":
        raise ValueError("not a TZif file of version 2 or later")
    # Skip the first block, which repeats the second with 32-bit instants for readers from before 2005.
    skipped = _HEADER.size + _block_bytes(data, 0, instant_bytes=4)
    _, _, _, _, _, time_count, type_count, _ = _HEADER.unpack_from(data, skipped)
    at = skipped + _HEADER.size
    instants = struct.unpack_from(f">{time_count}q", data, at)
    indices = data[at + 8 * time_count : at + 9 * time_count]
    types = list(struct.iter_unpack(">iBB", data[at + 9 * time_count : at + 9 * time_count + 6 * type_count]))
    footer = data[skipped + _HEADER.size + _block_bytes(data, skipped, instant_bytes=8) :].decode("ascii").strip("\n")
    changes = tuple(zip(instants, (types[index][0] for index in indices), strict=True))
    return ParsedTzifFile(types[0][0], changes, parse_footer(footer))


def _block_bytes(data: bytes, at: int, *, instant_bytes: int) -> int:
    counts: tuple[int, ...] = _HEADER.unpack_from(data, at)[2:]
    is_ut, is_std, leap, times, types, chars = counts
    return times * (instant_bytes + 1) + types * 6 + chars + leap * (instant_bytes + 4) + is_std + is_ut


_NAME = r"(?:[A-Za-z]{3,}|<[A-Za-z0-9+-]+>)"
_TIME = r"[+-]?\d{1,3}(?::\d{2}(?::\d{2})?)?"
_FOOTER = re.compile(rf"{_NAME}({_TIME})(?:{_NAME}({_TIME})?,([^,/]+)(?:/({_TIME}))?,([^,/]+)(?:/({_TIME}))?)?", re.ASCII)


def parse_footer(footer: str) -> YearlyDstRule | None:
    """Parse the footer of a TZif file: the yearly DST rule that applies after the last listed transition.

    Return None if the zone has a fixed offset from then on. Raise `ValueError` if the footer is invalid.
    """
    if not footer:
        return None
    found = _FOOTER.fullmatch(footer)
    if found is None:
        raise ValueError(f"time-zone rule {footer!r} is not understood")
    standard, daylight, starts, starts_at, ends, ends_at = found.groups()
    if starts is None:
        return None
    # POSIX counts west of Greenwich as positive.
    standard_s = -_seconds(standard)
    daylight_s = -_seconds(daylight) if daylight else standard_s + 3_600
    return YearlyDstRule(standard_s, daylight_s, _rule_date(starts, starts_at), _rule_date(ends, ends_at))


def _rule_date(text: str, time: str | None) -> DstTransitionDate:
    time_s = _seconds(time) if time else 2 * 3_600
    if text.startswith("M"):
        month, week, day = map(int, text[1:].split("."))
        return DstTransitionDate("M", month, week, day, time_s)
    if text.startswith("J"):
        return DstTransitionDate("J", 0, 0, int(text[1:]), time_s)
    return DstTransitionDate("N", 0, 0, int(text), time_s)


def _seconds(text: str) -> int:
    sign = -1 if text.startswith("-") else 1
    parts = [int(part) for part in text.lstrip("+-").split(":")]
    return sign * sum(part * unit for part, unit in zip(parts, (3_600, 60, 1), strict=False))


def changes_until(file: ParsedTzifFile, year_end: int) -> Iterator[Change]:
    """Yield every change of offset up to the end of `year_end`, in time order. Transitions that change only the zone's name are omitted."""
    offset_s = file.first_offset_s
    for at_s, to_s in _all_changes(file, year_end):
        if to_s != offset_s:
            yield at_s, to_s
            offset_s = to_s


def _all_changes(file: ParsedTzifFile, year_end: int) -> Iterator[Change]:
    yield from file.changes
    if file.rule is None:
        return
    last_s = file.changes[-1][0] if file.changes else -(1 << 62)
    for year in range(max(1970, year_of(last_s)), year_end + 1):
        for change in file.rule.changes(year):
            if change[0] > last_s:
                yield change


def year_of(at_s: int) -> int:
    """Return a lower bound for an instant's year, which is at most one year early."""
    return 1970 + at_s // 31_622_400 if at_s >= 0 else 1969
