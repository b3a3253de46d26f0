"""The ready queue of a queue with `fair_keys`, in which job keys take turns.

Each key has a *line* of its first few jobs, and the rest are read from the key's index as the line runs low. A record does not say which
key its job has, so a large batch of records waits *unsorted*, in an ordinary ready queue, until its jobs have been looked up.
Decision 23 in the manual has the reasons.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator, MutableMapping
from itertools import chain, islice, takewhile, zip_longest
from typing import Any, Final, Protocol

from wheelsched.core.ids import PARTITION_COUNT
from wheelsched.model.rows import TIMER, TIMER_BYTES, JobState
from wheelsched.scheduler.ready.key_line import KeyLine, Mark
from wheelsched.scheduler.structures import ReadyQueue, without_partitions

# The most keys that take turns. The jobs of further keys stay unsorted until a key runs out of jobs.
KEYS_MAX: Final = 100_000
# The lines together are kept long enough for the largest claim, and each at least at `LINE_MIN`. A line spills at twice its share.
LINES_TOTAL, LINE_MIN = 1_024, 8
# A batch of up to `SORTED_ON_ARRIVAL` records is looked up at once. `SLICE_ROWS` lookups take a few milliseconds.
SORTED_ON_ARRIVAL, SLICE_ROWS = 32, 256
# How many lines are compared to find the job that has waited longest.
_LINES_COMPARED: Final = 128
# Merging or freeing this many lines takes a few milliseconds.
DRAINED_AT_ONCE: Final = 2_048
_NO_KEY: Final = ""


class FairKeySource(Protocol):
    """Gives one `FairReadyQueue` access to its jobs on disk, and to its queue."""

    flags: int  # of the records

    @property
    def limits_keys(self) -> bool:
        """Whether the keys have limits. These then keep each key in order, and its backlog on disk."""
        ...

    def states(self, records: bytes) -> list[JobState]:
        """Look up the jobs of these records, and leave out those that have changed."""
        ...

    def read_key(self, key: str, mark: Mark, rows_max: int) -> tuple[bytes, Mark | None]:
        """Return the records of a key's next jobs from `mark` on, and where to continue. An empty `key` selects jobs without one."""
        ...

    def parks(self, state: JobState) -> bool:
        """Leave a job to its key's limit, unless the limit has just released it. Return whether it was left."""
        ...

    def on_background_work(self, ready: FairReadyQueue) -> None:
        """Arrange for `work_slice` to be called until it returns False."""
        ...


