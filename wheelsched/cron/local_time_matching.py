"""Find and count the local times that match a cron expression, regardless of time zones.

A *reading* is a local wall-clock time, in minutes since 1970-01-01 00:00 local. These functions are on a hot path, so they inline
`mask_index` and `weekday` from `calendar.py`.
"""

from __future__ import annotations

from datetime import date

from wheelsched.cron.calendar import (
    DAY_MINUTES,
    DAYS_BEFORE_MONTH,
    EPOCH_ORDINAL,
    MONTH_LENGTHS,
    YEARS_MAX,
    days_before_year,
    is_leap,
    mask_index,
    weekday,
)
from wheelsched.cron.expression import CronExpression


def next_reading(expression: CronExpression, reading: int) -> int:
    """Return the first matching local time at or after `reading`. Both are in minutes since 1970-01-01 00:00 local.

    This takes 12 steps per year searched, for at most `YEARS_MAX` years.
    """
    day, minute_of_day = divmod(reading, DAY_MINUTES)
    today = date.fromordinal(day + EPOCH_ORDINAL)
    year, month, day_of_month = today.year, today.month, today.day
    left = 0
    if month in expression.months:
        first = day - day_of_month + 1
        left = expression.days[(MONTH_LENGTHS[is_leap(year)][month - 1] - 28) * 7 + (first + 4) % 7] >> day_of_month
        if left & 1:
            time = _next_time(expression, minute_of_day)
            if time >= 0:
                return day * DAY_MINUTES + time
        left &= ~1
    if left:
        day += _lowest(left)
    else:
        day = _first_day_after(expression, year, month)
    return day * DAY_MINUTES + expression.first_time


def previous_reading(expression: CronExpression, reading: int) -> int:
    """Return the last matching local time at or before `reading`. Both are in minutes since 1970-01-01 00:00 local.

    This takes 12 steps per year searched, for at most `YEARS_MAX` years.
    """
    day, minute_of_day = divmod(reading, DAY_MINUTES)
    today = date.fromordinal(day + EPOCH_ORDINAL)
    year, month, day_of_month = today.year, today.month, today.day
    past = 0
    if month in expression.months:
        first = day - day_of_month + 1
        past = expression.days[(MONTH_LENGTHS[is_leap(year)][month - 1] - 28) * 7 + (first + 4) % 7] & ((2 << day_of_month) - 1)
        if past >> day_of_month:
            time = _previous_time(expression, minute_of_day)
            if time >= 0:
                return day * DAY_MINUTES + time
            past &= ~(1 << day_of_month)
    if past:
        day -= day_of_month - _highest(past)
    else:
        day = _last_day_before(expression, year, month)
    return day * DAY_MINUTES + expression.last_time


def count_readings(expression: CronExpression, low: int, high: int) -> int:
    """Count the matching local times in [low, high), given in minutes since 1970. The cost is linear in the years covered.

    If `high` is below `low`, as after the clock is set back, the count is negative. That way, the counts from a to b and from b to c always
    add up to the count from a to c.
    """
    low_day, low_minute = divmod(low, DAY_MINUTES)
    high_day, high_minute = divmod(high, DAY_MINUTES)
    low_year, low_days, low_matches = _locate_day(expression, low_day)
    high_year, high_days, high_matches = (low_year, low_days, low_matches) if high_day == low_day else _locate_day(expression, high_day)
    days = high_days - low_days
    if low_year < high_year:
        days += _days_in_years(expression, low_year, high_year)
    elif low_year > high_year:
        days -= _days_in_years(expression, high_year, low_year)
    count = days * expression.day_readings
    if low_matches:
        count -= _times_before(expression, low_minute)
    if high_matches:
        count += _times_before(expression, high_minute)
    return count


def _locate_day(expression: CronExpression, day: int) -> tuple[int, int, int]:
    """Return a day's year, the number of matching days before it in that year, and 1 if the day itself matches or else 0."""
    today = date.fromordinal(day + EPOCH_ORDINAL)
    year, month, day_of_month = today.year, today.month, today.day
    leap = is_leap(year)
    lengths, before, january = MONTH_LENGTHS[leap], DAYS_BEFORE_MONTH[leap], days_before_year(year)
    days, count = expression.days, 0
    for candidate in expression.months:
        if candidate > month:
            break
        mask = days[(lengths[candidate - 1] - 28) * 7 + (january + before[candidate - 1] + 4) % 7]
        if candidate == month:
            return year, count + (mask & ((1 << day_of_month) - 1)).bit_count(), mask >> day_of_month & 1
        count += mask.bit_count()
    return year, count, 0


