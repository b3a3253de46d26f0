"""Converts between instants and positions in a fixed-time expression's local times, which do not depend on the time zone data.

A position is a local minute since 1970. The expression's times before it are over, and those from it on are still to come.
"""

from __future__ import annotations

from wheelsched.cron.expression import CronExpression
from wheelsched.cron.fire_times import instant_of, reading_beyond
from wheelsched.cron.local_time_matching import next_reading, previous_reading
from wheelsched.cron.zones import TimeZoneOffsets


def position_after(zone: TimeZoneOffsets, at_ms: int) -> int:
    """Return the position at which every run up to and including `at_ms` is over."""
    folded_s = zone.fold(at_ms // 1000)
    return reading_beyond(zone, at_ms // 1000 - folded_s) + folded_s // 60


def over_until_ms(expression: CronExpression, zone: TimeZoneOffsets, position: int) -> int:
    """Return the instant after which the runs from `position` on come. That is normally the last run before it."""
    last_ms = _instant_ms(zone, previous_reading(expression, position - 1))
    return min(last_ms, _instant_ms(zone, next_reading(expression, position)) - 1)  # they are equal if a clock change skips both


def _instant_ms(zone: TimeZoneOffsets, reading: int) -> int:
    folded_s = zone.fold(reading * 60)
    return (instant_of(zone, reading - folded_s // 60) + folded_s) * 1000
