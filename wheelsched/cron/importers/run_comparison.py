"""Compare the runs that a plan would have fired with the runs in the old scheduler's log, for shadow mode."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from wheelsched.core.errors import InvalidRequest
from wheelsched.core.instants import format_instant
from wheelsched.cron import ZoneData
from wheelsched.cron.importers.plan import ImportEntryRejected, ScheduleToImport, interval_ms, timing_of
from wheelsched.cron.importers.run_logs import OldSchedulerLoggedRun

# A schedule that runs every minute has half a million runs a year. Comparing this many takes 10 seconds and 100 MB.
RUNS_MAX: Final = 1_000_000
# How early a logged run may be. Schedulers are often late, but early only through clock skew. With a symmetric window, an unplanned run
# would match the next planned one and shift all later matches, so the wrong run would be reported as extra.
EARLY_MS_MAX: Final = 5_000


@dataclass(frozen=True, slots=True)
class ImportedScheduleFireTimes:
    """The instants, without jitter, at which one imported schedule would have fired, for comparison with the old scheduler's log.

    `keys` are the names under which the log may list the schedule.
    `slack_ms` is how late a run may start by design, because of jitter or a flexible start window.
    `user`, if set, means that log entries of other users do not match.
    """

    name: str
    keys: frozenset[str]
    runs_ms: tuple[int, ...]
    slack_ms: int = 0
    user: str | None = None


@dataclass(frozen=True, slots=True)
class ScheduleRunLogComparison:
    """How one schedule compares with the log: the number of matched runs, the runs missing from the log, and the log's extra runs.

    `offset_ms_max` is the largest time difference among the matches.
    """

    name: str
    matched: int
    missing_ms: tuple[int, ...]
    extra_ms: tuple[int, ...]
    offset_ms_max: int = 0

    @property
    def agrees(self) -> bool:
        return not self.missing_ms and not self.extra_ms

    def document(self) -> dict[str, Any]:
        return {
            "name": self.name,
            "matched": self.matched,
            "missing": [format_instant(at_ms) for at_ms in self.missing_ms],
            "extra": [format_instant(at_ms) for at_ms in self.extra_ms],
            "offset_s_max": self.offset_ms_max / 1000,
        }


@dataclass(frozen=True, slots=True)
class RunLogComparison:
    """The result of comparing a plan with a log. `unplanned` counts the runs of each logged name that matches no schedule."""

    from_ms: int
    to_ms: int
    differences: tuple[ScheduleRunLogComparison, ...]
    unplanned: Mapping[str, int]

    @property
    def agrees(self) -> bool:
        return all(difference.agrees for difference in self.differences)

    def document(self) -> dict[str, Any]:
        return {
            "from": format_instant(self.from_ms),
            "to": format_instant(self.to_ms),
            "agrees": self.agrees,
            "schedules": [difference.document() for difference in self.differences],
            "unplanned": [{"name": name, "count": count} for name, count in self.unplanned.items()],
        }


def planned_runs(
    schedules: Iterable[ScheduleToImport],
    entries: Sequence[OldSchedulerLoggedRun],
    zones: ZoneData,
    *,
    from_ms: int,
    to_ms: int,
    tolerance_ms: int,
) -> list[ImportedScheduleFireTimes]:
    """Compute when each schedule would have fired in `[from_ms, to_ms)`, extended by `tolerance_ms` on both sides.

    `entries` is the old scheduler's log. An interval schedule without an anchor is aligned with its first run in that log. It would
    otherwise count from the time of the import, which is unrelated to the logged runs.

    Raise `InvalidRequest` if there are more than `RUNS_MAX` runs.
    """
    found = []
    left = RUNS_MAX
    first_ms: dict[str, int] = {}
    for entry in entries:
        first_ms.setdefault(entry.name, entry.at_ms)
    for schedule in schedules:
        keys = frozenset((schedule.name, schedule.source_name, " ".join(schedule.source_name.split())))
        window_s = (schedule.job_template.get("timing") or {}).get("window_s", 0)
        slack_ms = round(((schedule.jitter_s or 0) + window_s) * 1000)
        begin_ms = max(0, from_ms - tolerance_ms - slack_ms)
        try:
            runs = _runs(schedule, keys, first_ms, zones, begin_ms, to_ms + tolerance_ms, left)
        except ImportEntryRejected as refused:
            raise InvalidRequest(f"{schedule.name}: {refused.what}; {refused.remedy}") from refused
        left -= len(runs)
        payload = schedule.job_template.get("payload")
        user = payload.get("user") if isinstance(payload, dict) else None
        found.append(ImportedScheduleFireTimes(schedule.name, keys, runs, slack_ms, user if isinstance(user, str) else None))
    return found


def _runs(
    schedule: ScheduleToImport, keys: frozenset[str], first_ms: Mapping[str, int], zones: ZoneData, from_ms: int, to_ms: int, left: int
) -> tuple[int, ...]:
    anchor_ms = None
    if schedule.every_s is not None and schedule.anchor_at_ms is None:
        seen = [first_ms[key] for key in keys if key in first_ms]
        if not seen:
            return ()
        # Move the anchor back to the start of the range, keeping its phase.
        every_ms = interval_ms(schedule.every_s)
        anchor_ms = min(seen) - max(0, min(seen) - from_ms) // every_ms * every_ms
    timing = timing_of(schedule, zones, anchor_ms=anchor_ms)
    if schedule.paused:
        return ()
    if timing.count(from_ms, to_ms) > left:
        raise InvalidRequest(f"more than {RUNS_MAX} runs between {format_instant(from_ms)} and {format_instant(to_ms)}; narrow the range")
    runs = []
    at_ms = from_ms - 1
    while 0 <= (at_ms := timing.next_after(at_ms)) < to_ms:
        runs.append(at_ms)
    return tuple(runs)


@dataclass(frozen=True, slots=True)
class RecordedScheduleRunRange:
    """A node's record of `count` consecutive runs of a schedule, with the times of the first and the last."""

    from_ms: int
    to_ms: int
    count: int


