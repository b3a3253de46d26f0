"""Find the instants at which a cron expression runs in a time zone. Arguments and results are Unix milliseconds.

A *reading* is a local wall-clock time (`calendar.py`). Each kind of expression (`tests/vectors/README.md`, "Which instants") has its own
search:

- Fixed-time: each reading maps to the first instant at which the clock shows it or has jumped past it. This mapping is monotonic. So take
the lowest reading that maps beyond the starting instant, find the next matching reading, and convert that to UTC. It takes one calendar
search, however many transitions lie between. Going backwards, the last match below that lowest reading is the previous run.
- Interval: between two transitions, local time is UTC plus a constant, so one calendar search covers a whole segment. Readings already
known not to match are remembered, so a segment with no new readings costs one comparison.

These searches and `run_counts.py` all agree on one set of instants since 1970. The set may be empty or finite: in New York, `*/15 2 * 3
SUN#2` has matched only skipped times since 2007.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from typing import Final

from wheelsched.cron.calendar import YEARS_MAX, text_of
from wheelsched.cron.expression import CronExpression, DstPolicy
from wheelsched.cron.local_time_matching import next_reading, previous_reading
from wheelsched.cron.zones import CYCLE_S, TimeZoneOffsets

# The most runs that one call lists, which is also the most that an API response shows.
LIST_MAX: Final = 100
# The margin that keeps a backward search from a folded instant out of the years before the cycle, whose transitions differ.
_LOOK_BACK_S: Final = (YEARS_MAX + 1) * 366 * 86_400


def next_after(expression: CronExpression, zone: TimeZoneOffsets, after_ms: int) -> int | None:
    """Return the first run strictly after `after_ms`, which must not be before 1970. This takes well under a millisecond.

    Return None if there will never be another run. Proving that means checking every future date, which takes a few milliseconds.
    """
    after_s = after_ms // 1000
    folded_s = zone.fold(after_s)
    if expression.kind is DstPolicy.FIXED_TIME:
        found_s: int | None = instant_of(zone, next_reading(expression, reading_beyond(zone, after_s - folded_s)))
    else:
        found_s = _next_interval(expression, zone, after_s - folded_s)
    if found_s is None:
        return None
    at_ms = (found_s + folded_s) * 1000
    assert at_ms > after_ms
    return at_ms


def last_before(expression: CronExpression, zone: TimeZoneOffsets, before_ms: int) -> int | None:
    """Return the last run strictly before `before_ms`, or None if there was none since 1970.

    This takes well under a millisecond, or a few milliseconds to prove that there was no run.
    """
    until_s = -(-before_ms // 1000) - 1
    if until_s < 0:
        return None
    if expression.kind is DstPolicy.FIXED_TIME:
        folded_s = zone.fold(until_s - _LOOK_BACK_S)
        found_s: int | None = instant_of(zone, previous_reading(expression, reading_beyond(zone, until_s - folded_s) - 1)) + folded_s
    else:
        found_s = _last_interval(expression, zone, until_s)
    if found_s is None or found_s < 0:
        return None
    at_ms = found_s * 1000
    assert at_ms < before_ms
    return at_ms


def upcoming(expression: CronExpression, zone: TimeZoneOffsets, after_ms: int, count: int) -> list[int]:
    """Return up to `count` runs after `after_ms`, in ascending order."""
    runs: list[int] = []
    for _ in range(count):
        at_ms = next_after(expression, zone, after_ms)
        if at_ms is None:
            break
        runs.append(at_ms)
        after_ms = at_ms
    return runs


def last_few(expression: CronExpression, zone: TimeZoneOffsets, before_ms: int, count: int) -> list[int]:
    """Return up to `count` of the latest runs before `before_ms`, in ascending order. `count` may not exceed `LIST_MAX`."""
    assert 0 <= count <= LIST_MAX
    runs: list[int] = []
    for _ in range(count):
        at_ms = last_before(expression, zone, before_ms)
        if at_ms is None:
            break
        runs.append(at_ms)
        before_ms = at_ms
    runs.reverse()
    return runs


def between(expression: CronExpression, zone: TimeZoneOffsets, from_ms: int, to_ms: int) -> Iterator[int]:
    """Yield the runs with `from_ms <= run < to_ms`. The caller must limit how many it takes."""
    at_ms = next_after(expression, zone, from_ms - 1)
    while at_ms is not None and at_ms < to_ms:
        yield at_ms
        at_ms = next_after(expression, zone, at_ms)


def nominal_reading(expression: CronExpression, zone: TimeZoneOffsets, at_ms: int) -> str:
    """Return the local time that the run at `at_ms` was scheduled for, such as `2026-03-08 02:30`, even if DST skipped that time.

    Matching times that DST skips are merged into one run right after the jump. For such a run, return the first skipped time. But if the
    run's actual local time also matches the expression, return that instead: `0 2,3 * * *` gives 03:00 on the day that skips 02:00.
    """
    jumped = jumped_reading(expression, zone, at_ms)
    return text_of((at_ms // 1000 + zone.offset_s(at_ms // 1000)) // 60 if jumped is None else jumped)


def jumped_reading(expression: CronExpression, zone: TimeZoneOffsets, at_ms: int) -> int | None:
    """If the run at `at_ms` makes up for a local time that DST skipped, return that time, in local minutes since 1970.

    Return None if the run's actual local time matches the expression.
    """
    at_s = at_ms // 1000
    reading = (at_s + zone.offset_s(at_s)) // 60
    if expression.kind is DstPolicy.INTERVAL or next_reading(expression, reading) == reading:
        return None
    folded_s = zone.fold(at_s)
    nominal = next_reading(expression, reading_beyond(zone, at_s - folded_s - 1))
    return nominal + folded_s // 60 if instant_of(zone, nominal) == at_s - folded_s else None


def reading_beyond(zone: TimeZoneOffsets, at_s: int) -> int:
    """Return the first local minute that the zone's clock has not yet reached at the Unix second `at_s`, in minutes since 1970.

    A minute counts as reached if DST skipped it, or if the clock showed it before being set back. A schedule that runs once for each
    matching local time starts the search for its next run at this minute.
    """
    index = bisect_right(zone.starts_s, at_s) - 1
    # Skip every reading that the clock has shown or jumped past. During a repeated hour, that is the whole hour.
    reading_s = at_s + zone.offsets_s[index] + 1
    if index and zone.shown_s[index - 1] > reading_s:
        reading_s = zone.shown_s[index - 1]
    return -(-reading_s // 60)


def instant_of(zone: TimeZoneOffsets, reading: int) -> int:
    """Convert a local time, in minutes since 1970, to Unix seconds.

    If DST repeats that time, return its first occurrence. If DST skips it, return the instant of the jump.
    """
    reading_s = reading * 60
    index = bisect_right(zone.shown_s, reading_s)
    return max(reading_s - zone.offsets_s[index], zone.starts_s[index])


def _next_interval(expression: CronExpression, zone: TimeZoneOffsets, after_s: int) -> int | None:
    """Return the first run after `after_s` of an expression that follows elapsed time (`DstPolicy.INTERVAL`), or None.

    The calendar and the zone repeat every 400 years, so a whole cycle without a run means that there is none.
    """
    end_s = zone.cycle_from_s + CYCLE_S
    found_s = _first_shown(expression, zone, after_s + 1, end_s)
    if found_s is None:
        found_s = _first_shown(expression, zone, zone.cycle_from_s, end_s)
        return None if found_s is None else found_s + CYCLE_S
    return found_s


def _first_shown(expression: CronExpression, zone: TimeZoneOffsets, from_s: int, to_s: int) -> int | None:
    """Return the first Unix second in [from_s, to_s) whose local time matches the expression, or None."""
    index = bisect_right(zone.starts_s, from_s) - 1
    empty_from_s, found_s = 1, 0  # readings in [empty_from_s, found_s) are known not to match; initially empty
    while from_s < to_s:
        offset_s = zone.offsets_s[index]
        reading_s = from_s + offset_s
        if not empty_from_s <= reading_s <= found_s:
            empty_from_s, found_s = reading_s, next_reading(expression, -(-reading_s // 60)) * 60
        at_s = found_s - offset_s
        if at_s < zone.ends_s[index]:
            return at_s if at_s < to_s else None
        from_s = zone.ends_s[index]
        index += 1
    return None


def _last_interval(expression: CronExpression, zone: TimeZoneOffsets, until_s: int) -> int | None:
    """Return the last run at or before `until_s` of an expression that follows elapsed time (`DstPolicy.INTERVAL`), or None.

    The search goes back one 400-year calendar cycle at a time, and almost always ends in the first.
    """
    folded_s = zone.fold(until_s)
    while True:
        from_s = zone.cycle_from_s if folded_s else 0
        found_s = _last_shown(expression, zone, from_s, until_s - folded_s)
        if found_s is not None:
            return found_s + folded_s
        if not folded_s:
            return None
        until_s = folded_s + from_s - 1
        folded_s -= CYCLE_S


def _last_shown(expression: CronExpression, zone: TimeZoneOffsets, from_s: int, until_s: int) -> int | None:
    """Return the last Unix second in [from_s, until_s] whose local time matches the expression, or None."""
    index = bisect_right(zone.starts_s, until_s) - 1
    found_s, empty_until_s = 1, 0  # readings in (found_s, empty_until_s] are known not to match; initially empty
    while until_s >= from_s:
        offset_s = zone.offsets_s[index]
        reading_s = until_s + offset_s
        if not found_s <= reading_s <= empty_until_s:
            empty_until_s, found_s = reading_s, previous_reading(expression, reading_s // 60) * 60
        at_s = found_s - offset_s
        if at_s >= zone.starts_s[index]:
            return at_s if at_s >= from_s else None
        until_s = zone.starts_s[index] - 1
        index -= 1
    return None
