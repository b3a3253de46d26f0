"""When schedules run, computed for the leader: time zones are known here, and what comes out of it travels in commands."""

from __future__ import annotations

from typing import Final

from wheelsched.core.errors import InvalidSchedule, Unavailable
from wheelsched.core.ids import group_of, occurrence_id
from wheelsched.cron import CronExpression, Timing, Zone, ZoneData, parse, warnings
from wheelsched.engine.context import placed
from wheelsched.model import keys
from wheelsched.model.commands import Occur
from wheelsched.model.rows import decode_course, decode_definition
from wheelsched.model.schedules import CATCH_UP_MAX, LATE_ALLOWED_MS, Course, Definition, Missed, NextRun, Reason
from wheelsched.store import Store

# Parsed schedules kept: a few hundred bytes each, and a parse costs some 20 us.
TIMINGS_MAX: Final = 20_000
_SKIP_DAYS_PER_TIMING: Final = 10  # this many skipped days take as much memory as a timing
# Occurrences with a job of their own that are passed over in a row: those of a backfill of the future, or of a clock set back.
EXISTING_MAX: Final = 100_000
# Steps back to the last occurrence that has started, of windows that overlap: of a day over a second they are some 350, 10 us each.
OVERLAPPING_MAX: Final = 2_000

_HOUR_MS: Final = 3_600_000

_Key = tuple[str, str, str, int, int, int, int, tuple[int, ...]]


class Timetable:
    """Instants of definitions under one version of the time-zone data, and what to do about those that have come."""

    def __init__(self, store: Store, zones: ZoneData, *, group_count: int) -> None:
        self._store = store
        self._group_count = group_count
        self._timings: dict[_Key, Timing] = {}
        self._timings_size = 0
        self._zones = zones
        self._advice: dict[tuple[CronExpression, Zone], tuple[str, ...]] = {}
        self._advice_hour = 0

    @property
    def zones(self) -> ZoneData:
        return self._zones

    def use(self, zones: ZoneData) -> None:
        """Compute by other time-zone data from now on."""
        self._zones = zones
        self._timings.clear()
        self._timings_size = 0
        self._advice.clear()

    def timing(self, definition: Definition) -> Timing:
        """Raise `InvalidSchedule` for an invalid expression or zone, and `Unavailable` if the zone's file cannot be read."""
        if not definition.cron and not definition.every_ms:
            return Timing.none()
        # The name counts where a field is hashed by it; a few other expressions have the letter too.
        name = definition.name if "h" in definition.cron.lower() else ""
        bounds = (definition.start_ms, definition.end_ms, definition.skip_days)
        key = (definition.cron, name, definition.zone, definition.every_ms, definition.anchor_ms, *bounds)
        timing = self._timings.get(key)
        if timing is None:
            if self._timings_size >= TIMINGS_MAX:
                self._timings.clear()
                self._timings_size = 0
            timing = self._make(definition)
            timing = self._timings[key] = timing.skipping(definition.skip_days) if definition.skip_days else timing
            self._timings_size += 1 + len(definition.skip_days) // _SKIP_DAYS_PER_TIMING
        return timing

    def _make(self, definition: Definition) -> Timing:
        start_ms, end_ms = definition.start_ms, definition.end_ms
        if definition.cron:
            return Timing.of_cron(parse(definition.cron, name=definition.name), self.zone_named(definition.zone), start_ms, end_ms)
        return Timing.of_interval(definition.every_ms, definition.anchor_ms, start_ms, end_ms)

    def advice(self, definition: Definition, now_ms: int) -> tuple[str, ...]:
        """What may surprise about it in the coming year; kept for an hour, for thousands of schedules share an expression."""
        timing, zone = self.timing(definition), self.zone(definition)
        if timing.expression is None or zone is None:
            return ()
        hour = now_ms // _HOUR_MS
        if hour != self._advice_hour or len(self._advice) >= TIMINGS_MAX:
            self._advice.clear()
            self._advice_hour = hour
        found = self._advice.get((timing.expression, zone))
        if found is None:
            found = self._advice[timing.expression, zone] = warnings(timing.expression, zone, now_ms)
        return found

    def zone(self, definition: Definition) -> Zone | None:
        return self.zone_named(definition.zone) if definition.cron else None

    def zone_named(self, name: str) -> Zone:
        """Return a zone. Raise `Unavailable` if it is listed but its file cannot be read, as happens while the data is upgraded."""
        try:
            return self._zones.zone(name)
        except (InvalidSchedule, OSError) as error:
            if name not in self._zones.names:
                raise
            raise Unavailable(f"the time zone data cannot be read: {error}", retry_after_s=10) from error

    def next_run(self, definition: Definition, after_ms: int, *, besides: bytes = b"", check: bool = True) -> NextRun:
        """The first occurrence after an instant that has no job yet, `besides` apart. `check` False: whether it has one is left to
        apply, which answers `outdated`."""
        timing, zone = self.timing(definition), self.zone(definition)
        version, digest = ("", "") if zone is None else (self._zones.version, zone.digest)
        for _ in range(EXISTING_MAX):
            at_ms = timing.next_after(after_ms)
            if at_ms == -1:
                break
            if not check or not self.has_job(definition, at_ms, besides):
                return NextRun(at_ms, timing.nominal(at_ms), version, digest)
            after_ms = at_ms
        return NextRun(-1, "", version, digest)

    def has_job(self, definition: Definition, at_ms: int, besides: bytes = b"") -> bool:
        job_id = occurrence_id(definition.schedule_id, at_ms)
        key = keys.state_key(group_of(job_id, self._group_count), job_id)
        return job_id != besides and self._store.get(keys.STATE, key) is not None

    def read(self, group: int, tenant: str, name: str) -> tuple[Definition, Course] | None:
        """A schedule as it was applied last."""
        definition = self._store.get(keys.SCHEDULES, keys.definition_key(group, tenant, name))
        course = self._store.get(keys.SCHEDULES, keys.course_key(group, tenant, name))
        if definition is None or course is None:
            return None
        return decode_definition(definition), decode_course(course)

    def last_started(self, definition: Definition, before_ms: int) -> int:
        """The last occurrence that was to start before an instant, its jitter and its place in the window counted; -1: there was none.

        Where windows overlap, an earlier one may start after a later one: it counts as started with that.
        """
        timing = self.timing(definition)
        at_ms = timing.last_before(before_ms - definition.offset_ms)
        if definition.window_ms:
            for _ in range(OVERLAPPING_MAX):
                if at_ms == -1 or start_ms(definition, at_ms) < before_ms:
                    break
                at_ms = timing.last_before(at_ms)
        return at_ms

    def decide(self, definition: Definition, course: Course, *, now_ms: int, began_ms: int, check: bool) -> Occur:
        """What to do about the waiting occurrence, which has come. `began_ms`: when firing began. What was to start before was missed,
        and so was all since; but a second is merely late, whoever leads and however often that changes."""
        at_ms = course.next_at_ms
        if course.next_fire_at_ms > began_ms - LATE_ALLOWED_MS:
            following = self.next_run(definition, at_ms, check=check)
            return Occur(definition.tenant, definition.name, definition.version, at_ms, following, [(at_ms, "")], decided_ms=at_ms)
        return _Recovery(self, definition, course, now_ms, began_ms).command(check=check)


