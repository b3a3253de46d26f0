"""Computes when schedules run. Only the leader uses time-zone data; the results reach the replicas inside commands."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from msgspec.structs import replace

from wheelsched.core.errors import InvalidSchedule, Unavailable
from wheelsched.core.ids import group_of, occurrence_id
from wheelsched.cron import CronExpression, DstPolicy, ScheduleTiming, TimeZoneOffsets, ZoneData, parse, warnings
from wheelsched.cron.calendar import text_of
from wheelsched.cron.local_positions import over_until_ms, position_after
from wheelsched.engine.context import placed
from wheelsched.model import keys
from wheelsched.model.commands import ProcessOccurrence
from wheelsched.model.rows import JobState, decode_course, decode_definition, decode_state
from wheelsched.model.schedules import (
    CATCH_UP_MAX,
    LATE_ALLOWED_MS,
    UNMOVED,
    Course,
    Definition,
    MissedRunPolicy,
    NextOccurrence,
    ScheduleRunPhase,
    SkipReason,
)
from wheelsched.model.states import Status
from wheelsched.scheduler.schedules.zone_shifts import nearest_occurrence_ms, shifted_pending_ms
from wheelsched.store import Store

# The size of the cache of parsed schedules. Each takes a few hundred bytes, and saves about 20 us of parsing.
TIMINGS_MAX: Final = 20_000
_SKIP_DAYS_PER_TIMING: Final = 10  # this many skipped days take as much memory as a timing
# The most consecutive occurrences that `next_run` skips because they already have jobs, after a backfill of the future or a clock step
# backwards.
EXISTING_MAX: Final = 100_000
# The most steps that `last_started` takes back through overlapping start windows. A one-day window on a schedule that runs every second
# needs about 350 steps of 10 us each.
OVERLAPPING_MAX: Final = 2_000

_HOUR_MS: Final = 3_600_000
_NEXT: Final = int(ScheduleRunPhase.NEXT)

_Key = tuple[str, str, str, int, int, int, int, tuple[int, ...]]


class OccurrenceCalculator:
    """Computes when schedules run, and decides whether each due occurrence runs or is skipped.

    It uses one version of the time-zone data at a time. A schedule's stored times may come from another, so continue from them only
    through `successor`, `pending_ms`, `pending_until_ms` and `decided_until_ms`. Those go by the local times in `Course.local`, and
    estimate (`zone_shifts.py`) only for a schedule that has none.
    """

    def __init__(self, store: Store, zones: ZoneData, *, group_count: int) -> None:
        self._store = store
        self._group_count = group_count
        self._timings: dict[_Key, ScheduleTiming] = {}
        self._timings_size = 0
        self._zones = zones
        self._advice: dict[tuple[CronExpression, TimeZoneOffsets], tuple[str, ...]] = {}
        self._advice_hour = 0

    @property
    def zones(self) -> ZoneData:
        return self._zones

    def use(self, zones: ZoneData) -> None:
        """Switch to different time-zone data, and clear the caches."""
        self._zones = zones
        self._timings.clear()
        self._timings_size = 0
        self._advice.clear()

    def timing(self, definition: Definition) -> ScheduleTiming:
        """Return a schedule's `ScheduleTiming`, the object that computes its occurrences from its cron expression or interval. Results are
        cached.

        Raise `InvalidSchedule` for an invalid expression or zone, and `Unavailable` if the zone's file cannot be read.
        """
        if not definition.cron and not definition.every_ms:
            return ScheduleTiming.none()
        # An `H` field is a hash of the schedule's name, so the name is part of the cache key. Matching other uses of the letter is
        # harmless.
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

    def _make(self, definition: Definition) -> ScheduleTiming:
        start_ms, end_ms = definition.start_ms, definition.end_ms
        if definition.cron:
            return ScheduleTiming.of_cron(parse(definition.cron, name=definition.name), self.zone_named(definition.zone), start_ms, end_ms)
        return ScheduleTiming.of_interval(definition.every_ms, definition.anchor_ms, start_ms, end_ms)

    def advice(self, definition: Definition, now_ms: int) -> tuple[str, ...]:
        """Return warnings about surprising behaviour of a schedule in the coming year.

        They are cached for an hour, because thousands of schedules may share an expression.
        """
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

    def zone(self, definition: Definition) -> TimeZoneOffsets | None:
        return self.zone_named(definition.zone) if definition.cron else None

    def zone_named(self, name: str) -> TimeZoneOffsets:
        """Return a time zone by name. Raise `Unavailable` if it is known but its file cannot be read, as during a tzdata upgrade."""
        try:
            return self._zones.zone(name)
        except (InvalidSchedule, OSError) as error:
            if name not in self._zones.names:
                raise
            raise Unavailable(f"the time zone data cannot be read: {error}", retry_after_s=10) from error

    def next_run(
        self, definition: Definition, after_ms: int, *, besides: Collection[bytes] = (), check: bool = True, used_until_ms: int = -1
    ) -> NextOccurrence:
        """Return a schedule's first occurrence after `after_ms` that has no job yet.

        Args:
            besides: The ids of jobs to treat as if they did not exist.
            check: If False, assume that no occurrence has a job. If the result does have one, the state machine rejects the command that
                carries the result as `outdated`.
            used_until_ms: The schedule's runs may have used the instants up to this one, and a run's id and key derive from its instant.
                An occurrence that other time-zone data has moved among them gets the next millisecond instead.
        """
        timing, zone = self.timing(definition), self.zone(definition)
        version, digest = ("", "") if zone is None else (self._zones.version, zone.digest)
        for _ in range(EXISTING_MAX):
            at_ms = timing.next_after(after_ms)
            if at_ms == -1:
                break
            free_ms = max(at_ms, used_until_ms + 1)
            if not check or not self.has_job(definition, free_ms, besides):
                return NextOccurrence(free_ms, self.nominal(timing, at_ms), version, digest, local=self._local(timing, after_ms, at_ms))
            after_ms = at_ms
        return NextOccurrence(-1, "", version, digest, local=self._local(timing, after_ms, after_ms))

    def has_local_times(self, timing: ScheduleTiming) -> bool:
        """Return whether a schedule's new occurrences are identified by their local times. In UTC, the instant does that."""
        is_fixed = timing.expression is not None and timing.expression.kind is DstPolicy.FIXED_TIME
        return is_fixed and timing.zone is not None and timing.zone.name != "UTC"

    def nominal(self, timing: ScheduleTiming, at_ms: int) -> str:
        """Return `Run.nominal` for the occurrence at `at_ms`."""
        skipped = timing.nominal(at_ms)
        if skipped or timing.zone is None or not self.has_local_times(timing):
            return skipped
        return UNMOVED + text_of((at_ms // 1000 + timing.zone.offset_s(at_ms // 1000)) // 60).replace(" ", "T")

    def _local(self, timing: ScheduleTiming, after_ms: int, at_ms: int) -> tuple[int, int] | None:
        if timing.zone is None or not self.has_local_times(timing):
            return None
        return position_after(timing.zone, after_ms), position_after(timing.zone, at_ms)

    def _over_until_ms(self, definition: Definition, position: int) -> int:
        timing = self.timing(definition)
        assert timing.expression is not None and timing.zone is not None
        return over_until_ms(timing.expression, timing.zone, position)

    def successor(self, definition: Definition, course: Course, *, check: bool = True) -> NextOccurrence:
        """Return the occurrence that follows a schedule's pending one. `check` is as for `next_run`."""
        return self.next_run(definition, self._after_pending_ms(definition, course), check=check, used_until_ms=course.next_at_ms)

    def pending_ms(self, definition: Definition, course: Course) -> int:
        """Return the time of a schedule's pending occurrence under this node's time-zone data. The schedule must have one."""
        if course.local is not None:
            at_ms = self.timing(definition).next_after(self._over_until_ms(definition, course.local[0]))
            return course.next_at_ms if at_ms == -1 else at_ms
        if not self._has_other_rules(definition, course):
            return course.next_at_ms
        return shifted_pending_ms(self.timing(definition), course.decided_ms, course.next_at_ms)

    def pending_until_ms(self, definition: Definition, course: Course) -> int:
        """Return the later of the pending occurrence's stored time and its time under this node's data. Its job stands for both."""
        return max(course.next_at_ms, self._after_pending_ms(definition, course))

    def _after_pending_ms(self, definition: Definition, course: Course) -> int:
        """Return the instant after which this node's data has the occurrences that follow the pending one."""
        if course.local is None:
            return max(course.next_at_ms, self.pending_ms(definition, course))
        if position_after(self.zone_named(definition.zone), course.next_at_ms) == course.local[1]:
            return course.next_at_ms
        return self._over_until_ms(definition, course.local[1])

    def is_successor_displaced(self, definition: Definition, course: Course) -> bool:
        """Return whether this node's data puts the occurrence after the pending one at or before the pending one's stored time."""
        after_ms = self._after_pending_ms(definition, course)
        return after_ms < course.next_at_ms and 0 <= self.timing(definition).next_after(after_ms) <= course.next_at_ms

    def decided_until_ms(self, definition: Definition, course: Course) -> int:
        """Return the instant after which this node's data has a schedule's undecided occurrences. It may precede `course.decided_ms`."""
        if course.local is not None:
            return self._over_until_ms(definition, course.local[0])
        if not definition.cron:
            return course.decided_ms
        if course.next_at_ms != -1:
            return max(course.decided_ms, self.timing(definition).last_before(self.pending_ms(definition, course)))
        if course.decided_ms > definition.updated_at_ms:
            last_ms = course.decided_ms  # only an occurrence can have advanced it beyond the last change
        elif course.covered_ms != -1 and course.zone_version != self._zones.version and self._has_other_rules(definition, course):
            last_ms = course.covered_ms
        else:
            return course.decided_ms
        return max(course.decided_ms, nearest_occurrence_ms(self.timing(replace(definition, skip_days=())), last_ms))

    def _has_other_rules(self, definition: Definition, course: Course) -> bool:
        """Return whether this node's rules for a schedule's zone differ from those that its stored times were computed with."""
        zone = self.zone(definition)
        return zone is not None and zone.digest != course.zone_digest

    def has_job(self, definition: Definition, at_ms: int, besides: Collection[bytes] = (), *, or_tombstone: bool = True) -> bool:
        """Return whether the occurrence at `at_ms` already has a job, other than one whose id is in `besides`."""
        job_id = occurrence_id(definition.schedule_id, at_ms)
        key = keys.state_key(group_of(job_id, self._group_count), job_id)
        row = None if job_id in besides else self._store.get(keys.STATE, key)
        return row is not None and (or_tombstone or decode_state(row).status != Status.DISCARDED)

    def read(self, group: int, tenant: str, name: str) -> tuple[Definition, Course] | None:
        """Return a schedule's stored definition and progress (`Course`), or None if the schedule does not exist."""
        definition = self._store.get(keys.SCHEDULES, keys.definition_key(group, tenant, name))
        course = self._store.get(keys.SCHEDULES, keys.course_key(group, tenant, name))
        if definition is None or course is None:
            return None
        return decode_definition(definition), decode_course(course)

    def read_next(self, group: int, job_ids: Sequence[bytes]) -> dict[bytes, tuple[JobState, Definition, Course]]:
        """Read the jobs that stand for their schedules' next occurrences.

        Return (job state, schedule definition, schedule progress) by job id. A job is left out if it is no longer its schedule's next
        occurrence.
        """
        state_rows = self._store.multiget(keys.STATE, [keys.state_key(group, job_id) for job_id in job_ids])
        states = [decode_state(row) for row in state_rows if row is not None]
        found = [(state, state.run.schedule) for state in states if state.run is not None and state.held and state.run.phase == _NEXT]
        of_definitions = [keys.definition_key(group, state.tenant, name) for state, name in found]
        of_courses = [keys.course_key(group, state.tenant, name) for state, name in found]
        rows = self._store.multiget(keys.SCHEDULES, of_definitions + of_courses)
        return {
            state.job_id: (state, decode_definition(definition), read)
            for (state, _), definition, course in zip(found, rows, rows[len(found) :], strict=False)
            if definition is not None and course is not None and (read := decode_course(course)).next_job == state.job_id
        }

    def last_started(self, definition: Definition, before_ms: int) -> int:
        """Return the time of the schedule's last occurrence whose run was due to start before `before_ms`, or -1 if there is none.

        Jitter or a start window can delay a run beyond its occurrence's time. If start windows overlap, a run may even start after that of
        a later occurrence. It is then treated as having started together with that later run.
        """
        timing = self.timing(definition)
        at_ms = timing.last_before(before_ms - definition.offset_ms)
        if definition.window_ms:
            for _ in range(OVERLAPPING_MAX):
                if at_ms == -1 or start_ms(definition, at_ms) < before_ms:
                    break
                at_ms = timing.last_before(at_ms)
        return at_ms

    def decide(self, definition: Definition, course: Course, *, now_ms: int, began_ms: int, check: bool) -> ProcessOccurrence:
        """Return the command that runs or skips a schedule's due occurrence.

        An occurrence was *missed* if it should have started at least a second before `began_ms`. The schedule's policy for missed runs then
        applies to it and to the later missed occurrences. A shorter delay only makes a run late, however often the leader changes.

        Args:
            course: The schedule's stored progress.
            began_ms: When this leader began firing jobs.
            check: If True, pass over occurrences that already have a job when choosing the schedule's next occurrence.
        """
        at_ms = course.next_at_ms
        if course.next_fire_at_ms > began_ms - LATE_ALLOWED_MS:
            until_ms = self.pending_until_ms(definition, course) if course.local is None else at_ms
            following = self.successor(definition, course, check=check)
            return ProcessOccurrence(
                definition.tenant, definition.name, definition.version, at_ms, following, [(at_ms, "")], decided_ms=until_ms
            )
        return _MissedRunPlanner(self, definition, course, now_ms, began_ms).command(check=check)


def start_ms(definition: Definition, at_ms: int) -> int:
    """Return when the run of the occurrence at `at_ms` should start, including jitter and its position in the start window."""
    return placed(occurrence_id(definition.schedule_id, at_ms), at_ms + definition.offset_ms, definition.window_ms)[1]


class _MissedRunPlanner:
    """Plans how a schedule catches up after an outage: which missed occurrences run, and which are skipped.

    It works on time ranges, so it need not list every missed occurrence. The rules are in tests/vectors/README.md, "At one instant", item
    4.
    """

    def __init__(self, timetable: OccurrenceCalculator, definition: Definition, course: Course, now_ms: int, began_ms: int) -> None:
        self._timetable = timetable
        self._timing = timetable.timing(definition)
        self._definition = definition
        self._course = course
        self._at_ms, self._fire_at_ms = course.next_at_ms, course.next_fire_at_ms
        self._until_ms = timetable.pending_until_ms(definition, course)  # the other missed occurrences come after this
        self._now_ms = now_ms
        self._began_ms = began_ms
        self._reason = 0  # why the pending occurrence is skipped; 0 if it runs
        self._left_out: list[tuple[int, int, int, int]] = []

    def command(self, *, check: bool) -> ProcessOccurrence:
        definition, timetable = self._definition, self._timetable
        # A displaced successor lies outside the time ranges that are planned here, so it gets a command of its own.
        is_alone = timetable.is_successor_displaced(definition, self._course)
        last_ms = self._at_ms if is_alone else timetable.last_started(definition, self._began_ms - LATE_ALLOWED_MS + 1)
        decided_ms = max(last_ms, self._until_ms)
        if last_ms <= self._until_ms:
            last_ms = self._at_ms  # the pending occurrence counts as missed at its stored time, even if other time-zone data would move it
        if is_alone:
            following = timetable.successor(definition, self._course, check=check)
        else:
            following = timetable.next_run(definition, decided_ms, check=check)
        first_ms = self._at_ms
        if definition.starting_deadline_ms >= 0:
            in_time_ms = min(self._last_too_late(), last_ms) + 1
            self._leave(first_ms, in_time_ms, SkipReason.MISSED_DEADLINE)
            first_ms = max(first_ms, in_time_ms)
        runs: list[int] = []
        if definition.missed == MissedRunPolicy.SKIP:
            self._leave(first_ms, last_ms + 1, SkipReason.MISSED)
        elif definition.missed == MissedRunPolicy.RUN_LATEST:
            # An occurrence that falls exactly on the time of recovery is the latest one, and runs on time.
            is_latest = following.at_ms == -1 or start_ms(definition, following.at_ms) > self._began_ms
            if is_latest and first_ms <= last_ms:
                runs = [last_ms]
            self._leave(first_ms, last_ms if is_latest else last_ms + 1, SkipReason.SUPERSEDED)
        elif first_ms <= last_ms:
            runs = self._timing.last_few(last_ms + 1, CATCH_UP_MAX, max(first_ms, self._until_ms + 1))
            if first_ms == self._at_ms and len(runs) < CATCH_UP_MAX:
                runs.insert(0, first_ms)
            self._leave(first_ms, runs[0], SkipReason.CATCH_UP_CAP)
        return ProcessOccurrence(
            definition.tenant,
            definition.name,
            definition.version,
            self._at_ms,
            following,
            [(at_ms, timetable.nominal(self._timing, at_ms)) for at_ms in runs],
            True,
            self._reason,
            self._left_out,
            decided_ms,
        )

    def _last_too_late(self) -> int:
        """Return the last occurrence that has already passed its starting deadline, or -1 if none has."""
        before_ms = self._now_ms - self._definition.starting_deadline_ms
        last_ms = self._timetable.last_started(self._definition, before_ms)
        return max(last_ms, self._at_ms) if self._fire_at_ms < before_ms else last_ms

    def _leave(self, from_ms: int, to_ms: int, reason: SkipReason) -> None:
        """Record that the missed occurrences in [from_ms, to_ms) are skipped for `reason`.

        The first occurrence that the outage missed already has a job, so its reason is stored in that job. The others have no jobs, and are
        recorded together as one time range.
        """
        if from_ms >= to_ms:
            return
        if from_ms == self._at_ms:
            self._reason = int(reason)
        from_ms = max(from_ms, self._until_ms + 1)
        if from_ms < to_ms and (count := self._timing.count(from_ms, to_ms)):
            first_ms = self._timing.next_after(from_ms - 1)
            self._left_out.append((first_ms, self._timing.last_before(to_ms), count, int(reason)))
