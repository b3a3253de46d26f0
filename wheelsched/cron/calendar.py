"""Gregorian calendar arithmetic on plain integers.

A *reading* is a local wall-clock time, in minutes since the clock would have shown 1970-01-01 00:00. It is not an instant, because DST can
repeat or skip a reading. Days count from 1970-01-01, and weekdays from Sunday = 0.
"""

from __future__ import annotations

from datetime import date
from typing import Final

EPOCH_ORDINAL: Final = date(1970, 1, 1).toordinal()
DAY_MINUTES: Final = 1_440
# The Gregorian calendar repeats after 400 years, weekdays included: 146,097 days are 20,871 weeks.
CYCLE_YEARS: Final = 400
CYCLE_DAYS: Final = 146_097
# The longest gap between two matching dates: a leap day on a given weekday recurs within 40 years (2088 to 2128).
YEARS_MAX: Final = 41
LENGTHS: Final = (28, 29, 30, 31)

MONTH_LENGTHS: Final = ((31, 28, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31), (31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31))
DAYS_BEFORE_MONTH: Final = tuple(tuple(sum(lengths[:month]) for month in range(12)) for lengths in MONTH_LENGTHS)

assert CYCLE_DAYS % 7 == 0 and CYCLE_DAYS == CYCLE_YEARS * 365 + 97


def weekday(day: int) -> int:
    return (day + 4) % 7  # 1970-01-01 was a Thursday


def is_leap(year: int) -> bool:
    return year % 4 == 0 and (year % 100 != 0 or year % 400 == 0)


def month_length(year: int, month: int) -> int:
    return MONTH_LENGTHS[is_leap(year)][month - 1]


def days_before_month(year: int, month: int) -> int:
    """Return the number of days in the year before the first of `month`."""
    return DAYS_BEFORE_MONTH[is_leap(year)][month - 1]


def days_before_year(year: int) -> int:
    """Return the number of days from 1970-01-01 to January 1 of `year`."""
    past = year - 1
    return past * 365 + past // 4 - past // 100 + past // 400 + 1 - EPOCH_ORDINAL


def mask_index(length: int, first_weekday: int) -> int:
    """Return the index of the day mask in `CronExpression.days` for a month that has `length` days and starts on `first_weekday`."""
    return (length - 28) * 7 + first_weekday


def text_of(reading: int) -> str:
    """Format a local time, given in minutes since 1970-01-01 00:00 local, like `2026-03-08 02:30`."""
    day, minute_of_day = divmod(reading, DAY_MINUTES)
    hour, minute = divmod(minute_of_day, 60)
    return f"{date.fromordinal(day + EPOCH_ORDINAL).isoformat()} {hour:02}:{minute:02}"
