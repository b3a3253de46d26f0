"""Convert timestamps and local times to instants."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Final

from wheelsched.core.instants import parse_timestamp
from wheelsched.cron import TimeZoneOffsets

_NAIVE_EPOCH: Final = datetime(1970, 1, 1)
_DAY_S: Final = 86_400


def parse_instant(text: str, zone: TimeZoneOffsets | None = None) -> int:
    """Parse ISO 8601 into Unix milliseconds. A time without an offset is local to `zone`, and raises `ValueError` if no zone is given."""
    return parse_timestamp(text, None if zone is None else lambda reading_s: instants_of_reading(zone, reading_s)[0])


def instants_of_reading(zone: TimeZoneOffsets, reading_s: int) -> tuple[int, ...]:
    """Return the Unix seconds, in ascending order, at which a zone's clock shows a local time (seconds since 1970-01-01 00:00 local).

    A repeated time has two instants. A skipped time is interpreted with the offset before the gap, so there is always at least one.
    """
    # No zone has changed its offset twice within a day of any local time.
    before_s, after_s = zone.offset_s(reading_s - _DAY_S), zone.offset_s(reading_s + _DAY_S)
    found = sorted({reading_s - offset_s for offset_s in (before_s, after_s) if zone.offset_s(reading_s - offset_s) == offset_s})
    return tuple(found) or (reading_s - before_s,)


def year_start_ms(zone: TimeZoneOffsets, year: int) -> int:
    """Return the instant at which a year begins in a zone."""
    reading_s = (datetime(year, 1, 1) - _NAIVE_EPOCH) // timedelta(seconds=1)
    return instants_of_reading(zone, reading_s)[0] * 1000