def recorded_runs(
    planned: ImportedScheduleFireTimes, stretches: Iterable[RecordedScheduleRunRange], *, from_ms: int, to_ms: int
) -> ImportedScheduleFireTimes:
    """Narrow a schedule's `planned` runs to those that a node recorded in shadow mode, in which it notes runs but starts no jobs.

    `stretches` are the node's records. Each has only the first time, the last time and the count of a series of consecutive runs. The times
    in between are taken from `planned`, which must have every run in `[from_ms, to_ms)`.

    Raise `InvalidRequest` if a record in that range disagrees with `planned`.
    """
    found: set[int] = set()
    for stretch in stretches:
        first, last = bisect_left(planned.runs_ms, stretch.from_ms), bisect_right(planned.runs_ms, stretch.to_ms)
        ends = {at_ms for at_ms in (stretch.from_ms, stretch.to_ms) if from_ms <= at_ms < to_ms}
        runs = {*planned.runs_ms[first:last]}
        if not ends <= runs or (len(ends) == len({stretch.from_ms, stretch.to_ms}) and len(runs) != stretch.count):
            raise InvalidRequest(
                f"{planned.name}: the node recorded {stretch.count} runs from {format_instant(stretch.from_ms)} to "
                f"{format_instant(stretch.to_ms)}, but the plan has {len(runs)}; the schedule differs from the plan, so import it again"
            )
        found |= runs
    return replace(planned, runs_ms=tuple(sorted(found)))