def start_ms(definition: Definition, at_ms: int) -> int:
    """When the run of an occurrence is to start."""
    return placed(occurrence_id(definition.schedule_id, at_ms), at_ms + definition.offset_ms, definition.window_ms)[1]


class _Recovery:
    """The missed occurrences of one outage (tests/vectors/README.md, "At one instant", 4), without looking at each of them."""

    def __init__(self, timetable: Timetable, definition: Definition, course: Course, now_ms: int, began_ms: int) -> None:
        self._timetable = timetable
        self._timing = timetable.timing(definition)
        self._definition = definition
        self._at_ms, self._fire_at_ms = course.next_at_ms, course.next_fire_at_ms
        self._now_ms = now_ms
        self._began_ms = began_ms
        self._reason = 0  # of the waiting one, where it does not run
        self._left_out: list[tuple[int, int, int, int]] = []

    def command(self, *, check: bool) -> Occur:
        definition, timetable = self._definition, self._timetable
        # The waiting one was missed, whatever newer time-zone data says of its instant.
        last_ms = max(timetable.last_started(definition, self._began_ms - LATE_ALLOWED_MS + 1), self._at_ms)
        following = timetable.next_run(definition, last_ms, check=check)
        first_ms = self._at_ms
        if definition.starting_deadline_ms >= 0:
            in_time_ms = min(self._last_too_late(), last_ms) + 1
            self._leave(first_ms, in_time_ms, Reason.MISSED_DEADLINE)
            first_ms = max(first_ms, in_time_ms)
        runs: list[int] = []
        if definition.missed == Missed.SKIP:
            self._leave(first_ms, last_ms + 1, Reason.MISSED)
        elif definition.missed == Missed.RUN_LATEST:
            # One that falls on the recovery itself is the latest, and on time.
            is_latest = following.at_ms == -1 or start_ms(definition, following.at_ms) > self._began_ms
            if is_latest and first_ms <= last_ms:
                runs = [last_ms]
            self._leave(first_ms, last_ms if is_latest else last_ms + 1, Reason.SUPERSEDED)
        elif first_ms <= last_ms:
            runs = self._timing.last_few(last_ms + 1, CATCH_UP_MAX, first_ms)
            if first_ms == self._at_ms and first_ms not in runs and len(runs) < CATCH_UP_MAX:
                runs.insert(0, first_ms)  # newer time-zone data has no such instant; it had come all the same
            self._leave(first_ms, runs[0], Reason.CATCH_UP_CAP)
        return Occur(
            definition.tenant,
            definition.name,
            definition.version,
            self._at_ms,
            following,
            [(at_ms, self._timing.nominal(at_ms)) for at_ms in runs],
            True,
            self._reason,
            self._left_out,
            last_ms,
        )

    def _last_too_late(self) -> int:
        """The last one that would start later than its deadline allows; -1: none would."""
        before_ms = self._now_ms - self._definition.starting_deadline_ms
        last_ms = self._timetable.last_started(self._definition, before_ms)
        return max(last_ms, self._at_ms) if self._fire_at_ms < before_ms else last_ms

    def _leave(self, from_ms: int, to_ms: int, reason: Reason) -> None:
        """Occurrences of [from, to): the waiting one has a job, the others are a record."""
        if from_ms >= to_ms:
            return
        if from_ms == self._at_ms:
            self._reason = int(reason)
            from_ms += 1
        count = self._timing.count(from_ms, to_ms)
        if count:
            first_ms = self._timing.next_after(from_ms - 1)
            self._left_out.append((first_ms, self._timing.last_before(to_ms), count, int(reason)))
