"""Loads jobs from disk into memory: timers as they come within the horizon, and everything already due after a start or a clock step.

Each row is read once, by range scans in slices of a few milliseconds. A group's *mark* (`Timers.loaded_ms`) moves before the range up to it
is read, and the unread part of the range is recorded. If a job changes during a scan, the scan loads it if it has not reached the row yet
(`will_read`); otherwise the command's effect does. So each job enters memory exactly once, and an interrupted scan can resume.

Retries and sleepers lie among the due jobs, and there may be millions. While a scan finds mostly those, it is *paced*: it reads smaller
slices in the pacer's turns, and lets other jobs be loaded before it reaches them (`early_loads.py`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from enum import Enum, auto
from itertools import islice

from wheelsched.core.clock import Clock
from wheelsched.engine import JobCache
from wheelsched.model import keys
from wheelsched.model.rows import (
    CALLBACK_INDEX_BASE,
    KIND_JOB,
    TIMER,
    JobState,
    decode_header,
    decode_index,
    decode_spec,
    decode_state,
    due_at_ms,
    job_key_of,
    ready_index_of,
    split_job,
    status_of,
    timer_flags,
)
from wheelsched.model.states import LANES, LEASED, Status, TimingLane
from wheelsched.runtime.pacer import pace
from wheelsched.runtime.wakeup import InterruptibleSleep
from wheelsched.scheduler.firing.early_loads import EarlyLoads
from wheelsched.scheduler.firing.merged_index import read_merged
from wheelsched.scheduler.ready.queue_registry import QueueRegistry
from wheelsched.scheduler.ready.queues import QueueState
from wheelsched.scheduler.running.leases import Lease, LeaseTracker
from wheelsched.scheduler.timers.wheels import Timers, pack
from wheelsched.store import Rows, Store
from wheelsched.store.first_live_key_cache import FirstLiveKeyCache

SLICE_ROWS = 500
SLICE_RETRIES = 100
SLICE_QUEUES = 16
# Rows include payloads, so a slice has fewer rows if they are large. One slice reads about this many bytes at most.
SLICE_BYTES = 2 * 1024 * 1024
SLICE_ROWS_MIN = 8
# The loader reads at least this far ahead even when there are too many timers, because less would make jobs late.
AHEAD_MS_MIN = 10_000
# Above this many timers the loader reads less far ahead (24 bytes each).
TIMERS_MAX = 8_000_000
RECHECK_MS = 1_000
# Most slices are empty, but even those take about 0.1 ms to seek through the files of a large backlog.
SLICES_PER_YIELD = 4
# Before it serves, a starting node reads at most this many full slices of due jobs, and as many of each lane's timers.
START_SLICES = 100

Range = tuple[bytes, bytes]  # the unread keys of a group and lane: start <= key < end
Mark = tuple[int, int]  # (fire_at ms, serial): where the spilled part of a ready queue begins
_JobFilter = Callable[[QueueState, JobState], bool]
_StopCondition = Callable[[JobState], bool]
_QUEUED = Status.QUEUED


class _Read(Enum):
    """What one turn of the loader has read."""

    LAST_SLICE = auto()
    SLICE = auto()  # and its group and lane have more
    PACED_SLICE = auto()


def _earliest_group(ranges: dict[tuple[int, int], Range], lane: int) -> int | None:
    """Return the group whose unread rows of a lane begin at the earliest time, or None if no group has any."""
    # A job row's key has the group and the lane in its first three bytes, and then the time.
    starts = [(start[3:], group) for (of_lane, group), (start, _) in ranges.items() if of_lane == lane]
    return min(starts)[1] if starts else None


def _mark_after(sort_key: bytes) -> Mark:
    at_ms, serial, _ = keys.parse_place(sort_key)
    return at_ms, serial + 1


class TimerLoader:
    """Loads jobs from disk into memory, for the groups that this node leads.

    It sets the timers of jobs as they come within the horizon. When this node becomes a group's leader, it also loads the group's due and
    running jobs.

    Args:
        fired_ms: Returns the time up to which a group's jobs may have started. That is its watermark, except during a rewind.
        on_ready: Called with (group, lane, packed records) of jobs that are already due.
        on_rebuilt: Called with a group once all its due and running jobs, and so all its leases, are in memory.
        on_timers: Called after timers were added.
        on_callback: Called for each callback job that is read.
        on_lease: Called with the group and the state of each running job whose lease is loaded.
        parks: Takes charge of a QUEUED job if its queue's settings for job keys call for that, and returns whether it did.
    """

    def __init__(
        self,
        store: Store,
        heads: FirstLiveKeyCache,
        job_cache: JobCache,
        clock: Clock,
        timers: Timers,
        queues: QueueRegistry,
        leases: LeaseTracker,
        *,
        led: Sequence[int],
        horizon_ms: int,
        watermark_ms: Callable[[int], int],
        fired_ms: Callable[[int], int],
        on_ready: Callable[[int, int, bytes], None],
        on_rebuilt: Callable[[int], None],
        on_timers: Callable[[], None],
        on_callback: Callable[[], None],
        on_lease: Callable[[int, JobState], None],
        parks: _JobFilter,
    ) -> None:
        self._store = store
        self._heads = heads
        self._job_cache = job_cache
        self._is_running = False  # the job cache is filled only once this is set, to keep start-up fast
        self._clock = clock
        self._timers = timers
        self._queues = queues
        self._leases = leases
        self._led = led
        self._horizon_ms = horizon_ms
        self._watermark_ms = watermark_ms
        self._fired_ms = fired_ms
        self._on_ready = on_ready
        self._on_rebuilt = on_rebuilt
        self._on_timers = on_timers
        self._on_callback = on_callback  # called for each callback job that is read
        self._on_lease = on_lease
        self._parks = parks  # a job that this parks gets no ready record
        self._lock = asyncio.Lock()
        self._behind: dict[tuple[int, int], Range] = {}  # by (lane, group): unread rows at or below the watermark
        self._ahead: dict[tuple[int, int], Range] = {}  # by (lane, group): unread rows above the watermark
        self._is_paced: dict[tuple[int, int], bool] = {}  # for the ranges in `_behind`, once their first slice is read
        self._early: dict[int, EarlyLoads] = {}  # by group, while it has a range in `_behind`
        self._slice_rows = SLICE_ROWS
        self._has_new_group = False  # tells `run` to move a new group's marks before reading further
        self._slice_count = 0
        self._last_slice: dict[tuple[int, int], int] = {}  # by (lane, group): `_slice_count` when `run` last read from it
        self._is_turn_of_earliest = False
        self.wakeup = InterruptibleSleep(clock)

    def start(self, group: int) -> None:
        """Begin loading the jobs of a group that has nothing in memory. This only notes the work, and wakes the loader.

        `rebuild_lane` then reads the jobs whose `fire_at` the watermark has reached, and `load_ahead` reads the later ones.
        """
        self.end(group)
        above_ms = self._fired_ms(group) + 1
        self._early[group] = EarlyLoads(self._store, group, above_ms)
        for lane in (TimingLane.PRECISE, TimingLane.FLEXIBLE):
            self._timers.loaded_ms[lane][group] = above_ms
            start = self._heads.lower_bound(keys.JOBS, keys.job_range(group, lane, 0)[:3])
            self._behind[lane, group] = (start, keys.job_range(group, lane, above_ms))
        self._has_new_group = True
        self.wakeup.wake()

    def end(self, group: int) -> None:
        """Stop loading a group that this node no longer leads."""
        for lane in (TimingLane.PRECISE, TimingLane.FLEXIBLE):
            self._ahead.pop((lane, group), None)
            self._behind.pop((lane, group), None)
            self._is_paced.pop((lane, group), None)
        self._early.pop(group, None)

    @property
    def is_behind(self) -> bool:
        """Whether any group's due and running jobs (its rows at or below the watermark) are still being loaded."""
        return bool(self._behind)

    def is_rebuilding(self, group: int) -> bool:
        """Return whether this group's due and running jobs (its rows at or below the watermark) are still being loaded."""
        return bool(self._behind) and ((TimingLane.PRECISE, group) in self._behind or (TimingLane.FLEXIBLE, group) in self._behind)

    @property
    def is_reading(self) -> bool:
        """Whether any jobs are still being loaded, be they already due or coming up within the horizon."""
        return bool(self._behind or self._ahead)

    def has_unread(self, due_by_ms: int) -> bool:
        """Return whether any job that is running, or due by `due_by_ms`, may not have been loaded yet."""
        return self.is_behind or any(
            start < keys.job_range(group, lane, due_by_ms + 1) for (lane, group), (start, _) in self._ahead.items()
        )

    def will_read(self, group: int, state: JobState) -> bool:
        """Return whether the loader is partway through loading a range of jobs that includes this one, and has not reached it yet.

        If so, the caller must not add the job to memory, because the loader will. This is O(1).
        """
        if not self._behind and not self._ahead:
            return False
        return self._will_restore(group, state) or self._will_set_timer(group, state)

    def _will_restore(self, group: int, state: JobState) -> bool:
        left = self._behind.get((state.lane, group))
        return left is not None and left[0] <= job_key_of(group, state) < left[1] and state not in self._early[group]

    def leave_to_effects(self, group: int, state: JobState) -> None:
        """Have a paced scan skip a job that has just got a new time for its next attempt, so that the caller can set its timer now."""
        if self._is_paced.get((state.lane, group)) and self._will_restore(group, state):
            self._early[group].job_ids.add(state.job_id)

    def cover_watermark(self, group: int) -> None:
        """Make sure that the time up to which a group's jobs are loaded (`Timers.loaded_ms`) is later than the group's watermark.

        A log entry can move the watermark beyond that time, so call this before handling an entry's effects. Otherwise a job that is due
        between the two could become ready twice: once through the entry's effects, and again when the loader reads it.
        """
        watermark_ms = self._watermark_ms(group)
        for lane, marks in enumerate(self._timers.loaded_ms):
            if marks[group] <= watermark_ms:
                self._move_mark(group, lane, watermark_ms + 1)
                self.wakeup.wake()

    async def load_earliest(self) -> None:
        """Load the precise jobs that are due, and then the timers of both lanes, earliest first and up to `START_SLICES` of each.

        `run` loads the rest, so the time that this takes does not depend on the size of a backlog.
        """
        async with self._lock:
            await self._read_earliest(self._behind, TimingLane.PRECISE, self._rebuild_slice)
            for lane in (TimingLane.PRECISE, TimingLane.FLEXIBLE):
                for group in self._led:
                    self._move_mark(group, lane, self._clock.wall_ms() + self._reach_ms())
                await self._read_earliest(self._ahead, lane, self._load_slice)

    async def _read_earliest(self, ranges: dict[tuple[int, int], Range], lane: int, read_slice: Callable[[int, int], None]) -> None:
        slices_left = START_SLICES
        while slices_left and (group := _earliest_group(ranges, lane)) is not None:
            read_slice(group, lane)
            if (lane, group) in ranges:
                slices_left -= 1
                await asyncio.sleep(0)

    # Loading ahead: rows above the watermark.

    async def load_ahead(self) -> None:
        """Load the timers of every group that this node leads, up to the horizon. Precise jobs are loaded before flexible ones."""
        async with self._lock:
            for lane in (TimingLane.PRECISE, TimingLane.FLEXIBLE):
                for group in list(self._led):
                    await self._load_group(group, lane)

    async def _load_group(self, group: int, lane: int) -> None:
        if group not in self._led:
            return  # leadership was lost while other groups were being read
        self._move_mark(group, lane, self._clock.wall_ms() + self._reach_ms())
        while (lane, group) in self._ahead:
            self._load_slice(group, lane)
            if (lane, group) in self._ahead:
                await asyncio.sleep(0)

    def _move_mark(self, group: int, lane: int, until_ms: int) -> None:
        """Advance `Timers.loaded_ms`, the time up to which jobs are loaded, to `until_ms` for one group and lane.

        This reads nothing. The rows in the added time range are only noted as unread, and are read later.
        """
        marks = self._timers.loaded_ms[lane]
        if until_ms > marks[group]:
            start, _ = self._ahead.get((lane, group), (keys.job_range(group, lane, marks[group]), b""))
            self._ahead[lane, group] = (start, keys.job_range(group, lane, until_ms))
            marks[group] = until_ms

    def _load_slice(self, group: int, lane: int) -> None:
        if retry_count := self._timers.load_distant(group, lane, SLICE_RETRIES):
            self._on_timers()
        if retry_count == SLICE_RETRIES:
            return  # The range stays unread, so that the other retries follow.
        if rows := self._next_slice(self._ahead, group, lane, self._slice_rows):
            self._add_timers(group, lane, rows)
            if lane == TimingLane.PRECISE and self._is_running and self._job_cache.free_bytes > 0:
                self._job_cache.add_rows(self._store, rows)  # cache the jobs now, because there is no time to read them when they fall due
            self._on_timers()

    def _next_slice(self, ranges: dict[tuple[int, int], Range], group: int, lane: int, wanted: int) -> Rows:
        """Read and return the next batch of job rows that are still to be loaded for a group and lane, and advance their range in `ranges`.

        The caller must add the jobs to memory without awaiting, because `will_read` already treats them as loaded.
        """
        left = ranges.get((lane, group))
        if left is None:
            return []
        rows = self._store.scan(keys.JOBS, *left, wanted)
        if len(rows) < wanted:
            del ranges[lane, group]
        else:
            ranges[lane, group] = (rows[-1][0] + b"\0", left[1])
        if rows:
            row_bytes = sum(len(row) for _, row in rows) // len(rows) + 1
            self._slice_rows = max(SLICE_ROWS_MIN, min(SLICE_ROWS, SLICE_BYTES // row_bytes))
        return rows

    def _reach_ms(self) -> int:
        """Return how far ahead to load: the horizon, halved repeatedly while there are more than `TIMERS_MAX` timers."""
        reach, count = self._horizon_ms, len(self._timers)
        while count > TIMERS_MAX and reach > AHEAD_MS_MIN:
            reach, count = reach // 2, count // 2
        return max(reach, min(AHEAD_MS_MIN, self._horizon_ms))

    def _add_timers(self, group: int, lane: int, rows: Sequence[tuple[bytes, bytes]]) -> None:
        packed: list[bytes] = []
        for key, row in rows:
            _, _, fire_at_ms, serial, job_id = keys.parse_job_key(key)
            header = decode_header(row)
            queue = self._queues.ensure(header.tenant, header.queue)
            if header.callback:
                self._on_callback()
            if header.held:
                state = self._state(group, job_id)
                if state is not None:
                    self._timers.add(group, state, queue)
                continue
            if header.start_deadline:
                state = self._state(group, job_id) if queue.settings.ordered_keys else None  # its key may have changed the deadline
                self._leases.watch_start(job_id, queue, lane, fire_at_ms, (state or decode_spec(split_job(row)[0])).start_deadline_ms)
            flags = timer_flags(queue.number, header.priority, KIND_JOB, header.callback)
            packed.append(TIMER.pack(fire_at_ms, serial, header.version, flags))
        self._timers.add_records(group, lane, b"".join(packed))

    def _state(self, group: int, job_id: bytes) -> JobState | None:
        row = self._store.get(keys.STATE, keys.state_key(group, job_id))
        return None if row is None else decode_state(row)

    def next_row_ms(self) -> int | None:
        """Return the earliest due time that has not been loaded yet, or None. A virtual clock must not jump past it."""
        found = [] if (retry_ms := self._timers.distant.first_ms()) is None else [retry_ms]
        for lane in (TimingLane.PRECISE, TimingLane.FLEXIBLE):
            for group in self._led:
                start = keys.job_range(group, lane, self._timers.loaded_ms[lane][group])
                rows = self._store.scan(keys.JOBS, start, keys.prefix_end(start[:3]), 1)
                if rows:
                    found.append(keys.parse_job_key(rows[0][0])[2])
        return min(found, default=None)

    async def run(self) -> None:
        self._is_running = True
        while True:
            # Move the marks at least three times per horizon, so that timers are loaded well before they are due.
            again_ms = self._clock.mono_ms() + min(RECHECK_MS, self._horizon_ms // 3 + 1)
            until_ms = self._clock.wall_ms() + self._reach_ms()
            for lane in (TimingLane.PRECISE, TimingLane.FLEXIBLE):
                for group in self._led:
                    self._move_mark(group, lane, until_ms)
            self._has_new_group = False
            while self.is_reading and not self._has_new_group:
                async with self._lock:
                    read = self._read_next()
                if read is not _Read.LAST_SLICE or not self._slice_count % SLICES_PER_YIELD:
                    is_urgent = read is _Read.SLICE or (read is _Read.LAST_SLICE and self.is_behind)
                    await (asyncio.sleep(0) if is_urgent else pace())
                    if self._clock.mono_ms() >= again_ms:
                        break
            if not self.is_reading:
                await self.wakeup.wait_until(again_ms)

    def _read_next(self) -> _Read:
        """Load one batch of due jobs and one batch of timers, for the group and lane whose turn it is.

        Precise jobs come first. Groups take turns, so that one group's backlog does not hold up another's jobs and timers. The turns carry
        over changes of leadership, so a node that keeps losing and regaining its groups does not always start with the same group.

        While there is a backlog, every other batch comes from the group with the earliest unread job instead. Otherwise, if the oldest
        jobs lie in a few groups, workers could claim them faster than they are loaded, and would go on to newer ones.

        A paced scan waits for its group's timers, and takes turns with the flexible jobs.
        """
        if not self.is_reading:
            return _Read.LAST_SLICE
        lane, group = key = min((*self._behind, *self._ahead), key=self._turn_of)
        self._slice_count += 1
        if self._is_turn_of_earliest and (earliest := _earliest_group(self._ahead | self._unpaced(), lane)) is not None:
            lane, group = key = lane, earliest
        else:
            self._last_slice[key] = self._slice_count
        if self._has_only_paced_rows(key):
            self._rebuild_slice(group, lane)
            self._is_turn_of_earliest = False
            return _Read.PACED_SLICE
        if key in self._behind and not self._is_paced.get(key):
            self._rebuild_slice(group, lane)
        self._load_slice(group, lane)
        has_more = key in self._behind or key in self._ahead
        self._is_turn_of_earliest = has_more and not self._is_turn_of_earliest
        return _Read.SLICE if has_more else _Read.LAST_SLICE

    def _turn_of(self, key: tuple[int, int]) -> tuple[int, int]:
        return TimingLane.FLEXIBLE if self._is_paced and self._has_only_paced_rows(key) else key[0], self._last_slice.get(key, 0)

    def _has_only_paced_rows(self, key: tuple[int, int]) -> bool:
        return self._is_paced.get(key, False) and key not in self._ahead

    def _unpaced(self) -> dict[tuple[int, int], Range]:
        return {key: left for key, left in self._behind.items() if not self._is_paced.get(key)}

    # Rebuilding after a start or a clock step: rows at or below the watermark.

    async def rebuild_lane(self, lane: int, *, finishes_paced: bool = True) -> None:
        """Load the unfinished jobs of one lane (precise or flexible) whose `fire_at` the watermark has passed, in all led groups.

        Each job goes into a ready queue, the timers or the leases, according to its state. Unless `finishes_paced` is set, a scan that
        becomes paced is left to `run`.
        """
        async with self._lock:
            for group in list(self._led):
                await self._rebuild_group(group, lane, finishes_paced)

    async def _rebuild_group(self, group: int, lane: int, finishes_paced: bool) -> None:
        while (lane, group) in self._behind and (finishes_paced or not self._is_paced.get((lane, group))):
            self._rebuild_slice(group, lane)
            if (lane, group) in self._behind:
                await asyncio.sleep(0)

    def _rebuild_slice(self, group: int, lane: int) -> None:
        if self._is_paced.get(key := (lane, group)):
            self._load_small_queues(group)
        wanted = min(self._slice_rows, SLICE_RETRIES) if self._is_paced.get(key, True) else self._slice_rows
        states = self._read_unloaded(group, [job_key for job_key, _ in self._next_slice(self._behind, group, lane, wanted)])
        self._restore(group, lane, states)
        if key in self._behind:
            watermark_ms = self._watermark_ms(group)
            self._is_paced[key] = 2 * sum([due_at_ms(state) <= watermark_ms for state in states]) <= len(states)
            return
        self._is_paced.pop(key, None)
        if not self.is_rebuilding(group):
            self._early.pop(group, None)
            self._on_rebuilt(group)

    def _load_small_queues(self, group: int) -> None:
        """Load the next few queues that have at most one slice of rows in this group, ahead of the scan."""
        early, rows_left = self._early[group], SLICE_RETRIES
        unread = {lane: self._behind[lane, group] for lane in LANES if (lane, group) in self._behind}
        for tenant, queue in islice(early.untried_queues, SLICE_QUEUES):
            if (job_keys := early.job_keys_of(tenant, queue, SLICE_ROWS)) is None:
                continue
            for lane, (start, end) in unread.items():
                states = self._read_unloaded(group, [key for key in job_keys if start <= key < end])
                early.queues.add((lane, tenant, queue))  # first, because a job key does not release a job that the loader will read
                self._restore(group, lane, states)
            if (rows_left := rows_left - len(job_keys)) <= 0:
                return

    def _read_unloaded(self, group: int, job_keys: Sequence[bytes]) -> list[JobState]:
        """Return the states of the jobs whose rows have these keys, except for those that were loaded early."""
        rows = self._store.multiget(keys.STATE, [keys.state_key(group, key[-16:]) for key in job_keys])  # a key ends with the id
        early = self._early[group]
        return [state for row in rows if row is not None and (state := decode_state(row)) not in early]

    def _restore(self, group: int, lane: int, states: Sequence[JobState]) -> None:
        watermark = self._watermark_ms(group)
        ready: list[tuple[JobState, QueueState]] = []
        waiting: list[tuple[JobState, QueueState]] = []
        for state in states:
            queue = self._queues.ensure(state.tenant, state.queue)
            if state.callback:
                self._on_callback()
            if state.status in LEASED:
                self._leases.grant(state, is_claim=False)
                self._on_lease(group, state)
            elif status_of(state, watermark) == Status.QUEUED:
                if state.run is not None and self._parks(queue, state):
                    queue.make_ready(group, lane, ready_index_of(state), b"", 1)
                else:
                    ready.append((state, queue))
            elif state.held or due_at_ms(state) > watermark:
                waiting.append((state, queue))
            if state.start_deadline_ms >= 0 and state.attempt == 0 and not (state.held and state.run is not None):
                self._leases.watch_start(state.job_id, queue, lane, state.fire_at_ms, state.start_deadline_ms)
        if self._timers.add_many(group, waiting):
            self._on_timers()
        self._on_ready(group, lane, pack(ready))

    def find_lease(self, group: int, job_id: bytes) -> Lease | None:
        """Load a running job's lease ahead of its turn, while this new leader is still loading the job's group.

        Return the lease, or None if the job is not running or the loader has already reached it.

        The job's worker may send a heartbeat during the loading. If it were told that the lease is gone, it would abandon work that no
        other worker may take over until the lease expires.
        """
        if not self.is_rebuilding(group):
            return None
        state = self._state(group, job_id)
        if state is None or state.status not in LEASED or not self.will_read(group, state):
            return None
        self._leases.grant(state, is_claim=False)
        self._on_lease(group, state)
        return self._leases.get(job_id)

    # Refilling spilled ready queues from the queue's index rows.

    def refill(
        self,
        queue: QueueState,
        lane: int,
        ready_index: int,
        mark: Mark,
        rows_max: int,
        skips: _JobFilter | None = None,
        stops_at: _StopCondition | None = None,
    ) -> tuple[bytes, Mark | None]:
        """Read back from disk the jobs that did not fit in one ready queue, going through the queue's next `rows_max` index rows.

        `mark` is the (fire_at, serial) to start from. Return (the jobs' packed records, the position to continue from). That position is
        None once all the ready queue's jobs have been read. `skips` replaces the constructor's `parks`. The refill ends early, before a
        job for which `stops_at` is true.
        """
        skips = skips or self._parks
        ranges = [(group, *self._due_range(group, queue.index_prefix(group), mark)) for group in self._led]
        entries = read_merged(self._store, ranges, rows_max)
        reached = _mark_after(entries[-1][0]) if len(entries) == rows_max else None
        priority, is_callback = ready_index % CALLBACK_INDEX_BASE, ready_index >= CALLBACK_INDEX_BASE
        # The index rows tell which jobs have another lane or priority, so those jobs' states are left to their own refills.
        wanted_rows = {row for row in {row for _, _, row in entries} if decode_index(row)[:2] == (lane, priority)}
        found: list[tuple[int, JobState]] = []
        for group, state in self._read_queued([(group, sort_key) for sort_key, group, row in entries if row in wanted_rows]):
            if state.callback != is_callback:
                continue
            if stops_at is not None and stops_at(state):
                reached = (state.fire_at_ms, state.serial)
                break
            if state.run is None or not skips(queue, state):
                found.append((group, state))
        if not queue.settings.fair_keys:  # a fair queue takes its jobs in another order
            self._cache_for_claims(found, len(queue.ready_queue(lane, ready_index)))
        flags = timer_flags(queue.number, priority, KIND_JOB, is_callback)
        return b"".join([TIMER.pack(state.fire_at_ms, state.serial, state.version, flags) for _, state in found]), reached

    def _cache_for_claims(self, jobs: Sequence[tuple[int, JobState]], ready_count: int) -> None:
        """Cache the (group, state) pairs that a refill has just read, so that their claims need not read the states again.

        `ready_count` jobs will be claimed before them. If the cache could not hold that many jobs of this size, they are left out,
        because they would be evicted before their turn.
        """
        cache = self._job_cache
        jobs = [job for job in jobs if job[1].job_id not in cache.by_id]
        row_bytes = sum([state.stored_bytes for _, state in jobs])
        if not jobs or row_bytes > SLICE_BYTES or not cache.can_hold_ahead(ready_count + len(jobs), row_bytes // len(jobs)):
            return
        by_key = {job_key_of(group, state): state for group, state in jobs}
        for key, row in self._store.find(keys.JOBS, sorted(by_key)):
            cache.add(by_key[key], row)
        cache.trim()

    def _due_range(self, group: int, prefix: bytes, mark: Mark) -> Range:
        """Return the keys of a queue's or a job key's index from `mark` up to the group's watermark."""
        start = prefix + mark[0].to_bytes(8, "big") + mark[1].to_bytes(8, "big")
        return start, prefix + keys.time_prefix(self._watermark_ms(group) + 1)

    def scan_queued(self, group: int, family: str, prefix: bytes, mark: Mark, rows_max: int) -> tuple[list[JobState], Mark | None]:
        """Read up to `rows_max` entries of a queue's or a job key's index. Return their QUEUED jobs, and where to continue or None."""
        rows = self._store.scan(family, *self._due_range(group, prefix, mark), rows_max)
        sort_keys = [key[-keys.PLACE_BYTES :] for key, _ in rows]
        return self.queued_of(group, sort_keys), _mark_after(sort_keys[-1]) if len(rows) == rows_max else None

    def queued_of(self, group: int, sort_keys: Sequence[bytes]) -> list[JobState]:
        """Read the jobs with these sort keys, and return those that may be claimed."""
        return [state for _, state in self._read_queued([(group, sort_key) for sort_key in sort_keys])]

    def _read_queued(self, jobs: Sequence[tuple[int, bytes]]) -> list[tuple[int, JobState]]:
        """Read the jobs with these (group, sort key) pairs, and return the (group, state) of those that may be claimed, in that order."""
        rows = self._store.multiget(keys.STATE, [keys.state_key(group, sort_key[-16:]) for group, sort_key in jobs])  # ends with the id
        watermarks = {group: self._watermark_ms(group) for group in {group for group, _ in jobs}}
        states = [(group, decode_state(row)) for (group, _), row in zip(jobs, rows, strict=True) if row is not None]
        queued = [job for job in states if status_of(job[1], watermarks[job[0]]) is _QUEUED]
        return [job for job in queued if not self._will_set_timer(*job)] if self._ahead else queued

    def _will_set_timer(self, group: int, state: JobState) -> bool:
        """Return whether a scan has yet to make a job's timer. It uses the job row alone, so the job must not be claimed before that."""
        return (left := self._ahead.get((state.lane, group))) is not None and left[0] <= job_key_of(group, state) < left[1]

    def must_wait(self, group: int, state: JobState) -> bool:
        """Return whether a parked job has to wait until the loader reaches it. Under `fair_keys`, no key waits for another's backlog."""
        if not self.will_read(group, state):
            return False
        return self._will_set_timer(group, state) or not self._queues.ensure(state.tenant, state.queue).settings.fair_keys