def _days_in_years(expression: CronExpression, first: int, end: int) -> int:
    """Count the matching dates in the years [first, end).

    Years with the same length and first weekday have the same count. There are only 14 such kinds of year, and each is computed once.
    """
    known: dict[int, int] = {}
    total = 0
    for year in range(first, end):
        leap = is_leap(year)
        january = days_before_year(year)
        kind = january % 7 * 2 + leap
        count = known.get(kind)
        if count is None:
            lengths, before = MONTH_LENGTHS[leap], DAYS_BEFORE_MONTH[leap]
            masks = (expression.days[mask_index(lengths[month - 1], weekday(january + before[month - 1]))] for month in expression.months)
            count = known[kind] = sum(mask.bit_count() for mask in masks)
        total += count
    return total


def _times_before(expression: CronExpression, minute_of_day: int) -> int:
    """Count the matching minutes of a day before `minute_of_day`."""
    hour, minute = divmod(minute_of_day, 60)
    count = (expression.hours & ((1 << hour) - 1)).bit_count() * expression.minutes.bit_count()
    if expression.hours >> hour & 1:
        count += (expression.minutes & ((1 << minute) - 1)).bit_count()
    return count


def _next_time(expression: CronExpression, minute_of_day: int) -> int:
    """Return the first matching minute of the day at or after `minute_of_day`, or -1 if there is none."""
    hour, minute = divmod(minute_of_day, 60)
    hours = expression.hours >> hour
    if hours & 1:
        minutes = expression.minutes >> minute
        if minutes:
            return minute_of_day + _lowest(minutes)
        hours &= ~1
    if not hours:
        return -1
    return (hour + _lowest(hours)) * 60 + expression.first_time % 60


def _previous_time(expression: CronExpression, minute_of_day: int) -> int:
    """Return the last matching minute of the day at or before `minute_of_day`, or -1 if there is none."""
    hour, minute = divmod(minute_of_day, 60)
    hours = expression.hours & ((2 << hour) - 1)
    if hours >> hour:
        minutes = expression.minutes & ((2 << minute) - 1)
        if minutes:
            return hour * 60 + _highest(minutes)
        hours &= ~(1 << hour)
    if not hours:
        return -1
    return _highest(hours) * 60 + expression.last_time % 60


def _first_day_after(expression: CronExpression, year: int, month: int) -> int:
    """Return the first matching day after the given month."""
    days, months = expression.days, expression.months
    for step in range(YEARS_MAX + 1):
        leap = is_leap(year)
        lengths, before = MONTH_LENGTHS[leap], DAYS_BEFORE_MONTH[leap]
        january = days_before_year(year)
        for candidate in months:
            if step or candidate > month:
                first = january + before[candidate - 1]
                mask = days[(lengths[candidate - 1] - 28) * 7 + (first + 4) % 7]
                if mask:
                    return first + _lowest(mask) - 1
        year += 1
    raise AssertionError(f"{expression.text!r} has no date in {YEARS_MAX} years from {year - YEARS_MAX}")


def _last_day_before(expression: CronExpression, year: int, month: int) -> int:
    """Return the last matching day before the given month."""
    days, months = expression.days, expression.months
    for step in range(YEARS_MAX + 1):
        leap = is_leap(year)
        lengths, before = MONTH_LENGTHS[leap], DAYS_BEFORE_MONTH[leap]
        january = days_before_year(year)
        for candidate in reversed(months):
            if step or candidate < month:
                first = january + before[candidate - 1]
                mask = days[(lengths[candidate - 1] - 28) * 7 + (first + 4) % 7]
                if mask:
                    return first + _highest(mask) - 1
        year -= 1
    raise AssertionError(f"{expression.text!r} has no date in {YEARS_MAX} years to {year + YEARS_MAX}")


def _lowest(mask: int) -> int:
    return (mask & -mask).bit_length() - 1


def _highest(mask: int) -> int:
    return mask.bit_length() - 1
