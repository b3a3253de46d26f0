"""Creates, changes and lists schedules, starts manual runs and backfills, and reads run history.

The state machine has no time-zone data, so this service computes occurrences and puts them in its commands. Everything except `page` and
`preview` must run on the leader of the schedule's group; elsewhere it raises `NotLeader` and has no effect.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Final

import msgspec
import structlog
from msgspec.structs import replace

from wheelsched.cluster.replication import MultiRaft
from wheelsched.cluster.routing.paging import PageByteBudget, merged
from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core import limits
from wheelsched.core.clock import Clock, Rng
from wheelsched.core.errors import InvalidRequest, InvalidSchedule, NotFound, OutcomeUnknown, Unavailable
from wheelsched.core.ids import group_of, keyed_run_id, new_run_id, new_schedule_id
from wheelsched.core.schemas.problem import refusal
from wheelsched.cron import ScheduleTiming
from wheelsched.cron.descriptions import in_words
from wheelsched.engine.deleted_runs import find_deleted, find_unproven_until_ms
from wheelsched.engine.schedules import OCCURRENCE_DUE, OUTDATED, backfill_room
from wheelsched.model import keys
from wheelsched.model.audit import NOBODY, AuditAuthor
from wheelsched.model.commands import AnyCommand, BackfillSchedule, DropSchedule, PauseSchedule, PutSchedule, Reply, StartManualRun
from wheelsched.model.flows import task_queues
from wheelsched.model.rows import JobState, decode_course, decode_definition, decode_skip, decode_state, encode_row
from wheelsched.model.schedules import REASONS, Course, Definition, NextOccurrence, ScheduleRunPhase, SkipRow, same_timing
from wheelsched.model.states import Status
from wheelsched.runtime.pacer import pace, paced
from wheelsched.scheduler.dispatcher import Dispatcher
from wheelsched.services.forecast import MINUTE_MS, due_in_minute
from wheelsched.services.jobs.service import TRIES_MAX, schedule_busy
from wheelsched.services.result_types import BackfillCounts, JobRecord, Preview, RunPage, ScheduleRecord, ScheduleRunOutcome
from wheelsched.services.stored_occurrences import StoredOccurrences
from wheelsched.services.unrecorded_options import as_stored
from wheelsched.store import Store
from wheelsched.store.scanning import scan_rows

# The end of the year 9998. RFC 3339 cannot express times after 9999, and local time may be up to a day ahead of UTC.
RENDERABLE_MS_MAX: Final = 253_370_764_799_999
# A preview warns of a spike from this many jobs in one minute. The estimate may scan at least the second number of rows.
SPIKE_JOBS_MIN: Final = 10_000
SPIKE_SCAN_ROWS_MIN: Final = 2_000
# Thousands of schedules may be created for the same minute, so the count for a minute is cached.
SPIKE_CACHE_TTL_MS: Final = 10_000
SPIKE_CACHE_SIZE: Final = 10_000
# The most occurrences in one backfill request. For scale, a schedule that runs every second has 3,600 an hour.
BACKFILL_MAX: Final = 100_000
_BACKFILL_SLICE: Final = 50
_SCAN: Final = 200

Complete = Callable[[JobState], JobRecord | None]

log = structlog.get_logger()


LIST_SCHEDULES: Rpc[tuple[list[ScheduleRecord], str | None]] = Rpc(
    "list_schedules", tuple[str, list[int], str, str, str, int, int], tuple[list[ScheduleRecord], str | None], is_safe=True
)


class ScheduleService:
    """The operations on schedules.

    Validate a definition with `preview` before passing it to `put`. `preview` raises `InvalidSchedule`, with JSON pointers such as /cron
    or /time_zone.
    """

    def __init__(
        self,
        store: Store,
        replicas: MultiRaft,
        dispatcher: Dispatcher,
        leaders: LeaderRouter,
        clock: Clock,
        rng: Rng,
        *,
        record_queue: Callable[[str, str], None],
        complete: Callable[[JobState], JobRecord | None],
    ) -> None:
        """Create the service and register its RPC.

        Args:
            record_queue: Registers a (tenant, queue) that a schedule refers to.
            complete: Loads the full job for a state row.
        """
        self._store = store
        self._replicas = replicas
        self._leaders = leaders
        self._dispatcher = dispatcher
        self._timetable = dispatcher.timetable
        self._clock = clock
        self._rng = rng
        self._propose = leaders.propose_led
        self._group_count = leaders.group_count
        self._record_queue = record_queue
        self._complete = complete
        self._spike_scan_rows = max(SPIKE_SCAN_ROWS_MIN, SPIKE_JOBS_MIN // leaders.group_count)
        self._spike_cache: dict[tuple[int, int], tuple[int, int]] = {}  # (group, minute) -> (monotonic ms of the count, jobs due)
        leaders.serve(LIST_SCHEDULES, self._page_here)

    # Definitions.

    def preview(self, definition: Definition, *, after_ms: int, count: int) -> Preview:
        """Validate a submitted schedule definition and return its next `count` runs after `after_ms`.

        Raise `InvalidSchedule` if the definition is invalid, or if this node has no data for its time zone. If an existing schedule of this
        name already uses that zone, the missing data is the node's fault and not the request's, so raise `Unavailable` instead.
        """
        try:
            return self._preview(definition, after_ms=after_ms, count=count)
        except Unavailable as error:
            if isinstance(error.__cause__, InvalidSchedule) and not self._already_uses_zone(definition):
                raise error.__cause__ from None
            raise

    def differs_from_utc(self, definition: Definition) -> bool:
        """Return whether a cron schedule would run at other times in UTC than in its zone. Raise like `preview` if it is invalid."""
        now_ms = self._clock.wall_ms()
        self.preview(definition, after_ms=now_ms, count=1)
        zone = self._timetable.zone(definition)
        assert zone is not None
        offsets_s = {zone.offset_s(now_ms // 1000 + month * 30 * 86_400) for month in range(12)}
        is_hourly = (definition.cron == "@hourly" or definition.cron.split()[1:] == ["*"] * 4) and not definition.skip_days
        return any(offset_s % 3_600 if is_hourly else offset_s for offset_s in offsets_s)

    def _already_uses_zone(self, definition: Definition) -> bool:
        found = self._timetable.read(self._group(definition.tenant, definition.name), definition.tenant, definition.name)
        return found is not None and bool(found[0].cron) and found[0].zone == definition.zone

    def _preview(self, definition: Definition, *, after_ms: int, count: int) -> Preview:
        zone = self._timetable.zone(definition)
        # Omit times that RFC 3339 cannot express.
        runs = [at_ms for at_ms in self._timetable.timing(definition).upcoming(after_ms, count) if at_ms <= RENDERABLE_MS_MAX]
        advice = self._timetable.advice(definition, self._clock.wall_ms())
        if runs:
            advice += self._spike_warning(definition, runs[0])
        local = () if zone is None else tuple(zone.local_text(at_ms) for at_ms in runs)
        return Preview(tuple(runs), local, advice)

    def _spike_warning(self, definition: Definition, at_ms: int) -> tuple[str, ...]:
        """Return a warning if many jobs are due in the same minute as the schedule's run at `at_ms`, or else an empty tuple.

        The total is estimated by counting the jobs in the schedule's own group and multiplying by the number of groups. That is close
        enough, because jobs are spread evenly: the groups' counts differ by about one log entry's worth of jobs at most.
        """
        at_ms += definition.offset_ms
        group = self._group(definition.tenant, definition.name)
        place = (group, at_ms // MINUTE_MS)
        counted_ms, count = self._spike_cache.get(place, (-SPIKE_CACHE_TTL_MS, 0))
        if self._clock.mono_ms() - counted_ms >= SPIKE_CACHE_TTL_MS:
            count = due_in_minute(self._store, group, at_ms, most=self._spike_scan_rows)
            if len(self._spike_cache) >= SPIKE_CACHE_SIZE:
                self._spike_cache.clear()
            self._spike_cache[place] = (self._clock.mono_ms(), count)
        if count * self._group_count < SPIKE_JOBS_MIN:
            return ()
        more = "more than " if count >= self._spike_scan_rows else "about "
        return (
            f"{more}{count * self._group_count:,} jobs are due in the same minute as the next run; set jitter_s or choose another minute",
        )

    async def put(
        self, definition: Definition, *, create: bool = False, if_version: int = 0, paused: bool | None = None, author: AuditAuthor = NOBODY
    ) -> tuple[ScheduleRecord, bool]:
        """Create or replace a schedule. Return its record, and True if it was created.

        The definition's `schedule_id`, `version`, timestamps and `paused` are ignored, because the node sets them. Reusing an
        idempotency key for a different request raises `IdempotencyKeyReused`.

        Args:
            create: Raise `NameTaken` if the schedule exists.
            if_version: If not 0, raise `VersionMismatch` unless the schedule has this version, or `NotFound` if it does not exist.
            paused: Pause or resume the schedule. None leaves that unchanged.
        """
        tenant, name = definition.tenant, definition.name
        for queue in (definition.queue, *task_queues(definition.spec)):
            self._record_queue(tenant, queue)
        definition = replace(definition, schedule_id=new_schedule_id(tenant, name, self._rng))
        group = self._group(tenant, name)

        def command() -> PutSchedule:
            found = self._timetable.read(group, tenant, name)
            following = self._first_run(definition, found)
            left_out = None if found is None else self._skipped_by_pause(*found, definition)
            flag = -1 if paused is None else int(paused)
            wanted = definition if found is None else as_stored(definition, found[0])
            return PutSchedule(encode_row(wanted), following, create, if_version, flag, author, left_out)

        reply = await self._propose_with_retry(tenant, name, command)
        return self._required(tenant, name), reply.count == 1

    def _first_run(self, definition: Definition, found: tuple[Definition, Course] | None) -> NextOccurrence:
        """Compute the first occurrence of a new definition. `found` is the schedule that it replaces, if any."""
        now_ms = self._clock.wall_ms()
        if found is None:
            return self._with_interval_start(definition, self._timetable.next_run(definition, now_ms, check=False))
        existing, stored = found
        course = self._as_shown(existing, stored)
        definition = replace(definition, schedule_id=existing.schedule_id)
        after_ms, used_until_ms = now_ms, -1
        if same_timing(existing, definition):
            used_until_ms = course.decided_ms
            decided_ms = self._timetable.decided_until_ms(existing, course)
            after_ms = self._timetable.last_started(definition, now_ms + 1)
            if course.next_at_ms != -1:
                # The pending occurrence may be due but not started yet.
                after_ms = min(after_ms, self._timetable.pending_ms(existing, course) - 1)
            # Never recreate an occurrence that was already run or cancelled ahead of its time.
            after_ms = max(after_ms, decided_ms)
        data_ms = self._replicas.group_state(self._group(existing.tenant, existing.name)).time_ms
        if data_ms > now_ms + limits.CLOCK_STEP_BACK_MS_MAX:  # the clock may be behind, so these occurrences may have run
            covered_ms = max([course.covered_ms, *(last_ms for _, last_ms in course.covered_early)])
            after_ms = max(after_ms, min(covered_ms, data_ms))
        first = self._timetable.next_run(definition, after_ms, besides=(course.next_job, stored.next_job), used_until_ms=used_until_ms)
        return self._with_interval_start(definition, first)

    def _with_interval_start(self, definition: Definition, first: NextOccurrence) -> NextOccurrence:
        return first if first.at_ms == -1 else replace(first, before_ms=self._timetable.timing(definition).stretch_from(first.at_ms))

    def _skipped_by_pause(self, existing: Definition, course: Course, wanted: Definition) -> tuple[int, int, int] | None:
        """Return (first, last, count) of the occurrences missed during a pause, or None if the schedule is not paused or missed none."""
        if not existing.paused:
            return None
        decided_ms = self._timetable.decided_until_ms(existing, course)
        if same_timing(existing, wanted):
            # Use the new jitter and window: an occurrence whose start is still ahead under them is not missed, and runs next.
            existing = replace(wanted, schedule_id=existing.schedule_id)
        over_ms = self._timetable.last_started(existing, self._clock.wall_ms() + 1)
        if over_ms <= decided_ms:
            return None
        timing = self._timetable.timing(existing)
        free_ms = course.decided_ms + 1  # other time-zone data may have moved an occurrence to before the pause
        return max(timing.next_after(decided_ms), free_ms), max(over_ms, free_ms), timing.count(decided_ms + 1, over_ms + 1)

    async def read(self, tenant: str, name: str) -> ScheduleRecord | None:
        await self._replicas.read_barrier(self._group(tenant, name))
        return self._read(tenant, name)

    def _read(self, tenant: str, name: str) -> ScheduleRecord | None:
        found = self._timetable.read(self._group(tenant, name), tenant, name)
        return None if found is None else self._record(*found)

    def _required(self, tenant: str, name: str) -> ScheduleRecord:
        record = self._read(tenant, name)
        if record is None:
            raise _no_schedule(name)
        return record

    def _as_shown(self, definition: Definition, course: Course) -> Course:
        """Return a schedule's progress (`course`) as the API should show it now.

        The scheduler may process an occurrence before it is due, and records that in `course.ahead`. Clients still see that occurrence as
        the next one until it is due.
        """
        if course.ahead is None:
            return course
        return course.as_shown(max(self._clock.wall_ms(), self._replicas.watermark_ms(self._group(definition.tenant, definition.name))))

    def _record(self, definition: Definition, course: Course, recent: int = 0) -> ScheduleRecord:
        course = self._as_shown(definition, course)
        last_run = None
        if course.last_job:
            row = self._store.get(keys.STATE, keys.state_key(group_of(course.last_job, self._group_count), course.last_job))
            last_run = None if row is None else self._complete(decode_state(row))
        preview = self._preview(definition, after_ms=self._clock.wall_ms(), count=limits.NEXT_RUNS)
        if definition.paused:
            preview = Preview((), (), preview.warnings)
        elif course.next_at_ms != -1 and (not preview.next_runs or course.next_at_ms != preview.next_runs[0]):
            preview = self._from_next(definition, course, preview)
        timing, runs = self._timetable.timing(definition), []
        if recent:
            group = self._group(definition.tenant, definition.name)
            runs = _recent_runs(self._store, self._complete, group, course.schedule_id, timing, now_ms=self._clock.wall_ms(), count=recent)
        return ScheduleRecord(definition, course, preview, last_run, in_words(timing), runs)

    def _from_next(self, definition: Definition, course: Course, preview: Preview) -> Preview:
        """Return the upcoming runs of a stored schedule, starting with the next occurrence that it has recorded (`course.next_at_ms`).

        Computing the runs from the current time could give a different first run: an upcoming occurrence may have been removed, or the
        recorded one may be due right now. Only the warnings are taken from `preview`.
        """
        rest = self._preview(definition, after_ms=self._timetable.pending_until_ms(definition, course), count=limits.NEXT_RUNS - 1)
        zone = self._timetable.zone(definition)
        local = () if zone is None else (zone.local_text(course.next_at_ms), *rest.local)
        return Preview((course.next_at_ms, *rest.next_runs), local, preview.warnings)

    async def drop(self, tenant: str, name: str, *, author: AuditAuthor = NOBODY) -> None:
        """Delete a schedule. Raise `NotFound` if it does not exist."""
        await self._propose_with_retry(tenant, name, lambda: DropSchedule(tenant, name, author))

    async def pause(self, tenant: str, name: str, paused: bool, *, note: str = "", author: AuditAuthor = NOBODY) -> ScheduleRecord:
        """Pause or resume a schedule and return its record. Raise `NotFound` if it does not exist."""
        group = self._group(tenant, name)

        def command() -> PauseSchedule:
            found = self._timetable.read(group, tenant, name)
            if paused or found is None or not found[0].paused:
                return PauseSchedule(tenant, name, paused, author=author, note=note)
            following = self._first_run(found[0], found)
            return PauseSchedule(tenant, name, False, found[0].version, following, self._skipped_by_pause(*found, found[0]), author)

        await self._propose_with_retry(tenant, name, command)
        return self._required(tenant, name)

    async def page(
        self, tenant: str, *, queue: str = "", prefix: str = "", after: str, limit: int, recent: int = 0
    ) -> tuple[list[ScheduleRecord], str | None]:
        """Return the schedules whose names sort after `after`, and the name to continue after (None on the last page).

        Args:
            queue: If not empty, list only the schedules of this queue.
            prefix: List only the names that start with this.
            recent: How many recent runs to include with each schedule.
        """
        pages = await self._leaders.ask_all(LIST_SCHEDULES, lambda groups: (tenant, groups, queue, prefix, after, limit, recent))
        return merged(pages, lambda record: record.definition.name, limit)

    async def _page_here(
        self, tenant: str, groups: Sequence[int], queue: str, prefix: str, after: str, limit: int, recent: int
    ) -> tuple[list[ScheduleRecord], str | None]:
        """Return this node's part of `page`: up to `limit` schedules of `groups`, or fewer if they would not fit in one response."""
        self._leaders.require(*groups)
        sources = [self._definitions(group, tenant, prefix, after) for group in groups]
        records: list[ScheduleRecord] = []
        budget = PageByteBudget()
        async for definition in paced(heapq.merge(*sources, key=lambda definition: definition.name), tenant):
            if queue and definition.queue != queue:
                continue
            row = self._store.get(keys.SCHEDULES, keys.course_key(self._group(tenant, definition.name), tenant, definition.name))
            if row is None:
                continue
            if len(records) == limit or not budget.takes(record := self._record(definition, decode_course(row), recent)):
                return records, records[-1].definition.name
            records.append(record)
        return records, None

    def _definitions(self, group: int, tenant: str, prefix: str, after: str) -> Iterator[Definition]:
        wanted = keys.definition_key(group, tenant, prefix)
        start = keys.definition_key(group, tenant, after) + b"\0" if after else wanted
        for _, row in scan_rows(self._store, keys.SCHEDULES, start, keys.prefix_end(wanted), size=_SCAN):
            yield decode_definition(row)

    # Runs.

    async def start_run(
        self,
        tenant: str,
        name: str,
        *,
        run_at_ms: int,
        delay_ms: int,
        payload: bytes | None,
        key: str,
        fingerprint: bytes,
        actor: str,
        interval: tuple[int, int] = (-1, -1),
        payload_ref: str = "",
        payload_details: str | None = None,
        traceparent: str = "",
        minute_max: int = 0,
    ) -> Reply:
        """Start a manual run of a schedule at `run_at_ms`, or after `delay_ms` if `run_at_ms` is -1.

        Return the state machine's reply, which may be a rejection: not-found, concurrency-limit, idempotency-key-reused or quota-exceeded.

        Args:
            key: The idempotency key, or empty for none.
            fingerprint: Identifies the request, to detect that `key` is being reused for a different request.
            interval: The (from, to) period that the run covers.
            minute_max: The group's share of the tenant's `max_due_per_minute` quota, or 0 for no limit.
        """
        job_id = keyed_run_id(tenant, name, key) if key else new_run_id(tenant, name, self._clock.wall_ms(), self._rng)
        command = StartManualRun(
            job_id, tenant, name, run_at_ms, delay_ms, payload, fingerprint if key else b"", actor, interval, payload_ref, traceparent
        )
        return await self._propose(self._group(tenant, name), replace(command, minute_max=minute_max, payload_details=payload_details))

    async def backfill(
        self, tenant: str, name: str, *, from_ms: int, to_ms: int, again: bool = False, dry_run: bool = False, author: AuditAuthor = NOBODY
    ) -> BackfillCounts:
        """Create a run for each past occurrence in [from_ms, to_ms) that has no job, and return the counts.

        Runs that have been deleted count as existing, unless `again` is set.
        Raises `NotFound` if the schedule does not exist, and `InvalidRequest` if the range has too many occurrences.
        """
        group = self._group(tenant, name)
        totals = [0, 0, 0]
        done_ms = from_ms - 1
        tries = 0
        stored = StoredOccurrences(self._store, self._timetable, group)
        while True:
            found = self._timetable.read(group, tenant, name)
            if found is None:
                raise _no_schedule(name)
            definition, _ = found
            timing = self._timetable.timing(definition)
            until_ms = min(to_ms, self._clock.wall_ms() + 1)
            if done_ms < from_ms and (count := timing.count(from_ms, until_ms)) > BACKFILL_MAX:
                detail = f"the range has {count} occurrences, but the limit is {BACKFILL_MAX}; backfill it in parts"
                raise InvalidRequest(detail, errors=({"pointer": "/to", "detail": detail},))
            await stored.load_once(definition, from_ms, until_ms)
            if dry_run:
                return await self._count_backfill(*found, stored, from_ms, until_ms, again=again)
            instants = self._slice(timing, from_ms, done_ms, until_ms)
            if not instants:
                return BackfillCounts(*totals)
            try:
                reply = await self._propose(
                    group, BackfillSchedule(tenant, name, definition.version, stored.match(instants), author, again)
                )
            except Unavailable as error:
                if not totals[0]:
                    raise
                # `Unavailable` (503) would promise that nothing happened, but some runs already exist.
                raise OutcomeUnknown(f"the backfill stopped after {totals[0]} runs; repeat it: {error.detail}") from error
            if reply.refusal == OUTDATED and tries < TRIES_MAX:
                tries += 1
                continue
            if reply.refusal:
                raise refusal(reply)
            totals = [total + part for total, part in zip(totals, reply.counts, strict=True)]
            if totals[0]:
                author = NOBODY  # the audit record is written; do not write one per slice
            done_ms = instants[-1][0]

    async def _count_backfill(
        self, definition: Definition, course: Course, stored: StoredOccurrences, from_ms: int, until_ms: int, *, again: bool
    ) -> BackfillCounts:
        timing, group = self._timetable.timing(definition), self._group(definition.tenant, definition.name)
        existing, unproven, done_ms = 0, 0, from_ms - 1
        unproven_until_ms = find_unproven_until_ms(self._store, group, definition, course)
        while instants := self._slice(timing, from_ms, done_ms, until_ms):
            times = [at_ms for at_ms, _, _ in stored.match(instants)]
            deleted = () if again else find_deleted(self._store, group, definition, course, times)
            without_job = [at_ms for at_ms in times if not self._timetable.has_job(definition, at_ms, or_tombstone=not again)]
            existing += len(times) - sum(at_ms not in deleted for at_ms in without_job)
            unproven += sum(at_ms in deleted and at_ms <= unproven_until_ms for at_ms in without_job)
            done_ms = instants[-1][0]
            await pace(definition.tenant)
        wanted = timing.count(from_ms, until_ms) - existing
        created = backfill_room(definition, course, wanted)
        return BackfillCounts(created, wanted - created, existing, unproven)

    def _slice(self, timing: ScheduleTiming, from_ms: int, done_ms: int, until_ms: int) -> list[tuple[int, int, str]]:
        """Return the next batch of occurrences for a backfill to create: those after `done_ms` and before `until_ms`.

        Each is (its time, the previous occurrence's time, its intended local time). The first two bound the period that the run covers. The
        intended local time is `Run.nominal`.
        """
        runs = [at_ms for at_ms in timing.upcoming(done_ms, _BACKFILL_SLICE) if at_ms < until_ms]
        if not runs:
            return []
        before_ms = timing.stretch_from(runs[0])
        starts = [before_ms, *runs]
        return [(at_ms, start_ms, self._timetable.nominal(timing, at_ms)) for at_ms, start_ms in zip(runs, starts, strict=False)]

    async def runs(self, tenant: str, name: str, *, cursor: bytes | None, limit: int) -> RunPage | None:
        """Return a page of a schedule's runs, newest first, or None if the schedule does not exist."""
        group = self._group(tenant, name)
        found = self._timetable.read(group, tenant, name)
        if found is None:
            return None
        schedule_id = found[0].schedule_id
        prefix = keys.runs_prefix(group, schedule_id)
        end = prefix + cursor if cursor else keys.prefix_end(prefix)
        rows = self._store.scan_back(keys.SCHEDULES, prefix, end, limit)
        jobs: list[JobRecord] = []
        is_last = len(rows) < limit
        budget = PageByteBudget()
        for place, (key, _) in enumerate(rows):
            state_row = self._store.get(keys.STATE, keys.state_key(group, keys.parse_run_key(key)[1]))
            record = None if state_row is None else self._complete(decode_state(state_row))
            if record is None:
                continue
            if not budget.takes(record):
                rows, is_last = rows[:place], False
                break
            jobs.append(record)
        from_ms = 0 if is_last else keys.parse_run_key(rows[-1][0])[0]
        to_ms = int.from_bytes(cursor[:8], "big") if cursor else 2**62
        return RunPage(jobs, self._skips(group, schedule_id, from_ms, to_ms), None if is_last else rows[-1][0][len(prefix) :])

    def _skips(self, group: int, schedule_id: bytes, from_ms: int, to_ms: int) -> list[SkipRow]:
        """Return the records of a schedule's skipped occurrences that begin in [from_ms, to_ms), newest first.

        A schedule stores only a limited number of these records, so old ones may be missing.
        """
        start, end = keys.skip_key(group, schedule_id, from_ms), keys.skip_key(group, schedule_id, to_ms)
        return [decode_skip(row) for _, row in reversed(self._store.scan(keys.SCHEDULES, start, end, 2_000))]

    # Helpers.

    def _group(self, tenant: str, name: str) -> int:
        return self._dispatcher.group_of_schedule(tenant, name)

    async def _propose_with_retry(self, tenant: str, name: str, command: Callable[[], AnyCommand]) -> Reply:
        """Propose the result of `command()`, and recompute and retry it if the schedule changed in the meantime."""
        group = self._group(tenant, name)
        for _ in range(TRIES_MAX):
            reply = await self._propose(group, command())
            if reply.refusal == OCCURRENCE_DUE:
                await self._dispatcher.occurrences.decide_now(tenant, name)
            elif reply.refusal != OUTDATED:
                if reply.refusal:
                    raise refusal(reply)
                return reply
        raise schedule_busy()