class FairReadyQueue:
    """Takes the place of a `ReadyQueue`, and hands out one job of each key in turn. A key that gets a job joins at the back."""

    def __init__(self, bound: int, source: FairKeySource) -> None:
        self.unsorted = ReadyQueue(bound)
        self._source = source
        self._bound = bound
        self._keyless = ReadyQueue(bound)  # it is long, because reading it back means passing over the jobs of all keys
        self._keyless_stale_max = 0  # at most this many of its records are stale
        self._lines: dict[str, KeyLine] = {}
        self._line_bytes = 0
        self._turns: OrderedDict[str, KeyLine | ReadyQueue] = OrderedDict()  # the lines that have records, the next one first
        self._unread: dict[str, None] = {}  # keys whose line is empty, but may continue on disk
        self._returned = KeyLine()  # jobs that have had their turn but did not start
        self._dropped: list[MutableMapping[str, Any]] = []  # what `drain` has left for `work_slice` to free

    def __len__(self) -> int:
        return (self._line_bytes + len(self._returned.records)) // TIMER_BYTES + len(self._keyless) + len(self.unsorted)

    @property
    def key_count(self) -> int:
        """How many keys are waiting for a turn."""
        return len(self._turns) or min(len(self), 1)

    @property
    def returned_count(self) -> int:
        return len(self._returned)

    @property
    def reserved_bytes(self) -> int:
        """The estimated memory use, at 350 bytes for each line."""
        return self.unsorted.reserved_bytes + self._keyless.reserved_bytes + self._line_bytes + 350 * len(self._lines)

    @property
    def spilled_from(self) -> Mark | None:
        return self.unsorted.spilled_from

    def set_spilled_from(self, mark: Mark | None) -> None:
        self.unsorted.set_spilled_from(mark)

    @property
    def unsorted_from(self) -> Mark | None:
        """Where the jobs begin that have yet to be looked up, or None if there are none."""
        return self.unsorted.head() or self.unsorted.spilled_from

    @property
    def _share(self) -> int:
        return max(LINES_TOTAL // (len(self._lines) or 1), LINE_MIN)

    def has_line(self, key: str) -> bool:
        return key in self._lines

    # Adding and removing jobs.

    def push_batch(self, records: bytes) -> None:
        if len(records) > SORTED_ON_ARRIVAL * TIMER_BYTES:
            self.unsorted.push_batch(records)
            self._source.on_background_work(self)
        elif records:
            self._sort(records, self.unsorted_from)

    def add(self, state: JobState) -> bool:
        """Add a QUEUED job whose state is at hand. Return False if too many keys are taking turns."""
        return self._add(state, self.unsorted_from)

    def add_key(self, first: JobState) -> None:
        """Let a key take turns before its jobs have been added. `first` is its first QUEUED job."""
        if self._source.limits_keys:
            self._source.parks(first)
        elif first.job_key not in self._lines:
            self._add(first, (first.fire_at_ms, first.serial))

    def _sort(self, records: bytes, unsorted_from: Mark | None) -> None:
        states = {(state.serial, state.version): state for state in self._source.states(records)}
        for record in TIMER.iter_unpack(records):
            if (state := states.get(record[1:3])) is None:
                self._drop_stale(TIMER.pack(*record))
            elif not self._add(state, unsorted_from):
                self.unsorted.push_batch(TIMER.pack(*record))
                self._source.on_background_work(self)

    def _drop_stale(self, record: bytes) -> None:
        # A claim that meets a stale record wakes the jobs that were parked behind it, and tries again. One is enough for that.
        if not self._returned.records:
            self.put_back(record)

    def _add(self, state: JobState, missing_from: Mark | None) -> bool:
        """Add a job to its key's line. The line may lack jobs from `missing_from` on, which this one must not overtake."""
        key, mark, source = state.job_key, (state.fire_at_ms, state.serial), self._source
        record = TIMER.pack(*mark, state.version, source.flags)
        if not key:
            self._add_keyless(record)
            return True
        if (line := self._lines.get(key)) is None:
            # The last lines are kept for the keys of unsorted jobs, or a stream of new keys would starve those.
            if len(self._lines) >= (KEYS_MAX if missing_from is None else KEYS_MAX - LINES_TOTAL):
                return False
            line = self._lines[key] = KeyLine(state.serial)
        elif line.spilled_from is not None and mark >= line.spilled_from:
            return True
        size = len(line.records)
        is_full = size > 0 and size >= 2 * self._share * TIMER_BYTES
        if source.limits_keys:
            if not (is_full and source.parks(state)):
                line.add(mark, record)
        elif missing_from is not None and missing_from <= mark and line.spilled_from is None:
            line.spill(missing_from)
        else:
            line.add(mark, record)
            if is_full:
                line.keep_first(2 * self._share - 1)
        self._settle(key, line, size, 0 if line.records else min(self._share, SLICE_ROWS))
        return True

    def _add_keyless(self, records: bytes) -> None:
        self._keyless.push_batch(records)
        if self._keyless:
            self._turns[_NO_KEY] = self._keyless
        else:
            self._settle_keyless()  # a spill leaves nothing if the records are all of one job, which was changed that often

    def remove(self, state: JobState) -> None:
        """Drop the record of a job that is no longer QUEUED, so that it does not use up a turn of its key."""
        if not state.job_key:
            self._keyless_stale_max = min(self._keyless_stale_max + 1, len(self._keyless))
        elif (line := self._lines.get(state.job_key)) is not None:
            size = len(line.records)
            line.remove((state.fire_at_ms, state.serial), state.version)
            if len(line.records) < size:
                self._settle(state.job_key, line, size, 0 if line.records else LINE_MIN)

    def _settle(self, key: str, line: KeyLine, size_before: int, rows_max: int) -> None:
        """Account for a change to a line, after reading up to `rows_max` more of its jobs if it is low."""
        if rows_max and line.spilled_from is not None and len(line) < self._share:
            records, line.spilled_from = self._source.read_key(key, line.spilled_from, rows_max)
            line.records += records
        self._line_bytes += len(line.records) - size_before
        self._unread.pop(key, None)
        if line.records:
            self._turns[key] = line  # a key that is already waiting keeps its place
            return
        self._turns.pop(key, None)
        if line.spilled_from is None:
            del self._lines[key]
        else:
            self._unread[key] = None
            self._source.on_background_work(self)

    # Turns.

    def head(self) -> Mark | None:
        """Return the (fire_at, serial) of the job whose turn is next."""
        return (self._returned or next(iter(self._turns.values()), self.unsorted)).head()

    def take(self, count: int) -> bytes:
        """Remove and return up to `count` records. There may be fewer than `len` promised, because unsorted ones can be stale."""
        self._sort_slice(max(count, SLICE_ROWS) if count > 1 or not self._turns else 1)
        self._skip_stale_keyless()
        taken, turns = bytearray(self._returned.take(count)), self._turns
        while turns and (left := count - len(taken) // TIMER_BYTES):
            key = next(iter(turns))
            turns.move_to_end(key)
            taken += self._take_of(key, left if len(turns) == 1 else 1)
        return bytes(taken)

    def _skip_stale_keyless(self) -> None:
        for _ in range(min(self._keyless_stale_max, len(self._keyless), SLICE_ROWS)):
            if self._source.states(record := self._keyless.take(1)):
                self._keyless.put_back(record)
                return
            self._keyless_stale_max -= 1
            self._drop_stale(record)
            self._settle_keyless()

    def _take_of(self, key: str, count: int) -> bytes:
        if key:
            line = self._lines[key]
            size, records = len(line.records), line.take(count)
            self._settle(key, line, size, 0 if line.spilled_from is None else min(self._share, max(count, SLICE_ROWS)))
            return records
        records = self._keyless.take(count)
        self._settle_keyless()
        return records

    def _settle_keyless(self) -> None:
        if not self._keyless:
            self._turns.pop(_NO_KEY, None)
            self._keyless_stale_max = 0
        if self._keyless.spilled_from is not None:
            self._source.on_background_work(self)

    def put_back(self, records: bytes) -> None:
        """Return records that were taken but not claimed. They have waited for their turn, so they go first."""
        for record in TIMER.iter_unpack(records):
            self._returned.add(record[:2], TIMER.pack(*record))

    # Background work.

    def _sort_slice(self, count: int) -> bool:
        records = self.unsorted.take(min(count, KEYS_MAX - len(self._lines)))
        if records:
            self._sort(records, None)
        return bool(records)

    def work_slice(self) -> bool:
        """Look up some unsorted jobs, and read on for the lines that need it. Return whether there was anything to do."""
        has_worked = self._sort_slice(SLICE_ROWS)
        if dropped := next(filter(None, self._dropped), None):
            for _ in range(min(len(dropped), DRAINED_AT_ONCE)):
                dropped.popitem()
            has_worked = True
        if (key := next(iter(self._unread), None)) is not None:
            self._settle(key, self._lines[key], 0, SLICE_ROWS)
            has_worked = True
        if (mark := self._keyless.spilled_from) is not None and len(self._keyless) <= self._bound // 2:
            records, reached = self._source.read_key(_NO_KEY, mark, SLICE_ROWS)
            self._keyless.set_spilled_from(reached)
            self._add_keyless(records)
            has_worked = True
        return has_worked

    # Changes of leadership and of settings.

    def forget_partitions(self, first: int, last: int) -> None:
        """Drop the jobs in partitions `first` to `last`, whose group this node no longer leads."""
        for heap in (self.unsorted, self._keyless):
            heap.put_back(without_partitions(heap.take(len(heap)), first, last))
        self._settle_keyless()
        self._returned.records[:] = without_partitions(bytes(self._returned.records), first, last)
        for key, line in [item for item in self._lines.items() if first <= item[1].serial % PARTITION_COUNT <= last]:
            self._settle(key, KeyLine(), len(line.records), 0)

    def drain(self) -> tuple[bytes, Mark | None]:
        """Remove and return all records, with the first position from which some job is only on disk.

        If there are too many lines to merge at once, all jobs are left to be read from disk, and the lines are freed in the background.
        """
        if len(self._lines) > DRAINED_AT_ONCE:
            self._dropped, self._lines = [self._turns, self._lines], {}
            self._returned.spill((0, 0))
            self._source.on_background_work(self)
        lines, heaps = [self._returned, *self._lines.values()], (self.unsorted, self._keyless)
        records = b"".join([line.records for line in lines]) + b"".join([heap.take(len(heap)) for heap in heaps])
        marks = [line.spilled_from for line in lines] + [heap.spilled_from for heap in heaps]
        self._lines, self._turns, self._unread, self._returned = {}, OrderedDict(), {}, KeyLine()
        self._line_bytes = self._keyless_stale_max = 0
        self._keyless.clear()
        return records, min(filter(None, marks), default=None)

    # Inspection, which changes no turn.

    def peek(self, count: int) -> list[Mark]:
        """Return the positions of the next `count` jobs, in the order of their turns."""
        rounds = zip_longest(*[marks_of(line, count) for line in islice(self._turns.values(), count)])
        in_turn = filter(None, chain.from_iterable(rounds))
        return list(islice(chain(marks_of(self._returned, count), in_turn, marks_of(self.unsorted, count)), count))

    def ahead_of(self, job: JobState, count: int) -> list[Mark]:
        """Return the positions of up to `count` jobs whose turns come before a job's. If its key has no line here, that is one round."""
        marks = self.peek(count if job.job_key in self._turns else min(count, len(self._turns)))
        return list(takewhile((job.fire_at_ms, job.serial).__ne__, marks))

    def oldest(self) -> Mark | None:
        """Return the position of the earliest job, looking only at the keys whose turn is near."""
        parts = (self._returned, self.unsorted, *islice(self._turns.values(), _LINES_COMPARED))
        return min(filter(None, [part.head() for part in parts]), default=None)

    def drop_oldest(self) -> None:
        """Drop the record that `oldest` returns, because it is stale."""
        mark = self.oldest()
        for part in (self._returned, self.unsorted):
            if part.head() == mark:
                part.take(1)
                return
        self._take_of(next(key for key, line in self._turns.items() if line.head() == mark), 1)

    def may_hold(self, state: JobState) -> bool:
        """Return whether a QUEUED job may be here or may still be read, which is so unless its key has passed it."""
        line = self._lines.get(state.job_key) if state.job_key else self._keyless
        firsts = [part.head() or part.spilled_from for part in (self._returned, self.unsorted, line) if part is not None]
        return any(first is not None and first <= (state.fire_at_ms, state.serial) for first in firsts)


def marks_of(jobs: KeyLine | ReadyQueue | FairReadyQueue, count: int) -> Iterator[Mark]:
    """Return the positions of the next `count` jobs, and leave the jobs where they are."""
    if isinstance(jobs, FairReadyQueue):
        return iter(jobs.peek(count))
    if isinstance(jobs, KeyLine):
        records = bytes(jobs.records[: count * TIMER_BYTES])
    else:
        jobs.put_back(records := jobs.take(count))
    return (record[:2] for record in TIMER.iter_unpack(records))
