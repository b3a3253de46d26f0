"""The timers of waiting jobs: timing wheels for each group, plus tables for the timers that need more data than a record holds.

A plain job's record identifies its row by (fire_at, serial). That is not enough for a retry, which is due at a different time than its
row's `fire_at`, or for a held job, which must be fired by id. These are few, and have an `OverflowTimerRecord` keyed by serial. The next
occurrences of schedules are held too, but may be very many. They are swept as packed records and looked up later, a slice at a time.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from wheelsched.model.fan_out import is_closed_parent, is_open_parent
from wheelsched.model.flows import is_parked_flow, is_running_flow
from wheelsched.model.rows import KIND_HELD, KIND_JOB, KIND_NEXT, KIND_RETRY, TIMER, TIMER_BYTES, JobState, due_at_ms, timer_flags
from wheelsched.model.schedules import ScheduleRunPhase
from wheelsched.model.states import Status
from wheelsched.scheduler.ready.queues import QueueState
from wheelsched.scheduler.structures import TimingWheel, WheelSet
from wheelsched.scheduler.timers.distant_retries import DistantRetries
from wheelsched.scheduler.timers.running_flows import RunningFlowTracker
from wheelsched.scheduler.timers.upcoming_occurrences import UpcomingOccurrenceIndex

# The most records that one sweep returns. About 64 wheels share this budget, precise ones first.
SWEEP_RECORDS_MAX = 32_768
SWEEP_DETAILS_MAX = 2_048
# Once a group has this many overflow records, its retries beyond the horizon go to disk. A node with few retries thus needs no file.
SPILL_FROM_COUNT = 64
_NEXT, _BUFFERED, _RETRYING = int(ScheduleRunPhase.NEXT), int(ScheduleRunPhase.BUFFERED), int(Status.RETRYING)
# The timer's kind is in the low byte of the record's flags, at this offset.
_FLAGS_AT = 20
_KINDS = bytes(byte & 7 for byte in range(256))
_RUNS_OF_KIND = re.compile(rb"(?s)(.)\1*")


# A group has three wheels, swept in this order. Retries have their own, so that `precise_swept_ms` reflects only times that a user chose.
# Retry times are random, and endpoints that are down produce hundreds of retries a second.
_PRECISE, _RETRIES, _FLEXIBLE = range(3)
LANE_OF_RANK = (0, 0, 1)


class OverflowTimerRecord(NamedTuple):
    """The data of a timer that does not fit in the timing wheel's packed record.

    Only retries and *held* jobs need this. A held job does not fire when the watermark passes it; a `Fire` command must list its id.
    """

    job_id: bytes
    version: int
    fire_at_ms: int
    priority: int
    queue: QueueState
    retry: bool
    serial: int
    width: int = 0  # for a flow, how many tasks start when it fires
    is_paced: bool = True  # whether its `Fire` waits for the pacer


def starts_precise_job(state: JobState) -> bool:
    """Return whether a waiting job's timer starts a precise job. Every other timer yields to those that do."""
    return not state.lane and not (state.held and is_open_parent(state))


class DueTimers(NamedTuple):
    """The timers that were found due in one group and lane (precise or flexible), split by how their jobs fire.

    `records`: the packed records of ordinary jobs and retries, which become ready once the watermark passes them.

    `held`: the jobs that fire only if a `Fire` command lists their ids.

    `occurrences`: the packed records of schedule occurrences. The command that fires one also creates the schedule's next occurrence.
    """

    group: int
    lane: int
    records: bytes
    held: list[OverflowTimerRecord]
    occurrences: bytes