def _recent_runs(
    store: Store, complete: Complete, group: int, schedule_id: bytes, timing: ScheduleTiming, *, now_ms: int, count: int
) -> list[ScheduleRunOutcome]:
    """Return the last `count` runs whose time has come, newest first, including occurrences skipped without a job. Takes O(count)."""
    runs = [
        *_runs_with_job(store, complete, group, schedule_id, now_ms, count),
        *islice(_skipped_runs(store, group, schedule_id, timing, count), count),
    ]
    return sorted(runs, key=lambda run: (run.fire_at_ms, run.scheduled_for_ms), reverse=True)[:count]


def _runs_with_job(
    store: Store, complete: Complete, group: int, schedule_id: bytes, now_ms: int, count: int
) -> Iterator[ScheduleRunOutcome]:
    start, end = keys.runs_prefix(group, schedule_id), keys.run_key(group, schedule_id, now_ms + 1, 0, b"")
    # Read one extra row, because the pending occurrence may be due but not yet started or skipped.
    for key, _ in store.scan_back(keys.SCHEDULES, start, end, count + 1):
        row = store.get(keys.STATE, keys.state_key(group, keys.parse_run_key(key)[1]))
        record = None if row is None else complete(decode_state(row))
        if (
            record is None
            or (run := record.state.run) is None
            or (run.phase == ScheduleRunPhase.NEXT and record.status is Status.SCHEDULED)
        ):
            continue
        reason = msgspec.json.decode(record.error)["code"] if record.status is Status.SKIPPED and record.error else ""
        yield ScheduleRunOutcome(
            record.state.fire_at_ms, run.scheduled_for_ms, record.status, reason, record.state.job_id, record.state.queue
        )


def _skipped_runs(store: Store, group: int, schedule_id: bytes, timing: ScheduleTiming, count: int) -> Iterator[ScheduleRunOutcome]:
    prefix = keys.skips_prefix(group, schedule_id)
    for _, row in store.scan_back(keys.SCHEDULES, prefix, keys.prefix_end(prefix), count):
        skip = decode_skip(row)
        # A skip record stores only its first and last occurrence. Those in between can be recomputed if the timing has not changed.
        is_same = timing.count(skip.from_ms, skip.to_ms + 1) == skip.count
        between = timing.last_few(skip.to_ms, count, skip.from_ms) if is_same else []
        for at_ms in sorted({skip.from_ms, *between, skip.to_ms}, reverse=True):
            yield ScheduleRunOutcome(at_ms, at_ms, Status.SKIPPED, REASONS[skip.reason])


def _no_schedule(name: str) -> NotFound:
    return NotFound(f"schedule {name} not found")
