"""Build the `warnings` of a schedule: sentences about behaviour that may surprise its author."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from wheelsched.cron.calendar import text_of
from wheelsched.cron.expression import CronExpression, DstPolicy
from wheelsched.cron.fire_times import next_after
from wheelsched.cron.local_time_matching import next_reading
from wheelsched.cron.long_steps import long_step_faults
from wheelsched.cron.zones import TimeZoneOffsets, UtcOffsetTransition

AHEAD_MS: Final = 366 * 86_400_000
AT_MINUTE_0: Final = "most schedules run at minute 0; if any minute will do, use H to spread the load"
_HOURS_ALL: Final = (1 << 24) - 1
# These look like the everyday names of zones with DST, but are fixed offsets.
_FIXED_ZONES: Final = {"EST": "America/New_York", "MST": "America/Denver"}


def warnings(expression: CronExpression, zone: TimeZoneOffsets, now_ms: int) -> tuple[str, ...]:
    """Return sentences that warn a schedule's author about surprising behaviour.

    They cover an expression that never runs, one that runs at the crowded minute 0, a step larger than its field, two restricted day
    fields, a misleading zone name, and clock changes in the coming year that affect a run.
    """
    found: list[str] = []
    if next_after(expression, zone, now_ms) is None:
        found.append(f"it never runs: DST in {zone.name} skips every matching time (it would run without * in the minute and hour)")
    if expression.minutes == 1 and not expression.hashed_minute:
        found.append(AT_MINUTE_0)
    found.extend(long_step_faults(expression))
    found.extend(_on_days(expression))
    found.extend(_on_zone(zone.name))
    for transition in zone.transitions(now_ms + 1, now_ms + AHEAD_MS + 1):
        found.extend(_on_change(expression, zone, transition))
    return tuple(found)


def _on_days(expression: CronExpression) -> Iterator[str]:
    _, _, days, _, weekdays = expression.resolved.split()
    if not days.startswith("*") and not weekdays.startswith("*"):
        yield (
            f"it runs when either day of month {days} or day of week {weekdays} matches, not only when both do; "
            "for a day such as the first Monday, write MON#1 and leave * as the day of month"
        )


def _on_zone(name: str) -> Iterator[str]:
    if name in _FIXED_ZONES:
        yield f"{name} is a fixed offset without DST; for local time with DST, use a name such as {_FIXED_ZONES[name]}"
    elif found := re.fullmatch(r"Etc/GMT([+-])([1-9][0-9]?)", name):
        yield f"{name} is UTC{'-' if found[1] == '+' else '+'}{int(found[2]):02}:00, because the sign in these names is reversed"


def _on_change(expression: CronExpression, zone: TimeZoneOffsets, change: UtcOffsetTransition) -> Iterator[str]:
    low, high = sorted((change.reading_before, change.reading_after))
    first = next_reading(expression, low)
    if first >= high or _goes_on_evenly(expression, high - low):
        return
    others = " (and other times in that transition)" if next_reading(expression, first + 1) < high else ""
    at = f"{text_of(first)}{others}"
    clock = f"as clocks in {zone.name} go from {_time(change.reading_before)} to {_time(change.reading_after)}"
    if change.is_gap and expression.kind is DstPolicy.FIXED_TIME:
        yield f"{at} does not exist, {clock}; it runs at {text_of(change.reading_after)} instead"
    elif change.is_gap:
        yield f"{at} does not exist, {clock}; that run is skipped (without * in the minute and hour, it would run right after)"
    elif expression.kind is DstPolicy.FIXED_TIME:
        yield f"{at} occurs twice, {clock}; it runs the first time only"
    else:
        yield f"{at} occurs twice, {clock}; it runs both times (without * in the minute and hour, it would run once)"


def _goes_on_evenly(expression: CronExpression, shift_minutes: int) -> bool:
    """Return whether the runs stay evenly spaced when DST shifts the clock by `shift_minutes`, so that no warning is needed.

    This is true if the shift is whole hours, and the expression follows elapsed time (`DstPolicy.INTERVAL`) and matches every hour.
    """
    return expression.kind is DstPolicy.INTERVAL and expression.hours == _HOURS_ALL and shift_minutes % 60 == 0


def _time(reading: int) -> str:
    return text_of(reading)[11:]
