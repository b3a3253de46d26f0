"""Calendar dates on which a schedule does not run. A date is stored as its number of days since 1970-01-01."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import date
from itertools import pairwise
from typing import Final

from wheelsched.cron.zones import TimeZoneOffsets

DAY_MS: Final = 86_400_000
_EPOCH: Final = date(1970, 1, 1).toordinal()
# `date.fromisoformat` alone would also accept 20271225 and 2027-W51-6.
_DATE: Final = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")


def parse_day(text: str) -> int:
    """Convert a date such as `2027-12-25` to days since 1970-01-01.

    Raise `ValueError` if the date is invalid. The message starts with "is not", so that the caller can put the text in front.
    """
    with suppress(ValueError):
        if _DATE.fullmatch(text):
            return date.fromisoformat(text).toordinal() - _EPOCH
    raise ValueError("is not a valid date; write YYYY-MM-DD, such as 2027-12-25")


def format_day(day: int) -> str:
    return date.fromordinal(day + _EPOCH).isoformat()


def day_of(at_ms: int, zone: TimeZoneOffsets | None) -> int:
    """Return the local date in `zone` at `at_ms`, as days since 1970-01-01. A `zone` of None means UTC."""
    return (at_ms + _offset_ms(at_ms, zone)) // DAY_MS


def spans_of(day: int, zone: TimeZoneOffsets | None) -> Iterator[tuple[int, int]]:
    """Yield the ranges [from_ms, to_ms) during which the local date in `zone` is `day`, given in days since 1970-01-01.

    There is one range for each UTC offset in use on that day. The ranges may have gaps between them, because a clock can be set back across
    midnight. Nothing is yielded if the zone skipped the whole day.
    """
    earliest_ms, latest_ms = (day - 1) * DAY_MS, (day + 2) * DAY_MS
    changes = [] if zone is None else [change.at_ms for change in zone.transitions(earliest_ms, latest_ms)]
    for start_ms, end_ms in pairwise((earliest_ms, *changes, latest_ms)):
        midnight_ms = day * DAY_MS - _offset_ms(start_ms, zone)
        from_ms, to_ms = max(start_ms, midnight_ms), min(end_ms, midnight_ms + DAY_MS)
        if from_ms < to_ms:
            yield from_ms, to_ms


def _offset_ms(at_ms: int, zone: TimeZoneOffsets | None) -> int:
    return 0 if zone is None else zone.offset_s(at_ms // 1000) * 1000
