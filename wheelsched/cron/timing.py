"""`ScheduleTiming`, a value that says when one schedule runs: by cron expression, at an interval or never, between its start and end."""

from __future__ import annotations

import hashlib
from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from wheelsched.cron.calendar import text_of
from wheelsched.cron.expression import CronExpression
from wheelsched.cron.fire_times import LIST_MAX, jumped_reading, last_before, next_after
from wheelsched.cron.holidays import DAY_MS, day_of, spans_of
from wheelsched.cron.intervals import count_every, last_every, next_every
from wheelsched.cron.run_counts import count_between
from wheelsched.cron.zones import TimeZoneOffsets

_JITTER_PERSON = b"ws-cron-jitter"  # changing this would move the runs of existing schedules


def jitter_of(name: str, jitter_ms: int) -> int:
    """Return a schedule's jitter: the delay, in [0, `jitter_ms`), that is added to each of its runs.

    The delay is a hash of the schedule's name, so it is the same for every run. It is 0 if `jitter_ms` is 0.
    """
    assert jitter_ms >= 0
    if jitter_ms == 0:
        return 0
    digest = hashlib.blake2b(name.encode(), digest_size=16, person=_JITTER_PERSON).digest()
    return int.from_bytes(digest, "big") % jitter_ms


@dataclass(frozen=True, slots=True)
class ScheduleTiming:
    """The instants at which a schedule runs, without jitter. Create one with `of_cron`, `of_interval` or `none`.

    Runs satisfy `start_at_ms <= run < end_at_ms`, and none is before 1970. A bound of -1 means no bound. A method that looks for a run
    returns -1 if there is none.
    `skip_days` are the sorted dates without runs, such as holidays, as days since 1970-01-01 in the schedule's zone or else in UTC.
    """

    expression: CronExpression | None
    zone: TimeZoneOffsets | None
    every_ms: int
    anchor_at_ms: int
    start_at_ms: int = -1
    end_at_ms: int = -1
    skip_days: tuple[int, ...] = ()
    # The longest series of skipped runs seen so far, as [its first run, the run after it or -1]. Without it, every read of a schedule
    # would walk through up to 1,000 skipped days.
    _last_gap: list[int] = field(default_factory=list, init=False, repr=False, compare=False)

    @classmethod
    def of_cron(cls, expression: CronExpression, zone: TimeZoneOffsets, start_at_ms: int = -1, end_at_ms: int = -1) -> ScheduleTiming:
        return cls(expression, zone, 0, 0, start_at_ms, end_at_ms)

    @classmethod
    def of_interval(cls, every_ms: int, anchor_at_ms: int, start_at_ms: int = -1, end_at_ms: int = -1) -> ScheduleTiming:
        """Return the timing of an interval schedule. Its first run is at `anchor_at_ms`, if that is within the bounds."""
        assert every_ms > 0
        return cls(None, None, every_ms, anchor_at_ms, start_at_ms, end_at_ms)

    @classmethod
    def none(cls) -> ScheduleTiming:
        """Return the timing of a schedule that runs only on demand."""
        return cls(None, None, 0, 0)

    def skipping(self, days: Iterable[int]) -> ScheduleTiming:
        """Return this timing without the runs on the given days."""
        return replace(self, skip_days=tuple(sorted(set(days))))

    def next_after(self, after_ms: int) -> int:
        """Return the first run strictly after `after_ms`, or -1 if there is none."""
        first_ms = at_ms = self._next_match(after_ms)
        if self._last_gap and self._last_gap[0] <= at_ms and (at_ms < self._last_gap[1] or self._last_gap[1] == -1):
            return self._last_gap[1]
        while self.skip_days and (span := self._skipped_span(at_ms)) is not None:
            at_ms = self._next_match(span[1] - 1)
        if at_ms != first_ms and (not self._last_gap or at_ms == -1 or at_ms - first_ms >= self._last_gap[1] - self._last_gap[0] >= 0):
            self._last_gap[:] = first_ms, at_ms
        return at_ms

    def _next_match(self, after_ms: int) -> int:
        after_ms = max(after_ms, self._first_ms() - 1)
        at_ms: int | None = None
        if self.expression is not None and self.zone is not None:
            at_ms = next_after(self.expression, self.zone, after_ms)
        elif self.every_ms:
            at_ms = next_every(self.every_ms, self.anchor_at_ms, after_ms)
        return -1 if at_ms is None or 0 <= self.end_at_ms <= at_ms else at_ms

    def last_before(self, before_ms: int) -> int:
        """Return the last run strictly before `before_ms`, or -1 if there is none."""
        at_ms = self._last_match(before_ms)
        while self.skip_days and (span := self._skipped_span(at_ms)) is not None:
            at_ms = self._last_match(span[0])
        return at_ms

    def _last_match(self, before_ms: int) -> int:
        before_ms = self._at_most_end(before_ms)
        at_ms: int | None = None
        if self.expression is not None and self.zone is not None:
            at_ms = last_before(self.expression, self.zone, before_ms)
        elif self.every_ms:
            at_ms = last_every(self.every_ms, self.anchor_at_ms, before_ms)
        return -1 if at_ms is None or at_ms < self._first_ms() else at_ms

    def stretch_from(self, at_ms: int) -> int:
        """Return the start of the data interval of the run at `at_ms`: the period whose data the run is meant to process.

        That period starts at the schedule's previous occurrence, even if that is before the schedule's own start, `start_at_ms`.
        """
        at_ms = self._match_before(at_ms)
        while self.skip_days and at_ms and (span := self._skipped_span(at_ms)) is not None:
            at_ms = self._match_before(span[0] if self.expression else at_ms - (at_ms - span[0]) // self.every_ms * self.every_ms)
        return at_ms

    def _match_before(self, at_ms: int) -> int:
        if self.expression is not None and self.zone is not None:
            return max(last_before(self.expression, self.zone, at_ms) or 0, 0)
        return max(at_ms - self.every_ms, 0)

    def count(self, from_ms: int, to_ms: int) -> int:
        """Count the runs with `from_ms <= run < to_ms`, without enumerating them."""
        total, days = self._count_matches(from_ms, to_ms), self.skip_days
        for day in days[bisect_left(days, from_ms // DAY_MS - 1) : bisect_right(days, to_ms // DAY_MS + 1)]:
            total -= sum(self._count_matches(max(start, from_ms), min(end, to_ms)) for start, end in spans_of(day, self.zone))
        return total

    def _count_matches(self, from_ms: int, to_ms: int) -> int:
        from_ms, to_ms = max(from_ms, self._first_ms()), self._at_most_end(to_ms)
        if self.expression is not None and self.zone is not None:
            return count_between(self.expression, self.zone, from_ms, to_ms)
        return count_every(self.every_ms, self.anchor_at_ms, from_ms, to_ms) if self.every_ms else 0

    def last_few(self, before_ms: int, count: int, from_ms: int = -1) -> list[int]:
        """Return the last `count` runs with `from_ms <= run < before_ms`, in ascending order. `count` may not exceed `LIST_MAX`."""
        assert 0 <= count <= LIST_MAX
        runs: list[int] = []
        while len(runs) < count and (before_ms := self.last_before(before_ms)) >= max(from_ms, 0):
            runs.append(before_ms)
        runs.reverse()
        return runs

    def upcoming(self, after_ms: int, count: int) -> list[int]:
        """Return up to `count` runs after `after_ms`, in ascending order."""
        runs: list[int] = []
        while len(runs) < count and (after_ms := self.next_after(after_ms)) >= 0:
            runs.append(after_ms)
        return runs

    def nominal(self, at_ms: int) -> str:
        """If DST moved the run at `at_ms`, return the local time that it was scheduled for, such as `2026-03-08T02:30`.

        DST moves a run when the clocks jump over its local time. If the run stands for several skipped times, return the first. Return an
        empty string for a run that happens at its scheduled local time.
        """
        if self.expression is None or self.zone is None:
            return ""
        reading = jumped_reading(self.expression, self.zone, at_ms)
        return "" if reading is None else text_of(reading).replace(" ", "T")

    def _skipped_span(self, at_ms: int) -> tuple[int, int] | None:
        """If `at_ms` falls on one of `skip_days`, return the range [from_ms, to_ms) of that day that contains it.

        Return None on any other day, or if `at_ms` is -1.
        """
        day = day_of(at_ms, self.zone)
        index = bisect_left(self.skip_days, day)
        if at_ms < 0 or self.skip_days[index : index + 1] != (day,):
            return None
        return next(span for span in spans_of(day, self.zone) if span[0] <= at_ms < span[1])

    def _first_ms(self) -> int:
        return max(self.start_at_ms, 0)

    def _at_most_end(self, at_ms: int) -> int:
        return at_ms if self.end_at_ms < 0 else min(at_ms, self.end_at_ms)


def default_anchor_ms(start_ms: int, now_ms: int) -> int:
    """Return the time from which a new interval without an anchor counts. `start_ms` is -1 if the schedule has no start."""
    return now_ms if start_ms < 0 else start_ms