class Timers:
    """The timers of the jobs that are due soon, in all groups that this node leads.

    `loaded_ms[lane][group]` is the time up to which `TimerLoader` has loaded jobs from disk. A job that is due before that time is in a
    timing wheel, unless it had already fired when it was loaded. So a new job that is due before that time must be added here, and any
    later job is left to the loader.
    """

    def __init__(self, group_count: int, now_ms: int, occurrence_lead_s: int = 0, spill_path: Path | None = None) -> None:
        self._group_count = group_count
        # The flexible wheels are a set of their own, because they stand still during a burst of precise jobs.
        self._sets = WheelSet(_FLEXIBLE * group_count, now_ms), WheelSet(group_count, now_ms)
        self._wheels = [
            wheels.wheel(index) for wheels, count in zip(self._sets, (_FLEXIBLE, 1), strict=True) for index in range(count * group_count)
        ]
        self.precise_swept_ms = 0  # when a precise timer was last swept
        self._details: list[dict[int, OverflowTimerRecord]] = [{} for _ in range(group_count)]
        self._next: list[dict[int, OverflowTimerRecord]] = [{} for _ in range(group_count)]
        self.loaded_ms: list[list[int]] = [[0] * group_count, [0] * group_count]
        self.distant = DistantRetries(spill_path)
        self.flows = RunningFlowTracker()
        self.upcoming = UpcomingOccurrenceIndex(occurrence_lead_s)

    def __len__(self) -> int:
        return sum(map(len, self._sets))

    @property
    def precise_count(self) -> int:
        return len(self._sets[0])

    @property
    def reserved_bytes(self) -> int:
        return sum(wheels.reserved_bytes for wheels in self._sets)

    def clear(self, now_ms: int) -> None:
        """Drop all timers. The caller must then restart the loader, which resets `loaded_ms` and reads the jobs from disk again."""
        for wheels in self._sets:
            wheels.clear(now_ms)
        for table in self._details:
            for details in table.values():
                if details.retry:
                    details.queue.retrying[details.priority] -= 1
            table.clear()
        for waiting in self._next:
            waiting.clear()
        for group in range(self._group_count):
            self.distant.clear_group(group)
            self.flows.clear_group(group)
            self.upcoming.clear_group(group)

    def clear_group(self, group: int) -> None:
        """Drop the timers of a group that this node no longer leads."""
        for details in self._details[group].values():
            if details.retry:
                details.queue.retrying[details.priority] -= 1
        self._details[group].clear()
        self._next[group].clear()
        self.distant.clear_group(group)
        self.upcoming.clear_group(group)
        self.flows.clear_group(group)
        for rank, lane in enumerate(LANE_OF_RANK):
            self.loaded_ms[lane][group] = 0
            wheel = self._wheels[rank * self._group_count + group]
            wheel.clear(wheel.hand_ms)

    @property
    def hand_ms(self) -> int:
        """The latest time up to which the wheels of a lane have been swept."""
        return max(self._sets[0].hand_ms, self._sets[1].hand_ms)

    @property
    def slowest_hand_ms(self) -> int:
        """The time up to which all wheels have been swept."""
        return min(self._sets[0].hand_ms, self._sets[1].hand_ms)

    def add(self, group: int, state: JobState, queue: QueueState) -> None:
        """Set the timer of a waiting job.

        A job that is due at or after `loaded_ms` is skipped, because `TimerLoader` sets its timer later. Such a retry may go to
        `distant` instead. A flow that is already running needs no timer, and is only added to `flows`.
        """
        if is_running_flow(state):
            self.flows.add(group, state, queue)
            return
        due_ms = due_at_ms(state)
        if due_ms >= self.loaded_ms[state.lane][group] and state.status != Status.RETRYING:
            return
        run = state.run
        kind = KIND_RETRY if state.status == Status.RETRYING else KIND_HELD if state.held else KIND_JOB
        if kind != KIND_JOB:
            self._forget_details(group, state.serial)
            self.distant.remove(group, state.serial)
            retry = kind == KIND_RETRY
            if self._belongs_on_disk(group, state):
                self.distant.add_many(group, [(state, queue)])
                return
            width = 0 if run is None else run.flow_width
            details = OverflowTimerRecord(
                state.job_id,
                state.version,
                state.fire_at_ms,
                state.priority,
                queue,
                retry,
                state.serial,
                width,
                not starts_precise_job(state),
            )
            if run is not None and run.phase == _NEXT:
                self._next[group][state.serial] = details
                self.upcoming.add(group, state)
                kind = KIND_NEXT
            else:
                self._details[group][state.serial] = details
                # A retry that is held too is fired by name, like any held job.
                kind = KIND_HELD if state.held else KIND_RETRY
            if retry:
                queue.retrying[state.priority] += 1
            if state.held and run is not None and (run.phase == _BUFFERED or is_parked_flow(state) or is_closed_parent(state)):
                return  # it waits for other jobs to end, not for a time
        wheel = self._wheel_of(group, state)
        wheel.add(due_ms, state.serial, state.version, timer_flags(queue.number, state.priority, kind, state.callback))

    def add_many(self, group: int, jobs: Sequence[tuple[JobState, QueueState]]) -> int:
        """Call `add` for jobs that have no timer yet, but write distant retries in bulk. Return how many did not go to disk."""
        distant = []
        for job in jobs:
            if self._belongs_on_disk(group, job[0]):
                distant.append(job)
            else:
                self.add(group, *job)
        if distant:
            self.distant.add_many(group, distant)
        return len(jobs) - len(distant)

    def _belongs_on_disk(self, group: int, state: JobState) -> bool:
        is_distant = state.status == _RETRYING and state.next_attempt_at_ms >= self.loaded_ms[state.lane][group]
        return is_distant and not state.held and len(self._details[group]) >= SPILL_FROM_COUNT

    def load_distant(self, group: int, lane: int, count: int) -> int:
        """Set the timers of up to `count` retries on disk that are now due before `loaded_ms`. Return how many there were."""
        retries = self.distant.take_due(group, lane, self.loaded_ms[lane][group], count)
        wheel = self._wheels[(_FLEXIBLE if lane else _RETRIES) * self._group_count + group]
        for _, serial, _, due_ms, job_id, version, fire_at_ms, priority, is_callback, queue in retries:
            self._details[group][serial] = OverflowTimerRecord(job_id, version, fire_at_ms, priority, queue, True, serial)
            queue.retrying[priority] += 1
            wheel.add(due_ms, serial, version, timer_flags(queue.number, priority, KIND_RETRY, is_callback))
        return len(retries)

    def add_records(self, group: int, lane: int, records: bytes) -> None:
        """Add timers in bulk, given as packed records.

        Do not use this for retries or for jobs that must be fired by id, because their timers need more data than a record holds.
        """
        self._wheels[(_FLEXIBLE if lane else _PRECISE) * self._group_count + group].add_batch(records)

    def _wheel_of(self, group: int, state: JobState) -> TimingWheel:
        rank = _FLEXIBLE if not starts_precise_job(state) else _RETRIES if state.status == Status.RETRYING else _PRECISE
        return self._wheels[rank * self._group_count + group]

    def cancel(self, group: int, state: JobState) -> None:
        """Remove a job's timer, if it has one. `state` must be the state that the job had when the timer was set."""
        if is_running_flow(state):
            self.flows.remove(group, state.job_id)
            return
        due_ms = due_at_ms(state)
        if due_ms >= self.loaded_ms[state.lane][group] and state.status != Status.RETRYING:
            return
        if state.status == Status.RETRYING and self.distant.remove(group, state.serial):
            return
        if state.status == Status.RETRYING or state.held:
            self._forget_details(group, state.serial)
        self._wheel_of(group, state).cancel(due_ms, state.serial, state.version)

    def on_named(self, group: int, state: JobState) -> None:
        """Forget the extra timer data of a job that a `Fire` command has fired by id. Its timer has already left the timing wheel."""
        self._forget_details(group, state.serial)

    def _forget_details(self, group: int, serial: int) -> None:
        if self._next[group].pop(serial, None) is not None:
            self.upcoming.remove(serial)
        details = self._details[group].pop(serial, None)
        if details is not None and details.retry:
            details.queue.retrying[details.priority] -= 1

    def details_of(self, group: int, serial: int) -> OverflowTimerRecord | None:
        """Return the extra timer data of a retry or of a job that must be fired by id, or None for any other job."""
        return self._details[group].get(serial) or self._next[group].get(serial)

    def has_details(self, group: int, serial: int) -> bool:
        """Return whether a job has extra timer data, in memory or on disk."""
        return self.details_of(group, serial) is not None or self.distant.has(group, serial)

    def all_details(self, group: int) -> list[OverflowTimerRecord]:
        """Return the extra timer data of a group's retries in memory that are not due yet, and of its jobs that must be fired by id."""
        return [*self._details[group].values(), *self._next[group].values()]

    def take_next(self, group: int, records: bytes) -> list[OverflowTimerRecord]:
        """Remove and return the extra timer data of the due schedule occurrences in `records`.

        An occurrence is skipped if its job has changed since its timer was set.
        """
        table = self._next[group]
        taken = []
        for _, serial, version, _ in TIMER.iter_unpack(records):
            details = table.get(serial)
            if details is not None and details.version == version:
                taken.append(table.pop(serial))
                self.upcoming.remove(serial)
        return taken

    def next_deadline_ms(self, flexible_delay_ms: int | None = 0) -> int | None:
        """Return when the next sweep is due, or None if there is no timer.

        Flexible timers may be late by `flexible_delay_ms`, and do not count at all if that is None.
        """
        first_ms = self._sets[0].next_deadline()
        if flexible_delay_ms is not None and (flexible_ms := self._sets[1].next_deadline()) >= 0:
            flexible_ms += flexible_delay_ms
            return flexible_ms if first_ms < 0 else min(first_ms, flexible_ms)
        return None if first_ms < 0 else first_ms

    def sweep(self, now_ms: int, takes_flexible: Callable[[int], bool]) -> tuple[list[DueTimers], bool]:
        """Remove the timers that are due by `now_ms`, at most `SWEEP_RECORDS_MAX`. Return them, and whether more are due.

        `takes_flexible` is given the number of other timers that were due, and returns whether to sweep the flexible wheels too.
        """
        # Timers with details are looked up one by one, at about 5 us each. If there are many, use a smaller budget so that the sweep does
        # not block the event loop.
        are_few = sum(map(len, self._details)) <= SWEEP_DETAILS_MAX
        records_max = SWEEP_RECORDS_MAX if are_few else SWEEP_DETAILS_MAX
        first, flexible = self._sets
        swept, count = first.sweep(now_ms, records_max), 0
        if swept:
            count = sum([len(records) for _, records in swept]) // TIMER_BYTES
            if swept[0][0] < self._group_count:
                self.precise_swept_ms = now_ms
        found, has_more = [self._resolve(index, records) for index, records in swept], first.hand_ms < now_ms
        if takes_flexible(count):
            if count < records_max:
                offset = _FLEXIBLE * self._group_count
                found += [self._resolve(offset + group, records) for group, records in flexible.sweep(now_ms, records_max - count)]
            has_more = has_more or flexible.hand_ms < now_ms
        return found, has_more

    def _resolve(self, index: int, records: bytes) -> DueTimers:
        """Split the due timers of wheel `index` into ordinary jobs, jobs to fire by id, and schedule occurrences.

        A retry's timer carries the time of the retry, but job rows are keyed by `fire_at`. So the result has the job's `fire_at` instead.
        """
        rank, group = divmod(index, self._group_count)
        lane, table = LANE_OF_RANK[rank], self._details[group]
        if not table and not self._next[group]:
            return DueTimers(group, lane, records, [], b"")
        plain: list[bytes] = []
        held: list[OverflowTimerRecord] = []
        occurrences: list[bytes] = []
        # Handle runs of records of the same kind in bulk. Going record by record takes 33 ms for a full sweep.
        for run in _RUNS_OF_KIND.finditer(records[_FLAGS_AT :: TIMER.size].translate(_KINDS)):
            kind = run[1][0]
            part = records[run.start() * TIMER.size : run.end() * TIMER.size]
            if kind == KIND_JOB:
                plain.append(part)
            elif kind == KIND_NEXT:
                occurrences.append(part)
            else:
                self._look_up(group, part, plain, held)
        return DueTimers(group, lane, b"".join(plain), held, b"".join(occurrences))

    def _look_up(self, group: int, records: bytes, plain: list[bytes], held: list[OverflowTimerRecord]) -> None:
        table = self._details[group]
        for _, serial, version, flags in TIMER.iter_unpack(records):
            details = table.get(serial)
            if details is None or details.version != version:
                continue  # a stale record
            if flags & 7 != KIND_HELD or not (details.width or details.is_paced):  # those may wait for a later `Fire`, and stay listed
                self._forget_details(group, serial)
            if flags & 7 == KIND_HELD:
                held.append(details)
            else:
                plain.append(TIMER.pack(details.fire_at_ms, serial, version, flags & ~7 | KIND_JOB))


def pack(states: Sequence[tuple[JobState, QueueState]]) -> bytes:
    """Return the packed records that stand for these QUEUED jobs in a ready queue."""
    return b"".join(
        TIMER.pack(state.fire_at_ms, state.serial, state.version, timer_flags(queue.number, state.priority, KIND_JOB, state.callback))
        for state, queue in states
    )