def compare(
    planned: Sequence[ImportedScheduleFireTimes], entries: Iterable[OldSchedulerLoggedRun], *, from_ms: int, to_ms: int, tolerance_ms: int
) -> RunLogComparison:
    """Compare the planned runs with the runs in the old scheduler's log, and report which are matched, missing or extra.

    This finds a maximum one-to-one matching, in O(n log n). A log entry can match a run if it is less than `tolerance_ms` late, beyond the
    schedule's own `slack_ms`. It may also be early, by at most `tolerance_ms` or `EARLY_MS_MAX`, whichever is less.

    Only runs and entries in `[from_ms, to_ms)` are counted. `planned` should extend one tolerance beyond that range, because an entry near
    the edge may belong to a run outside it.

    Several schedules can have the same name in the log, such as one command on two crontab lines. They share its entries, and extra entries
    are reported for the first of those schedules.
    """
    by_key: dict[str, list[int]] = defaultdict(list)
    for index, schedule in enumerate(planned):
        for key in schedule.keys:
            by_key[key].append(index)
    pools: dict[tuple[int, ...], list[int]] = defaultdict(list)
    unplanned: Counter[str] = Counter()
    for entry in entries:
        answering = tuple(index for index in by_key.get(entry.name, ()) if _is_users(planned[index], entry))
        if answering:
            pools[answering].append(entry.at_ms)
        elif from_ms <= entry.at_ms < to_ms:
            unplanned[entry.name] += 1
    outcomes = [_MatchTally() for _ in planned]
    for group in _groups(pools, len(planned)):
        times = sorted(at_ms for indexes, found in pools.items() if indexes[0] in group for at_ms in found)
        _match([(planned[index], outcomes[index]) for index in sorted(group)], times, from_ms, to_ms, tolerance_ms)
    return RunLogComparison(
        from_ms,
        to_ms,
        tuple(
            ScheduleRunLogComparison(
                schedule.name, outcome.matched, tuple(outcome.missing_ms), tuple(outcome.extra_ms), outcome.offset_ms_max
            )
            for schedule, outcome in zip(planned, outcomes, strict=True)
        ),
        dict(sorted(unplanned.items())),
    )


@dataclass
class _MatchTally:
    matched: int = 0
    missing_ms: list[int] = field(default_factory=list)
    extra_ms: list[int] = field(default_factory=list)
    offset_ms_max: int = 0


def _is_users(schedule: ImportedScheduleFireTimes, entry: OldSchedulerLoggedRun) -> bool:
    return schedule.user is None or entry.user is None or schedule.user == entry.user


def _groups(pools: Iterable[tuple[int, ...]], count: int) -> list[set[int]]:
    """Partition the schedule indexes `0..count-1` into sets of schedules that compete for the same log entries.

    Each item of `pools` lists the schedules that one log entry could belong to. A schedule that shares no entry is a set of its own.
    """
    group_of = {index: {index} for index in range(count)}
    for indexes in pools:
        joined = set().union(*(group_of[index] for index in indexes))
        for index in joined:
            group_of[index] = joined
    return list({min(group): group for group in group_of.values()}.values())


def _match(
    members: Sequence[tuple[ImportedScheduleFireTimes, _MatchTally]], times: list[int], from_ms: int, to_ms: int, tolerance_ms: int
) -> None:
    """Pair the planned runs of some schedules with the sorted `times` of log entries.

    `members` has each schedule's runs, and the object in which to record its matched, missing and extra runs.

    The algorithm is greedy, and gives a maximum matching. Runs are sorted by their latest allowed start, and each takes the earliest
    unmatched log entry in its allowed time window.
    """
    runs = sorted((at_ms + schedule.slack_ms, at_ms, number) for number, (schedule, _) in enumerate(members) for at_ms in schedule.runs_ms)
    # A union-find with path halving: `following` leads from an index to the next unmatched entry.
    following = list(range(len(times) + 1))

    def left_from(index: int) -> int:
        while following[index] != index:
            following[index] = following[following[index]]
            index = following[index]
        return index

    for end_ms, at_ms, number in runs:
        outcome = members[number][1]
        index = left_from(bisect_left(times, at_ms - min(tolerance_ms, EARLY_MS_MAX)))
        inside = from_ms <= at_ms < to_ms
        if index < bisect_left(times, end_ms + max(tolerance_ms, 1)):
            following[index] = index + 1
            if inside:
                outcome.matched += 1
                outcome.offset_ms_max = max(outcome.offset_ms_max, abs(times[index] - at_ms))
        elif inside:
            outcome.missing_ms.append(at_ms)
    first = members[0][1]
    first.extra_ms += [at_ms for index, at_ms in enumerate(times) if following[index] == index and from_ms <= at_ms < to_ms]
