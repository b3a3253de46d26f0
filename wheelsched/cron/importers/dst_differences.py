"""Find the instants in the coming year at which the old scheduler and wheelsched would behave differently.

An expression matches local times (*readings*), and each scheduler has its own rules for a reading that DST skips or repeats. The importers
translate expressions exactly, so only the hours around DST transitions need to be compared. If the old scheduler uses croniter, croniter
itself supplies the matching readings, and if those differ from ours the whole year is compared.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import lru_cache
from itertools import takewhile
from typing import Any, Final, Literal

from croniter import CroniterBadDateError, CroniterError, croniter

from wheelsched.core.instants import format_instant
from wheelsched.cron import ScheduleTiming, TimeZoneOffsets, ZoneData, parse
from wheelsched.cron.importers.local_time_conversion import instants_of_reading

_HOUR_MS, _DAY_MS = 3_600_000, 86_400_000
YEAR_MS: Final = 366 * _DAY_MS
_AROUND_MS: Final = 4 * _HOUR_MS  # no zone plans a change of more than two hours
_SHOWN_MAX, _LISTED_MAX = 3, 100  # how many instants a warning shows, and how many the JSON lists


@dataclass(frozen=True, slots=True)
class DstRules:
    """A pair of rules for runs whose local time DST skips or repeats.

    `jumped` says when a run at a skipped time happens: never, later by the length of the gap, or at the gap's end.
    `repeated` says whether a run at a repeated time happens the first time, the second time or both.
    """

    jumped: Literal["never", "later", "at_the_end"]
    repeated: Literal["first", "second", "both"]


@dataclass(frozen=True, slots=True)
class SchedulerDstProfile:
    """A model of another scheduler, such as Airflow, with which to predict its runs around DST changes.

    `rules` say how it treats the local times that DST skips or repeats. `by_croniter` is true if the croniter library is used to decide
    which local times match an expression.
    """

    name: str
    rules: DstRules
    hourly_rules: DstRules | None = None  # different rules for an expression that matches every hour, if any
    by_croniter: bool = False


_REAL_TIME: Final = DstRules("never", "both")
# Keyed by `ImportPlan.source`. The rules come from `crontab.remaining_delta` in Celery 5.7, `CronMixin._get_next` in Airflow 3.4,
# robfig/cron 3 for Kubernetes, and EventBridge's manual. Vixie cron's rules equal ours, so for a crontab croniter gives a second opinion.
DIALECTS: Final = {
    "crontab": SchedulerDstProfile("croniter", DstRules("at_the_end", "both"), _REAL_TIME, by_croniter=True),
    "airflow": SchedulerDstProfile("Airflow", DstRules("later", "second"), _REAL_TIME, by_croniter=True),
    "celery-beat": SchedulerDstProfile("Celery beat", DstRules("later", "first")),
    "k8s-cronjob": SchedulerDstProfile("Kubernetes", _REAL_TIME),
    "eventbridge": SchedulerDstProfile("EventBridge", DstRules("never", "first")),
}


@dataclass(frozen=True, slots=True)
class ImportFireTimeDifferences:
    """The instants, in ascending order, at which only the old scheduler ("there") or only wheelsched ("here") would run."""

    scheduler: str
    only_there_ms: tuple[int, ...]
    only_here_ms: tuple[int, ...]

    def sentence(self, zone: TimeZoneOffsets) -> str:
        parts = []
        for who, runs in ((self.scheduler, self.only_there_ms), ("wheelsched", self.only_here_ms)):
            if runs:
                more = f" and {len(runs) - _SHOWN_MAX:,} more" if len(runs) > _SHOWN_MAX else ""
                parts.append(f"only {who} would run at {', '.join(map(zone.local_text, runs[:_SHOWN_MAX]))}{more}")
        aside = " (for comparison; Vixie cron agrees with wheelsched)" if self.scheduler == "croniter" else ""
        return f"in the coming year {'; '.join(parts)}{aside}"

    def document(self) -> dict[str, Any]:
        def listed(runs: tuple[int, ...]) -> dict[str, Any]:
            return {"count": len(runs), "runs": [format_instant(at_ms) for at_ms in runs[:_LISTED_MAX]]}

        return {"scheduler": self.scheduler, "only_there": listed(self.only_there_ms), "only_here": listed(self.only_here_ms)}


@lru_cache(maxsize=256)
def divergence(
    dialect: SchedulerDstProfile, source: str, ours: ScheduleTiming, zones: ZoneData, now_ms: int
) -> ImportFireTimeDifferences | None:
    """Find the instants in the coming year at which only one of the old scheduler and wheelsched would run a schedule.

    `dialect` describes the old scheduler, `source` is its cron expression, and `ours` is the translated schedule. Return None if there are
    no such instants, or if the comparison needs croniter and croniter cannot parse `source`.
    """
    expression, zone = ours.expression, ours.zone
    assert expression is not None and zone is not None
    from_ms, to_ms = max(now_ms + 1, ours.start_at_ms), min(now_ms + YEAR_MS, ours.end_at_ms)
    stretches = [(change.at_ms - _AROUND_MS, change.at_ms + _AROUND_MS) for change in zone.transitions(from_ms - _AROUND_MS, to_ms)]
    if not stretches and not dialect.by_croniter:
        return None
    fields = expression.resolved.split()
    readings = own = (_our_days(" ".join(fields[2:]), zones, now_ms), _bits(expression.hours), _bits(expression.minutes))
    if dialect.by_croniter:
        try:
            readings = _by_croniter(source.split() if len(source.split()) == len(fields) else fields, now_ms)
        except CroniterError:
            return None
    rules = dialect.hourly_rules if dialect.hourly_rules and len(readings[1]) == 24 else dialect.rules
    there: set[int] = set()
    here: set[int] = set()
    for start_ms, end_ms in stretches if readings == own else [(from_ms, to_ms)]:
        within = range(max(start_ms, from_ms), min(end_ms, to_ms))
        there.update(at_ms for at_ms in _instants(_between(readings, zone, within), rules, zone) if at_ms in within)
        here.update(_runs(ours, within))
    return None if there == here else ImportFireTimeDifferences(dialect.name, tuple(sorted(there - here)), tuple(sorted(here - there)))


# Matching local times, as three tuples: the days' midnights (as if local time were UTC), the hours, and the minutes.
_Readings = tuple[tuple[int, ...], tuple[int, ...], tuple[int, ...]]


def _bits(mask: int) -> tuple[int, ...]:
    return tuple(bit for bit in range(mask.bit_length()) if mask >> bit & 1)


def _runs(timing: ScheduleTiming, within: range) -> Iterator[int]:
    at_ms = within.start - 1
    while (at_ms := timing.next_after(at_ms)) in within:
        yield at_ms


def _year(now_ms: int) -> range:
    """Return the coming year as a range of Unix milliseconds, padded at both ends so that it covers the local dates of any zone."""
    return range((now_ms // _DAY_MS - 2) * _DAY_MS - _HOUR_MS, now_ms + YEAR_MS + _DAY_MS)


@lru_cache(maxsize=256)
def _our_days(fields: str, zones: ZoneData, now_ms: int) -> tuple[int, ...]:
    return tuple(_runs(ScheduleTiming.of_cron(parse(f"0 0 {fields}"), zones.zone("UTC")), _year(now_ms)))


@lru_cache(maxsize=256)
def _croniter_days(fields: str, now_ms: int) -> tuple[int, ...]:
    year = _year(now_ms)
    midnights = croniter(f"0 0 {fields}", datetime.fromtimestamp(year.start / 1000, UTC)).all_next(float)
    try:
        return tuple(takewhile(year.__contains__, (round(at_s * 1000) for at_s in midnights)))
    except CroniterBadDateError:
        return ()


def _by_croniter(fields: list[str], now_ms: int) -> _Readings:
    """Return the days of the coming year, the hours and the minutes that croniter matches for these cron fields.

    The days and times are computed separately, because listing every run of a year could take a minute.
    """
    minutes, hours = croniter(f"{fields[0]} {fields[1]} * * *").expanded[:2]
    days = _croniter_days(" ".join(fields[2:]), now_ms)
    return days, tuple(range(24) if "*" in hours else map(int, hours)), tuple(range(60) if "*" in minutes else map(int, minutes))


def _between(readings: _Readings, zone: TimeZoneOffsets, within: range) -> Iterator[int]:
    """Yield the matching local times that may fall into `within`, a range of Unix milliseconds.

    `readings` has the matching days, hours and minutes. The results are in local seconds since 1970, in ascending order.
    """
    days, hours, minutes = readings
    offset_ms = zone.offset_s(within.start // 1000) * 1000
    near = range(within.start + offset_ms - _AROUND_MS, within.stop + offset_ms + _AROUND_MS)
    for day_ms in (day_ms for day_ms in days if near.start - _DAY_MS < day_ms < near.stop):
        for hour_ms in (day_ms + hour * _HOUR_MS for hour in hours):
            if hour_ms in near:
                yield from (hour_ms // 1000 + minute * 60 for minute in minutes)


def _instants(readings_s: Iterable[int], rules: DstRules, zone: TimeZoneOffsets) -> Iterator[int]:
    shown_s = 0  # the local time of the last run delayed by a gap; the next run is searched from there
    for reading_s in readings_s:
        if reading_s <= shown_s:
            continue
        found = instants_of_reading(zone, reading_s)
        if found[0] + zone.offset_s(found[0]) == reading_s:
            yield from (at_s * 1000 for at_s in {"first": found[:1], "second": found[-1:], "both": found}[rules.repeated])
        elif rules.jumped == "later":
            shown_s = found[0] + zone.offset_s(found[0])
            yield found[0] * 1000
        elif rules.jumped == "at_the_end":
            yield next(zone.transitions(found[0] * 1000 - _DAY_MS, found[0] * 1000 + 1)).at_ms
